"""The tasks and jobs that a command line names: ``t17``, ``t3-t9``, ``j3``, ``last`` and the names of tasks."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftctl.cli.options import Invocation
from raftctl.cli.running import run
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import Task


LAST = "last"
MAX_RANGE = 10_000
MAX_OTHERS = 10_000
"""``last`` means the newest task or job of this user. It is an error if this many newer ones belong to other users."""

MAX_GRAPHS = 500
"""How many of the newest jobs are searched for a graph with a given name."""

_ID = r"(?a)[jt]?\d{1,18}"
_RANGE = r"(?a)t?(\d{1,18})(?:-t?(\d{1,18}))?"
_JOB = r"(?a)j\d{1,18}"


async def named_work(client: AsyncClient, words: Iterable[str], *, with_retries: bool = True) -> list[str]:
    """Return the ids of the tasks and jobs that these words name, each once.

    ``last`` is what was submitted last from this terminal, or else by this user: a task, or the job if it was an array
    or a graph. ``t3-t9`` are seven tasks; the letter can be left out. Any other word is the name of a task, an array or
    a graph. If several have this name, it means the newest.

    Args:
        with_retries: the name of an array also means the tasks that have retried one of its tasks.

    Raises:
        UsageError: a range ends before it begins, or has too many tasks.
        CliError: nothing has this name, or this user has submitted no task (exit code 3).
    """
    found: list[str] = []
    for word in words:
        span = re.fullmatch(_RANGE, word)
        if word == LAST:
            newest = await _last_task(client)
            found.append(newest.job_id or newest.task_id)
        elif span is None:
            ids = [word] if re.fullmatch(_JOB, word) else await _with_name(client, word)
            found += ids if with_retries or not ids[0].startswith("j") else ids[:1]
        else:
            first, last = int(span[1]), int(span[2] or span[1])
            if not 0 <= last - first < MAX_RANGE:
                raise UsageError(
                    f"{word} must begin with the lower number and name at most {MAX_RANGE} tasks", "t3-t9"
                )
            found += [f"t{number}" for number in range(first, last + 1)]
    return list(dict.fromkeys(found))


async def named_tasks(client: AsyncClient, words: Iterable[str], *, stale: bool = False) -> list[str]:
    """Return the ids of the tasks that these words name, each once. A job stands for all of its tasks.

    With the name of an array, the newest retry of a task takes the place of this task.

    Raises:
        JobNotFound: there is no such job.
        UsageError, CliError: as `named_work`.
    """
    found: list[str] = []
    for word in words:
        first, *others = await named_work(client, [word])
        is_job = first.startswith("j")
        ids = [*((await client.job(first, stale=stale)).task_ids if is_job else [first]), *others]
        if is_job and others:
            same = {
                one.task_id: (one.array_index, one.args) async for one in client.tasks(name=word, stale=stale)
            }
            ids = list({same.get(one, one): one for one in ids}.values())
        found += ids
    return list(dict.fromkeys(found))


async def named_task(client: AsyncClient, word: str) -> str:
    """Return the id of the single task that a word names: ``last`` is the newest task of this user.

    Raises:
        UsageError: the word names several tasks.
        CliError: this user has submitted no task (exit code 3).
    """
    if word == LAST:
        return (await _last_task(client)).task_id
    found = await named_work(client, [word])
    if found[0].startswith("j") and len(found) > 1:
        return found[-1]  # the newest retry of a task of an array
    if len(found) > 1:
        raise UsageError(f"{word} names {len(found)} tasks, but only one is possible here", found[0])
    return found[0]


async def named_jobs(client: AsyncClient, words: Iterable[str]) -> list[str]:
    """Return the ids of the jobs that these words name: ``j3``, or ``last`` for the newest job of this user."""
    return [await named_job(client, word) for word in words]


async def named_job(client: AsyncClient, word: str) -> str:
    """Return the id of the job that a word names: ``last`` is the newest job of this user."""
    if word != LAST:
        return word if re.fullmatch(_ID, word) else (await _with_name(client, word))[0]
    from raftctl.client.user import user_name

    if (noted := await _noted_task(client)) is not None and noted.job_id is not None:
        return noted.job_id
    async for job in client.jobs(newest_first=True, limit=MAX_OTHERS):
        async for task in client.tasks(job_id=job.job_id, limit=1):
            if task.owner == user_name():
                return job.job_id
    raise CliError("you have no job in this cluster", "raftctl job list", ExitCode.NOT_FOUND)


async def _with_name(client: AsyncClient, name: str) -> list[str]:
    """Return the id of the newest task, array or graph with this name. For an array, its retried tasks follow."""
    found: list[tuple[int, list[str]]] = []
    retried: list[str] = []  # such a task has an array index, but is not part of the job
    async for task in client.tasks(name=name, newest_first=True):
        if task.array_index is not None and not task.job_id:
            retried.insert(0, task.task_id)
            continue
        ids = (retried or [task.task_id]) if task.array_index is None else [task.job_id or "", *retried]
        found.append((task.submitted_at_ms or 0, ids))
        break
    found += [
        (job.submitted_at_ms or 0, [job.job_id])
        async for job in client.jobs(newest_first=True, limit=MAX_GRAPHS)
        if job.graph and job.name == name
    ]
    if not found and not retried:
        raise CliError(
            f"there is no task, job or name {name!r}",
            "raftctl task list, or raftctl job list",
            ExitCode.NOT_FOUND,
        )
    return max(found)[1] if found else retried


async def _last_task(client: AsyncClient) -> Task:
    """Return the task that was submitted last from this terminal, or else the last one of this user."""
    if (noted := await _noted_task(client)) is not None:
        return noted
    from raftctl.client.user import user_name

    limit = 1  # usually the newest task of the cluster is this user's
    while limit <= MAX_OTHERS:
        async for task in client.tasks(newest_first=True, limit=limit):
            if task.owner == user_name():
                return task
        limit *= 100
    raise CliError("you have no task in this cluster", "raftctl task list", ExitCode.NOT_FOUND)


async def _noted_task(client: AsyncClient) -> Task | None:
    """Return the task that was submitted last from this terminal; None if that is unknown."""
    from raftctl.client.errors import TaskNotFound
    from raftctl.discovery import last

    task_id, request_id = last.noted(client.place)
    if not task_id:
        return None
    try:
        task = await client.task(task_id)
    except TaskNotFound:
        return None
    # Another cluster with this name or address can have a task with the same id, but not with the same request id.
    return task if task.request_id == request_id else None


def with_ids(asked: Invocation, after: list[str]) -> list[str]:
    """Replace ``last`` and ranges by ids: ``t3-t4:any`` becomes ``t3:any`` and ``t4:any``."""
    if all(LAST not in text and "-" not in text for text in after):
        return after
    from raftctl.cli.running import connect

    async def find() -> list[str]:
        async with connect(asked) as client:
            return [
                ident + colon + condition
                for word, colon, condition in (text.partition(":") for text in after)
                for ident in await named_work(client, [word])
            ]

    return run(find())
