"""Reads the part of a task list that surrounds the selection in ``raftctl status --watch``.

Paging by offset would lose the selection, because rows shift whenever a task finishes.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from raftctl.api.task_client import TaskClient
from raftctl.client.models import Job, Task, TaskState
from raftctl.views.bindings import Kind, Row
from raftctl.views.task_list import FAILURES, PENDING, TaskList, count_states, make_row, rank_state

WINDOW_ROWS = 100
"""The rows to load on each side of the selection."""


class ListReader:
    """Reads the list that `source` opens, which is ordered by state and then by id."""

    def __init__(self, client: TaskClient, source: Row, *, stale: bool = False) -> None:
        self._client = client
        self._source = source
        self._job_id = source.id if source.kind is Kind.JOB else ""
        self._stale = stale

    async def read(self, anchor: Task | None = None, *, from_end: bool = False) -> TaskList:
        """Read the rows around the place where `anchor` was listed or, without one, at the start or the end."""
        job = await self._client.job(self._job_id, stale=self._stale) if self._job_id else None
        # Skip the states without tasks: the server might scan the whole job to find none.
        states = list(count_states(job)) if job else [TaskState(self._source.id)]
        before = await self._read_side(states[::-1], anchor, backward=True) if anchor or from_end else {}
        after = await self._read_side(states, anchor, backward=False) if anchor or not from_end else {}
        tasks = dict(reversed(before.items())) | after
        return TaskList(
            rows=tuple(tasks),
            tasks=tuple(tasks.values()),
            job=job,
            anchor_index=len(tasks) - max(len(after), 1) if tasks else 0,
            lacks_last_task=job is not None and await self._lacks_last_task(job),
        )

    async def _lacks_last_task(self, job: Job) -> bool:
        if not (job.pending or job.cancelled):
            return False
        tasks = self._client.tasks(ids=_last_task_id(job), limit=1, stale=self._stale)
        return not [task async for task in tasks]

    async def _read_side(
        self, states: list[TaskState], anchor: Task | None, *, backward: bool
    ) -> dict[Row, Task]:
        """Read up to `WINDOW_ROWS` rows in one direction, starting with `anchor` if it is still in its place."""
        descending = not backward if self._source == FAILURES else backward
        tasks: dict[Row, Task] = {}
        for state in states:
            cursor = 0
            if anchor and state is anchor.state:
                cursor = int(anchor.task_id.removeprefix("t")) + (1 if descending else -1)
            elif anchor and (rank_state(state) < rank_state(anchor.state)) != backward:
                continue  # on the other side of the anchor
            async with aclosing(self._scan(state, cursor, descending=descending)) as scan:
                async for task in scan:
                    if self._source != PENDING or not task.job_id:
                        tasks.setdefault(make_row(self._source, task), task)
                    if len(tasks) == WINDOW_ROWS:
                        return tasks
        return tasks

    async def _scan(self, state: TaskState, cursor: int, *, descending: bool) -> AsyncGenerator[Task, None]:
        """Yield a state's tasks past the task number `cursor`. For a summary, read at most one page of each job."""
        token = f"t{cursor}" if cursor else ""
        while True:
            tasks, token = await self._client._internal.tasks.read_page(
                state,
                self._job_id,
                cursor=token,
                size=WINDOW_ROWS,
                newest_first=descending,
                stale=self._stale,
            )
            for task in tasks:
                yield task
            if not token:
                return
            if not self._job_id and tasks and tasks[-1].job_id:  # skip the job; its ids are consecutive
                job = await self._client.job(tasks[-1].job_id, stale=self._stale)
                token = f"t{job._first_task_id}" if descending else _last_task_id(job)


def _last_task_id(job: Job) -> str:
    return f"t{job._first_task_id + job.total - 1}"  # `Job.task_ids` would format every id
