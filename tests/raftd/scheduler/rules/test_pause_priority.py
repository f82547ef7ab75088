"""Tests for pausing and reprioritizing work, including a job's retries."""

from __future__ import annotations

import pytest

from raftd.scheduler.reads import job_progress, queries
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.commands import Expire, Occupy, SetPaused, SetPriority
from raftd.scheduler.state.model import (
    ArraySpec,
    AttemptOutcome,
    Condition,
    Dependency,
    Settings,
    StopReason,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replies import Accepted, Affected, JobChange, JobChanged
from tests.raftd.scheduler.world import SchedulerWorld, job_resubmission, resubmission, submission

FAILED = AttemptOutcome.FAILED


def counts(world: SchedulerWorld, job_id: int) -> tuple[int, int, int, int, int]:
    job = job_progress.with_retries(world.state, world.state.jobs[job_id])
    return job.pending, job.running, job.succeeded, job.failed, job.cancelled


def active_job_ids(world: SchedulerWorld) -> list[int]:
    return [job.id for job in job_progress.active_jobs(world.state)]


def retry(world: SchedulerWorld, task_id: int) -> Accepted:
    return world.accept(resubmission(world.new_request_id(), task_id))


def retry_failed(world: SchedulerWorld) -> Accepted:
    return world.accept(job_resubmission(world.new_request_id(), 1, failed_only=True))


def world_with_retry() -> SchedulerWorld:
    """Return a world in which j1 has t1 and t2, and j2 has t3, the retry of t1."""
    world = SchedulerWorld(["n1"])
    world.submit_array(2)
    world.run(1, FAILED)
    retry_failed(world)
    return world


def world_with_requeued_job(max_failures: int = 0) -> SchedulerWorld:
    """Return a world in which the retry t5 has requeued j1's tasks as t6 to t8."""
    world = SchedulerWorld(["n1"])
    world.submit_after(Dependency(world.submit(), False, Condition.OK), count=3, max_failures=max_failures)
    world.run(1, FAILED)
    retry(world, 1)
    return world


def test_both_jobs_count_the_retry_and_the_reused_task() -> None:
    world = world_with_retry()
    assert counts(world, 1) == counts(world, 2) == (2, 0, 0, 0, 0)
    world.run(2)
    world.occupy(3)
    assert counts(world, 1) == counts(world, 2) == (0, 1, 1, 0, 0)
    assert active_job_ids(world) == [2]
    world.end(3)
    assert {one.job.id for one in world.last_effects(JobChanged) if one.change is JobChange.FINISHED} == {
        1,
        2,
    }
    for job in world.state.jobs.values():
        assert counts(world, job.id) == (0, 0, 2, 0, 0)
        assert job_progress.current_task_ids(world.state, job) == [3, 2]
        assert [task.id for task in queries.list_tasks(world.state, job_id=job.id).tasks] == [2, 3]


@pytest.mark.parametrize(("job_id", "reached"), [(1, [2, 3]), (2, [3])])
def test_commands_reach_retries_but_not_reused_tasks(job_id: int, reached: list[int]) -> None:
    world = world_with_retry()
    world.apply(SetPriority(4, job_id=job_id), SetPaused(True, job_id=job_id))
    assert world.cancel_job(job_id) == Affected(len(reached), None)
    for task in world.state.tasks.values():
        changes = {task.spec.priority == 4, task.spec.paused, task.state is TaskState.CANCELLED}
        assert changes == {task.id in reached}


def test_tasks_that_came_back_obey_the_limit_of_failures() -> None:
    world = world_with_requeued_job(max_failures=2)
    assert active_job_ids(world) == [1]
    world.run(5)
    world.run(6, FAILED)
    assert counts(world, 1) == (2, 0, 0, 1, 0)
    world.run(7, FAILED)
    assert counts(world, 1) == (0, 0, 0, 2, 1)


def test_a_cancelled_job_does_not_come_back_a_second_time() -> None:
    world = world_with_requeued_job()
    world.run(5, FAILED)
    world.cancel_job(1)
    assert retry(world, 5).revived_count == 0


@pytest.mark.parametrize("count", [2, 5])
def test_a_retry_does_not_need_the_old_client(count: int) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_array=3))
    world.accept(submission("a", TaskSpec("noop", client="c"), ArraySpec(1, count)))
    single = world.accept(submission("b", TaskSpec("noop", client="c", complete_output=True))).first_task_id
    world.do(SetPaused(True, single))
    world.cancel_job(1)
    world.cancel(single)
    for new in (retry_failed(world), retry(world, single)):
        assert world.task(new.first_task_id).spec == TaskSpec("noop")


def test_no_task_of_a_paused_job_gets_an_attempt() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_array=3))
    world.submit_array(5, retries=1)
    world.occupy(1)
    world.reserve(2)
    assert world.do(SetPaused(True, job_id=1)) == Affected(5, None)
    assert (world.attempt(1).stopping, world.attempt(2).stopping) == (None, StopReason.WITHDRAWN)
    world.end(1, FAILED)
    world.end(2)  # its node had started it; now t4 gets its record
    world.later(100_000)
    world.apply()
    assert world.plan() == ()
    for task_id in (1, 3, 4):
        assert world.expect_rejection(Occupy(task_id, "n1", 1, 0)) == "rejected"
    assert explain(world.state, world.task(4), world.now_ms).paused_id == "j1"
    [row] = job_progress.list_progress(world.state, world.now_ms, 9)
    assert (row.job.paused, row.left_ms) == (True, None)
    world.do(SetPaused(False, job_id=1))
    assert {world.run(task_id) for task_id in (1, 3, 4, 5)} == {TaskState.SUCCEEDED}


def test_no_slots_are_kept_free_for_a_paused_task() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    world.occupy(world.submit())
    wide = world.submit(slots=2)
    world.submit(slots=2)
    world.place()
    world.do(SetPaused(True, wide))
    world.end(1)
    world.place()
    assert set(world.executing().values()) == {3}


def test_the_queue_timeout_begins_again_after_a_pause() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_array=1))
    world.accept(submission("a", TaskSpec("noop", queue_timeout_ms=10), ArraySpec(1, 2)))
    world.do(SetPaused(True, job_id=1))
    world.later(50)
    world.expect_rejection(Expire(1))
    world.do(SetPaused(False, job_id=1))
    world.expect_rejection(Expire(1))
    world.run(1)
    world.expect_rejection(Expire(2))
    world.later(10)
    world.do(Expire(2))
    assert world.task(2).state is TaskState.FAILED


@pytest.mark.parametrize("count", [2, 5])
@pytest.mark.parametrize("paused", [False, True])
def test_a_retry_takes_the_pause_of_its_job(count: int, paused: bool) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_array=3))
    world.submit_array(count)
    world.do(SetPaused(True, job_id=1))
    world.cancel_job(1)
    world.do(SetPaused(paused, job_id=1))
    new = retry_failed(world)
    assert world.task(new.first_task_id).spec.paused == ("raftctl resume j1" in new.note) == paused


@pytest.mark.parametrize("is_whole_job", [False, True])
def test_the_retry_of_a_task_that_has_succeeded_takes_the_pause_of_its_job(is_whole_job: bool) -> None:
    world = SchedulerWorld(["n1"])
    world.submit_array(2)
    world.run(1)
    world.do(SetPaused(True, job_id=1))
    world.cancel_job(1)
    new = world.accept(job_resubmission("again", 1)) if is_whole_job else retry(world, 1)
    assert world.plan() == ()
    for name in new.note.partition("raftctl resume ")[2].split():
        number = int(name[1:])
        world.do(SetPaused(False, job_id=number) if name.startswith("j") else SetPaused(False, number))
    assert {world.run(task_id) for task_id in new.task_ids} == {TaskState.SUCCEEDED}
