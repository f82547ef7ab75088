"""Tests for prefetching in the state machine: attempts queued on an occupied slot.

Each ``SchedulerWorld`` call applies one log entry. Nodes have incarnation 1 and one slot unless stated, and
``occupy`` and ``run`` use slot 0 of n1 by default. Task ids count from 1.
So do fencing tokens, one per ``occupy`` or ``prefetch``. ``on_slot()`` lists the running task, then those behind it.
``retract`` and ``cancel`` only ask the node to stop an attempt; it keeps its place until ``vacate`` ends it.
"""

from typing import NamedTuple

import pytest

from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import MarkStopping, Occupy, Vacate
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskState
from raftd.scheduler.state.replies import (
    Assigned,
    JobChanged,
    Occupied,
    SlotFreed,
    StopRequested,
    TaskChange,
    TaskChanged,
    Vacated,
)
from raftd.spec.records import FencingToken
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld


def make_prefetched_world(length: int = 3, prefetch_depth: int = 8) -> tuple[SchedulerWorld, list[int]]:
    """Return a world with one slot, and ``length`` task ids: the first runs, and the rest are prefetched."""
    world = SchedulerWorld(["n1"], settings=Settings(prefetch_depth=prefetch_depth))
    tasks = [world.submit() for _ in range(length)]
    world.occupy(tasks[0])
    for task_id in tasks[1:]:
        world.prefetch(task_id)
    return world, tasks


def changes(world: SchedulerWorld) -> list[tuple[int, TaskChange]]:
    """Return the task events that the last entry emitted."""
    return [(effect.task.id, effect.change) for effect in world.last_effects(TaskChanged)]


class Charges(NamedTuple):
    """A task's counters of unsuccessful attempts."""

    failures: int = 0
    crashes: int = 0
    uncharged_attempts: int = 0


NO_CHARGES = Charges()


def charges(world: SchedulerWorld, task_id: int) -> Charges:
    task = world.task(task_id)
    return Charges(task.failures, task.crashes, task.uncharged_attempts)


def test_prefetch_assigns_attempt_and_token_immediately() -> None:
    world, (head, _) = make_prefetched_world(length=2)
    third = world.submit()

    reply = world.prefetch(third)

    assert reply == Occupied(third, attempt=1, token=FencingToken(epoch=1, counter=3))
    (assigned,) = world.last_effects(Assigned)
    assert assigned.node == "n1"
    assert assigned.attempt.token == reply.token
    assert assigned.attempt.slot == 0

    # The task has not started yet.
    assert changes(world) == []
    attempt = world.attempt(third)
    assert world.task(third).state is TaskState.PREFETCHED
    assert attempt.occupied_at_ms == 0
    assert world.executing() == {("n1", 0): head}


def test_prefetched_task_counts_as_pending() -> None:
    world, _ = make_prefetched_world(length=3)
    assert queries.count_tasks(world.state).pending == 2


def test_prefetched_task_counts_as_pending_in_its_job() -> None:
    world, _ = make_prefetched_world()
    job = world.submit_array(2)
    world.prefetch(job.first_task_id)
    assert job.job_id is not None
    assert world.state.jobs[job.job_id].pending == 2
    assert world.state.jobs[job.job_id].running == 0


def test_vacate_promotes_next_prefetched_attempt() -> None:
    world, (head, second, third) = make_prefetched_world(length=3)
    before = world.attempt(second)
    world.advance(40)

    assert world.vacate(head) == Vacated(head, TaskState.SUCCEEDED)
    assert changes(world) == [(head, TaskChange.SUCCEEDED), (second, TaskChange.RUNNING)]
    assert not world.last_effects(Assigned)
    after = world.attempt(second)
    assert after.number == before.number
    assert after.token == before.token
    assert after.occupied_at_ms == world.now_ms
    assert world.on_slot() == [second, third]
    assert world.free() == {}


def test_prefetched_attempt_can_finish_out_of_order() -> None:
    world, (head, second, third) = make_prefetched_world(length=3)
    assert world.vacate(third, result=b"3") == Vacated(third, TaskState.SUCCEEDED)
    assert [freed.task_id for freed in world.last_effects(SlotFreed)] == [third]
    assert world.on_slot() == [head, second]
    assert world.task(third).result == b"3"

    world.vacate(second, AttemptOutcome.FAILED, reason="boom")
    assert world.task(second).state is TaskState.FAILED
    assert charges(world, second) == Charges(failures=1)
    world.vacate(head)
    assert world.free() == {"n1": 1}


def test_prefetched_attempt_rejects_other_tokens() -> None:
    world, (_, second) = make_prefetched_world(length=2)
    assert world.attempt(second).token == FencingToken(epoch=1, counter=2)
    for token in (
        FencingToken(epoch=1, counter=1),
        FencingToken(epoch=1, counter=3),
        FencingToken(epoch=2, counter=2),
    ):
        assert (
            world.expect_rejection(Vacate(second, attempt=1, token=token, outcome=AttemptOutcome.SUCCEEDED))
            == "stale_token"
        )


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Occupy(task_id=4, node="n1", incarnation=1, slot=0), id="prefetch flag missing"),
        pytest.param(
            Occupy(task_id=4, node="n1", incarnation=2, slot=0, prefetch=True), id="wrong incarnation"
        ),
        pytest.param(Occupy(task_id=4, node="n1", incarnation=1, slot=1, prefetch=True), id="unknown slot"),
        pytest.param(Occupy(task_id=1, node="n1", incarnation=1, slot=0, prefetch=True), id="running task"),
        pytest.param(
            Occupy(task_id=2, node="n1", incarnation=1, slot=0, prefetch=True), id="already prefetched"
        ),
    ],
)
def test_invalid_prefetch_is_rejected(command: Occupy) -> None:
    """Task 1 is running, 2 and 3 are prefetched, and 4 is pending."""
    world, _ = make_prefetched_world(length=3)
    world.submit()
    assert world.expect_rejection(command) == "rejected"


def test_prefetch_beyond_depth_is_rejected() -> None:
    world, _ = make_prefetched_world(length=3, prefetch_depth=2)
    assert (
        world.expect_rejection(Occupy(world.submit(), "n1", incarnation=1, slot=0, prefetch=True))
        == "rejected"
    )


def test_prefetch_on_free_slot_starts_immediately() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.prefetch(task_id)
    assert world.executing() == {("n1", 0): task_id}
    assert changes(world) == [(task_id, TaskChange.RUNNING)]


def test_node_assignments_list_prefetched_tasks_in_order() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    tasks = [world.submit() for _ in range(5)]
    world.occupy(tasks[0], slot=1)
    world.occupy(tasks[1], slot=0)
    for task_id, slot in ((tasks[2], 1), (tasks[3], 0), (tasks[4], 1)):
        world.prefetch(task_id, slot=slot)

    assignments = queries.node_assignments(world.state, "n1")
    assert [(assignment.slot, assignment.task_id) for assignment in assignments] == [
        (0, tasks[1]),
        (0, tasks[3]),
        (1, tasks[0]),
        (1, tasks[2]),
        (1, tasks[4]),
    ]


def test_cancel_requests_stop_of_prefetched_attempt() -> None:
    world, (head, second, third) = make_prefetched_world(length=3)
    world.cancel(second)
    (stop,) = world.last_effects(StopRequested)
    assert stop.token == world.attempt(second).token
    assert stop.reason is StopReason.CANCELLED
    assert world.task(second).state is TaskState.PREFETCHED

    world.vacate(head)
    assert world.on_slot() == [second, third]
    assert world.attempt(second).stopping is StopReason.CANCELLED

    world.vacate(second, AttemptOutcome.CANCELLED)
    assert world.task(second).state is TaskState.CANCELLED
    assert world.on_slot() == [third]


def test_stopping_job_stops_its_prefetched_tasks() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(4, max_failures=1)
    first, second, third, _ = job.task_ids
    world.occupy(first)
    world.prefetch(second)
    world.prefetch(third)

    world.vacate(first, AttemptOutcome.FAILED, reason="boom")
    assert [world.task(task_id).state for task_id in job.task_ids] == [
        TaskState.FAILED,
        TaskState.RUNNING,
        TaskState.PREFETCHED,
        TaskState.CANCELLED,
    ]
    assert {world.attempt(task_id).stopping for task_id in (second, third)} == {StopReason.CANCELLED}

    world.vacate(third, AttemptOutcome.CANCELLED)
    world.vacate(second, AttemptOutcome.CANCELLED)
    assert world.last_effects(JobChanged)[-1].job.cancelled == 3


def test_retracted_task_regains_queue_position() -> None:
    world, (_, second, third) = make_prefetched_world(length=3)
    later = world.submit()
    world.retract(second)
    (stop,) = world.last_effects(StopRequested)
    assert stop.token == world.attempt(second).token
    assert stop.reason is StopReason.RETRACTED
    assert changes(world) == []

    world.vacate(second, AttemptOutcome.RETRACTED)
    assert changes(world) == []
    assert world.queue() == [second, later]
    assert world.task(second).state is TaskState.PENDING
    assert charges(world, second) == NO_CHARGES
    assert third in world.on_slot()

    world.prefetch(second)
    assert world.attempt(second).number == 2


def test_attempt_started_before_retraction_finishes_normally() -> None:
    world, (head, second) = make_prefetched_world(length=2)
    world.retract(second)
    world.vacate(second, result=b"2")
    assert world.task(second).state is TaskState.SUCCEEDED
    assert world.on_slot() == [head]


def test_running_attempt_cannot_be_retracted() -> None:
    world = SchedulerWorld(["n1"])
    head, second = world.submit(), world.submit(run_timeout_ms=500)
    world.occupy(head)
    world.prefetch(second)
    world.retract(second)
    world.advance(10_000)

    # Promotion clears the pending retraction.
    world.vacate(head)
    assert world.attempt(second).stopping is None
    attempt = world.attempt(second)
    retraction = MarkStopping(second, attempt.number, attempt.token, StopReason.RETRACTED)
    assert world.expect_rejection(retraction) == "rejected"

    # The executor may have given up the attempt before it learned of the promotion, so this report is accepted.
    world.vacate(second, AttemptOutcome.RETRACTED)
    assert world.queue() == [second]
    assert charges(world, second) == NO_CHARGES


def test_run_timeout_does_not_apply_while_prefetched() -> None:
    world = SchedulerWorld(["n1"])
    head, second = world.submit(), world.submit(run_timeout_ms=500)
    world.occupy(head)
    world.prefetch(second)
    attempt = world.attempt(second)
    time_out = MarkStopping(second, attempt.number, attempt.token, StopReason.TIMED_OUT)
    assert world.expect_rejection(time_out) == "rejected"


def test_cancel_takes_precedence_over_retraction() -> None:
    world, (_, second) = make_prefetched_world(length=2)
    world.retract(second)
    world.cancel(second)
    assert world.attempt(second).stopping is StopReason.CANCELLED

    world.retract(second)
    assert world.attempt(second).stopping is StopReason.CANCELLED

    world.vacate(second, AttemptOutcome.RETRACTED)
    assert world.task(second).state is TaskState.CANCELLED


@pytest.mark.parametrize("restarts", [False, True], ids=["lost", "restarted"])
def test_node_loss_charges_only_running_task(restarts: bool) -> None:
    world, (head, second, third) = make_prefetched_world(length=3)
    world.cancel(third)
    if restarts:
        world.register("n1", incarnation=2)
    else:
        world.lose_node("n1")

    assert charges(world, head) == Charges(crashes=1)
    assert world.task(second).state is TaskState.PENDING
    assert charges(world, second) == NO_CHARGES
    assert world.attempt(second).outcome is AttemptOutcome.LOST
    assert world.task(second).not_before_ms <= world.now_ms
    assert world.task(third).state is TaskState.CANCELLED
    assert world.queue() == [head, second]


def test_no_prefetch_of_or_behind_multi_slot_task() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    wide, single = world.submit(slots=2), world.submit()
    world.occupy(single, "n1", slot=2)
    assert (
        world.expect_rejection(Occupy(wide, "n1", incarnation=1, slot=1, extra_slots=(2,), prefetch=True))
        == "rejected"
    )

    # The wide task takes slots 0 and 1.
    world.occupy(wide, "n1", 0, 1)
    for slot in (0, 1):
        assert (
            world.expect_rejection(Occupy(world.submit(), "n1", incarnation=1, slot=slot, prefetch=True))
            == "rejected"
        )

    world.vacate(wide)
    assert world.free() == {"n1": 2}
