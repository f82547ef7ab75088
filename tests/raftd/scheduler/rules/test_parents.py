"""A nested call is cancelled when the attempt that made it ends without success."""

import pytest
from msgspec.structs import replace

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.errors import IncompatibleVersion
from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.rules.restore import reset_cluster
from raftd.scheduler.rules.submit_batching import merge_submits
from raftd.scheduler.state.commands import Cancel, Occupy, Purge
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.released_formats import check_compatible
from raftd.scheduler.state.replicated import ApplyContext
from raftd.spec.reason_messages import describe_reason
from tests.raftd.scheduler.world import BOOTSTRAP, SchedulerWorld, submission

PARENT = 1
CALL = TaskSpec("noop", parent_id=PARENT, parent_attempt=1)


@pytest.fixture
def world() -> SchedulerWorld:
    """The parent is running on n1."""
    world = SchedulerWorld(["n1", "n2"])
    world.occupy(world.submit())
    return world


def call(world: SchedulerWorld, spec: TaskSpec = CALL) -> int:
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("outcome", AttemptOutcome)
def test_call_survives_only_a_successful_attempt(
    world: SchedulerWorld, outcome: AttemptOutcome, is_late: bool
) -> None:
    if is_late:
        world.vacate(PARENT, outcome)
    child = call(world)
    if not is_late:
        world.vacate(PARENT, outcome)
    world.place()
    expected = TaskState.RUNNING if outcome is AttemptOutcome.SUCCEEDED else TaskState.CANCELLED
    assert world.task(child).state is expected
    assert not world.state.failed_parents


def test_cancellation_descends_from_a_lost_node(world: SchedulerWorld) -> None:
    child = call(world)
    world.occupy(child, "n2")
    grandchild = call(world, replace(CALL, parent_id=child))
    world.lose_node("n1")
    world.place()
    assert world.attempt(child).stopping is StopReason.CANCELLED
    assert world.plan() == ()

    world.vacate(child, AttemptOutcome.CANCELLED)
    world.place()
    assert describe_reason(world.task(grandchild).reason) == "attempt 1 of its parent t2 did not succeed"


def test_rerun_keeps_only_its_own_calls(world: SchedulerWorld) -> None:
    world.vacate(PARENT, AttemptOutcome.CRASHED)
    world.occupy(PARENT)
    old, new = call(world), call(world, replace(CALL, parent_attempt=2))
    assert world.expect_rejection(Occupy(old, "n2", 1, 0)) == "rejected"
    world.place()
    world.place()
    assert world.task(old).state is TaskState.CANCELLED
    assert world.task(new).state is TaskState.RUNNING


def test_naming_a_future_attempt_does_not_mark_it_as_failed(world: SchedulerWorld) -> None:
    world.vacate(PARENT, AttemptOutcome.CRASHED)
    call(world, replace(CALL, parent_attempt=2, owner="mallory"))
    assert not world.state.failed_parents


def test_merged_calls_are_cancelled_in_batches_after_eviction_and_restart(world: SchedulerWorld) -> None:
    world.apply(*merge_submits(submission(f"r{number}", CALL) for number in range(5)))
    world.vacate(PARENT, AttemptOutcome.FAILED)
    world.propose(Purge((PARENT,)))
    world.machine.state = decode_snapshot(encode_snapshot(world.state.freeze()))

    in_flight = InFlight()
    first = world.plan(max_commands=3)
    in_flight.add(first)
    second = world.plan(in_flight)
    assert list(map(type, first)) == [Cancel] * 3
    assert list(map(type, second)) == [Cancel] * 2
    world.apply(*first, *second)
    assert world.state.indexes.count(TaskState.CANCELLED) == 5


def test_restore_orphans_the_calls_of_running_attempts(world: SchedulerWorld) -> None:
    child = call(world)
    reset_cluster(ApplyContext(world.state, world.state.applied_index, 0), replace(BOOTSTRAP, epoch=2), ())
    world.place()
    assert world.task(child).state is TaskState.CANCELLED


def test_retry_detaches_a_call(world: SchedulerWorld) -> None:
    child = call(world)
    world.vacate(PARENT, AttemptOutcome.FAILED)
    world.place()
    world.retry(child)
    call(world)  # a late sibling records the failure again
    world.place()
    assert world.task(child).state is TaskState.RUNNING
    assert world.task(child).spec.parent_id == PARENT


def test_parent_attempt_requires_a_parent_task(world: SchedulerWorld) -> None:
    assert world.expect_rejection(submission("r", replace(CALL, parent_id=None))) == "invalid_request"


def test_format_8_rejects_a_parent() -> None:
    with pytest.raises(IncompatibleVersion, match="parent_id"):
        check_compatible((submission("r", CALL),), 8)
