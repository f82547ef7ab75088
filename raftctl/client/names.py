"""`find`: the one function that says which tasks and jobs a word means, for the SDK and the command line.

``t17``, ``j3``  A task, and a job. A number without a letter is a task; for a command about jobs, it is a job.
``t3-t9``        A range, also of jobs. The letters can be left out.
``last``         What was submitted last from this terminal, or else by this user: a task, or the job of an array or a
                 graph, and what a retry has brought back with it. For a command about jobs, it is the last job.
``map``          Any other word is a name. It means the user's newest submission with this name, and all older ones
                 that have not ended.
``t1,j2,map``    A list of the above. If something has the whole word as its name, the word is this name.
"""

import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Protocol

from raftctl.base.identifiers import is_job, number_of
from raftctl.client.models import Job, Task, TaskState, WhoAmI

LAST = "last"
MAX_RANGE = 10_000

MAX_JOBS = 500
"""How many of the newest jobs are searched for a name that none of their tasks has, such as that of an ended graph."""

_RANGE = re.compile(r"(?a)([jt]?)(\d{1,18})(?:-([jt]?)(\d{1,18}))?")
_UNFINISHED = (TaskState.PENDING, TaskState.RUNNING, TaskState.SCHEDULED)


class Reader(Protocol):
    """The part of `AsyncClient` that this module needs."""

    place: str

    @property
    def tasks(self) -> Callable[..., AsyncGenerator[Task, None]]: ...
    @property
    def jobs(self) -> Callable[..., AsyncGenerator[Job, None]]: ...
    async def whoami(self) -> WhoAmI: ...
    async def task(self, task_id: str, *, stale: bool = False) -> Task: ...
    async def job(self, job_id: str, *, stale: bool = False) -> Job: ...


async def newest(
    client: Reader, name: str, owner: str, *, runs: bool = False, stale: bool = False
) -> Task | Job | None:
    """Return the newest task, job or schedule with this name; None if there is none.

    Args:
        owner: only those of this owner; empty for all.
        runs: the runs of schedules count, too.
    """
    found: Task | None = None
    tasks = client.tasks(name=name, owner=owner, without_runs=not runs, newest_first=True, stale=stale)
    async with aclosing(tasks):
        async for task in tasks:
            if not _is_retry_in_array(task):
                found = task
                break
            found = found or task  # in case its job was purged
    after = 0 if found is None or _is_retry_in_array(found) else number_of(found.task_id)
    async with aclosing(client.jobs(owner=owner, newest_first=True, limit=MAX_JOBS, stale=stale)) as jobs:
        async for job in jobs:
            if job.name == name and job.first_task_id + job.total > after:
                return job
    if found is not None and is_job(ident := _submission_of(found)):
        return await client.job(ident, stale=stale)
    return found


def _is_retry_in_array(task: Task) -> bool:
    return task.array_index is not None and not task.job_id


def _submission_of(task: Task) -> str:
    """Return the job for a task of an array, and else the task. The tasks of a graph have names of their own."""
    return task.job_id if task.job_id and task.array_index is not None else task.task_id
