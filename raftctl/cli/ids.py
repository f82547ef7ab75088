"""`named`: the one function that finds the tasks and jobs that a command line names.

``t17``, ``j3``  A task, and a job. A number without a letter is a task; for a command about jobs, it is a job.
``t3-t9``        A range, also of jobs. The letters can be left out.
``last``         What was submitted last from this terminal, or else by this user: a task, or the job of an array or a
                 graph, and what a retry has brought back with it. For a command about jobs, it is the last job.
``map``          Any other word is the name of a task, an array or a graph. If several have it, it means the newest
                 of this user, or else the newest of all. Neither a name nor ``last`` means the run of a schedule.
``t1,j2,map``    A list of the above. If something has the whole word as its name, the word is this name.
"""

import re
from collections.abc import Iterable
from enum import Enum, auto

from raftctl.base.identifiers import is_job, number_of
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import TaskNotFound
from raftctl.client.models import Task, TaskState
from raftctl.discovery import last
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode

LAST = "last"
MAX_RANGE = 10_000

MAX_GRAPHS = 500
"""How many of the newest jobs are searched for a graph with a given name."""

_RANGE = r"(?a)([jt]?)(\d{1,18})(?:-([jt]?)(\d{1,18}))?"


class Want(Enum):
    """Which ids a command needs.

    The examples are for an array j1 with the name ``map`` and the tasks t1 to t3. t4 is a retry of t2: it has the name
    of the array, but is not part of the job. If a job reuses earlier tasks (``--resume``), its name includes them for
    `TASKS`, and for `CURRENT` and `ALL` unless they have succeeded.
    """

    CURRENT = auto()  # tasks and jobs, with retries in place of the old tasks: ``map`` is t1, t4, t3
    TASKS = auto()  # the same, but a job stands for its tasks: ``j1`` is t1, t2, t3
    DEPENDENCY = auto()  # ``map`` is j1 if t2 has failed, because the cluster then uses t4; else as `CURRENT`
    ALL = auto()  # tasks and jobs, and their retries: ``map`` is j1, t4
    ORIGINAL = auto()  # tasks and jobs without retries: ``map`` is j1
    JOBS = auto()  # the same, but a task stands for its job, if it has one: ``t2`` is j1


class UnknownName(CliError):
    """No task, array or graph has this name. Exit code 3."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"there is no task, job or name {name!r}",
            "raftctl task list, or raftctl job list",
            ExitCode.NOT_FOUND,
        )


async def named(
    client: AsyncClient,
    words: Iterable[str],
    want: Want = Want.CURRENT,
    *,
    about_jobs: bool = False,
    stale: bool = False,
) -> list[str]:
    """Return the ids of the tasks and jobs that these words name, each once. Do not check that an id exists.

    Args:
        about_jobs: a number and ``last`` mean a job. `Want.JOBS` implies this.
        stale: let any node answer.

    Raises:
        UsageError: a word is empty, or a range is invalid.
        UnknownName: nothing has this name.
        CliError: a word is ``last``, and this user has submitted nothing (exit code 3).
    """
    letter = "j" if about_jobs or want is Want.JOBS else "t"
    found: list[str] = []
    for word in words:
        if not word:  # usually a shell variable that is not set
            raise UsageError("the id of a task or job is empty", "t17, j3, last, or a name")
        if word == LAST and letter == "j":
            found.append(await _last_job(client, stale=stale))
        elif word == LAST:
            found += (await _last_submitted(client, stale=stale))[: 1 if want is Want.ORIGINAL else None]
        elif span := re.fullmatch(_RANGE, word):
            found += _range(span, letter)
        elif ids := await _with_name(client, word, want, stale=stale):
            found += ids
        elif "," in word:
            found += await named(client, word.split(","), want, about_jobs=about_jobs, stale=stale)
        else:
            raise UnknownName(word)
    converted = [one for ident in found for one in await _convert(client, ident, want, stale=stale)]
    return list(dict.fromkeys(converted))


async def tasks_with_name(client: AsyncClient, name: str) -> list[str]:
    """Return the tasks that a name means, also if it looks like an id."""
    return await named(client, await _with_name(client, name, Want.TASKS, stale=False), Want.TASKS)


async def _convert(client: AsyncClient, ident: str, want: Want, *, stale: bool) -> Iterable[str]:
    """Return the tasks of a job, or the job of a task, if the command needs that sort. Otherwise, return the id."""
    if want is Want.TASKS and is_job(ident):
        return await client.current_task_ids(ident, stale=stale)
    if want is Want.JOBS and not is_job(ident):
        return [(await client.task(ident, stale=stale)).job_id or ident]
    return [ident]


def _range(span: re.Match[str], default_letter: str) -> list[str]:
    """Return the ids in a range. A single id is a range, too."""
    letter = span[1] or span[3] or default_letter
    first, final = int(span[2]), int(span[4] or span[2])
    example = f"{letter}3-{letter}9"
    if span[3] not in (None, "", letter):
        raise UsageError(f"{span[0]} must be a range of either tasks or jobs", example)
    if not 0 <= final - first < MAX_RANGE:
        raise UsageError(
            f"{span[0]} must begin with the lower number and have at most {MAX_RANGE} ids", example
        )
    return [f"{letter}{number}" for number in range(first, final + 1)]


async def _with_name(client: AsyncClient, name: str, want: Want, *, stale: bool) -> list[str]:
    """Return the ids of the newest task, array or graph with this name; an empty list if there is none."""
    own = await _of_owner(client, name, (await client.whoami()).owner, want, stale=stale)
    return own or await _of_owner(client, name, "", want, stale=stale)


async def _of_owner(client: AsyncClient, name: str, owner: str, want: Want, *, stale: bool) -> list[str]:
    """Do the same as `_with_name` for one owner, or for all if `owner` is empty."""
    newest: Task | None = None
    retries: list[Task] = []  # such a task has an array index, but is not part of a job
    async for task in client.tasks(name=name, owner=owner, without_runs=True, newest_first=True, stale=stale):
        if task.array_index is None or task.job_id:
            newest = task
            break
        retries.insert(0, task)
    async for job in client.jobs(newest_first=True, limit=MAX_GRAPHS, stale=stale):
        is_newer = newest is None or job.first_task_id > number_of(newest.task_id)
        if job.graph and job.name == name and owner in ("", job.owner) and is_newer:
            return [job.job_id]
    retry_ids = [task.task_id for task in retries]
    if newest is None:
        return retry_ids
    if newest.array_index is None or newest.job_id is None:
        return retry_ids or [newest.task_id]
    if want in (Want.ORIGINAL, Want.JOBS):
        return [newest.job_id]
    reused = await client.reused_tasks(newest.job_id, stale=stale)
    if not retries and (not reused or want is Want.DEPENDENCY):
        return [newest.job_id]
    tasks = {task.task_id: task async for task in client.tasks(name=name, owner=owner, stale=stale)}
    if want is Want.DEPENDENCY and {task.replaced_by for task in tasks.values()} >= set(retry_ids):
        return [newest.job_id]
    open_ids = [one for one in reused if one in tasks and tasks[one].state is not TaskState.SUCCEEDED]
    if want is Want.ALL or (want is Want.CURRENT and not retries):
        return [newest.job_id, *open_ids, *retry_ids]
    task_ids = [*(await client.job(newest.job_id, stale=stale)).task_ids, *reused]
    if reused:
        indexes = {task.task_id: task.array_index for task in tasks.values()} | reused
        task_ids.sort(key=lambda task_id: indexes.get(task_id) or 0)
    # A task and its retries have the same index and arguments. Of these, the dictionary keeps the newest.
    same = {task.task_id: (task.array_index, task.args) for task in tasks.values()}
    return list({same.get(task_id, task_id): task_id for task_id in (*task_ids, *retry_ids)}.values())


async def _last_submitted(client: AsyncClient, *, stale: bool) -> list[str]:
    """Return the task or job that was submitted last from this terminal, or else the last one of this user.

    The further ids are those of the tasks that it has brought back, if it was a retry.
    """
    noted, revived = await _noted_task(client, stale=stale)
    if noted is not None:
        return [noted.job_id or noted.task_id, *revived]
    owner = (await client.whoami()).owner
    async for task in client.tasks(owner=owner, without_runs=True, newest_first=True, limit=1, stale=stale):
        return [task.job_id or task.task_id]
    raise CliError("you have no task in this cluster", "raftctl task list", ExitCode.NOT_FOUND)


async def _last_job(client: AsyncClient, *, stale: bool) -> str:
    """Return the job that was submitted last from this terminal, or else the last one of this user."""
    noted, _ = await _noted_task(client, stale=stale)
    if noted is not None and noted.job_id is not None:
        return noted.job_id
    owner = (await client.whoami()).owner
    async for job in client.jobs(owner=owner, newest_first=True, limit=1, stale=stale):
        return job.job_id
    raise CliError("you have no job in this cluster", "raftctl job list", ExitCode.NOT_FOUND)


async def _noted_task(client: AsyncClient, *, stale: bool) -> tuple[Task | None, list[str]]:
    """Return the task that was submitted last from this terminal, or None, and those that came back with it."""
    ids, request_id = last.noted(client.place)
    if not ids:
        return None, []
    task_id, *revived = await named(client, ids.split(","))
    try:
        task = await client.task(task_id, stale=stale)
    except TaskNotFound:
        return None, []
    # Another cluster with this name or address can have a task with the same id, but not with the same request id.
    return (task, revived) if task.request_id == request_id else (None, [])
