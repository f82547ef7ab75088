"""Resolves command-line selectors to task and job ids. `raftctl.client.reads.selectors` defines the syntax."""

from collections.abc import Iterable
from enum import Enum, auto
from functools import partial
from typing import Annotated, Any

import typer

from raftctl.api.internal.selectors import DependencyResolver
from raftctl.api.task_client import TaskClient
from raftctl.base.identifiers import is_job
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.client.reads.resolutions import Resolution

_IDS = typer.Argument(metavar="ID", help="Tasks and jobs: t17, j3, t3-t9, t1,t4, a name, or last.")
Ids = Annotated[list[str], _IDS]
OptionalIds = Annotated[list[str] | None, _IDS]


class IdKind(Enum):
    """The kind of id that a command operates on."""

    ALL = auto()  # tasks and jobs
    TASKS = auto()  # a job expands to its tasks
    JOBS = auto()  # a task maps to its job, if any; bare numbers and ``last`` select jobs


async def resolve_ids(
    client: TaskClient, args: Iterable[str], kind: IdKind = IdKind.ALL, **flags: Any
) -> list[str]:
    """Resolve selectors to unique ids. `flags` are forwarded to the SDK's resolver, and its errors propagate."""
    resolutions = await client._internal.selectors.resolve(args, prefer_jobs=kind is IdKind.JOBS, **flags)
    ids, stale = [ident for item in resolutions for ident in item.ids], flags.get("stale", False)
    return list(
        dict.fromkeys([item for ident in ids for item in await _convert_id(client, ident, kind, stale=stale)])
    )


async def resolve_newest(
    options: GlobalOptions, client: TaskClient, args: Iterable[str], **flags: Any
) -> dict[str, Resolution]:
    """Resolve selectors by id, keeping only the newest match for each name and warning about the rest."""
    resolutions = await client._internal.selectors.resolve(args, newest_only=True, **flags)
    warn_ambiguous(options, resolutions)
    return {resolution.newest: resolution for resolution in resolutions}


def create_resolver(options: GlobalOptions, client: TaskClient) -> DependencyResolver:
    """Return a dependency resolver that prints the notes of `warn_ambiguous`."""
    # This must not use the client yet: usage errors are reported before a missing cluster.
    return DependencyResolver(client, partial(warn_ambiguous, options))


def warn_ambiguous(options: GlobalOptions, resolutions: Iterable[Resolution]) -> None:
    """Warn about names that matched long-finished work, or that skip unfinished work."""
    for resolution in resolutions:
        if resolution.age:
            output.notify(
                options, f"note: {resolution.name} is {resolution.newest}, which finished {resolution.age}"
            )
        if resolution.ambiguity_warning:
            output.notify(options, f"note: {resolution.ambiguity_warning}")


async def _convert_id(client: TaskClient, ident: str, kind: IdKind, *, stale: bool) -> Iterable[str]:
    """Expand a job to its tasks, or map a task to its job, as `kind` requires."""
    if kind is IdKind.TASKS and is_job(ident):
        return (await client.job(ident, stale=stale)).task_ids
    if kind is IdKind.JOBS and not is_job(ident):
        return [(await client.task(ident, stale=stale)).job_id or ident]
    return [ident]
