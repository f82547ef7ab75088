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

FAILURES_GROUPED = 1_000

Data = dict[str, Any]


class Filter(msgspec.Struct, frozen=True):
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


def read_filter(query: Mapping[str, str]) -> Filter:
    """Return the filter in the query of a request. Raises InvalidRequest."""
    try:
        return msgspec.convert(dict(query), Filter, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the filter is invalid: {error}") from None


class TaskLists:
    """Answers the questions of pages about many tasks. The cluster does the filtering."""

    def __init__(self, client: AsyncClient, follower: FollowerReads) -> None:
        self._client = client
        self._follower = follower

    def _find(
        self, wanted: Filter, states: Sequence[TaskState], limit: int | None
    ) -> AsyncGenerator[Task, None]:
        """Yield the newest tasks. Without a limit they are about to be changed, so the answer must not be stale."""
        return self._client.tasks(
            states=states,
            job_id=wanted.job,
            owner=wanted.owner,
            task_ids=wanted.ids.split(",") if wanted.ids else None,
            search=wanted.search,
            limit=limit,
            newest_first=True,
            source=None if limit is None else self._follower,
        )

    async def rows(self, wanted: Filter) -> Data:
        """Return the running tasks, then the newest others, and whether there are more."""
        find = partial(self._find, wanted, limit=wanted.limit + 1)
        searches = [[TaskState(wanted.state)]] if wanted.state else [[TaskState.RUNNING], []]
        tasks = list({task.task_id: task for states in searches async for task in find(states)}.values())
        return {
            "tasks": [self._row(task) for task in tasks[: wanted.limit]],
            "more": len(tasks) > wanted.limit,
        }

    def _row(self, task: Task) -> Data:
        last = task.last_attempt
        waits_for = " ".join(one.id for one in task.waiting_for[:3] if one.id != task.job_id)
        return {
            "number": parse_id(task.task_id),
            "title": task.title,
            "label": format_values(task.values),
            "state": task.state,
            "reason": failure_groups.shorten_reason(task.reason or (last.reason if last else "")),
            "note": task.cron or (waits_for and not task.state.terminal and f"for {waits_for}"),
            "paused": task.paused and task.state in (TaskState.PENDING, TaskState.SCHEDULED),
            "retried": task.replaced_by,
            "owner": task.owner,
            "attempt": last and last.number,
            "node": last and last.node,
            "started": last and (last.started_at_ms or last.occupied_at_ms),
            "ended": last and last.ended_at_ms,
        }

    async def failures(self, wanted: Filter) -> Data:
        """Return the latest failed tasks grouped by reason, newest first, and whether there may be earlier ones."""
        failed = [task async for task in self._find(wanted, [TaskState.FAILED], FAILURES_GROUPED)]
        found = sorted(failure_groups.group_failures(failed), key=lambda one: -parse_id(one.tasks[0].task_id))
        groups = [{"reason": one.reason, "example": one.example, "count": len(one.tasks)} for one in found]
        return {"groups": groups, "more": len(failed) == FAILURES_GROUPED}

    async def selection(self, wanted: Filter) -> Data:
        """Return the ids with which a page cancels or retries all tasks in one state, and the number of these tasks.

        Most waiting tasks of a large job have no record yet, so they can only be cancelled with their whole job.
        """
        if not wanted.state:
            raise InvalidRequest("the filter needs a state")
        jobs = {
            task.task_id: task.job_id
            async for task in self._find(wanted, [TaskState(wanted.state)], None)
            if not task.hidden and not task.replaced_by
        }
        whole = {}
        if wanted.state == "pending" and not wanted.search and not wanted.ids:
            listed = Counter(jobs.values())
            async for job in self._client.jobs(unfinished=True):
                if 0 < listed[job.job_id] < job.pending:
                    whole[job.job_id] = job.pending + job.running
        ids = [task_id for task_id, job_id in jobs.items() if job_id not in whole]
        return {"ids": ids, "jobs": list(whole), "count": len(ids) + sum(whole.values())}
