"""Tests for prefetching in the state machine: attempts queued on an occupied slot."""

import pytest

from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import MarkStopping, Occupy, OccupyNew, Vacate
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import (
    Assigned,
    JobChanged,
    Occupied,
    Rejection,
    SlotFreed,
    StopRequested,
    TaskChange,
    TaskChanged,
    Vacated,
)
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import FencingToken
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def world_with_prefetch(length: int = 3, prefetch_depth: int = 8) -> tuple[SchedulerWorld, list[int]]:
    """Return a world with one slot, a running task and prefetched tasks behind it."""
    world = SchedulerWorld(["n1"], settings=Settings(prefetch_depth=prefetch_depth))
    tasks = [world.submit() for _ in range(length)]
    world.occupy(tasks[0])
    for task_id in tasks[1:]:
        world.prefetch(task_id)
    return world, tasks


def changes(world: SchedulerWorld) -> list[tuple[int, TaskChange]]:
    return [(effect.task.id, effect.change) for effect in world.last_effects(TaskChanged)]


def costs(world: SchedulerWorld, task_id: int) -> tuple[int, int, int]:
    task = world.task(task_id)
    return task.failures, task.crashes, task.uncharged_attempts


def test_a_reserved_attempt_is_assigned_with_its_token_at_once() -> None:
    world, (head, _) = world_with_prefetch(2)
    third = world.submit()
    reply = world.prefetch(third)
    assert reply == Occupied(third, 1, FencingToken(1, 3))
    (assigned,) = world.last_effects(Assigned)
    assert (assigned.node, assigned.attempt.token, assigned.attempt.slot) == ("n1", reply.token, 0)
    assert changes(world) == []
    attempt = world.attempt(third)
    assert (world.task(third).state, attempt.occupied_at_ms) == (TaskState.PREFETCHED, 0)
    assert world.executing() == {("n1", 0): head}


def test_a_reserved_task_is_shown_as_pending() -> None:
    world, _ = world_with_prefetch(3)
    assert queries.count_tasks(world.state).pending == 2
    job = world.submit_array(2)
    world.prefetch(job.first_task_id)
    assert job.job_id is not None
    assert world.state.jobs[job.job_id].pending == 2
    assert world.state.jobs[job.job_id].running == 0


def test_the_next_reserved_attempt_runs_when_the_slot_is_vacated() -> None:
    world, (head, second, third) = world_with_prefetch(3)
    before = world.attempt(second)
    world.later(40)
    assert world.end(head) == Vacated(head, TaskState.SUCCEEDED)
    assert changes(world) == [(head, TaskChange.SUCCEEDED), (second, TaskChange.RUNNING)]
    assert not world.last_effects(Assigned)
    after = world.attempt(second)
    assert (after.number, after.token, after.occupied_at_ms) == (before.number, before.token, world.now_ms)
    assert world.on_slot() == [second, third]
    assert world.free() == {}


def test_a_reserved_attempt_can_end_before_its_turn() -> None:
    world, (head, second, third) = world_with_prefetch(3)
    assert world.end(third, result=b"3") == Vacated(third, TaskState.SUCCEEDED)
    assert [freed.task_id for freed in world.last_effects(SlotFreed)] == [third]
    assert world.on_slot() == [head, second]
    assert world.task(third).result == b"3"
    world.end(second, AttemptOutcome.FAILED, reason="boom")
    assert (world.task(second).state, costs(world, second)) == (TaskState.FAILED, (1, 0, 0))
    world.end(head)
    assert world.free() == {"n1": 1}


def test_a_reserved_attempt_ends_only_with_its_own_token() -> None:
    world, (_, second) = world_with_prefetch(2)
    for token in (FencingToken(1, 1), FencingToken(1, 3), FencingToken(2, 2)):
        assert world.expect_rejection(Vacate(second, 1, token, AttemptOutcome.SUCCEEDED)) == "stale_token"


@pytest.mark.parametrize(
    "command",
    [
        Occupy(4, "n1", 1, 0),
        Occupy(4, "n1", 2, 0, prefetch=True),
        Occupy(4, "n1", 1, 1, prefetch=True),
        Occupy(1, "n1", 1, 0, prefetch=True),
        Occupy(2, "n1", 1, 0, prefetch=True),
    ],
)
def test_an_invalid_reservation_is_refused(command: Occupy) -> None:
    world, _ = world_with_prefetch(3)
    world.submit()
    assert world.expect_rejection(command) == "rejected"


def test_the_number_of_reservations_on_a_slot_is_limited() -> None:
    world, _ = world_with_prefetch(3, prefetch_depth=2)
    assert world.expect_rejection(Occupy(world.submit(), "n1", 1, 0, prefetch=True)) == "rejected"


def test_a_reservation_on_a_free_slot_starts_at_once() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.prefetch(task_id)
    assert world.executing() == {("n1", 0): task_id}
    assert changes(world) == [(task_id, TaskChange.RUNNING)]


def test_the_assignments_of_a_node_include_reserved_tasks_in_order() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    tasks = [world.submit() for _ in range(5)]
    world.occupy(tasks[0], slot=1)
    world.occupy(tasks[1], slot=0)
    for task_id, slot in ((tasks[2], 1), (tasks[3], 0), (tasks[4], 1)):
        world.prefetch(task_id, slot=slot)
    wanted = queries.node_assignments(world.state, "n1")
    assert [(each.slot, each.task_id) for each in wanted] == [
        (0, tasks[1]),
        (0, tasks[3]),
        (1, tasks[0]),
        (1, tasks[2]),
        (1, tasks[4]),
    ]


def test_a_cancelled_reserved_attempt_is_asked_to_stop() -> None:
    world, (head, second, third) = world_with_prefetch(3)
    world.cancel(second)
    (stop,) = world.last_effects(StopRequested)
    assert (stop.token, stop.reason) == (world.attempt(second).token, StopReason.CANCELLED)
    assert world.task(second).state is TaskState.PREFETCHED
    world.end(head)
    assert world.on_slot() == [second, third]
    assert world.attempt(second).stopping is StopReason.CANCELLED
    world.end(second, AttemptOutcome.CANCELLED)
    assert world.task(second).state is TaskState.CANCELLED
    assert world.on_slot() == [third]


def test_stopping_a_job_stops_its_reserved_tasks() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(4, max_failures=1)
    first, second, third, _ = job.task_ids
    world.occupy(first)
    world.prefetch(second)
    world.prefetch(third)
    world.end(first, AttemptOutcome.FAILED, reason="boom")
    assert [world.task(task_id).state for task_id in job.task_ids] == [
        TaskState.FAILED,
        TaskState.RUNNING,
        TaskState.PREFETCHED,
        TaskState.CANCELLED,
    ]
    assert {world.attempt(task_id).stopping for task_id in (second, third)} == {StopReason.CANCELLED}
    world.end(third, AttemptOutcome.CANCELLED)
    world.end(second, AttemptOutcome.CANCELLED)
    assert world.last_effects(JobChanged)[-1].job.cancelled == 3


def test_a_withdrawn_task_returns_to_its_position_in_the_queue() -> None:
    world, (_, second, third) = world_with_prefetch(3)
    later = world.submit()
    world.withdraw(second)
    (stop,) = world.last_effects(StopRequested)
    assert (stop.token, stop.reason) == (world.attempt(second).token, StopReason.RETRACTED)
    assert changes(world) == []
    world.end(second, AttemptOutcome.RETRACTED)
    assert changes(world) == []
    assert world.queue() == [second, later]
    assert (world.task(second).state, costs(world, second)) == (TaskState.PENDING, (0, 0, 0))
    assert third in world.on_slot()
    world.prefetch(second)
    assert world.attempt(second).number == 2


def test_a_withdrawn_attempt_that_had_started_ends_normally() -> None:
    world, (head, second) = world_with_prefetch(2)
    world.withdraw(second)
    world.end(second, result=b"2")
    assert world.task(second).state is TaskState.SUCCEEDED
    assert world.on_slot() == [head]


def test_a_running_attempt_cannot_be_withdrawn() -> None:
    world = SchedulerWorld(["n1"])
    head, second = world.submit(), world.submit(run_timeout_ms=500)
    world.occupy(head)
    world.prefetch(second)
    world.withdraw(second)
    world.later(10_000)
    world.end(head)
    assert world.attempt(second).stopping is None
    attempt = world.attempt(second)
    withdraw = MarkStopping(second, attempt.number, attempt.token, StopReason.RETRACTED)
    assert world.expect_rejection(withdraw) == "rejected"
    assert [key & 0xFF for key in world.state.indexes.run_deadlines] == [second]
    # The executor may have withdrawn the attempt before it learned that the attempt runs now. Its report is accepted.
    world.end(second, AttemptOutcome.RETRACTED)
    assert (world.queue(), costs(world, second)) == ([second], (0, 0, 0))


def test_the_run_timeout_does_not_count_while_a_task_is_reserved() -> None:
    world = SchedulerWorld(["n1"])
    head, second = world.submit(), world.submit(run_timeout_ms=500)
    world.occupy(head)
    world.prefetch(second)
    assert not list(world.state.indexes.run_deadlines)
    attempt = world.attempt(second)
    time_out = MarkStopping(second, attempt.number, attempt.token, StopReason.TIMED_OUT)
    assert world.expect_rejection(time_out) == "rejected"


def test_a_cancel_replaces_a_withdrawal_but_not_vice_versa() -> None:
    world, (_, second) = world_with_prefetch(2)
    world.withdraw(second)
    world.cancel(second)
    assert world.attempt(second).stopping is StopReason.CANCELLED
    world.withdraw(second)
    assert world.attempt(second).stopping is StopReason.CANCELLED
    world.end(second, AttemptOutcome.RETRACTED)
    assert world.task(second).state is TaskState.CANCELLED


@pytest.mark.parametrize("how", ["lost", "restarted"])
def test_the_loss_of_a_node_is_a_crash_only_for_the_running_task(how: str) -> None:
    world, (head, second, third) = world_with_prefetch(3)
    world.cancel(third)
    if how == "lost":
        world.lose("n1")
    else:
        world.register("n1", 2)
    assert costs(world, head) == (0, 1, 0)
    assert (world.task(second).state, costs(world, second)) == (TaskState.PENDING, (0, 0, 0))
    assert world.attempt(second).outcome is AttemptOutcome.LOST
    assert world.task(second).not_before_ms <= world.now_ms
    assert world.task(third).state is TaskState.CANCELLED
    assert world.queue() == [head, second]


def test_a_new_task_can_be_placed_in_the_entry_of_its_submission() -> None:
    world = SchedulerWorld(["n1", "n2"])
    replies = world.apply(
        submission("a", TaskSpec("noop")),
        submission("b", TaskSpec("render-tile"), ArrayRange(0, 2)),
        OccupyNew(0, 0, "n1", 1, 0),
        OccupyNew(1, 2, "n2", 1, 0),
    ).replies
    assert replies[2] == Occupied(1, 1, FencingToken(1, 1))
    assert replies[3] == Occupied(4, 1, FencingToken(1, 2))
    assert world.executing() == {("n1", 0): 1, ("n2", 0): 4}


@pytest.mark.parametrize(
    "command",
    [
        # The first argument is the position of a command in the log entry. This command must have created the task. The
        # second argument is the position of the task among those that the command has created.
        OccupyNew(0, 0, "n1", 1, 0),  # position 0 repeats an earlier submission
        OccupyNew(1, 0, "n1", 1, 0),  # position 1 is a submission that is refused
        OccupyNew(2, 0, "n1", 1, 0),  # position 2 is not a submission
        OccupyNew(3, 1, "n1", 1, 0),  # the command at position 3 creates only task 0
        OccupyNew(3, -1, "n1", 1, 0),
        OccupyNew(-1, 0, "n1", 1, 0),
        OccupyNew(4, 0, "n1", 1, 0),  # command 4 is this ``OccupyNew`` itself
        OccupyNew(99, 0, "n1", 1, 0),
        OccupyNew(3, 0, "n1", 2, 0),
        OccupyNew(3, 0, "n1", 1, 1),
        OccupyNew(3, 0, "n2", 1, 0),
        OccupyNew(3, 0, "n3", 1, 0),
    ],
)
def test_occupy_new_is_refused_without_a_matching_new_task(command: OccupyNew) -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.lose("n2")
    known = submission("known", TaskSpec("noop"))
    world.accept(known)
    replies = world.apply(
        known,
        submission("bad", TaskSpec("unheard-of")),
        Occupy(99, "n1", 1, 0),
        submission("new", TaskSpec("noop")),
        command,
    ).replies
    assert isinstance(replies[4], Rejection)
    assert world.executing() == {}
    assert world.queue() == [1, 2]


def test_tasks_that_need_several_slots_have_no_reservations() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    wide, single = world.submit(slots=2), world.submit()
    world.occupy(single, "n1", 2)
    assert world.expect_rejection(Occupy(wide, "n1", 1, 1, (2,), prefetch=True)) == "rejected"
    world.occupy(wide, "n1", 0, 1)
    for slot in (0, 1):
        assert world.expect_rejection(Occupy(world.submit(), "n1", 1, slot, prefetch=True)) == "rejected"
    world.end(wide)
    assert world.free() == {"n1": 2}
