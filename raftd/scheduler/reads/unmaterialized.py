"""Previews of a large array's unmaterialized tasks (``rules.task_creation``), so that listings are complete."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from raftd.scheduler.rules.array_files import ArraySpecs
from raftd.scheduler.state.model import Task, TaskState
from raftd.scheduler.state.replicated import State


def preview_tasks(
    state: State, ids: range, states: Collection[TaskState], *, newest_first: bool
) -> Iterator[Task]:
    """Yield a temporary record for each unmaterialized task in ``ids`` and ``states``, in page order."""
    for job_id in sorted(state.arrays, reverse=newest_first):
        job, template = state.jobs[job_id], state.arrays[job_id]
        task_state = TaskState.CANCELLED if job.unmaterialized_cancelled else TaskState.PENDING
        task_ids = range(max(ids.start, job.first_unmaterialized_id), min(ids.stop, job.task_ids.stop))
        if not task_ids or (states and task_state not in states):
            continue
        specs = ArraySpecs(state, template.spec)
        for task_id in reversed(task_ids) if newest_first else task_ids:
            index = template.array.index_at(task_id - job.first_task_id)
            yield Task(
                id=task_id,
                spec=specs.at(index),
                state=task_state,
                job_id=job_id,
                array_index=index,
                values=template.array.values_at(index),
                after=template.after,
                request_id=template.request_id,
                submitted_at_ms=job.submitted_at_ms,
                finished_at_ms=job.finished_at_ms,
                not_before_ms=0,
                attempts=(),
                failures=0,
                crashes=0,
                uncharged_attempts=0,
                result=None,
                reason=None,
                changed_index=0,
            )
