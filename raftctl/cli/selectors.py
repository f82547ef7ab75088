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
    client: AsyncClient, args: Iterable[str], kind: IdKind = IdKind.ALL, **flags: bool
) -> list[str]:
    """Return all ids that these words mean, each once. The options and errors are those of `names.find`."""
    resolutions = await selectors.resolve(client, args, prefer_jobs=kind is IdKind.JOBS, **flags)
    ids, stale = [ident for item in resolutions for ident in item.ids], flags.get("stale", False)
    return list(
        dict.fromkeys([item for ident in ids for item in await _convert_id(client, ident, kind, stale=stale)])
    )


async def resolve_newest(
    options: GlobalOptions, client: AsyncClient, args: Iterable[str], **flags: bool
) -> list[str]:
    """Do the same as `resolve_ids`, but take only the newest task or job of each name, and print a note about others."""
    resolutions = await selectors.resolve(client, args, **flags)
    warn_ambiguous(options, resolutions, only_newest=True)
    return list(dict.fromkeys(resolution.newest for resolution in resolutions))


def warn_ambiguous(
    options: GlobalOptions, resolutions: Iterable[selectors.Resolution], *, only_newest: bool = False
) -> None:
    """Print a note for each name that may not mean what the user expects."""
    for resolution in resolutions:
        if resolution.age:
            output.notify(
                options, f"note: {resolution.name} means {resolution.newest}, which ended {resolution.age}"
            )
        if only_newest and resolution.ambiguity_warning:
            output.notify(options, f"note: {resolution.ambiguity_warning}")


async def _convert_id(client: AsyncClient, ident: str, kind: IdKind, *, stale: bool) -> Iterable[str]:
    """Return the tasks of a job, or the job of a task, if the command needs that sort. Otherwise, return the id."""
    if kind is IdKind.TASKS and is_job(ident):
        return await client.current_task_ids(ident, stale=stale)
    if kind is IdKind.JOBS and not is_job(ident):
        return [(await client.task(ident, stale=stale)).job_id or ident]
    return [ident]
