"""``SlotCore`` bounds the upload of a failed attempt's partial files, and never lets it change the failure."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from raftd.executor.slot_core import (
    KILL_TIMEOUT_MS,
    PARTIAL_STOP_GRACE_MS,
    PARTIAL_UPLOAD_TIMEOUT_MS,
    TERM_MARGIN_MS,
)
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.reasons import Reason, ReasonCode, code_of
from tests.raftd.executor.fakes import make_assignment
from tests.raftd.executor.slot_world import GRACE_MS, SlotWorld

FAILURE = Reason.of(ReasonCode.EXIT_STATUS, "exit status 3", status=3)
TIMEOUT_MS = 500

each_interruption = pytest.mark.parametrize(
    "interrupt",
    [
        pytest.param(lambda world: world.stop(1), id="cancel"),
        pytest.param(lambda world: world.stop(1, StopReason.DRAINED), id="drain"),
        pytest.param(lambda world: world.shut_down(), id="shutdown"),
    ],
)


def start(kind: str = "shell") -> SlotWorld:
    """Start t1, which keeps partial files and has a run timeout."""
    world = SlotWorld(kinds=(kind,))
    world.assign_attempt(
        replace(make_assignment(1, kind, run_timeout_ms=TIMEOUT_MS), keeps_partial_files=True)
    )
    world.start_next()
    return world


def test_upload_has_its_own_timeout() -> None:
    world = start()
    world.store_partial(outcome="failed", reason=FAILURE)
    world.advance_time(PARTIAL_UPLOAD_TIMEOUT_MS - 1)
    assert world.calls == []

    world.advance_time(1)
    assert world.calls == ["stop storing 1"]
    world.finish(outcome="stopped")
    world.deliver()
    assert (world.finished[1].outcome, world.finished[1].reason) == (AttemptOutcome.FAILED, FAILURE)
    assert world.finished[1].stats.partial_files_error


@each_interruption
def test_slot_that_keeps_uploading_is_killed(interrupt: Callable[[SlotWorld], None]) -> None:
    world = start()
    world.store_partial(outcome="failed", reason=FAILURE)
    interrupt(world)
    world.advance_time(PARTIAL_STOP_GRACE_MS)
    assert world.calls == ["stop storing 1", "kill slot 0"]

    world.exit_process()
    finished = world.finished[1]
    assert (finished.outcome, finished.reason) == (AttemptOutcome.FAILED, FAILURE)
    assert finished.stats.partial_files_error
    assert not finished.stats.killed_after_grace


@each_interruption
@pytest.mark.parametrize("has_begun", [False, True])
def test_upload_after_a_timeout_can_be_stopped(
    interrupt: Callable[[SlotWorld], None], has_begun: bool
) -> None:
    world = start()
    world.advance_time(TIMEOUT_MS)
    if not has_begun:
        interrupt(world)
    world.store_partial(outcome="stopped")
    if has_begun:
        interrupt(world)
    assert world.calls == ["stop 1", "stop storing 1"]

    world.finish(outcome="stopped")
    world.deliver()
    assert code_of(world.finished[1].reason) == ReasonCode.RUN_TIMEOUT


def test_slot_outlives_a_program_that_ignores_its_timeout() -> None:
    world = start()
    world.advance_time(TIMEOUT_MS + GRACE_MS + TERM_MARGIN_MS)
    world.store_partial(outcome="stopped")
    world.core.set_health_error("slow disk")
    world.advance_time(2 * KILL_TIMEOUT_MS)
    assert world.calls == ["stop 1", "kill program 1"]
    assert not world.core.is_stuck


def test_slot_is_killed_if_it_cannot_kill_the_program() -> None:
    world = start()
    world.advance_time(TIMEOUT_MS + GRACE_MS + KILL_TIMEOUT_MS)
    assert world.calls[-1] == "kill slot 0"


@pytest.mark.parametrize(("kind", "is_cancelled"), [("python", False), ("shell", True)])
def test_grace_period_kills_a_slot_that_will_store_nothing(kind: str, is_cancelled: bool) -> None:
    world = start(kind)
    world.advance_time(TIMEOUT_MS)
    if is_cancelled:
        world.stop(1)
    world.advance_time(GRACE_MS + TERM_MARGIN_MS)
    assert world.calls == ["stop 1", "kill slot 0"]

    world.exit_process()
    assert world.finished[1].stats.partial_files_error


def test_sigterm_from_a_node_shutdown_is_still_no_failure() -> None:
    world = start()
    world.store_partial(outcome="failed", reason=FAILURE, sigterm=True)
    world.shut_down()
    world.exit_process()
    assert world.outcomes() == {1: AttemptOutcome.CANCELLED}
