"""Job progress including retries, and remaining time estimates."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from msgspec.structs import replace

from raftd.scheduler.rules.reuse import array_tasks
from raftd.scheduler.state.indexes import task_key, tasks_for_job
from raftd.scheduler.state.model import Job, TaskSpec, TaskState
from raftd.scheduler.state.placeholders import array_title
from raftd.scheduler.state.replicated import State


@dataclass(frozen=True, slots=True)
class JobProgress:
    """A job in progress.

    Attributes:
        job: the job, with retries included in its counters (``with_retries``).
        spec: a representative task spec (``sample_spec``).
        left_ms: the estimated time to completion; None if unknown.
    """

    job: Job
    spec: TaskSpec
    left_ms: int | None


def with_retries(state: State, job: Job) -> Job:
    """Return the user-facing view of a job, counting reused tasks and substituting each task's latest retry.

    The result is ``paused`` if any of those tasks is. Its ``task_ids`` is not meaningful.
    """
    occupants = (state.tasks[task_id] for node in state.nodes.values() for task_id in node.occupants)
    running = sum(job.id in task.counts_in for task in occupants) if job.retrying else 0
    cancelled = job.cancelled + job.more_cancelled
    return replace(
        job,
        total=job.total + len(job.reused),
        pending=job.pending + job.retrying - running,
        running=job.running + running,
        succeeded=job.succeeded + job.repaired,
        failed=job.unsuccessful_count - cancelled,
        cancelled=cancelled,
        stopping=job.stopping and not (job.finished_at_ms and job.retrying),
        finished_at_ms=0 if job.retrying else job.finished_at_ms,
        paused=_is_paused(state, job),
    )


def evicted_count(state: State, job: Job) -> int:
    """Return how many of a job's own and reused tasks were evicted or purged."""
    return job.forgotten + sum(reused.task_id not in state.tasks for reused in job.reused)


def _is_paused(state: State, job: Job) -> bool:
    return bool(tasks_for_job(state.indexes.paused, job.id, limit=1))


def paused_count(state: State) -> int:
    """Return the number of paused pending tasks, including unmaterialized ones."""
    array_jobs = [state.jobs[job_id] for job_id, array in state.arrays.items() if array.spec.paused]
    return state.indexes.paused.count_below(task_key(1, 0)) + sum(
        job.uncreated for job in array_jobs if not job.stopping
    )


def current_task_ids(state: State, job: Job) -> list[int]:
    """Return the task ids that ``with_retries`` counts, in array index order. Some may have no record."""

    def latest_id(task_id: int) -> int:
        while (task := state.tasks.get(task_id)) is not None and task.replaced_by is not None:
            task_id = task.replaced_by
        return task_id

    task_ids = list(job.task_ids)
    for task in state.tasks.summaries(job.task_ids) if job.last_retry_id else ():
        if task.state in (TaskState.FAILED, TaskState.CANCELLED):
            task_ids[task.id - job.first_task_id] = latest_id(task.id)
    if not job.reused:
        return task_ids
    task_ids += [latest_id(task.task_id) if job.last_retry_id else task.task_id for task in job.reused]
    indexes = [task.index or 0 for task in array_tasks(state, job)]
    return [task_id for _, task_id in sorted(zip(indexes, task_ids, strict=True))]


def active_jobs(state: State) -> Iterator[Job]:
    """Yield unfinished jobs, oldest first, skipping those whose remaining tasks all belong to other jobs."""
    for job in map(state.jobs.__getitem__, state.indexes.unfinished_jobs):
        if not job.finished_at_ms or tasks_for_job(state.indexes.counted_standalone, job.id, limit=1):
            yield job


def list_progress(state: State, now_ms: int, limit: int) -> tuple[JobProgress, ...]:
    """Return the progress of the first ``limit`` active jobs at cluster time ``now_ms``."""
    return tuple(
        JobProgress(with_retries(state, job), sample_spec(state, job), _eta_ms(state, job, now_ms))
        for job in islice(active_jobs(state), limit)
    )


def sample_spec(state: State, job: Job) -> TaskSpec:
    """Return the spec of a job's first retained task. All tasks in a job have the same owner."""
    # If all its tasks were evicted, the next record is not part of this job.
    task = next(state.tasks.values_from(job.first_task_id), None)
    return TaskSpec(job.kind) if task is None or task.job_id != job.id else task.spec


def job_title(job: Job, spec: TaskSpec) -> str:
    """Return a job's name, falling back to its tasks' command line."""
    return job.name or (array_title(spec) if job.kind else "graph")


def _eta_ms(state: State, job: Job, now_ms: int) -> int | None:
    """Extrapolate the remaining time from throughput since the first task started, counting running tasks as half.

    There is no estimate until a task has finished, while the job is paused, or once only retries remain. Nor is there
    one for task graphs, whose tasks are heterogeneous.
    """
    finished = job.succeeded + job.failed + job.cancelled
    task = state.tasks.get(job.first_task_id)
    started_ms = task.attempts[0].occupied_at_ms if task is not None and task.attempts else 0
    has_progress = finished and started_ms
    if not has_progress or not job.kind or job.stopping or job.finished_at_ms or _is_paused(state, job):
        return None
    done = finished + job.running / 2
    return round((now_ms - started_ms) * (job.total + job.retrying - done) / done)
