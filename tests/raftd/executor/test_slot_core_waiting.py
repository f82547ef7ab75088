"""How ``SlotCore`` handles attempts that wait for other tasks.

A waiting attempt keeps its slot. Attempts queued behind it are retracted, since it may be waiting for them, and the
leader can use added slots (index 1 and up) instead.

``SlotWorld`` starts with one ready slot and a lease of ``LEASE_MS``. Attempts are identified by task id.
``start_next`` and ``finish`` act in the slot process, and raftd notices only at ``deliver``; ``run_one`` does all
three, and ``run`` repeats that. ``calls`` lists raftd's requests, such as "stop 1" (SIGTERM for attempt 1).
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.slot_core import (
    IDLE_TIMEOUT_MS,
    RESUME_DEBOUNCE_MS,
)
from raftd.scheduler.attach.messages import MAX_WAITING
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.executor.fakes import make_assignment, token
from tests.raftd.executor.slot_world import SlotWorld


def test_attempts_behind_waiting_attempt_are_retracted() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.begin_waiting(1)
    assert world.outcomes() == {2: AttemptOutcome.RETRACTED}
    world.assign(3)
    assert world.outcomes() == {2: AttemptOutcome.RETRACTED, 3: AttemptOutcome.RETRACTED}

    world.end_waiting(1)
    world.assign(4)
    assert 4 not in world.finished


def test_end_of_wait_is_reported_after_debounce_delay() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.begin_waiting(1)  # reported immediately
    world.end_waiting(1)

    world.advance_time(RESUME_DEBOUNCE_MS - 1)
    assert world.calls == ["report waiting"]
    world.advance_time(1)
    assert world.calls == ["report waiting", "report waiting"]


def test_waiting_attempt_retracts_queue_despite_unread_report() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.run_one()
    world.start_next()  # 1 has finished, 2 is running, and 3 is in the queue
    world.finish()
    world.start_next()
    world.begin_waiting(3)
    world.assign(4)
    world.deliver()

    assert world.outcomes() == {
        1: AttemptOutcome.SUCCEEDED,
        2: AttemptOutcome.SUCCEEDED,
        4: AttemptOutcome.RETRACTED,
    }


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
    # Attempt 1 alone occupies MAX_WAITING slots. Only their count matters, not their indexes.
    extra_slots = tuple(range(100, 100 + MAX_WAITING - 1))
    world.assign_attempt(replace(make_assignment(1), extra_slots=extra_slots))
    world.start_next()
    world.begin_waiting(1)
    world.assign(2, slot=1)
    with pytest.raises(TooManyWaiting, match=f"occupy {MAX_WAITING} slots .*limit: {MAX_WAITING}"):
        world.begin_waiting(2)


def test_extra_slot_has_process_only_while_in_use() -> None:
    world = SlotWorld()
    world.renew(lease_ms=10 * IDLE_TIMEOUT_MS)  # outlasts the test
    world.assign(1, slot=1)
    assert world.calls == ["add slot 1"]
    world.start_process(slot=1)
    assert world.core.slots_ready == 1, "added slots do not count"

    # Another attempt restarts the idle timeout. Its repeated "add slot" request is harmless.
    world.run(slot=1)
    world.advance_time(IDLE_TIMEOUT_MS - 1)
    world.assign(2, slot=1)
    world.run(slot=1)
    world.advance_time(IDLE_TIMEOUT_MS)
    assert world.calls == ["add slot 1", "add slot 1", "remove slot 1"]

    world.assign(3, slot=1)
    assert world.queue(slot=1) == [], "the old process is exiting"
    world.exit_process(slot=1)
    world.start_process(slot=1)
    assert world.queue(slot=1) == [3]
