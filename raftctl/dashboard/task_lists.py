"""The list of tasks on the page: its rows, the reasons of its failures, and the tasks that one button changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from typing import Any, Literal

import msgspec

from raftctl.base.identifiers import parse_id
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import InvalidRequest
from raftctl.client.models import Task, TaskState
from raftctl.client.placeholders import format_values
from raftctl.client.reads.follower_reads import FollowerReads
from raftctl.views import failure_groups

MAX_FAILURES = 1_000

Data = dict[str, Any]


class TaskFilter(msgspec.Struct, frozen=True):
    """The tasks that a page asks for. An empty field selects all.

    Attributes:
        ids: ids of tasks, separated by commas.
        search: as in `AsyncClient.tasks`.
        limit: the number of rows.
    """

    state: Literal["pending", "running", "succeeded", "failed", "cancelled", "scheduled", ""] = ""
    job: str = ""
    owner: str = ""
    ids: str = ""
    search: str = ""
    limit: int = 50


def parse_filter(query: Mapping[str, str]) -> TaskFilter:
    """Return the filter in the query of a request. Raises InvalidRequest."""
    try:
        return msgspec.convert(dict(query), TaskFilter, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the filter is invalid: {error}") from None


class TaskQueries:
    """Answers the questions of pages about many tasks. The cluster does the filtering."""

    def __init__(self, client: AsyncClient, follower: FollowerReads) -> None:
        self._client = client
        self._follower = follower

    def _find(
        self, query: TaskFilter, states: Sequence[TaskState], limit: int | None
    ) -> AsyncGenerator[Task, None]:
        """Yield the newest tasks. Without a limit they are about to be changed, so the answer must not be stale."""
        return self._client.tasks(
            states=states,
            job_id=query.job,
            owner=query.owner,
            task_ids=query.ids.split(",") if query.ids else None,
            search=query.search,
            limit=limit,
            newest_first=True,
            source=None if limit is None else self._follower,
        )

    async def list_rows(self, query: TaskFilter) -> Data:
        """Return the running tasks, then the newest others, and whether there are more."""
        find = partial(self._find, query, limit=query.limit + 1)
        searches = [[TaskState(query.state)]] if query.state else [[TaskState.RUNNING], []]
        tasks = list({task.task_id: task for states in searches async for task in find(states)}.values())
        return {
            "tasks": [self._dump_row(task) for task in tasks[: query.limit]],
            "more": len(tasks) > query.limit,
        }

    def _dump_row(self, task: Task) -> Data:
        attempt = task.last_attempt
        waits_for = " ".join(dep.id for dep in task.waiting_for[:3] if dep.id != task.job_id)
        return {
            "number": parse_id(task.task_id),
            "title": task.title,
            "label": format_values(task.values),
            "state": task.state,
            "reason": failure_groups.shorten_reason(task.reason or (attempt.reason if attempt else "")),
            "note": task.cron or (waits_for and not task.state.terminal and f"for {waits_for}"),
            "paused": task.paused and task.state in (TaskState.PENDING, TaskState.SCHEDULED),
            "retried": task.replaced_by,
            "owner": task.owner,
            "attempt": attempt and attempt.number,
            "node": attempt and attempt.node,
            "started": attempt and (attempt.started_at_ms or attempt.occupied_at_ms),
            "ended": attempt and attempt.ended_at_ms,
        }

    async def list_failures(self, query: TaskFilter) -> Data:
        """Return the latest failed tasks grouped by reason, newest first, and whether there may be earlier ones."""
        tasks = [task async for task in self._find(query, [TaskState.FAILED], MAX_FAILURES)]
        groups = sorted(
            failure_groups.group_failures(tasks), key=lambda group: -parse_id(group.tasks[0].task_id)
        )
        rows = [
            {"reason": group.reason, "example": group.example, "count": len(group.tasks)} for group in groups
        ]
        return {"groups": rows, "more": len(tasks) == MAX_FAILURES}

    async def select_all(self, query: TaskFilter) -> Data:
        """Return the ids with which a page cancels or retries all tasks in one state, and the number of these tasks.

        Most waiting tasks of a large job have no record yet, so they can only be cancelled with their whole job.
        """
        if not query.state:
            raise InvalidRequest("the filter needs a state")
        jobs = {
            task.task_id: task.job_id
            async for task in self._find(query, [TaskState(query.state)], None)
            if not task.hidden and not task.replaced_by
        }
        whole_jobs = {}
        if query.state == "pending" and not query.search and not query.ids:
            record_counts = Counter(jobs.values())
            async for job in self._client.jobs(unfinished=True):
                if 0 < record_counts[job.job_id] < job.pending:
                    whole_jobs[job.job_id] = job.pending + job.running
        ids = [task_id for task_id, job_id in jobs.items() if job_id not in whole_jobs]
        return {"ids": ids, "jobs": list(whole_jobs), "count": len(ids) + sum(whole_jobs.values())}
