"""How ``SlotCore`` stops attempts ahead of a worker's time limit. ``test_slot_core`` explains ``SlotWorld``."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftd.executor.slot_core import TERM_MARGIN_MS
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.reasons import ReasonCode, code_of
from tests.raftd.executor.fakes import make_assignment
from tests.raftd.executor.slot_world import SlotWorld

TIME_LIMIT_MS = 100_000


@pytest.fixture
def world() -> SlotWorld:
    world = SlotWorld(slots=2, time_limit_ms=TIME_LIMIT_MS)
    world.renew(lease_ms=2 * TIME_LIMIT_MS)
    return world


def assign(world: SlotWorld, task_id: int, grace_ms: int, slot: int = 0) -> None:
    assignment = make_assignment(task_id, slot=slot)
    world.assign_attempt(replace(assignment, grace_ms=grace_ms, early_stop_ms=grace_ms))


def test_each_attempt_is_stopped_its_own_grace_period_before_time_limit(world: SlotWorld) -> None:
    assign(world, 1, grace_ms=30_000)
    assign(world, 2, grace_ms=10_000, slot=1)
    world.start_next()
    world.start_next(slot=1)

    world.advance_time(69_999)
    assert world.calls == []
    world.advance_time(1)
    assert world.calls == ["stop 1"]
    world.advance_time(20_000)
    assert world.calls == ["stop 1", "stop 2"]

    world.finish(slot=1, outcome="stopped")
    world.deliver(slot=1)
    assert world.outcomes() == {2: AttemptOutcome.CANCELLED}
    assert code_of(world.finished[2].reason) == ReasonCode.WORKER_TIME_LIMIT

    world.advance_time(10_000)
    assert "kill slot 0" not in world.calls
    world.advance_time(TERM_MARGIN_MS)
    assert "kill slot 0" in world.calls


def test_attempt_past_its_stop_time_is_refused_while_others_run(world: SlotWorld) -> None:
    world.advance_time(70_000)
    assign(world, 1, grace_ms=30_000)
    assign(world, 2, grace_ms=10_000)
    world.run()
    assert world.outcomes() == {1: AttemptOutcome.NOT_STARTED, 2: AttemptOutcome.SUCCEEDED}
    assert code_of(world.finished[1].reason) == ReasonCode.WORKER_TIME_LIMIT


@pytest.mark.parametrize("is_drained", [False, True])
def test_queued_attempt_never_starts_after_its_stop_time(world: SlotWorld, is_drained: bool) -> None:
    world.assign(1, 2)
    assign(world, 3, grace_ms=30_000)
    world.run_one()
    assert world.start_next() == 2
    assert world.queue() == [3]
    if is_drained:
        world.stop(2, StopReason.RETRACTED)  # too late for 2, but it drains the queue

    world.advance_time(70_000)
    world.run()
    assert world.outcomes()[2] is AttemptOutcome.SUCCEEDED
    assert world.outcomes()[3] is AttemptOutcome.CANCELLED
    assert not world.finished[3].started_at_ms


def test_finished_attempts_keep_storing_past_their_stop_time(world: SlotWorld) -> None:
    assign(world, 1, grace_ms=30_000)
    world.start_next()
    world.core.on_storing(0)
    assign(world, 2, grace_ms=30_000, slot=1)
    world.start_next(slot=1)
    world.finish(slot=1, result="file", path=b"result")
    world.deliver(slot=1)

    world.advance_time(TIME_LIMIT_MS - 1)
    assert world.calls == []
    assert world.storing == [2]
