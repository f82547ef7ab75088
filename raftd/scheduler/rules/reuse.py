"""Task reuse: ``--resume`` and ``retry --failed`` create only an array's missing tasks.

The new job *reuses* the rest. Like retries (see ``retries``), reused tasks count towards its progress and are visible
to its dependents. Otherwise, a video encoded from a resumed render would contain only the newly rendered frames.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from raftd.scheduler.state.model import MAX_REUSED, ArraySpec, Job, ReusedTask, TaskState, encoded_bytes
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection


def validate_reused(state: State, array: ArraySpec, owner: str) -> Rejection | None:
    """Check that ``owner`` may reuse the tasks listed in a new array."""
    if len(array.reused) > MAX_REUSED:
        message = f"the array would reuse {len(array.reused)} earlier tasks (limit: {MAX_REUSED})"
        return Rejection("rejected", message, "retry when these tasks have finished")
    counts = Counter(ref.task_id for ref in array.reused)
    seen = set(array.further_indexes) if array.reused else set()
    for ref in array.reused:
        task = state.tasks.get(ref.task_id)
        # Reusing another owner's tasks would leak their files through ``--in``.
        if (
            task is None
            or task.spec.owner != owner
            or task.replaced_by
            or counts[task.id] > 1
            or ref.index is None
            or ref.index < 0
        ):
            message = f"cannot reuse t{ref.task_id}: it was evicted, retried or listed twice, or is not yours"
            return Rejection("rejected", message, "run the command again")
        if task.spec.cron:  # the job would wait for it forever
            return Rejection("invalid_request", f"cannot reuse schedule t{task.id}", "another --name")
        if ref.index in seen or array.first_index <= ref.index <= array.last_index:
            return Rejection("invalid_request", f"duplicate array index {ref.index}")
        seen.add(ref.index)
    return None


def reuse_tasks(state: State, job_id: int, reused: Sequence[ReusedTask]) -> None:
    """Count earlier tasks, or their replacements, as part of a new job."""
    retrying = repaired = cancelled = 0
    refs = []
    for ref in reused:
        task = state.effective_task(ref.task_id)
        refs.append(replace(ref, task_id=task.id) if task else ref)
        if task is None:
            repaired += ref.index is None
        elif task.state is TaskState.SUCCEEDED:
            repaired += 1
        else:
            retrying += not task.state.terminal
            cancelled += task.state is TaskState.CANCELLED
            state.amend_task(task, replace(task, counts_in=(*task.counts_in, job_id)))
    job = replace(
        state.jobs[job_id],
        reused=tuple(refs),
        retrying=retrying,
        repaired=repaired,
        more_cancelled=cancelled,
    )
    state.put_job(replace(job, size_bytes=job.size_bytes + encoded_bytes(job.reused)))


def array_tasks(state: State, job: Job) -> list[ReusedTask]:
    """Return an array's own and reused tasks. Must not be called for a large array."""
    indexes = {task.id: task.array_index for task in state.tasks.summaries(job.task_ids)}
    return [*(ReusedTask(task_id, indexes.get(task_id)) for task_id in job.task_ids), *job.reused]
