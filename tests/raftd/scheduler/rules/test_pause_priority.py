"""Tests for pausing and reprioritizing work."""

from __future__ import annotations

from raftd.scheduler.reads import job_progress
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.commands import Expire, Occupy, SetPaused
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_paused_job_starts_no_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=3))
    world.submit_array(5, retries=1)
    world.occupy(1)
    world.prefetch(2)

    assert world.propose(SetPaused(True, job_id=1)) == Affected(5, None)
    assert (world.attempt(1).stopping, world.attempt(2).stopping) == (None, StopReason.RETRACTED)

    world.vacate(1, AttemptOutcome.FAILED)
    world.vacate(2)  # t2 started before the retraction arrived; finishing it materializes t4
    world.advance(100_000)
    world.apply()
    assert world.plan() == ()
    for task_id in (1, 3, 4):
        assert world.expect_rejection(Occupy(task_id, "n1", 1, 0)) == "rejected"
    assert explain(world.state, world.task(4), world.now_ms).paused_id == "j1"
    [row] = job_progress.list_progress(world.state, world.now_ms, 9)
    assert (row.job.paused, row.remaining_ms) == (True, None)

    world.propose(SetPaused(False, job_id=1))
    assert {world.run(task_id) for task_id in (1, 3, 4, 5)} == {TaskState.SUCCEEDED}


def test_no_slots_are_held_back_for_paused_task() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    world.occupy(world.submit())
    wide = world.submit(slots=2)
    world.submit(slots=2)
    world.place()

    world.propose(SetPaused(True, wide))
    world.vacate(1)
    world.place()
    assert set(world.executing().values()) == {3}


def test_resume_restarts_queue_timeout() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=1))
    world.accept(submission("a", TaskSpec("noop", queue_timeout_ms=10), ArrayRange(1, 2)))
    world.propose(SetPaused(True, job_id=1))
    world.advance(50)
    world.expect_rejection(Expire(1))

    world.propose(SetPaused(False, job_id=1))
    world.expect_rejection(Expire(1))
    world.run(1)
    world.expect_rejection(Expire(2))

    world.advance(10)
    world.propose(Expire(2))
    assert world.task(2).state is TaskState.FAILED
