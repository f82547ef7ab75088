"""A lease expiry that the node reports is not the task's crash."""

import pytest

from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.spec.reason_messages import describe_reason
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.reasons import LEASE_EXPIRED


def expire(world: SchedulerWorld, task_id: int) -> TaskState:
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.LOST, reason=LEASE_EXPIRED)
    return world.task(task_id).state


def test_task_fails_at_twentieth_expiry_and_retry_resets_the_count() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(crash_limit=1))
    task_id = world.submit(retries=0)
    for _ in range(2):
        for _ in range(19):
            assert expire(world, task_id) is TaskState.PENDING
        assert expire(world, task_id) is TaskState.FAILED
        task = world.task(task_id)
        assert (task.failures, task.crashes, task.uncharged_attempts) == (0, 0, 0)
        assert "lease_ms" in describe_reason(task.reason)
        world.retry(task_id)


@pytest.mark.parametrize(("version", "crashes"), [(9, 1), (10, 0)])
def test_expiry_is_a_crash_before_format_10(version: int, crashes: int) -> None:
    world = SchedulerWorld(["n1"], format=version)
    task_id = world.submit()
    expire(world, task_id)
    assert world.task(task_id).crashes == crashes


def test_expiry_before_the_start_is_a_requeue() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.NOT_STARTED, reason=LEASE_EXPIRED)
    assert world.task(task_id).uncharged_attempts == 1
