"""Tests for the queue: order, ageing, delays and queue timeouts."""

import pytest

from raftd.base.reasons import Reason, ReasonCode
from raftd.scheduler.planning.planner import InFlight, next_wakeup_ms
from raftd.scheduler.state.commands import (
    Expire,
    MarkStopping,
    NodeLost,
    Occupy,
    SetPriority,
    SetSettings,
    Vacate,
)
from raftd.scheduler.state.model import AttemptOutcome, Dependency, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected, Expired, Rejection, TaskChange, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import MAX_ATTEMPT_HISTORY, MAX_TIME_MS
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def submit_with_timeout(
    world: SchedulerWorld, queue_timeout_ms: int = 1_000, delay_ms: int = 0, retries: int = 0
) -> int:
    """Submit a task with this queue timeout, and return its id."""
    spec = TaskSpec("noop", queue_timeout_ms=queue_timeout_ms, delay_ms=delay_ms, retries=retries)
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def test_queue_is_ordered_by_priority_then_submission() -> None:
    world = SchedulerWorld(["n1"])
    low, first, second, high = (world.submit(priority=priority) for priority in (-1, 0, 0, 1))
    assert world.queue() == [high, first, second, low]


def test_set_priority_reorders_queue() -> None:
    world = SchedulerWorld(["n1"])
    first, second, third = (world.submit() for _ in range(3))
    reply = world.propose(SetPriority(priority=5, task_id=third))
    assert reply == Affected(count=1, state=TaskState.PENDING)

    reply = world.propose(SetPriority(priority=-5, task_id=first))
    assert reply == Affected(count=1, state=TaskState.PENDING)
    assert world.queue() == [third, second, first]
    assert world.task(third).changed_index < world.task(first).changed_index == world.state.applied_index

    # Repeating the command is harmless.
    reply = world.propose(SetPriority(priority=5, task_id=third))
    assert reply == Affected(count=1, state=TaskState.PENDING)


def test_delayed_and_waiting_tasks_keep_their_new_priority() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    waiting = world.submit_after(Dependency(first)).first_task_id
    delayed = submit_with_timeout(world, delay_ms=1_000)
    for task_id in (waiting, delayed):
        world.propose(SetPriority(priority=9, task_id=task_id))
    later = world.submit(priority=8)

    world.run(first)
    assert world.queue() == [waiting, later, delayed]

    world.advance(1_000)
    world.apply()
    assert world.queue() == [waiting, delayed, later]


def test_new_priority_of_running_task_applies_after_requeue() -> None:
    world = SchedulerWorld(["n1"])
    running, other = world.submit(), world.submit(priority=1)
    world.occupy(running)
    reply = world.propose(SetPriority(priority=2, task_id=running))
    assert reply == Affected(count=1, state=TaskState.RUNNING)
    assert world.executing() == {("n1", 0): running}

    world.vacate(running, AttemptOutcome.CRASHED)
    assert world.queue() == [running, other]


def test_job_priority_applies_to_unfinished_tasks() -> None:
    world = SchedulerWorld(["n1"])
    single = world.submit()
    job = world.submit_array(count=3)
    finished, running, pending = job.task_ids
    world.run(finished)
    world.occupy(running)

    reply = world.propose(SetPriority(priority=1, job_id=job.job_id))
    assert reply == Affected(count=2, state=None)
    assert [world.task(task_id).spec.priority for task_id in job.task_ids] == [0, 1, 1]
    # They share one spec, which saves memory.
    assert world.task(running).spec is world.task(pending).spec
    assert world.queue() == [pending, single]


def test_set_priority_rejects_invalid_requests() -> None:
    world = SchedulerWorld(["n1"])
    finished = world.submit()
    job = world.submit_array(count=1)
    world.run(finished)
    world.cancel_job(1)
    for command, code in (
        (SetPriority(priority=1, task_id=finished), "rejected"),
        (SetPriority(priority=1, job_id=job.job_id), "rejected"),
        (SetPriority(priority=1, task_id=99), "task_not_found"),
        (SetPriority(priority=1, job_id=99), "job_not_found"),
        (SetPriority(priority=1), "invalid_request"),
        (SetPriority(priority=1, task_id=finished, job_id=job.job_id), "invalid_request"),
        (SetPriority(2**31, task_id=finished), "invalid_request"),
    ):
        assert world.expect_rejection(command) == code


def test_one_priority_step_equals_ageing_ms_of_waiting() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(ageing_ms=1_000))
    old = world.submit()
    world.advance(999)
    younger = world.submit(priority=1)
    world.advance(1)
    tie = world.submit(priority=1)
    world.advance(1)

    youngest = world.submit(priority=1)
    assert world.queue() == [younger, old, tie, youngest]


def test_ageing_prevents_starvation() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(ageing_ms=1_000))
    low_priority = world.submit(priority=-5)
    for _ in range(11):
        world.submit(priority=5)
        world.advance(1_000)
        world.place()
        (running,) = world.executing().values()
        if running == low_priority:
            return
        world.vacate(running)
    assert world.task(low_priority).state is not TaskState.PENDING, (
        "11 s of ageing outweigh 10 priority steps"
    )


def test_without_ageing_priority_is_strict() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(ageing_ms=0))
    old = world.submit()
    world.advance(10**12)
    assert world.queue() == [old]
    young = world.submit(priority=1)
    assert world.queue() == [young, old]


def test_changing_ageing_reorders_queue() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(ageing_ms=0))
    old = world.submit()
    world.advance(5_000)
    young = world.submit(priority=1)
    other_kind = world.submit("sleep", priority=2)
    assert world.queue() == [other_kind, young, old]

    world.propose(SetSettings((("ageing_ms", 1_000),)))
    assert world.queue() == [old, other_kind, young]
    later = world.submit(priority=9)
    assert world.queue() == [later, old, other_kind, young]

    world.propose(SetSettings((("ageing_ms", 0),)))
    assert world.queue() == [later, other_kind, young, old]


def test_extreme_priorities_and_times_are_sorted_correctly() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(ageing_ms=MAX_TIME_MS))
    max_priority = 2**31 - 1
    low, middle, high = (world.submit(priority=priority) for priority in (-max_priority, 0, max_priority))
    world.now_ms = MAX_TIME_MS
    world.apply()

    late = world.submit(priority=max_priority)
    assert world.queue() == [high, late, middle, low]


def test_delay_starts_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    spec = TaskSpec("noop", delay_ms=1_000)
    job = world.accept(submission("job", spec, ArrayRange(first_index=0, last_index=1)))
    assert [world.task(task_id).not_before_ms for task_id in job.task_ids] == [world.now_ms + 1_000] * 2
    assert world.plan() == ()
    assert next_wakeup_ms(world.state, world.now_ms) == world.now_ms + 1_000

    reply = world.propose(Occupy(job.first_task_id, "n1", incarnation=1, slot=0))
    assert isinstance(reply, Rejection)

    world.advance(1_000)
    world.place()
    assert world.executing() == {("n1", 0): job.first_task_id}


def test_task_fails_after_queue_timeout() -> None:
    world = SchedulerWorld(["n1"])
    running = world.submit()
    world.occupy(running)
    task_id = submit_with_timeout(world)
    assert next_wakeup_ms(world.state, world.now_ms) == world.now_ms + 1_000

    world.advance(999)
    assert world.plan() == ()
    assert world.expect_rejection(Expire(task_id)) == "rejected"

    world.advance(1)
    assert world.plan() == (Expire(task_id),)

    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)

    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.finished_at_ms == world.now_ms
    assert task.reason == Reason.of(ReasonCode.QUEUE_TIMEOUT, timeout_ms=1_000)
    assert [change.change for change in world.last_effects(TaskChanged)] == [TaskChange.FAILED]
    assert world.plan() == ()
    assert next_wakeup_ms(world.state, world.now_ms) is None


def test_queue_timeout_starts_after_delay() -> None:
    world = SchedulerWorld(["n1"])
    task_id = submit_with_timeout(world, delay_ms=500)
    world.advance(1_499)
    assert world.expect_rejection(Expire(task_id)) == "rejected"

    world.advance(1)
    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)


def test_task_is_either_placed_or_expired() -> None:
    world = SchedulerWorld(["n1", "n2"])
    late = submit_with_timeout(world)
    world.advance(1_000)
    assert world.plan() == (Expire(late),)

    placing = InFlight()
    placing.add([Occupy(late, "n1", incarnation=1, slot=0)])
    assert world.plan(placing) == ()

    expiring = InFlight()
    expiring.add([Expire(late)])
    assert world.plan(expiring) == ()
    expiring.remove([Expire(late)])
    assert world.plan(expiring) == (Expire(late),)


def test_queue_timeout_does_not_apply_after_first_start() -> None:
    world = SchedulerWorld(["n1"])
    task_id = submit_with_timeout(world, retries=1)
    world.run(task_id, AttemptOutcome.FAILED)
    world.advance(100_000)
    world.apply()

    assert world.queue() == [task_id]
    assert world.expect_rejection(Expire(task_id)) == "rejected"
    assert Expire(task_id) not in world.plan()


def test_attempts_evicted_from_history_count_as_starts() -> None:
    world = SchedulerWorld(["n1"])
    head = world.submit()
    task_id = submit_with_timeout(world, retries=9)
    world.run(task_id, AttemptOutcome.FAILED)
    world.occupy(head)
    world.advance(100_000)

    for _ in range(MAX_ATTEMPT_HISTORY):
        world.prefetch(task_id)
        attempt = world.attempt(task_id)
        world.propose(Vacate(task_id, attempt.number, attempt.token, AttemptOutcome.RETRACTED))
    assert [attempt.occupied_at_ms for attempt in world.task(task_id).attempts] == [0] * MAX_ATTEMPT_HISTORY
    assert world.expect_rejection(Expire(task_id)) == "rejected"


def test_retracted_prefetch_does_not_count_as_start() -> None:
    world = SchedulerWorld(["n1"])
    head = world.submit()
    task_id = submit_with_timeout(world)
    world.occupy(head)
    world.advance(900)
    world.prefetch(task_id)
    world.advance(100)

    assert world.expect_rejection(Expire(task_id)) == "rejected"

    attempt = world.attempt(task_id)
    world.propose(MarkStopping(task_id, attempt.number, attempt.token, StopReason.RETRACTED))
    world.propose(Vacate(task_id, attempt.number, attempt.token, AttemptOutcome.RETRACTED))
    assert world.task(task_id).state is TaskState.PENDING
    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)


def test_prefetch_on_lost_node_does_not_count_as_start() -> None:
    world = SchedulerWorld(["n1"])
    head = world.submit()
    task_id = submit_with_timeout(world)
    world.occupy(head)
    world.prefetch(task_id)
    world.advance(1_000)
    world.propose(NodeLost("n1", incarnation=1))

    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)


def test_expired_task_counts_as_job_failure() -> None:
    world = SchedulerWorld(["n1"])
    spec = TaskSpec("noop", queue_timeout_ms=1_000)
    job = world.accept(submission("job", spec, ArrayRange(first_index=0, last_index=2, max_failures=1)))
    world.advance(1_000)
    world.propose(Expire(job.first_task_id))

    states = [world.task(task_id).state for task_id in job.task_ids]
    assert states == [TaskState.FAILED, TaskState.CANCELLED, TaskState.CANCELLED]
    assert world.state.jobs[1].failed == 1
    assert world.state.jobs[1].cancelled == 2


@pytest.mark.parametrize(
    ("task_id", "code"),
    [(1, "rejected"), (2, "rejected"), (3, "rejected"), (77, "task_not_found")],
    ids=["no timeout", "running", "cancelled", "unknown"],
)
def test_only_pending_tasks_with_queue_timeout_expire(task_id: int, code: str) -> None:
    world = SchedulerWorld(["n1"])
    world.submit()
    submit_with_timeout(world)
    submit_with_timeout(world)
    world.occupy(2)
    world.cancel(3)
    world.advance(10_000)

    assert world.expect_rejection(Expire(task_id)) == code


def test_prefetched_tasks_count_as_pending() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=3))
    job = world.submit_array(count=3)
    world.occupy(job.task_ids[0])
    world.prefetch(job.task_ids[1])

    record = world.state.jobs[1]
    assert record.pending == 2
    assert record.running == 1

    world.submit()
    assert world.expect_rejection(submission("more", TaskSpec("noop"))) == "queue_full"
