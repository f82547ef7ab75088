"""`resolve_ids`: the ids for the words of a command line. `raftctl.client.reads.selectors` says what each word means."""

from collections.abc import Iterable
from enum import Enum, auto

from raftctl.base.identifiers import is_job
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.client.reads import selectors


class IdKind(Enum):
    """Which ids a command needs."""

    ALL = auto()  # tasks and jobs
    TASKS = auto()  # a job stands for its tasks, each replaced by its newest retry
    JOBS = auto()  # a task stands for its job, if it has one. A number and ``last`` mean a job


async def resolve_ids(
    client: AsyncClient, words: Iterable[str], want: IdKind = IdKind.ALL, **how: bool
) -> list[str]:
    """Return all ids that these words mean, each once. The options and errors are those of `names.find`."""
    found = await selectors.resolve(client, words, prefer_jobs=want is IdKind.JOBS, **how)
    ids, stale = [ident for one in found for ident in one.ids], how.get("stale", False)
    return list(
        dict.fromkeys([one for ident in ids for one in await _convert(client, ident, want, stale=stale)])
    )


async def resolve_newest(
    options: GlobalOptions, client: AsyncClient, words: Iterable[str], **how: bool
) -> list[str]:
    """Do the same as `resolve_ids`, but take only the newest task or job of each name, and print a note about others."""
    found = await selectors.resolve(client, words, **how)
    warn_ambiguous(options, found, only_newest=True)
    return list(dict.fromkeys(one.newest for one in found))


def warn_ambiguous(
    options: GlobalOptions, found: Iterable[selectors.Resolution], *, only_newest: bool = False
) -> None:
    """Print a note for each name that may not mean what the user expects."""
    for one in found:
        if one.age:
            output.notify(options, f"note: {one.name} means {one.newest}, which ended {one.age}")
        if only_newest and one.ambiguity_warning:
            output.notify(options, f"note: {one.ambiguity_warning}")


async def _convert(client: AsyncClient, ident: str, want: IdKind, *, stale: bool) -> Iterable[str]:
    """Return the tasks of a job, or the job of a task, if the command needs that sort. Otherwise, return the id."""
    if want is IdKind.TASKS and is_job(ident):
        return await client.current_task_ids(ident, stale=stale)
    if want is IdKind.JOBS and not is_job(ident):
        return [(await client.task(ident, stale=stale)).job_id or ident]
    return [ident]
