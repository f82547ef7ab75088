"""Tests for queue timeouts: the planner proposes ``Expire`` for a task that has not started in time.

Each node has one slot. ``occupy`` starts a task on n1, ``prefetch`` queues one behind it, and ``run`` runs one attempt
to completion. ``InFlight`` holds the commands that are proposed but not yet applied.
"""

from raftd.scheduler.planning.planner import InFlight, next_wakeup_ms
from raftd.scheduler.state.commands import (
    Expire,
    MarkStopping,
    NodeLost,
    Occupy,
    Vacate,
)
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Expired, TaskChange, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import MAX_ATTEMPT_HISTORY
from raftd.spec.reasons import Reason, ReasonCode
from tests.raftd.scheduler.world import SchedulerWorld, submission

TIMEOUT_MS = 1_000


def submit_with_timeout(world: SchedulerWorld, delay_ms: int = 0, retries: int = 0) -> int:
    """Submit a task with a queue timeout of ``TIMEOUT_MS``, and return its id."""
    spec = TaskSpec("noop", queue_timeout_ms=TIMEOUT_MS, delay_ms=delay_ms, retries=retries)
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def test_task_fails_after_queue_timeout() -> None:
    world = SchedulerWorld(["n1"])
    running = world.submit()
    world.occupy(running)
    task_id = submit_with_timeout(world)
    assert next_wakeup_ms(world.state, world.now_ms) == world.now_ms + TIMEOUT_MS

    world.advance(TIMEOUT_MS - 1)
    assert world.plan() == ()
    assert world.expect_rejection(Expire(task_id)) == "rejected"

    world.advance(1)
    assert world.plan() == (Expire(task_id),)

    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)

    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.finished_at_ms == world.now_ms
    assert task.reason == Reason.of(ReasonCode.QUEUE_TIMEOUT, timeout_ms=TIMEOUT_MS)
    assert [change.change for change in world.last_effects(TaskChanged)] == [TaskChange.FAILED]
    assert world.plan() == ()
    assert next_wakeup_ms(world.state, world.now_ms) is None


def test_queue_timeout_starts_after_delay() -> None:
    world = SchedulerWorld(["n1"])
    task_id = submit_with_timeout(world, delay_ms=500)
    world.advance(500 + TIMEOUT_MS - 1)
    assert world.expect_rejection(Expire(task_id)) == "rejected"

    world.advance(1)
    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)


def test_task_is_either_placed_or_expired() -> None:
    world = SchedulerWorld(["n1", "n2"])
    late = submit_with_timeout(world)
    world.advance(TIMEOUT_MS)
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
    world.advance(100 * TIMEOUT_MS)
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
    world.advance(100 * TIMEOUT_MS)

    # Push the only real start out of the history with attempts that never start (`occupied_at_ms` is 0).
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
    world.advance(TIMEOUT_MS - 100)
    world.prefetch(task_id)
    world.advance(100)

    # The timeout has passed, but a task cannot expire while it is prefetched.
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
    world.advance(TIMEOUT_MS)
    world.propose(NodeLost("n1", incarnation=1))

    reply = world.propose(Expire(task_id))
    assert reply == Expired(task_id)


def test_expired_task_counts_as_job_failure() -> None:
    world = SchedulerWorld(["n1"])
    spec = TaskSpec("noop", queue_timeout_ms=TIMEOUT_MS)
    job = world.accept(submission("job", spec, ArrayRange(first_index=0, last_index=2, max_failures=1)))
    world.advance(TIMEOUT_MS)
    world.propose(Expire(job.first_task_id))

    states = [world.task(task_id).state for task_id in job.task_ids]
    assert states == [TaskState.FAILED, TaskState.CANCELLED, TaskState.CANCELLED]
    [record] = world.state.jobs.values()
    assert record.failed == 1
    assert record.cancelled == 2


def test_only_pending_tasks_with_queue_timeout_expire() -> None:
    world = SchedulerWorld(["n1"])
    without_timeout = world.submit()
    running = submit_with_timeout(world)
    cancelled = submit_with_timeout(world)
    world.occupy(running)
    world.cancel(cancelled)
    world.advance(10 * TIMEOUT_MS)

    assert world.expect_rejection(Expire(without_timeout)) == "rejected"
    assert world.expect_rejection(Expire(running)) == "rejected"
    assert world.expect_rejection(Expire(cancelled)) == "rejected"
    assert world.expect_rejection(Expire(task_id=77)) == "task_not_found"
