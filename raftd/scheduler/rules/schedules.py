"""Schedules (cron jobs). A schedule is a template task that never starts; Fire instantiates it as a *run*.

Only the leader reads the wall clock and evaluates cron expressions (``raftd.leader.due_schedules``). These rules check
its proposed fire times against the state, so that no occurrence runs twice, despite clock skew between leaders.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.scheduler.rules.cancellation import finish_pending
from raftd.scheduler.rules.collection import validate_budget
from raftd.scheduler.rules.limits import QUOTA_DIVISOR, largest_share, task_label
from raftd.scheduler.rules.task_creation import add_task
from raftd.scheduler.state.commands import Fire, Submit
from raftd.scheduler.state.model import Schedule, Task, TaskSpec, TaskState
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, Rejection, Reply, TaskChange
from raftd.scheduler.state.wall_clock import format_utc
from raftd.spec.reasons import Reason, ReasonCode

MAX_SCHEDULES = 1_000
"""The leader scans every schedule several times per second."""

MAX_COALESCED = 1_000
"""The leader stops counting missed runs here, because each takes time to compute."""

MAX_CLOCK_SKEW_MS = 3 * 3_600_000
"""If the last fire time is further ahead of the leader's clock than this, some clock is or was wrong, and the
schedule is reset to the present. Otherwise, one leader whose clock is a year fast would suspend it for a year."""

_MAX_FIRE_HISTORY = 10


def validate_schedule(state: State, command: Submit) -> Rejection | None:
    """Check that a new schedule's name is unique, and that it fits the quotas."""
    spec = command.spec
    if command.schedule is None:
        return None
    if existing := find_schedule(state, spec):
        message = f"schedule {spec.name!r} already exists: t{existing[0].id}"
        return (
            None
            if command.replaces
            else Rejection("rejected", message, "replace it, or use another name", parameter="replace")
        )
    schedules_by_owner, quota = state.indexes.schedules_by_owner, MAX_SCHEDULES // QUOTA_DIVISOR
    if len(schedules_by_owner.get(spec.owner, ())) >= quota:
        return Rejection(
            "rejected",
            f"{spec.owner or 'this owner'} has reached the per-owner limit of {quota} schedules",
            "cancel some of them: raftctl task list --state scheduled --mine",
        )
    if len(state.indexes.schedules) >= MAX_SCHEDULES:
        example = task_label(state, min(largest_share(schedules_by_owner)))
        return Rejection(
            "rejected",
            f"the cluster has reached its limit of {MAX_SCHEDULES} schedules, including {example}",
            "ask their owners or an operator to cancel some: raftctl task list --state scheduled",
        )
    return None


def find_schedule(state: State, spec: TaskSpec) -> tuple[Task, Schedule] | None:
    """Return the schedule with the same owner and name as ``spec``, if any."""
    schedules = state.schedules_by_owner(spec.owner) if spec.name else []
    return next((pair for pair in schedules if pair[0].spec.name == spec.name), None)


def add_schedule(ctx: ApplyContext, spec: TaskSpec, request_id: str, schedule: Schedule) -> None:
    """Create a schedule. If its owner has one of that name, cancel it and inherit its last run and paused state."""
    ctx.by = f"{schedule.submitted_by} on {schedule.submitted_on}".removesuffix(" on ")
    if existing := find_schedule(ctx.state, spec):
        task, previous = existing
        # Keep the fire times if the timing is unchanged, so that a run that is due now is not skipped.
        timing = previous if (spec.cron, spec.timezone) == (task.spec.cron, task.spec.timezone) else schedule
        schedule = replace(
            previous,
            last_wall_ms=timing.last_wall_ms,
            next_wall_ms=timing.next_wall_ms,
            invitation=schedule.invitation,
            submitted_by=schedule.submitted_by,
            submitted_on=schedule.submitted_on,
        )
        spec = replace(spec, paused=task.spec.paused)
    else:  # never trust submitted values for these fields
        schedule = replace(
            schedule, last_run=None, last_run_state=None, last_run_manual=False, last_finished_run=None
        )
    template = add_task(ctx, spec, request_id, ctx.state.next_task_id, schedule=schedule)
    ctx.state.next_task_id += 1
    if existing:
        reason = Reason.of(ReasonCode.SCHEDULE_REPLACED, schedule=f"t{template.id}")
        finish_pending(ctx, existing[0], TaskState.CANCELLED, reason)


def validate_run_now(ctx: ApplyContext, task: Task, schedule: Schedule) -> Rejection | None:
    """Check that a schedule can be triggered manually."""
    if task.state.terminal or _is_unauthorized(ctx, schedule):
        return Rejection("rejected", f"schedule t{task.id} is no longer active", "submit it again")
    if has_active_run(ctx.state, schedule):
        run = f"t{schedule.last_run}"
        message = f"runs of schedule t{task.id} cannot overlap, and {run} has not finished"
        return Rejection("rejected", message, f"raftctl wait {run}, or raftctl cancel {run}", retryable=True)
    return validate_budget(ctx.state, (task.spec,))


def run_now(ctx: ApplyContext, task: Task, schedule: Schedule, request_id: str) -> int:
    """Trigger a schedule manually, even if paused, and return the run's id. Its fire times are unchanged."""
    now_ms = max(0, ctx.state.wall_clock.wall_ms(ctx.now_ms))
    return _add_run(
        ctx, task, replace(schedule, last_run_manual=True), request_id, now_ms, "because of a retry"
    )


def _add_run(ctx: ApplyContext, task: Task, sched: Schedule, request_id: str, at_ms: int, cause: str) -> int:
    run_id = ctx.state.next_task_id
    ctx.state.next_task_id += 1
    sched = replace(sched, last_run=run_id, last_run_state=None)
    _update(ctx, task, sched, TaskChange.FIRED, f"t{run_id} runs {cause}")
    spec = replace(
        task.spec, cron="", timezone="", schedule_id=task.id, scheduled_wall_ms=at_ms, paused=False
    )
    add_task(ctx, spec, request_id, run_id)
    return run_id


def _is_unauthorized(ctx: ApplyContext, schedule: Schedule) -> bool:
    return bool(schedule.invitation) and schedule.invitation not in ctx.state.valid_invitations(ctx.now_ms)


def has_active_run(state: State, schedule: Schedule) -> bool:
    """Return whether the schedule's latest run is unfinished."""
    run = state.tasks.get(schedule.last_run or 0)
    return run is not None and not run.state.terminal


def fire(ctx: ApplyContext, command: Fire) -> Reply:
    """Advance a schedule to a new fire time and create its run, unless the occurrence is skipped.

    The run bypasses the queue limit: the schedule was already admitted, and has at most one run at a time.
    """
    task = ctx.state.tasks.get(command.task_id)
    if task is None or task.schedule is None or task.state is not TaskState.SCHEDULED:
        return Rejection("rejected", f"t{command.task_id} is not a schedule")
    prev = task.schedule
    if error := _validate_fire(ctx, prev, command):
        return Rejection("rejected", f"cannot fire t{task.id}: {error}")
    if command.error:
        finish_pending(ctx, task, TaskState.FAILED, Reason.of(ReasonCode.INVALID_SCHEDULE, command.error))
        return Affected(1, TaskState.FAILED)
    sched = replace(prev, last_wall_ms=command.wall_ms, next_wall_ms=command.next_wall_ms)
    when = format_utc(command.wall_ms)
    if command.is_reset:
        history = tuple(dict.fromkeys((*prev.used_wall_times_ms, prev.run_wall_ms)))[-_MAX_FIRE_HISTORY:]
        msg = f"last fire time {format_utc(prev.last_wall_ms)} is ahead of the leader's clock; continuing from {when}"
        _update(ctx, task, replace(sched, used_wall_times_ms=history), TaskChange.RESET, msg)
    elif task.spec.paused:
        _update(ctx, task, sched, TaskChange.SKIPPED, f"skipped {when}: the schedule is paused")
    elif command.wall_ms in prev.used_wall_times_ms:
        _update(ctx, task, sched, TaskChange.SKIPPED, f"skipped {when}: already ran before the reset")
    else:
        msg = f"for {when}"
        if command.missed_count:
            msg += f"; missed runs coalesced: {command.missed_count}"
        if command.missed_count >= MAX_COALESCED:
            msg += " or more"
        sched = replace(sched, run_wall_ms=command.wall_ms, last_run_manual=False)
        # Use a separate request id, or evicting the run would also evict the schedule's request record.
        request_id = f"{task.request_id}@{when}"
        run_id = _add_run(ctx, task, sched, request_id, command.wall_ms, msg)
        if validate_budget(ctx.state, (task.spec,)):  # nobody would notice a skipped run
            reason = Reason.of(ReasonCode.UNCOLLECTED_LIMIT, schedule=f"t{task.id}")
            finish_pending(ctx, ctx.state.tasks[run_id], TaskState.FAILED, reason)
    return Affected(1, TaskState.SCHEDULED)


def _validate_fire(ctx: ApplyContext, schedule: Schedule, command: Fire) -> str:
    if command.expected_wall_ms != schedule.last_wall_ms:
        return "its last fire time has changed"
    if command.error:
        return ""
    if min(command.wall_ms, command.next_wall_ms) < 0:
        return "the fire time is before 1970"
    if command.is_reset:
        return (
            ""
            if schedule.last_wall_ms > command.wall_ms + MAX_CLOCK_SKEW_MS
            else "its last fire time is too close for a reset"
        )
    if command.wall_ms <= schedule.last_wall_ms:
        return "the fire time is not after the last one"
    if _is_unauthorized(ctx, schedule):
        return "its invitation has expired"
    return "its last run has not finished" if has_active_run(ctx.state, schedule) else ""


def _update(ctx: ApplyContext, task: Task, schedule: Schedule, change: TaskChange, message: str) -> None:
    changed = replace(task, schedule=schedule, changed_index=ctx.index)
    ctx.state.replace_task(task, changed)
    ctx.task_changed(change, changed, message=message)
