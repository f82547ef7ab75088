"""Tests for the queue: priorities, ageing and delays.

The node has one slot. ``world.queue`` lists pending tasks in placement order, with delayed ones last. ``occupy`` starts
a task, ``vacate`` finishes it, and ``run`` does both. The state sees time pass only when an entry is applied, so some
tests follow ``advance`` with an empty ``apply``.
"""

import pytest

from raftd.scheduler.planning.planner import next_wakeup_ms
from raftd.scheduler.state.commands import (
    Occupy,
    SetPriority,
    SetSettings,
)
from raftd.scheduler.state.model import AttemptOutcome, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected, Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import MAX_TIME_MS
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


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


def test_set_priority_marks_only_its_task_as_changed() -> None:
    world = SchedulerWorld(["n1"])
    changed, other = world.submit(), world.submit()
    world.propose(SetPriority(priority=5, task_id=changed))

    assert world.task(changed).changed_index == world.state.applied_index
    assert world.task(other).changed_index < world.state.applied_index


def test_set_priority_can_be_repeated() -> None:
    world = SchedulerWorld(["n1"])
    command = SetPriority(priority=5, task_id=world.submit())
    world.propose(command)

    reply = world.propose(command)
    assert reply == Affected(count=1, state=TaskState.PENDING)


def test_delayed_and_waiting_tasks_keep_their_new_priority() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    waiting = world.submit_after(Dependency(first)).first_task_id
    delayed = world.accept(submission("delayed", TaskSpec("noop", delay_ms=1_000))).first_task_id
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


def test_set_priority_rejects_finished_task_and_job() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    job = world.submit_array(count=1)
    assert job.job_id is not None
    world.run(task_id)
    world.cancel_job(job.job_id)

    assert world.expect_rejection(SetPriority(priority=1, task_id=task_id)) == "rejected"
    assert world.expect_rejection(SetPriority(priority=1, job_id=job.job_id)) == "rejected"


@pytest.mark.parametrize(
    ("command", "code"),
    [
        pytest.param(SetPriority(priority=1, task_id=99), "task_not_found", id="unknown task"),
        pytest.param(SetPriority(priority=1, job_id=99), "job_not_found", id="unknown job"),
        pytest.param(SetPriority(priority=1), "invalid_request", id="no target"),
        pytest.param(SetPriority(priority=1, task_id=1, job_id=1), "invalid_request", id="two targets"),
        pytest.param(SetPriority(priority=2**31, task_id=1), "invalid_request", id="beyond int32"),
    ],
)
def test_set_priority_rejects_invalid_requests(command: SetPriority, code: str) -> None:
    world = SchedulerWorld(["n1"])
    world.submit_array(count=1)  # job 1 with task 1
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
    """A task that is 10 priority steps higher arrives every second. The 11th is too young to go first."""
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
    pytest.fail("the low-priority task never started")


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

    # The old task's 5 s of waiting are now worth five priority steps.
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


def test_prefetched_tasks_count_as_pending() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=3))
    job = world.submit_array(count=3)
    world.occupy(job.task_ids[0])
    world.prefetch(job.task_ids[1])

    [record] = world.state.jobs.values()
    assert record.pending == 2
    assert record.running == 1

    world.submit()  # the third pending task fills the queue
    assert world.expect_rejection(submission("more", TaskSpec("noop"))) == "queue_full"
