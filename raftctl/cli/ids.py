"""`named`: the ids for the words of a command line. `raftctl.client.names` says what each word means."""

from collections.abc import Iterable
from enum import Enum, auto

from raftctl.base.identifiers import is_job
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client import names
from raftctl.client.async_client import AsyncClient


class Want(Enum):
    """Which ids a command needs."""

    ALL = auto()  # tasks and jobs
    TASKS = auto()  # a job stands for its tasks, each replaced by its newest retry
    JOBS = auto()  # a task stands for its job, if it has one. A number and ``last`` mean a job


async def named(client: AsyncClient, words: Iterable[str], want: Want = Want.ALL, **how: bool) -> list[str]:
    """Return all ids that these words mean, each once. The options and errors are those of `names.find`."""
    found = await names.find(client, words, about_jobs=want is Want.JOBS, **how)
    ids, stale = [ident for one in found for ident in one.ids], how.get("stale", False)
    return list(
        dict.fromkeys([one for ident in ids for one in await _convert(client, ident, want, stale=stale)])
    )


async def newest_named(
    asked: Invocation, client: AsyncClient, words: Iterable[str], **how: bool
) -> list[str]:
    """Do the same as `named`, but take only the newest task or job of each name, and print a note about others."""
    found = await names.find(client, words, **how)
    note_meanings(asked, found, only_newest=True)
    return list(dict.fromkeys(one.newest for one in found))


def note_meanings(asked: Invocation, found: Iterable[names.Meaning], *, only_newest: bool = False) -> None:
    """Print a note for each name that may not mean what the user expects."""
    for one in found:
        if one.age:
            output.say(asked, f"note: {one.name} means {one.newest}, which ended {one.age}")
        if only_newest and one.left_out:
            output.say(asked, f"note: {one.left_out}")


async def _convert(client: AsyncClient, ident: str, want: Want, *, stale: bool) -> Iterable[str]:
    """Return the tasks of a job, or the job of a task, if the command needs that sort. Otherwise, return the id."""
    if want is Want.TASKS and is_job(ident):
        return await client.current_task_ids(ident, stale=stale)
    if want is Want.JOBS and not is_job(ident):
        return [(await client.task(ident, stale=stale)).job_id or ident]
    return [ident]
