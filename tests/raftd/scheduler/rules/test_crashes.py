"""A deterministic crash fails its task early; other crashes keep ``crash_limit``."""

import pytest

from raftd.scheduler.planning.exclusions import MIN_CRASH_WAIT_MS
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.spec.reasons import Reason, ReasonCode
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.reasons import SEGFAULT

EXIT = Reason.of(ReasonCode.PROCESS_DIED, status=11)


def crash(world: SchedulerWorld, task_id: int, node: str, reason: Reason = SEGFAULT) -> TaskState:
    world.occupy(task_id, node)
    world.vacate(task_id, AttemptOutcome.CRASHED, reason=reason)
    return world.task(task_id).state


@pytest.mark.parametrize(
    "reason", [pytest.param(SEGFAULT, id="segfault"), pytest.param(EXIT, id="exit status")]
)
def test_same_crash_on_two_nodes_fails_task(reason: Reason) -> None:
    world = SchedulerWorld(["n1", "n2", "n3"])
    task_id = world.submit()
    assert crash(world, task_id, "n1", reason) is TaskState.PENDING
    assert crash(world, task_id, "n1", reason) is TaskState.PENDING
    assert crash(world, task_id, "n2", reason) is TaskState.FAILED
    assert world.task(task_id).reason == reason.wrapped(ReasonCode.REPEATED_CRASH, nodes="n1, n2")


def test_second_crash_on_only_suitable_node_fails_until_retried() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.set_labels("n1", ("zone", "a"))
    task_id = world.submit(require=(("zone", "a"),))
    assert crash(world, task_id, "n1") is TaskState.PENDING
    assert crash(world, task_id, "n1", EXIT) is TaskState.PENDING
    assert crash(world, task_id, "n1") is TaskState.FAILED

    world.retry(task_id)
    assert crash(world, task_id, "n1") is TaskState.PENDING


@pytest.mark.parametrize(
    "reason",
    [
        pytest.param(SEGFAULT.with_fields(signal=9), id="SIGKILL"),
        pytest.param(SEGFAULT.with_fields(signal=15), id="SIGTERM"),
        pytest.param(SEGFAULT.wrapped(ReasonCode.DISK_ERROR), id="disk error"),
        pytest.param(Reason.of(ReasonCode.PROCESS_DIED, "the executor stopped"), id="executor stopped"),
    ],
)
def test_external_crashes_keep_crash_limit(reason: Reason) -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    for _ in range(world.state.settings.crash_limit - 1):
        assert crash(world, task_id, "n1", reason) is TaskState.PENDING
    assert crash(world, task_id, "n1", reason) is TaskState.FAILED


def test_rerun_waits_for_another_node_without_blocking_queue() -> None:
    world = SchedulerWorld(["n1", "n2"])
    crashing, running, queued = world.submit(), world.submit(), world.submit()
    world.occupy(running, "n2")
    crash(world, crashing, "n1")
    world.place()
    assert world.on_slot("n1") == [queued]

    world.vacate(running)
    world.place()
    assert world.on_slot("n2") == [crashing]


def test_rerun_uses_same_node_if_others_stay_busy() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.occupy(world.submit(), "n2")
    task_id = world.submit()
    crash(world, task_id, "n1")
    world.advance(MIN_CRASH_WAIT_MS)
    world.place()

    assert world.on_slot("n1") == [task_id]
