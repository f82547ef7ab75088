"""Fires cron schedules by the leader's wall clock. ``raftd.scheduler.rules.schedules`` applies the commands."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from itertools import islice, takewhile

from raftd.base.cron import fire_times
from raftd.errors import InvalidRequest
from raftd.scheduler.rules.schedules import MAX_CLOCK_SKEW_MS, MAX_COALESCED, has_active_run
from raftd.scheduler.state.commands import Cancel, Fire
from raftd.scheduler.state.model import Schedule, Task
from raftd.scheduler.state.replicated import State
from raftd.spec.reasons import Reason, ReasonCode

_FIRE_COST = 20
"""Parsing an expression and creating a run cost about as much as counting this many missed occurrences."""


def due_commands(
    state: State, wall_ms: int, now_ms: int, in_flight: AbstractSet[int]
) -> Iterator[Fire | Cancel]:
    """Yield the commands that are due. The work per call is bounded, and later calls yield the rest.

    Args:
        wall_ms: the leader's wall-clock time.
        now_ms: cluster time.
        in_flight: the schedules with an unapplied command.
    """
    invitations, is_paused, budget = state.valid_invitations(now_ms), state.awaits_uncordon, MAX_COALESCED
    for task, schedule in state.schedules():
        if task.id in in_flight or budget <= 0:
            continue
        is_due = schedule.next_wall_ms <= wall_ms and not is_paused and not has_active_run(state, schedule)
        if schedule.invitation and schedule.invitation not in invitations:
            yield Cancel(task.id, reason=Reason.of(ReasonCode.INVITATION_EXPIRED, name=task.spec.owner))
        elif (is_due or _is_ahead(schedule, wall_ms)) and (command := _fire_command(task, schedule, wall_ms)):
            budget -= _FIRE_COST + command.missed_count
            yield command


def _is_ahead(schedule: Schedule, wall_ms: int) -> bool:
    return schedule.last_wall_ms > wall_ms + MAX_CLOCK_SKEW_MS


def _fire_command(task: Task, schedule: Schedule, wall_ms: int) -> Fire | None:
    """Return a schedule's Fire command, or None if it is not due under this leader's time zone rules."""
    cron, timezone, last_ms = task.spec.cron, task.spec.timezone, schedule.last_wall_ms

    def next_ms(after_ms: int) -> int:
        return next(fire_times(cron, timezone, after_ms))

    try:
        if _is_ahead(schedule, wall_ms):
            return Fire(task.id, last_ms, wall_ms, next_ms(wall_ms), is_reset=True)
        elapsed = takewhile(lambda time_ms: time_ms <= wall_ms, fire_times(cron, timezone, last_ms))
        times_ms = list(islice(elapsed, MAX_COALESCED + 1))
        if not times_ms:
            return None
        latest_ms = times_ms[-1]
        if len(times_ms) > MAX_COALESCED:
            # Bisect for the first second whose next occurrence is in the future.
            seconds_ms = range(latest_ms, wall_ms + 1, 1_000)
            latest_ms += 1_000 * bisect_right(seconds_ms, wall_ms, key=next_ms)
        return Fire(task.id, last_ms, latest_ms, next_ms(latest_ms), missed_count=len(times_ms) - 1)
    except InvalidRequest as error:
        return Fire(task.id, last_ms, error=error.message)
