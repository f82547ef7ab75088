"""Tests for deleting finished tasks (Purge)."""

import pytest

from raftd.scheduler.rules import retention
from raftd.scheduler.state.commands import Purge
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Purged
from tests.raftd.scheduler.world import SchedulerWorld, submission


def apply_purge(world: SchedulerWorld, command: Purge, expected_errors: dict[str, str] | None = None) -> int:
    """Apply a purge, assert its rejection codes by id, and return the number of deleted records."""
    reply = world.propose(command)
    assert isinstance(reply, Purged), reply
    assert {name: rejection.code for name, rejection in reply.errors} == (expected_errors or {})
    return reply.count


def retained_ids(world: SchedulerWorld) -> list[int]:
    return [task.id for task in world.state.tasks.values()]


def test_purge_deletes_only_finished_tasks() -> None:
    world = SchedulerWorld(["n1"])
    finished, running, pending, other = (world.submit() for _ in range(4))
    world.run(finished)
    world.run(other)
    world.occupy(running)

    command = Purge(task_ids=(finished, running, pending, 77, finished))
    expected_errors = {
        "t2": "rejected",
        "t3": "rejected",
        "t77": "task_not_found",
        "t1": "task_not_found",  # listed twice, and already deleted the second time
    }
    assert apply_purge(world, command, expected_errors) == 1
    assert retained_ids(world) == [running, pending, other]


def test_request_id_survives_purge() -> None:
    world = SchedulerWorld(["n1"])
    submit = submission("same", TaskSpec("noop"))
    task_id = world.accept(submit).first_task_id
    world.run(task_id)
    assert apply_purge(world, Purge(task_ids=(task_id,))) == 1
    assert world.accept(submit) == Accepted(task_id, count=1, duplicate=True)


def test_only_finished_jobs_are_purged() -> None:
    world = SchedulerWorld(["n1"])
    finished, unfinished = world.submit_array(3), world.submit_array(2)
    for task_id in (*finished.task_ids, unfinished.task_ids[0]):
        world.run(task_id)

    expected_errors = {"j2": "rejected", "j77": "job_not_found"}
    assert apply_purge(world, Purge(job_ids=(1, 2, 77)), expected_errors) == finished.count
    assert retained_ids(world) == list(unfinished.task_ids)
    assert world.state.jobs.get(1) is None


def test_job_is_deleted_with_its_last_purged_task() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    world.cancel_job(1)

    assert apply_purge(world, Purge(task_ids=(job.task_ids[0],))) == 1
    assert world.state.jobs[1].cancelled == 2
    assert world.state.jobs[1].evicted_count == 1

    assert apply_purge(world, Purge(task_ids=(job.task_ids[1],))) == 1
    assert world.state.jobs.get(1) is None


def test_purge_by_time_deletes_only_requested_states() -> None:
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    states = (
        TaskState.SUCCEEDED,
        TaskState.FAILED,
        TaskState.CANCELLED,
        TaskState.SUCCEEDED,
        TaskState.FAILED,
    )
    for task_id, state in zip(tasks, states, strict=True):
        world.advance(10)
        if state is TaskState.CANCELLED:
            world.cancel(task_id)
        elif state is TaskState.FAILED:
            world.run(task_id, AttemptOutcome.FAILED)
        else:
            world.run(task_id)

    # The last task failed at the cutoff, not before it.
    command = Purge(finished_before_ms=world.now_ms, states=(TaskState.FAILED, TaskState.CANCELLED))
    assert apply_purge(world, command) == 2
    assert retained_ids(world) == [tasks[0], tasks[3], tasks[4]]

    # Without states, only the cutoff matters.
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms - 10)) == 1
    assert apply_purge(world, Purge(finished_before_ms=world.now_ms + 1)) == 2
    assert retained_ids(world) == []


def test_purge_is_bounded_and_deletes_oldest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PURGED", 3)
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(5)]
    for task_id in reversed(tasks):
        world.advance(1)
        world.run(task_id, AttemptOutcome.FAILED if task_id % 2 else AttemptOutcome.SUCCEEDED)

    command = Purge(finished_before_ms=world.now_ms + 1)
    assert apply_purge(world, command) == 3
    assert retained_ids(world) == tasks[:2]
    assert apply_purge(world, command) == 2


def test_job_purge_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PURGED", 3)
    world = SchedulerWorld(["n1"])
    world.submit_array(5)
    world.cancel_job(1)

    assert apply_purge(world, Purge(job_ids=(1,))) == 3
    assert apply_purge(world, Purge(job_ids=(1,))) == 2


def test_task_and_job_ids_count_toward_one_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PURGED", 3)
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(Purge(task_ids=(1, 2, 3), job_ids=(4,))) == "invalid_request"


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Purge(), id="no selector"),
        pytest.param(Purge(task_ids=(1,), finished_before_ms=5), id="both ids and time"),
        pytest.param(
            Purge(finished_before_ms=5, states=(TaskState.SUCCEEDED, TaskState.RUNNING)),
            id="unfinished state",
        ),
        pytest.param(Purge(tuple(range(retention.MAX_PURGED + 1))), id="too many ids"),
    ],
)
def test_invalid_purge_is_rejected(command: Purge) -> None:
    assert SchedulerWorld(["n1"]).expect_rejection(command) == "invalid_request"
