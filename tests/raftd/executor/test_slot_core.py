"""How ``SlotCore`` queues attempts, observes leases and handles process exits.

``SlotWorld`` starts with one ready slot and a lease of ``LEASE_MS``. Attempts are identified by task id.
``start_next`` and ``finish`` act in the slot process, and raftd notices only at ``deliver``; ``run_one`` does all
three, and ``run`` repeats that. ``calls`` lists raftd's requests, such as "stop 1" (SIGTERM for attempt 1).

raftd sends an idle slot its first attempt immediately, and holds the others until that one finishes. Tests
therefore call ``run_one`` first to fill the slot's ``queue``.
"""

from __future__ import annotations

import pytest

from raftd.executor.slot_core import (
    SIGTERM_WAIT_MS,
)
from raftd.scheduler.attach.messages import MAX_WAITING, Assignment
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from tests.raftd.executor.fakes import make_assignment
from tests.raftd.executor.slot_world import LEASE_MS, SlotWorld

# --- the queue -------------------------------------------------------------------------------------------------------


def test_slot_runs_queue_in_order_without_round_trips() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3, 4)
    world.run_one()
    for task_id in (2, 3, 4):
        assert world.start_next() == task_id
        world.finish()
    world.deliver()
    assert list(world.outcomes().items()) == [(task_id, AttemptOutcome.SUCCEEDED) for task_id in (1, 2, 3, 4)]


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
    # Three of the four attempts remain after 1, but only half of them after 2.
    assert world.deferrable == [1]


def test_retraction_racing_with_slot_loses_no_attempt() -> None:
    world = SlotWorld()
    world.assign(*range(1, 8))
    world.run_one()

    # Each time raftd takes an attempt back from the queue, the slot moves on to the next one.
    world.on_retract = world.run_ahead
    world.stop(4, StopReason.RETRACTED)
    # They dequeue alternately: raftd gets 2, 4 and 6, and the slot gets 3, 5 and 7.
    assert world.outcomes() == {1: AttemptOutcome.SUCCEEDED, 4: AttemptOutcome.RETRACTED}
    world.deliver()
    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        4: AttemptOutcome.RETRACTED,
        3: AttemptOutcome.SUCCEEDED,
        5: AttemptOutcome.SUCCEEDED,
    }

    world.finish()
    world.deliver()
    world.run()
    assert list(world.finished) == [1, 4, 3, 5, 7, 2, 6]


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
    """The node offers only the kind "noop". It has slot 0, and can add up to ``MAX_WAITING`` more."""
    world = SlotWorld()
    world.assign_attempt(invalid)
    assert world.finished[1].outcome is AttemptOutcome.NOT_STARTED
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
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue

    world.advance_time(LEASE_MS - 1)
    world.renew()
    assert world.queue() == [], "requests with the old deadline should be retracted"

    world.advance_time(1)  # the old deadline passes
    world.finish()
    world.deliver()
    world.run()
    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        2: AttemptOutcome.SUCCEEDED,
        3: AttemptOutcome.SUCCEEDED,
    }


def test_attempt_does_not_start_after_lease_expiry() -> None:
    world = SlotWorld()
    world.assign(1)
    world.advance_time(LEASE_MS)
    assert not world.start_next()
    world.deliver()
    assert world.outcomes() == {1: AttemptOutcome.NOT_STARTED}


def test_discarded_attempts_are_killed_and_not_reported() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue

    world.discard(2, 3)
    assert world.calls == ["kill slot 0"]
    assert world.core.tokens() == frozenset()
    had_discarded_before_exit = world.core.has_discarded
    world.exit_process()
    assert had_discarded_before_exit
    assert not world.core.has_discarded
    assert list(world.finished) == [1]


# --- per-attempt leases -----------------------------------------------------------------------------------------------


def test_slot_lease_is_revoked_before_next_attempt() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue

    # The leader grants attempt 2 its own lease of 20 s. The first renewal only takes 3 out of the queue.
    world.renew(t2=20_000)
    assert world.calls == [], "a slot with queued attempts must not get the lease"
    world.renew(t2=20_000)
    assert world.calls == ["lease slot 0 until 20000"]

    world.finish()
    world.deliver()
    assert world.calls[1:] == ["lease slot 0 until 0"]  # 0 revokes the lease
    assert world.queue() == [3]


def test_next_attempt_waits_until_the_lease_reset_reaches_the_supervisor() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.renew(t1=20_000)
    world.assign(2)
    world.is_socket_full = True
    world.finish()
    world.deliver()
    assert world.calls[-1] == "lease slot 0 until 0"
    assert world.queue() == []

    world.clear_backlog()
    assert world.queue() == [2]


def test_attempt_waits_until_its_deadline_reaches_the_supervisor() -> None:
    world = SlotWorld()
    world.advance_time(LEASE_MS)
    world.assign(1)
    world.is_socket_full = True
    world.renew()
    assert world.queue() == []

    world.clear_backlog()
    assert world.queue() == [1]


def test_unstarted_attempt_survives_lease_expiry() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.advance_time(LEASE_MS)
    world.exit_process(outcome=AttemptOutcome.LOST)  # the supervisor kills the slot at lease expiry
    world.start_process()
    assert world.outcomes() == {1: AttemptOutcome.LOST}
    assert world.queue() == []

    world.renew()
    world.run()
    assert world.outcomes() == {1: AttemptOutcome.LOST, 2: AttemptOutcome.SUCCEEDED}


# --- process exits ----------------------------------------------------------------------------------------------------


def test_slot_exit_crashes_only_running_attempt() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue
    world.exit_process()
    assert world.outcomes() == {1: AttemptOutcome.SUCCEEDED, 2: AttemptOutcome.CRASHED}

    world.start_process()
    world.run()
    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        2: AttemptOutcome.CRASHED,
        3: AttemptOutcome.SUCCEEDED,
    }


def test_slot_exit_between_attempts_crashes_nothing() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.exit_process()
    world.start_process()
    world.run()
    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        2: AttemptOutcome.SUCCEEDED,
        3: AttemptOutcome.SUCCEEDED,
    }


def test_slot_exit_does_not_crash_reported_attempt() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish()
    world.exit_process()
    assert world.outcomes() == {1: AttemptOutcome.SUCCEEDED}


def test_lease_expiry_overrides_pending_stop() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.stop(1)
    world.exit_process(outcome=AttemptOutcome.LOST)  # the supervisor kills the slot at lease expiry
    assert world.outcomes() == {1: AttemptOutcome.LOST}


@pytest.mark.parametrize(
    ("shuts_down", "expected"), [(True, AttemptOutcome.CANCELLED), (False, AttemptOutcome.FAILED)]
)
def test_external_sigterm_counts_as_cancel_only_during_shutdown(
    shuts_down: bool, expected: AttemptOutcome
) -> None:
    """A system shutdown may signal the task before raftd, so raftd waits briefly before it reports a failure."""
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(outcome="failed", reason=Reason.of(ReasonCode.KILLED_BY_SIGNAL, signal=15), sigterm=True)
    world.deliver()
    assert world.outcomes() == {}

    if shuts_down:
        world.shut_down()
    world.advance_time(SIGTERM_WAIT_MS)
    assert world.outcomes() == {1: expected}


def test_slot_continues_after_interpreter_crash() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue
    world.crash()
    assert not world.start_next(), "the slot waits for raftd"

    world.deliver()
    world.run()
    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        2: AttemptOutcome.CRASHED,
        3: AttemptOutcome.SUCCEEDED,
    }


def test_idle_interpreter_crash_affects_no_attempt() -> None:
    world = SlotWorld()
    world.assign(1)
    world.crash()
    world.deliver()
    world.run()
    assert world.outcomes() == {1: AttemptOutcome.SUCCEEDED}
