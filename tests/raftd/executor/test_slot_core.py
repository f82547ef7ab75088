"""Scenario tests for ``SlotCore`` with in-memory slots."""

from __future__ import annotations

import signal

import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.slot_core import (
    ACKNOWLEDGE_MARGIN_MS,
    IDLE_TIMEOUT_MS,
    RESUME_DEBOUNCE_MS,
    SIGTERM_WAIT_MS,
    TERM_MARGIN_MS,
)
from raftd.scheduler.state.attach import MAX_WAITING, Assignment
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.records import BlobRef
from tests.raftd.executor.fakes import make_assignment, token
from tests.raftd.executor.slot_world import GRACE_MS, LEASE_MS, SlotWorld

CANCELLED = AttemptOutcome.CANCELLED
CRASHED = AttemptOutcome.CRASHED
FAILED = AttemptOutcome.FAILED
LOST = AttemptOutcome.LOST
NOT_STARTED = AttemptOutcome.NOT_STARTED
SUCCEEDED = AttemptOutcome.SUCCEEDED
TIMED_OUT = AttemptOutcome.TIMED_OUT
RETRACTED = AttemptOutcome.RETRACTED

KILL_AFTER_MS = GRACE_MS + TERM_MARGIN_MS
BLOB = BlobRef("ab" * 32, size_bytes=100_000)


# --- the queue -------------------------------------------------------------------------------------------------------


def test_slot_runs_queue_in_order_without_round_trips() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3, 4)
    world.run_one()
    for task_id in (2, 3, 4):
        assert world.start_next() == task_id
        world.finish()
    world.deliver()
    assert list(world.outcomes().items()) == [(task_id, SUCCEEDED) for task_id in (1, 2, 3, 4)]


def test_queue_is_refilled_when_half_empty() -> None:
    world = SlotWorld(queue_size=4)
    world.assign(*range(1, 11))
    world.run_one()
    assert world.queue() == [2, 3, 4, 5]

    world.run_one()
    assert world.queue() == [3, 4, 5]

    world.run_one()
    assert world.queue() == [4, 5, 6, 7]

    world.run()
    assert len(world.finished) == 10


def test_report_is_deferrable_while_queue_is_over_half_full() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3, 4)
    world.run()
    assert world.deferrable == [1]


def test_repeated_and_lower_tokens_are_ignored() -> None:
    world = SlotWorld()
    world.assign(5, 5, 4)
    world.run()
    world.assign(5)
    assert world.core.is_stale(make_assignment(5))
    assert list(world.finished) == [5]


@pytest.mark.parametrize(
    ("invalid", "reason"),
    [
        (make_assignment(1, "shell"), "kind 'shell'"),
        (make_assignment(1, slot=1 + MAX_WAITING), f"no slot {1 + MAX_WAITING}"),
    ],
)
def test_unrunnable_attempt_is_not_started(invalid: Assignment, reason: str) -> None:
    world = SlotWorld()
    world.assign_attempt(invalid)
    assert world.finished[1].outcome is NOT_STARTED
    assert reason in describe_reason(world.finished[1].reason)


# --- the lease -------------------------------------------------------------------------------------------------------


def test_nothing_is_sent_without_a_lease() -> None:
    world = SlotWorld()
    world.advance_time(LEASE_MS)
    world.assign(1)
    assert world.queue() == []
    world.renew()
    assert world.queue() == [1]


def test_queued_attempts_get_the_renewed_deadline() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()

    world.advance_time(LEASE_MS - 1)
    world.renew()
    assert world.queue() == [], "requests with the old deadline should be retracted"

    world.advance_time(1)
    world.finish()
    world.deliver()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED, 2: SUCCEEDED, 3: SUCCEEDED}


def test_attempt_does_not_start_after_lease_expiry() -> None:
    world = SlotWorld()
    world.assign(1)
    world.advance_time(LEASE_MS)
    assert not world.start_next()
    world.deliver()
    assert world.outcomes() == {1: NOT_STARTED}


def test_discarded_attempts_are_killed_and_not_reported() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()

    world.discard(2, 3)
    assert world.calls == ["kill slot 0"]
    assert world.core.tokens() == frozenset()
    had_discarded = world.core.has_discarded
    world.exit_process()
    assert had_discarded
    assert not world.core.has_discarded
    assert list(world.finished) == [1]


# --- stopping --------------------------------------------------------------------------------------------------------


def test_stopped_queued_attempt_never_starts() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()
    world.stop(3)

    assert world.finished[3].outcome == CANCELLED
    assert world.finished[3].started_at_ms == 0
    assert world.calls == [], "attempt 2 is not disturbed"


def test_assignment_with_pending_stop_never_starts() -> None:
    world = SlotWorld()
    world.assign_attempt(make_assignment(1, stop=StopReason.DRAINED))
    assert world.finished[1].outcome == CANCELLED
    assert world.finished[1].started_at_ms == 0


def test_only_unstarted_attempt_can_be_retracted() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.stop(1, StopReason.RETRACTED)
    world.stop(2, StopReason.RETRACTED)
    assert world.outcomes() == {2: RETRACTED}
    assert world.calls == []

    world.stop(1)
    assert world.calls == ["stop 1"], "an attempt that was retracted too late can still be cancelled"


def start_with_long_grace() -> SlotWorld:
    """Return a world running attempt 1, with a 1 s timeout and a 2 minute grace period."""
    world = SlotWorld()
    world.assign_attempt(replace(make_assignment(1, run_timeout_ms=1_000), grace_ms=120_000))
    world.start_next()
    return world


@pytest.mark.parametrize(
    "reason", [StopReason.CANCELLED, StopReason.DRAINED, pytest.param(None, id="run timeout")]
)
def test_attempt_can_override_grace_period(reason: StopReason | None) -> None:
    world = start_with_long_grace()
    if reason is None:
        world.advance_time(1_000)
    else:
        world.stop(1, reason)

    world.advance_time(10_000)
    world.stop(1, StopReason.TIMED_OUT)  # the leader also enforces the timeout
    world.advance_time(110_000)
    assert world.calls == ["stop 1"]

    world.advance_time(TERM_MARGIN_MS)
    assert world.calls == ["stop 1", "kill slot 0"]

    world.exit_process()
    assert describe_reason(world.finished[1].reason).endswith("within the grace period of 120 s")
    assert ("timeout" in describe_reason(world.finished[1].reason)) == (reason is None)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_shutdown_honors_grace_period_until_limited(is_stopping: bool) -> None:
    world = start_with_long_grace()
    if is_stopping:
        world.stop(1)
    world.shut_down()
    world.advance_time(KILL_AFTER_MS)
    assert world.calls == ["stop 1"]
    assert world.core.remaining_grace_ms == 120_000 - KILL_AFTER_MS

    world.shut_down(GRACE_MS)
    world.advance_time(KILL_AFTER_MS)
    assert world.calls == ["stop 1", "kill slot 0"]


def test_discard_ignores_grace_period() -> None:
    world = start_with_long_grace()
    world.stop(1)
    world.discard(1)
    assert world.calls == ["stop 1", "kill slot 0"]


def test_attempt_is_killed_after_grace_period() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.stop(1)

    world.advance_time(KILL_AFTER_MS - 1)
    assert world.calls == ["stop 1"]
    world.advance_time(1)
    assert world.calls == ["stop 1", "kill slot 0"]

    world.exit_process()
    assert "grace period of 1 s" in describe_reason(world.finished[1].reason)
    assert world.finished[1].stats.killed_after_grace

    world.start_process()
    world.run()
    assert world.outcomes() == {1: CANCELLED, 2: SUCCEEDED}


def test_run_timeout_does_not_extend_earlier_stop() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3, run_timeout_ms=60_000)
    world.run_one()
    world.start_next()
    world.run_ahead()
    world.stop(3)  # 3 is running, but raftd has not read 2's report yet
    world.deliver()
    world.advance_time(KILL_AFTER_MS)

    assert world.calls == ["stop 3", "kill slot 0"]


def test_only_running_attempt_receives_signal() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.start_next()
    world.signal(2, signal.SIGUSR1)
    world.signal(1, signal.SIGINT)
    assert world.calls == [f"signal {signal.SIGINT} for 1"]

    world.run()
    world.signal(1, signal.SIGINT)
    assert world.calls == [f"signal {signal.SIGINT} for 1"]
    assert world.outcomes() == {1: SUCCEEDED, 2: SUCCEEDED, 3: SUCCEEDED}


def test_late_stop_does_not_change_outcome() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(result="inline", data=b"7")
    world.stop(1)
    world.deliver()

    assert world.finished[1].outcome == SUCCEEDED
    assert world.finished[1].result == b"7"


def test_late_stop_does_not_kill_next_attempt() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3, 4)
    world.run_one()
    world.start_next()

    world.on_retract = world.run_ahead
    world.stop(2)  # while raftd retracts 3, attempt 2 finishes and 4 starts
    world.advance_time(KILL_AFTER_MS)  # meanwhile, raftd does not read the report of 2
    assert world.calls == [], "a SIGTERM would reach the handler of attempt 4"

    world.deliver()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED, 2: SUCCEEDED, 4: SUCCEEDED, 3: SUCCEEDED}


def test_attempt_is_stopped_at_run_timeout() -> None:
    world = SlotWorld()
    world.assign(1, run_timeout_ms=100)
    world.advance_time(40)
    world.start_next()
    world.advance_time(60)
    assert world.calls == ["stop 1"]

    world.finish(outcome="stopped")
    world.deliver()
    report = world.finished[1]
    assert report.outcome == TIMED_OUT
    assert describe_reason(report.reason) == "exceeded its run timeout of 0.1 s"
    assert report.finished_at_ms - report.started_at_ms == 100, "the duration should match the timeout"


def test_unstarted_attempt_does_not_time_out() -> None:
    world = SlotWorld()
    world.assign(1, run_timeout_ms=100)
    world.advance_time(100)
    assert world.calls == []
    world.run()
    assert world.outcomes() == {1: SUCCEEDED}


def test_run_timeout_restarts_after_retraction() -> None:
    world = SlotWorld()
    world.exit_process()
    world.assign(1, run_timeout_ms=500)
    world.assign(2, 3, 4)
    world.start_process()  # raftd assumes that 1 starts now

    world.on_retract = world.run_ahead
    world.renew()  # raftd retracts 1, the slot starts 2, raftd retracts 3, the slot starts 4
    world.deliver()
    assert world.queue() == [1, 3]

    world.advance_time(499)
    world.run_ahead()
    world.advance_time(1)
    assert world.calls == [], "attempt 1 has only just started"


@pytest.mark.parametrize("cause", ["timeout", "cancel", "drain"])
def test_signalled_slot_gets_no_attempt_until_it_acknowledges(cause: str) -> None:
    world = SlotWorld()
    world.assign(1, 2, run_timeout_ms=500)
    world.start_next()
    world.finish()
    if cause == "timeout":
        world.advance_time(500)
    else:
        world.stop(1, StopReason.CANCELLED if cause == "cancel" else StopReason.DRAINED)

    world.deliver()
    world.assign(3)
    world.renew()
    assert world.calls == ["stop 1"]
    assert world.queue() == []
    assert world.core.slots_ready == 1

    world.acknowledge_stop()
    assert world.queue() == [2, 3]


def test_slot_is_killed_only_if_its_latest_acknowledgement_is_overdue() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    for task_id in (1, 2):
        world.start_next()
        world.finish()
        world.stop(task_id, StopReason.CANCELLED)
        world.deliver()
        world.advance_time(GRACE_MS + ACKNOWLEDGE_MARGIN_MS - 1)
        if task_id == 1:
            world.renew()
            world.acknowledge_stop()
    assert world.calls == ["stop 1", "stop 2"]

    world.advance_time(1)
    assert world.calls[2:] == ["kill slot 0"]


def test_shutdown_cancels_attempts_and_rejects_new_ones() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.shut_down()
    assert world.outcomes() == {2: CANCELLED}

    world.assign(3)
    assert world.finished[3].outcome is NOT_STARTED
    assert "shutting down" in describe_reason(world.finished[3].reason)

    world.finish(outcome="stopped")
    world.deliver()
    assert world.finished[1].outcome is CANCELLED
    assert "shutting down" in describe_reason(world.finished[1].reason)
    assert world.core.is_empty


# --- per-attempt leases -----------------------------------------------------------------------------------------------


def test_slot_lease_is_revoked_before_next_attempt() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()

    world.renew(t2=20_000)
    assert world.calls == [], "a slot with queued attempts must not get the lease"
    world.renew(t2=20_000)
    assert world.calls == ["lease slot 0 until 20000"]

    world.finish()
    world.deliver()
    assert world.calls[1:] == ["lease slot 0 until 0"]
    assert world.queue() == [3]


def test_unstarted_attempt_survives_lease_expiry() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.advance_time(LEASE_MS)
    world.exit_process(outcome=LOST)
    world.start_process()
    assert world.outcomes() == {1: LOST}
    assert world.queue() == []

    world.renew()
    world.run()
    assert world.outcomes() == {1: LOST, 2: SUCCEEDED}


# --- process exits ----------------------------------------------------------------------------------------------------


def test_slot_exit_crashes_only_running_attempt() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()
    world.exit_process()
    assert world.outcomes() == {1: SUCCEEDED, 2: CRASHED}

    world.start_process()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED, 2: CRASHED, 3: SUCCEEDED}


def test_slot_exit_between_attempts_crashes_nothing() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.exit_process()
    world.start_process()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED, 2: SUCCEEDED, 3: SUCCEEDED}


def test_slot_exit_does_not_crash_reported_attempt() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish()
    world.exit_process()
    assert world.outcomes() == {1: SUCCEEDED}


def test_lease_expiry_overrides_pending_stop() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.stop(1)
    world.exit_process(outcome=LOST)
    assert world.outcomes() == {1: LOST}


def test_slot_continues_after_interpreter_crash() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()
    world.crash()
    assert not world.start_next(), "the slot waits for raftd"

    world.deliver()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED, 2: CRASHED, 3: SUCCEEDED}


def test_idle_interpreter_crash_affects_no_attempt() -> None:
    world = SlotWorld()
    world.assign(1)
    world.crash()
    world.deliver()
    world.run()
    assert world.outcomes() == {1: SUCCEEDED}


def test_retraction_racing_with_slot_loses_no_attempt() -> None:
    world = SlotWorld()
    world.assign(*range(1, 8))
    world.run_one()

    world.on_retract = world.run_ahead
    world.stop(4, StopReason.RETRACTED)
    # They dequeue alternately: raftd gets 2, 4 and 6, and the slot gets 3, 5 and 7.
    assert world.outcomes() == {1: SUCCEEDED, 4: RETRACTED}
    world.deliver()
    assert world.outcomes() == {1: SUCCEEDED, 4: RETRACTED, 3: SUCCEEDED, 5: SUCCEEDED}

    world.finish()
    world.deliver()
    world.run()
    assert list(world.finished) == [1, 4, 3, 5, 7, 2, 6]


# --- results ---------------------------------------------------------------------------------------------------------


def test_next_attempt_runs_while_result_is_stored() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.finish(result="file", path=b"1.result")
    world.deliver()
    world.run()
    assert world.outcomes() == {2: SUCCEEDED}

    world.finish_storing(1, BLOB)
    assert world.finished[1].result == BLOB


def test_attempt_fails_if_result_cannot_be_stored() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(result="file")
    world.deliver()
    world.finish_storing(1, "disk error")

    assert world.finished[1].outcome == FAILED
    assert describe_reason(world.finished[1].reason) == "disk error"


def test_stop_aborts_result_upload() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(result="file")
    world.deliver()
    world.stop(1)

    assert world.outcomes() == {1: CANCELLED}
    assert world.storing == []


def test_result_upload_after_stop_is_limited_to_grace_period() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.stop(1)
    world.finish(result="file")
    world.deliver()
    world.advance_time(GRACE_MS - 1)
    assert world.storing == [1]

    world.advance_time(1)
    assert world.outcomes() == {1: CANCELLED}


def test_unneeded_result_files_are_removed() -> None:
    world = SlotWorld(slots=2)
    world.assign(1)
    world.assign(2, slot=1)
    world.start_next(slot=0)
    world.start_next(slot=1)

    world.stop(1, StopReason.CANCELLED)
    world.discard(2)
    for slot in (0, 1):
        world.finish(slot, result="file", path=b"result-%d" % slot, sigterm=slot == 0)
        world.deliver(slot)
    assert world.calls == ["stop 1", "kill slot 1", "remove result-0", "remove result-1"]


@pytest.mark.parametrize(("shuts_down", "expected"), [(True, CANCELLED), (False, FAILED)])
def test_external_sigterm_counts_as_cancel_only_during_shutdown(
    shuts_down: bool, expected: AttemptOutcome
) -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(outcome="failed", reason="killed by signal 15", sigterm=True)
    world.deliver()
    assert world.outcomes() == {}

    if shuts_down:
        world.shut_down()
    world.advance_time(SIGTERM_WAIT_MS)
    assert world.outcomes() == {1: expected}


# --- attempts that wait for other tasks ------------------------------------------------------------------------------


def test_attempts_behind_waiting_attempt_are_retracted() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.begin_waiting(1)
    assert world.outcomes() == {2: RETRACTED}
    world.assign(3)
    assert world.outcomes() == {2: RETRACTED, 3: RETRACTED}

    world.end_waiting(1)
    world.assign(4)
    assert 4 not in world.finished

    world.advance_time(RESUME_DEBOUNCE_MS - 1)
    assert world.calls == ["report waiting"]
    world.advance_time(1)
    assert world.calls == ["report waiting", "report waiting"]


def test_waiting_attempt_retracts_queue_despite_unread_report() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()
    world.finish()
    world.start_next()
    world.begin_waiting(3)
    world.assign(4)
    world.deliver()

    assert world.outcomes() == {1: SUCCEEDED, 2: SUCCEEDED, 4: RETRACTED}


def test_nested_waits_are_reference_counted() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.begin_waiting(1)
    world.begin_waiting(1)
    world.end_waiting(1)
    assert world.core.waiting() == (token(1),)

    world.finish()
    world.deliver()
    assert world.core.waiting() == (), "a finished attempt is no longer waiting"

    world.end_waiting(1)
    with pytest.raises(StaleToken):
        world.begin_waiting(1)


def test_too_many_waiting_attempts_are_rejected() -> None:
    world = SlotWorld()
    extra_slots = tuple(range(100, 100 + MAX_WAITING - 1))
    world.assign_attempt(replace(make_assignment(1), extra_slots=extra_slots))
    world.start_next()
    world.begin_waiting(1)
    world.assign(2, slot=1)
    with pytest.raises(TooManyWaiting, match=f"occupy {MAX_WAITING} slots .*limit: {MAX_WAITING}"):
        world.begin_waiting(2)


def test_extra_slot_has_process_only_while_in_use() -> None:
    world = SlotWorld()
    world.renew(lease_ms=10 * IDLE_TIMEOUT_MS)
    world.assign(1, slot=1)
    assert world.calls == ["add slot 1"]
    world.start_process(slot=1)
    assert world.core.slots_ready == 1, "added slots do not count"

    world.run(1)
    world.advance_time(IDLE_TIMEOUT_MS - 1)
    world.assign(2, slot=1)
    world.run(1)
    world.advance_time(IDLE_TIMEOUT_MS)
    assert world.calls == ["add slot 1", "add slot 1", "remove slot 1"]

    world.assign(3, slot=1)
    assert world.queue(slot=1) == [], "the old process is exiting"
    world.exit_process(slot=1)
    world.start_process(slot=1)
    assert world.queue(slot=1) == [3]
