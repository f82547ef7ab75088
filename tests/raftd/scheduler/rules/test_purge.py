"""Tests for deleting finished tasks (Purge)."""

import pytest

from raftd.scheduler.rules import retention
from raftd.scheduler.state.commands import Purge
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Purged
from tests.raftd.scheduler.world import SchedulerWorld, submission

S, F, C = TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED


def apply_purge(world: SchedulerWorld, command: Purge) -> tuple[int, dict[str, str]]:
    """Apply a purge. Return the number of deleted records, and the rejection codes by id."""
    reply = world.do(command)
    assert isinstance(reply, Purged), reply
    return reply.count, {name: refusal.code for name, refusal in reply.errors}


def retained_ids(world: SchedulerWorld) -> list[int]:
    return [task.id for task in world.state.tasks.values()]


def test_a_purge_deletes_ended_tasks_and_refuses_the_others() -> None:
    world = SchedulerWorld(["n1"])
    done, running, pending, other = (world.submit() for _ in range(4))
    world.run(done)
    world.run(other)
    world.occupy(running)
    assert apply_purge(world, Purge((done, running, pending, 77, done))) == (
        1,
        {"t2": "rejected", "t3": "rejected", "t77": "task_not_found", "t1": "task_not_found"},
    )
    assert retained_ids(world) == [running, pending, other]


def test_the_request_id_of_a_purged_task_is_remembered() -> None:
    world = SchedulerWorld(["n1"])
    submit = submission("same", TaskSpec("noop"))
    task_id = world.accept(submit).first_task_id
    world.run(task_id)
    assert apply_purge(world, Purge((task_id,))) == (1, {})
    assert world.accept(submit) == Accepted(task_id, 1, duplicate=True)


def test_a_job_is_purged_only_when_all_of_its_tasks_have_ended() -> None:
    world = SchedulerWorld(["n1"])
    done, going = world.submit_array(3), world.submit_array(2)
    for task_id in (*done.task_ids, going.task_ids[0]):
        world.run(task_id)
    assert apply_purge(world, Purge(job_ids=(1, 2, 77))) == (3, {"j2": "rejected", "j77": "job_not_found"})
    assert retained_ids(world) == list(going.task_ids)
    assert world.state.jobs.get(1) is None


def test_a_job_is_deleted_with_its_last_purged_task() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    world.cancel_job(1)
    assert apply_purge(world, Purge((job.task_ids[0],))) == (1, {})
    assert (world.state.jobs[1].cancelled, world.state.jobs[1].evicted_count) == (2, 1)
    assert apply_purge(world, Purge((job.task_ids[1],))) == (1, {})
    assert world.state.jobs.get(1) is None


def test_a_purge_by_time_deletes_only_the_requested_states() -> None:
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    for task_id, how in zip(tasks, (S, F, C, S, F), strict=True):
        world.later(10)
        if how is C:
            world.cancel(task_id)
        else:
            world.run(task_id, AttemptOutcome.SUCCEEDED if how is S else AttemptOutcome.FAILED)
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms, states=(F, C))) == (2, {})
    assert retained_ids(world) == [tasks[0], tasks[3], tasks[4]]
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms - 10)) == (1, {})
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms + 1)) == (2, {})
    assert retained_ids(world) == []


def test_a_purge_deletes_a_limited_number_of_tasks_the_oldest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PURGED", 3)
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    for task_id in reversed(tasks):
        world.later(1)
        world.run(task_id, AttemptOutcome.FAILED if task_id % 2 else AttemptOutcome.SUCCEEDED)
    command = Purge(finished_before_ms=world.now_ms + 1)
    assert apply_purge(world, command) == (3, {})
    assert retained_ids(world) == tasks[:2]
    assert apply_purge(world, command) == (2, {})
    job = world.submit_array(5)
    world.cancel_job(job.job_id or 0)
    assert apply_purge(world, Purge(job_ids=(1,))) == (3, {})
    assert apply_purge(world, Purge(job_ids=(1,))) == (2, {})
    assert world.expect_rejection(Purge((1, 2, 3), (4,))) == "invalid_request"


@pytest.mark.parametrize(
    "command",
    [
        Purge(),
        Purge((1,), finished_before_ms=5),
        Purge(finished_before_ms=5, states=(S, TaskState.RUNNING)),
        Purge(tuple(range(2_001))),
    ],
)
def test_an_ambiguous_purge_is_refused(command: Purge) -> None:
    assert SchedulerWorld(["n1"]).expect_rejection(command) == "invalid_request"
