"""Tests for pausing and resuming tasks and jobs."""

from __future__ import annotations

from raftd.scheduler.reads import job_progress
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.commands import Expire, Occupy, SetPaused
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def make_started_job() -> SchedulerWorld:
    """Return a job of five tasks: t1 is running, t2 is prefetched, and t4 and t5 are not materialized."""
    world = SchedulerWorld(["n1"], settings=Settings(array_window=3))
    world.submit_array(5, retries=1)
    world.occupy(1)
    world.prefetch(2)
    return world


def make_paused_job() -> SchedulerWorld:
    """Return a paused job in which t1, t3 and t4 could otherwise start."""
    world = make_started_job()
    world.propose(SetPaused(paused=True, job_id=1))
    world.vacate(1, AttemptOutcome.FAILED)
    world.vacate(2)  # t2 started before the retraction arrived; finishing it materializes t4
    world.advance(100_000)  # past t1's retry backoff
    world.apply()
    return world


def test_pause_retracts_only_prefetched_attempts() -> None:
    world = make_started_job()

    reply = world.propose(SetPaused(paused=True, job_id=1))

    assert reply == Affected(count=5, state=None)
    assert world.attempt(1).stopping is None
    assert world.attempt(2).stopping is StopReason.RETRACTED


def test_paused_job_starts_no_tasks() -> None:
    world = make_paused_job()
    assert world.plan() == ()
    for task_id in (1, 3, 4):
        assert world.expect_rejection(Occupy(task_id, "n1", incarnation=1, slot=0)) == "rejected"


def test_explain_names_paused_job() -> None:
    world = make_paused_job()
    assert explain(world.state, world.task(4), world.now_ms).paused_id == "j1"


def test_paused_job_has_no_time_estimate() -> None:
    world = make_paused_job()
    [row] = job_progress.list_progress(world.state, world.now_ms, limit=9)
    assert row.job.paused
    assert row.remaining_ms is None


def test_resumed_job_runs_remaining_tasks() -> None:
    world = make_paused_job()
    world.propose(SetPaused(paused=False, job_id=1))
    for task_id in (1, 3, 4, 5):
        assert world.run(task_id) is TaskState.SUCCEEDED


def test_no_slots_are_held_back_for_paused_task() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    running = world.submit()
    world.occupy(running)
    paused = world.submit(slots=2)
    next_in_queue = world.submit(slots=2)
    world.place()

    world.propose(SetPaused(paused=True, task_id=paused))
    world.vacate(running)
    world.place()

    assert set(world.executing().values()) == {next_in_queue}


def test_resume_restarts_queue_timeout() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=1))
    world.accept(submission("a", TaskSpec("noop", queue_timeout_ms=10), ArrayRange(1, 2)))
    world.propose(SetPaused(paused=True, job_id=1))
    world.advance(50)
    world.expect_rejection(Expire(task_id=1))

    world.propose(SetPaused(paused=False, job_id=1))
    world.expect_rejection(Expire(task_id=1))
    world.run(1)  # materializes t2, whose timeout also counts from the resume
    world.expect_rejection(Expire(task_id=2))

    world.advance(10)
    world.propose(Expire(task_id=2))
    assert world.task(2).state is TaskState.FAILED
