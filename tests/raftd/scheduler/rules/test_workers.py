"""Tests for the worker lifecycle: graceful shutdown, temporary workers and time limits.

Worker w7 has one slot. If it has a time limit, it accepts only tasks whose timeout plus grace period fits into its
remaining time, and tasks without a timeout until their stop time.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftd.executor.health import MAX_FREE_ATTEMPTS
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, place_new_tasks
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.rules.nodes import LOST_WORKER_TTL_MS
from raftd.scheduler.state.capacity import early_stop_ms
from raftd.scheduler.state.commands import DeleteNode, NodeLost, RecordBlob, RegisterNode
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, NodeRole, TaskSpec, TaskState
from raftd.scheduler.state.task_class import classify
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import BlobRef
from tests.raftd.scheduler.planning.leader import Leader
from tests.raftd.scheduler.world import START_MS, SchedulerWorld, registration, submission

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


def worker(incarnation: int = 1, *, temporary: bool = False, remaining_ms: int = 0) -> RegisterNode:
    """Return the registration of the worker w7."""
    plain = replace(registration("w7", incarnation), role=NodeRole.WORKER)
    expires_at_ms = START_MS + remaining_ms if remaining_ms else 0
    return replace(plain, temporary=temporary, expires_at_ms=expires_at_ms)


def make_world(command: RegisterNode) -> SchedulerWorld:
    world = SchedulerWorld()
    world.propose(command)
    return world


def submit_with_timeout(world: SchedulerWorld, run_timeout_ms: int, grace_ms: int = 0) -> int:
    """Submit a task with this timeout and grace period, and return its id."""
    spec = TaskSpec("noop", run_timeout_ms=run_timeout_ms, grace_ms=grace_ms)
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def test_stopped_temporary_worker_is_deleted_without_charging_tasks() -> None:
    world = make_world(worker(temporary=True))
    placed, prefetched = world.submit(), world.submit()
    world.occupy(placed, "w7")
    world.prefetch(prefetched, "w7")

    world.propose(NodeLost("w7", incarnation=1, stopped=True))

    assert not world.state.nodes
    for task in map(world.task, (placed, prefetched)):
        assert task.state is TaskState.PENDING
        assert task.crashes == 0
        assert task.failures == 0


def test_persistent_worker_keeps_cordon_and_labels_across_stop() -> None:
    world = make_world(worker())
    world.set_eligibility("w7", Eligibility.CORDONED)
    world.set_labels("w7", ("rack", "a"))
    world.propose(NodeLost("w7", incarnation=1, stopped=True))
    world.advance(100 * LOST_WORKER_TTL_MS)
    stopped = world.state.nodes["w7"]
    assert stopped.health_status == "stopped"
    assert world.plan() == ()

    world.propose(worker(incarnation=2))
    node = world.state.nodes["w7"]
    assert node.health_status == "up"
    assert node.eligibility is Eligibility.CORDONED
    assert node.all_labels == (("rack", "a"),)

    # A lost persistent worker is not deleted either.
    world.lose_node("w7")
    world.advance(100 * LOST_WORKER_TTL_MS)
    assert world.state.nodes["w7"].health_status == "lost"
    assert world.plan() == ()


def test_lost_temporary_worker_is_deleted_after_one_hour() -> None:
    world = make_world(worker(temporary=True))
    world.lose_node("w7")
    world.advance(HOUR_MS - 1)

    # Registering again restarts the hour.
    world.propose(worker(incarnation=2, temporary=True))
    world.lose_node("w7")
    world.advance(HOUR_MS - 1)
    assert world.plan() == ()

    world.advance(1)
    assert world.plan() == (DeleteNode("w7"),)

    # The deletion is proposed only once.
    in_flight = InFlight()
    in_flight.add(world.plan())
    assert world.plan(in_flight) == ()

    world.place()
    assert not world.state.nodes


def test_temporary_worker_is_never_a_blob_location() -> None:
    world = make_world(worker(temporary=True))
    world.propose(RecordBlob(BlobRef("ab" * 32, size_bytes=7), locations=("n1", "w7")))
    assert [record.locations for _, record in world.state.blobs.items()] == [("n1",)]


def test_task_exceeding_time_limit_does_not_block_shorter_tasks() -> None:
    world = make_world(worker(remaining_ms=HOUR_MS))
    world.advance(10 * MINUTE_MS)
    long = submit_with_timeout(world, 51 * MINUTE_MS)
    graceful = submit_with_timeout(world, 50 * MINUTE_MS, grace_ms=1)
    fitting = submit_with_timeout(world, 50 * MINUTE_MS)
    unlimited = submit_with_timeout(world, run_timeout_ms=0)

    for expected in (fitting, unlimited):
        world.place()
        assert world.on_slot("w7") == [expected]
        world.vacate(expected)
    assert world.plan() == ()
    assert world.queue() == [long, graceful]

    # 50 minutes remain, and the 1 ms of grace rounds the task up to 51.
    (verdict,) = explain(world.state, world.task(graceful), world.now_ms).nodes
    (reason,) = verdict.reasons
    assert all(fact in reason for fact in ("time limit", "50m", "51m", "grace"))


def test_time_limit_applies_to_new_tasks_and_prefetching() -> None:
    world = make_world(worker(remaining_ms=HOUR_MS))
    world.advance(HOUR_MS - MINUTE_MS)
    new = submission("new", TaskSpec("noop", run_timeout_ms=2 * MINUTE_MS))
    assert not place_new_tasks(PlanningView(world.state, InFlight()), Observations(), [new], world.now_ms)

    # Run one task, so that the leader has a run time estimate and prefetches.
    leader = Leader(world)
    sample = world.submit()
    leader.place()
    leader.vacate(sample)

    first = world.submit()
    submit_with_timeout(world, 2 * MINUTE_MS)
    short = submit_with_timeout(world, run_timeout_ms=1_000)
    leader.place()
    assert world.on_slot("w7") == [first, short]


@pytest.mark.parametrize(
    ("lifetime_ms", "stop_ms"), [(HOUR_MS, 50 * MINUTE_MS), (4 * MINUTE_MS, 2 * MINUTE_MS)]
)
def test_worker_gets_no_task_past_its_stop_time(lifetime_ms: int, stop_ms: int) -> None:
    world = make_world(worker(remaining_ms=lifetime_ms))
    world.advance(stop_ms - 1)
    graceful = submit_with_timeout(world, run_timeout_ms=0, grace_ms=10 * MINUTE_MS)
    assert world.plan()

    world.advance(1)
    assert world.plan() == ()
    (verdict,) = explain(world.state, world.task(graceful), world.now_ms).nodes
    (reason,) = verdict.reasons
    assert all(fact in reason for fact in ("time limit", "grace", "10m"))

    brief = submit_with_timeout(world, run_timeout_ms=0, grace_ms=MINUTE_MS)
    world.place()
    assert world.on_slot("w7") == [brief]


def test_task_with_run_timeout_is_not_stopped_early() -> None:
    node = make_world(worker(remaining_ms=HOUR_MS)).state.nodes["w7"]
    spec = TaskSpec("noop", grace_ms=MINUTE_MS)
    assert early_stop_ms(node, classify(spec)) == MINUTE_MS
    assert early_stop_ms(node, classify(replace(spec, run_timeout_ms=MINUTE_MS))) == 0


def test_no_task_is_stopped_early_before_format_11() -> None:
    world = SchedulerWorld(format=10)
    world.propose(worker(remaining_ms=HOUR_MS))
    world.advance(HOUR_MS - 1)
    task_id = submit_with_timeout(world, run_timeout_ms=0, grace_ms=MINUTE_MS)
    world.place()
    assert world.on_slot("w7") == [task_id]
    assert early_stop_ms(world.state.nodes["w7"], classify(world.task(task_id).spec)) == 0


@pytest.mark.parametrize("code", [ReasonCode.WORKER_TIME_LIMIT, ReasonCode.NODE_SHUTTING_DOWN])
def test_task_outlives_any_number_of_workers_without_charge(code: ReasonCode) -> None:
    world = make_world(worker())
    task_id = world.submit()
    for _ in range(5 * MAX_FREE_ATTEMPTS):
        world.place()
        world.vacate(task_id, AttemptOutcome.CANCELLED, reason=Reason.of(code))
        world.advance(MINUTE_MS)
    world.place()

    task = world.task(task_id)
    assert (task.state, task.failures, task.crashes) == (TaskState.RUNNING, 0, 0)
    assignment = build_assignment(task)
    assert assignment.attempt - assignment.input_waits == 1  # what `MAX_FREE_ATTEMPTS` limits


def test_worker_updates_time_limit_without_losing_tasks() -> None:
    world = make_world(worker(remaining_ms=HOUR_MS))
    task_id = world.submit()
    world.place()
    world.propose(worker(remaining_ms=MINUTE_MS))
    assert world.state.nodes["w7"].expires_at_ms == START_MS + MINUTE_MS
    assert world.on_slot("w7") == [task_id]


def test_timeouts_round_up_into_few_task_classes() -> None:
    distinct_ms = set()
    for timeout_ms in range(1, 24 * HOUR_MS, 9_973):  # a prime step avoids sampling only round values
        rounded_ms = classify(TaskSpec("noop", run_timeout_ms=timeout_ms)).time_ms
        # Rounding adds at most one second or 10%.
        assert timeout_ms <= rounded_ms <= max(timeout_ms + 1_000, 1.1 * timeout_ms)
        distinct_ms.add(rounded_ms)
    assert len(distinct_ms) < 300
