"""The jobs whose tasks have not all ended, and an estimate of the time that they still need."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice

from raftd.scheduler.state.model import Job, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.values import array_title


@dataclass(frozen=True, slots=True)
class UnfinishedJob:
    """A job whose tasks have not all ended.

    Attributes:
        spec: see ``spec_of``.
        left_ms: about how long it takes until all of its tasks have ended; None if that cannot be estimated yet.
    """

    job: Job
    spec: TaskSpec
    left_ms: int | None


def unfinished(state: State, now_ms: int, limit: int) -> tuple[UnfinishedJob, ...]:
    """Return the oldest unfinished jobs. `now_ms` is the cluster time."""
    jobs = [state.jobs[job_id] for job_id in islice(state.indexes.unfinished_jobs, limit)]
    return tuple(UnfinishedJob(job, spec_of(state, job), _left_ms(state, job, now_ms)) for job in jobs)


def spec_of(state: State, job: Job) -> TaskSpec:
    """Return the spec of the first task of a job that has a record. All tasks of a job have the same owner."""
    # The records of its tasks may have been deleted. Then the next record belongs to something else.
    task = next(state.tasks.from_key(job.first_task_id), None)
    return TaskSpec(job.kind) if task is None or task.job_id != job.id else task.spec


def title(job: Job, spec: TaskSpec) -> str:
    """Return the name of a job, or else the program and the arguments in the spec of its tasks."""
    return job.name or (array_title(spec) if job.kind else "graph")


def _left_ms(state: State, job: Job, now_ms: int) -> int | None:
    """Estimate the rest from the rate since the first task started. Running tasks count as half done.

    The estimate is None before a task has ended, and for graphs, because their tasks can differ in any way.
    """
    ended = job.succeeded + job.failed + job.cancelled
    first = state.tasks.get(job.first_task_id)
    began_ms = first.attempts[0].occupied_at_ms if first is not None and first.attempts else 0
    if not ended or not job.kind or job.stopping or not began_ms:
        return None
    done = ended + job.running / 2
    return round((now_ms - began_ms) * (job.total - done) / done)
