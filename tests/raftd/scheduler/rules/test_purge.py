"""Tests for deleting finished tasks (Purge)."""

import pytest

from raftd.scheduler.rules import retention
from raftd.scheduler.state.commands import Purge
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Purged
from tests.raftd.scheduler.world import SchedulerWorld, submission


def apply_purge(world: SchedulerWorld, command: Purge) -> tuple[int, dict[str, str]]:
    """Apply a purge. Return the number of deleted records, and the rejection codes by id."""
    reply = world.propose(command)
    assert isinstance(reply, Purged), reply
    return reply.count, {name: rejection.code for name, rejection in reply.errors}


def retained_ids(world: SchedulerWorld) -> list[int]:
    return [task.id for task in world.state.tasks.values()]


def test_purge_deletes_only_finished_tasks() -> None:
    world = SchedulerWorld(["n1"])
    finished, running, pending, other = (world.submit() for _ in range(4))
    world.run(finished)
    world.run(other)
    world.occupy(running)

    count, errors = apply_purge(world, Purge((finished, running, pending, 77, finished)))
    assert count == 1
    assert errors == {"t2": "rejected", "t3": "rejected", "t77": "task_not_found", "t1": "task_not_found"}
    assert retained_ids(world) == [running, pending, other]


def test_request_id_survives_purge() -> None:
    world = SchedulerWorld(["n1"])
    submit = submission("same", TaskSpec("noop"))
    task_id = world.accept(submit).first_task_id
    world.run(task_id)
    assert apply_purge(world, Purge((task_id,))) == (1, {})
    assert world.accept(submit) == Accepted(task_id, 1, duplicate=True)


def test_only_finished_jobs_are_purged() -> None:
    world = SchedulerWorld(["n1"])
    finished, unfinished = world.submit_array(3), world.submit_array(2)
    for task_id in (*finished.task_ids, unfinished.task_ids[0]):
        world.run(task_id)
    assert apply_purge(world, Purge(job_ids=(1, 2, 77))) == (3, {"j2": "rejected", "j77": "job_not_found"})
    assert retained_ids(world) == list(unfinished.task_ids)
    assert world.state.jobs.get(1) is None


def test_job_is_deleted_with_its_last_purged_task() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    world.cancel_job(1)
    assert apply_purge(world, Purge((job.task_ids[0],))) == (1, {})
    assert (world.state.jobs[1].cancelled, world.state.jobs[1].evicted_count) == (2, 1)
    assert apply_purge(world, Purge((job.task_ids[1],))) == (1, {})
    assert world.state.jobs.get(1) is None


def test_purge_by_time_deletes_only_requested_states() -> None:
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    for task_id, state in zip(
        tasks,
        (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED, TaskState.SUCCEEDED, TaskState.FAILED),
        strict=True,
    ):
        world.advance(10)
        if state is TaskState.CANCELLED:
            world.cancel(task_id)
        else:
            world.run(
                task_id, AttemptOutcome.SUCCEEDED if state is TaskState.SUCCEEDED else AttemptOutcome.FAILED
            )

    assert apply_purge(
        world, Purge(finished_before_ms=world.now_ms, states=(TaskState.FAILED, TaskState.CANCELLED))
    ) == (2, {})
    assert retained_ids(world) == [tasks[0], tasks[3], tasks[4]]
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms - 10)) == (1, {})
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms + 1)) == (2, {})
    assert retained_ids(world) == []


def test_purge_is_bounded_and_deletes_oldest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PURGED", 3)
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    for task_id in reversed(tasks):
        world.advance(1)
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
        Purge(finished_before_ms=5, states=(TaskState.SUCCEEDED, TaskState.RUNNING)),
        Purge(tuple(range(2_001))),
    ],
)
def test_invalid_purge_is_rejected(command: Purge) -> None:
    assert SchedulerWorld(["n1"]).expect_rejection(command) == "invalid_request"
