"""Where a task's or job's time went, computed from its attempts. None always means unknown."""

from collections.abc import Sequence

from raftctl.base.durations import format_duration
from raftctl.base.record import Record
from raftctl.client.models import Attempt, AttemptOutcome, Job, Resources, Task, TaskState
from raftd.spec.attempt_stats import STAGING, STORING
from raftd.spec.file_names import PINNED_PREFIX

_MIN_RUN_MS = 20
"""Times are whole milliseconds, so the core usage of a shorter run would be mostly rounding error."""
_NEVER_RAN = (AttemptOutcome.NOT_STARTED, AttemptOutcome.RETRACTED)


class JobStatistics(Record):
    """A summary of a job's tasks, each represented by its last attempt.

    A sample cannot give an extreme or a count, so `queued_ms`, `slowest`, `rerun_count` and `memory_mib` are unknown
    unless the summary covers every task that is no longer pending.

    Attributes:
        elapsed_ms: the time from the job's submission to its end, or until now.
        queued_ms: the part of that before any of the tasks started.
        median_ms: the median duration of the tasks that succeeded or failed.
        slowest: the longest duration and its task, which may still be running.
        straggler: the same among the given tasks only, if that task is still running.
        rerun_count: the number of tasks that ran more than once.
        file_shares: the fraction of the measured attempts' duration that each phase of `measure_files` took.
        cpu_cores: the average number of cores that a task used while its code ran.
        slots, memory_mib: the tasks' distinct requests, in ascending order.
    """

    elapsed_ms: int
    queued_ms: int | None
    median_ms: int | None
    slowest: tuple[int, Task] | None
    straggler: tuple[int, Task] | None
    rerun_count: int | None
    file_shares: dict[str, float | None]
    cpu_cores: float | None
    slots: list[int]
    memory_mib: list[int]


def summarize_job(job: Job, tasks: Sequence[Task], now: int) -> JobStatistics:
    """Compute a job's statistics from its record and some or all of its tasks."""
    durations, completed_ms = [], []
    totals_ms: dict[str, int | None] = {}
    finished_ms = cpu_ms = measured_ms = 0
    for task in tasks:
        attempt = task.last_attempt
        if attempt is None or (duration_ms := _duration_ms(attempt, now)) is None:
            continue
        durations.append((duration_ms, task))
        if task.state in (TaskState.SUCCEEDED, TaskState.FAILED):
            completed_ms.append(duration_ms)
        if attempt.finished_at_ms:
            files_ms = measure_files(task, attempt)
            totals_ms = dict.fromkeys(files_ms) | totals_ms
            if None not in files_ms.values():
                finished_ms += duration_ms
                for phase, phase_ms in files_ms.items():
                    totals_ms[phase] = (totals_ms[phase] or 0) + (phase_ms or 0)
        if attempt.usage and (run_ms := _without_files(duration_ms, attempt)) >= _MIN_RUN_MS:
            cpu_ms += attempt.usage.cpu_ms
            measured_ms += run_ms
    starts_ms = [_occupied_at_ms(attempt) for task in tasks for attempt in _list_runs(task)]
    is_complete = sum(task.state is not TaskState.PENDING for task in tasks) >= job.total - job.pending
    has_first_start = starts_ms and is_complete and not any(map(_is_trimmed, tasks))
    longest = max(durations, key=lambda pair: pair[0], default=None)
    memory_mib = {(task.resources or Resources()).memory_mib for task in tasks}
    submitted_at_ms = job.submitted_at_ms or now
    return JobStatistics(
        elapsed_ms=(job.finished_at_ms or now) - submitted_at_ms,
        queued_ms=min(starts_ms) - submitted_at_ms if has_first_start else None,
        median_ms=sorted(completed_ms)[(len(completed_ms) - 1) // 2] if completed_ms else None,
        slowest=longest if is_complete else None,
        straggler=longest if longest and longest[1].state is TaskState.RUNNING else None,
        rerun_count=sum(_count_runs(task) > 1 for task in tasks) if is_complete else None,
        file_shares={phase: ms and ms / max(finished_ms, ms) for phase, ms in totals_ms.items()},
        cpu_cores=cpu_ms / measured_ms if measured_ms else None,
        slots=sorted({task.slots for task in tasks}),
        memory_mib=sorted(memory_mib) if is_complete else [],
    )


def measure_files(task: Task, attempt: Attempt) -> dict[str, int | None]:
    """Return a finished attempt's time for staging inputs and storing outputs, omitting phases that it did not have."""
    is_program = task.kind == "shell" or attempt.exit_status is not None
    has_inputs = task.inputs or any(not name.startswith(PINNED_PREFIX) for name in task.files)
    phases = {}
    if attempt.staging_ms is not None or (is_program and has_inputs):
        phases[STAGING] = attempt.staging_ms
    if attempt.storing_ms is not None or (is_program and task.output_files):
        phases[STORING] = attempt.storing_ms
    return phases


def format_phases(task: Task, now: int) -> str | None:
    """Format the last attempt's phases: ``queued 2ms, staging inputs 36s, running 4ms``."""
    attempt = task.last_attempt
    if attempt is None or task.state is TaskState.PENDING or not _occupied_at_ms(attempt):
        return None
    if earlier_runs := list(filter(_occupied_at_ms, task.attempts_since_retry[:-1])):
        queued_at_ms = earlier_runs[-1].finished_at_ms
    else:  # clients do not learn the time of a `retry`
        queued_at_ms = task.submitted_at_ms if task.attempts_since_retry == task.attempts else None
    phases: dict[str, int | None] = (
        {"queued": _occupied_at_ms(attempt) - queued_at_ms} if queued_at_ms else {}
    )
    if attempt.finished_at_ms:
        files_ms = measure_files(task, attempt)
        phases |= files_ms
        duration_ms = _duration_ms(attempt, now)
        phases["running"] = (
            None if duration_ms is None or None in files_ms.values() else _without_files(duration_ms, attempt)
        )
    return (
        ", ".join(
            f"{phase} {'unknown' if (ms := phases[phase]) is None else format_duration(ms)}"
            for phase in ("queued", STAGING, "running", STORING)
            if phase in phases
        )
        or None
    )


def format_run_count(task: Task) -> str:
    """Return ``ran once`` or similar if the attempt number includes attempts that never started; otherwise empty."""
    count = _count_runs(task)
    skipped_count = sum(attempt.outcome in _NEVER_RAN for attempt in task.attempts)
    # Any other attempt is still prefetched, was trimmed, or may have started without the log recording it.
    if not skipped_count or count + skipped_count < task.attempts[-1].number:
        return ""
    if task.attempts[-1].outcome is AttemptOutcome.RUNNING:
        return f"run {count}"
    return {0: "never ran", 1: "ran once"}.get(count, f"ran {count} times")


def total_slot_time_ms(task: Task) -> int | None:
    """Return how long all of a task's attempts held their slots, including those before a ``retry``."""
    parts = [
        run.finished_at_ms and max(run.finished_at_ms - _occupied_at_ms(run), 0) for run in _list_runs(task)
    ]
    return None if _is_trimmed(task) else _total(parts)


def total_cpu_ms(task: Task) -> int | None:
    """Return the CPU time of all of a task's attempts, including those before a ``retry``."""
    parts = [run.usage.cpu_ms if run.usage else None for run in _list_runs(task)]
    return None if _is_trimmed(task) else _total(parts)


def _total(parts: Sequence[int | None]) -> int | None:
    return None if None in parts else sum(filter(None, parts))


def _is_trimmed(task: Task) -> bool:
    """Return whether the cluster has dropped the task's oldest attempts."""
    return bool(task.attempts) and task.attempts[0].number > 1


def _list_runs(task: Task) -> list[Attempt]:
    """Return the attempts that got a slot, as opposed to those that were only prefetched."""
    return list(filter(_occupied_at_ms, task.attempts))


def _count_runs(task: Task) -> int:
    """Count the attempts that ran. The log can give an attempt a slot just as its node confirms the retraction."""
    return sum(run.outcome not in _NEVER_RAN for run in _list_runs(task))


def _occupied_at_ms(attempt: Attempt) -> int:
    """Return when an attempt got its slot, or 0. A prefetched attempt starts before the log records that."""
    return min(filter(None, (attempt.occupied_at_ms, attempt.started_at_ms)), default=0)


def _duration_ms(attempt: Attempt, now: int) -> int | None:
    if attempt.finished_at_ms is None:
        return attempt.occupied_at_ms and now - attempt.occupied_at_ms
    return attempt.started_at_ms and attempt.finished_at_ms - attempt.started_at_ms


def _without_files(duration_ms: int, attempt: Attempt) -> int:
    return max(duration_ms - (attempt.staging_ms or 0) - (attempt.storing_ms or 0), 0)
