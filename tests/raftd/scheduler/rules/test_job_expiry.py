"""Tests for job expiry: the retention period starts when the whole job finishes.

Task ids and job ids each count from 1, so a test's first array of two is j1, with t1 and t2. A *stage* is a task or
job that depends on another: it is cancelled when its dependency fails, and requeued when that is retried.
"""

import pytest

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.state.commands import GraphTask
from raftd.scheduler.state.model import AttemptOutcome, Dependency, TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, graph, job_retry, submission, task_retry

RETENTION_MS = Settings().task_retention_ms
NOOP = TaskSpec("noop")


@pytest.fixture
def world() -> SchedulerWorld:
    return SchedulerWorld(["n1"])


def tasks_after(world: SchedulerWorld, delay_ms: int) -> list[int]:
    """Advance the clock, apply one entry, and return the tasks that still have records."""
    world.advance(delay_ms)
    world.apply()
    return [task.id for task in world.state.tasks.values()]


def assert_expire_together(world: SchedulerWorld, task_ids: list[int]) -> None:
    """Assert that these tasks are retained for exactly one more retention period."""
    assert tasks_after(world, RETENTION_MS) == task_ids
    assert tasks_after(world, delay_ms=1) == []
    assert len(world.state.jobs) == 0


@pytest.mark.parametrize("shape", ["array", "large array", "graph"])
def test_long_running_job_retains_early_results(shape: str) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=1 if shape == "large array" else 2))
    if shape == "graph":
        world.accept(graph("graph", GraphTask(NOOP), GraphTask(NOOP)))
    else:
        world.submit_array(count=2)

    world.occupy(1)
    world.vacate(1, result=BlobRef("a" * 64, size_bytes=1), locations=("n1", "n2", "n3"))
    assert tasks_after(world, 3 * RETENTION_MS) == [1, 2]
    assert world.state.indexes.blob_refcounts

    world.run(2)
    assert_expire_together(world, [1, 2])
    assert not world.state.indexes.blob_refcounts


def test_long_job_does_not_delay_expiry_of_other_tasks(world: SchedulerWorld) -> None:
    job = world.submit_array(count=40)
    single = world.submit()
    short_job = world.submit_array(count=2)
    for task_id in (*job.task_ids[:-1], single, *short_job.task_ids):
        world.cancel(task_id)
    assert tasks_after(world, RETENTION_MS + 1) == list(job.task_ids)


@pytest.mark.parametrize("as_job", [False, True])
def test_late_retry_retains_job_and_releases_next_stage(world: SchedulerWorld, as_job: bool) -> None:
    world.submit_array(count=2)
    world.submit_after(Dependency(1, job=True))  # t3
    world.run(1)
    world.run(2, AttemptOutcome.FAILED)

    world.advance(RETENTION_MS - 1)
    world.accept(job_retry("retry", job_id=1) if as_job else task_retry("retry", task_id=2))
    world.advance(2 * RETENTION_MS)
    world.apply()  # an empty entry evicts whatever has expired
    world.run(2)
    assert world.queue() == [3]

    world.run(3)
    assert_expire_together(world, [1, 2, 3])


def test_count_limit_evicts_oldest_tasks_even_from_running_job() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=3))
    world.submit_array(count=4)  # t1 to t4
    world.submit_array(count=2)  # t5 and t6
    for task_id in (1, 2, 3, 5, 6):
        world.advance(1)
        world.run(task_id)
    assert tasks_after(world, delay_ms=0) == [3, 4, 5, 6]


def test_job_with_missing_task_records_still_expires(world: SchedulerWorld) -> None:
    world.submit_array(count=2)
    world.cancel_job(1)
    world.state.delete_task(world.task(1))  # as after restoring a corrupt backup
    assert tasks_after(world, RETENTION_MS + 1) == []
    assert len(world.state.jobs) == 0


@pytest.mark.parametrize("restart", [False, True])
def test_stages_cancelled_early_in_long_job_are_requeued(world: SchedulerWorld, restart: bool) -> None:
    world.submit_array(count=2)
    # The second stage is j2, with the single task t3.
    world.accept(submission("stage 2", NOOP, ArrayRange(first_index=0, last_index=0), after=(Dependency(1),)))
    world.submit_after(Dependency(2, job=True))  # t4
    world.run(1, AttemptOutcome.FAILED)
    if restart:
        world.machine.state = decode_snapshot(encode_snapshot(world.state.freeze()))
    assert tasks_after(world, 2 * RETENTION_MS) == [1, 2, 3, 4]

    world.run(2)
    world.accept(task_retry("retry", task_id=1))
    for task_id in (1, 3, 4):
        assert world.queue() == [task_id]
        world.run(task_id)


def test_cancelled_stages_expire_with_their_dependency(world: SchedulerWorld) -> None:
    world.submit_array(count=2)
    world.submit_after(Dependency(1, job=True))  # t3
    world.submit_after(Dependency(3))  # t4
    world.run(1, AttemptOutcome.FAILED)
    world.run(2, AttemptOutcome.FAILED)
    world.accept(task_retry("retry", task_id=1))  # t2 stays failed, so t3 and t4 stay cancelled
    world.advance(2 * RETENTION_MS)
    world.apply()  # an empty entry evicts whatever has expired
    world.run(1)
    assert_expire_together(world, [1, 2, 3, 4])
