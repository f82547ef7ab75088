"""Tests for cancellation and timeouts: the request is recorded immediately, but frees no slot until Vacate.

By default, a node has one slot. ``occupy`` starts a task (on n1 unless stated), ``vacate`` finishes it (successfully
unless stated), and ``run`` does both. ``effects`` and ``last_effects`` cover only the last applied entry.
"""

import pytest

from raftd.scheduler.state.commands import Cancel, MarkStopping, Occupy, Vacate
from raftd.scheduler.state.model import AttemptOutcome, Dependency, StopReason, TaskState
from raftd.scheduler.state.replies import (
    Affected,
    JobChange,
    JobChanged,
    Marked,
    StopRequested,
    TaskChange,
    TaskChanged,
)
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld


def test_pending_task_is_cancelled_immediately() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    reply = world.cancel(task_id)
    assert reply == Affected(count=1, state=TaskState.CANCELLED)
    assert world.queue() == []
    assert world.expect_rejection(Occupy(task_id, "n1", incarnation=1, slot=0)) == "rejected"


def test_delayed_task_is_cancelled_immediately() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    world.run(task_id, AttemptOutcome.FAILED)  # the task now waits out its retry backoff
    reply = world.cancel(task_id)
    assert reply == Affected(count=1, state=TaskState.CANCELLED)

    # An empty entry after the backoff would requeue the task if it were still delayed.
    world.advance(10**6)
    world.apply()
    assert world.queue() == []


def test_cancelled_task_holds_slot_until_attempt_finishes() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=5)  # retries do not apply to a cancelled task
    token = world.occupy(task_id).token

    reply = world.cancel(task_id)
    assert reply == Affected(count=1, state=TaskState.RUNNING)

    (stop,) = world.last_effects(StopRequested)
    assert stop.node == "n1"
    assert stop.token == token
    assert stop.reason == StopReason.CANCELLED
    assert world.last_effects(TaskChanged)[0].change is TaskChange.STOPPING
    assert world.executing() == {("n1", 0): task_id}
    assert world.free() == {}

    world.vacate(task_id, AttemptOutcome.CANCELLED)
    assert world.task(task_id).state is TaskState.CANCELLED
    assert world.free() == {"n1": 1}


def test_cancel_is_idempotent() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.cancel(task_id)

    reply = world.cancel(task_id)
    assert reply == Affected(count=0, state=TaskState.RUNNING)
    assert not world.effects


def test_success_wins_race_with_cancel() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.cancel(task_id)
    world.vacate(task_id, result=b"done")

    assert world.task(task_id).state is TaskState.SUCCEEDED
    assert world.task(task_id).result == b"done"


def test_cancelled_task_is_not_requeued_after_node_loss() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = world.submit()
    world.occupy(task_id)
    world.cancel(task_id)
    world.lose_node("n1")

    task = world.task(task_id)
    assert task.state is TaskState.CANCELLED
    assert task.attempts[-1].outcome is AttemptOutcome.LOST
    assert world.queue() == []


def test_cancelling_finished_task_is_noop() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.run(task_id)
    reply = world.cancel(task_id)
    assert reply == Affected(count=0, state=TaskState.SUCCEEDED)


def test_cancel_requires_exactly_one_existing_target() -> None:
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(Cancel(task_id=9)) == "task_not_found"
    assert world.expect_rejection(Cancel(job_id=9)) == "job_not_found"
    assert world.expect_rejection(Cancel()) == "invalid_request"
    assert world.expect_rejection(Cancel(task_id=1, job_id=1)) == "invalid_request"


def test_cancel_reason_is_recorded() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    world.occupy(second)
    world.apply(
        Cancel(task_id=first, reason=Reason("test", text="wrong scene")),
        Cancel(task_id=second, reason=Reason("test", text="wrong camera")),
    )
    world.vacate(second, AttemptOutcome.CANCELLED, reason="terminated")

    assert describe_reason(world.task(first).reason) == "wrong scene"
    assert describe_reason(world.task(second).reason) == "wrong camera"


def test_run_timeout_stops_attempt_and_consumes_retry() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1, run_timeout_ms=1_000)
    world.occupy(task_id)

    reply = world.time_out(task_id)
    assert reply == Marked(task_id)
    assert world.last_effects(StopRequested)[0].reason is StopReason.TIMED_OUT
    assert world.free() == {}

    world.vacate(task_id, AttemptOutcome.TIMED_OUT)
    assert world.task(task_id).state is TaskState.PENDING
    assert world.task(task_id).failures == 1
    assert world.free() == {"n1": 1}


def test_cancel_takes_precedence_over_timeout() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=9, run_timeout_ms=1_000)
    world.occupy(task_id)
    world.time_out(task_id)
    reply = world.cancel(task_id)
    assert reply == Affected(count=1, state=TaskState.RUNNING)

    reply = world.time_out(task_id)
    assert reply == Marked(task_id)
    assert not world.effects

    world.vacate(task_id, AttemptOutcome.TIMED_OUT)
    assert world.task(task_id).state is TaskState.CANCELLED


def test_only_current_attempt_can_be_stopped() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    token = world.occupy(task_id).token
    wrong_token = FencingToken(token.epoch, token.counter + 1)
    stale = MarkStopping(task_id, attempt=1, token=wrong_token, reason=StopReason.TIMED_OUT)
    assert world.expect_rejection(stale) == "stale_token"


def test_unknown_task_cannot_be_stopped() -> None:
    world = SchedulerWorld(["n1"])
    unknown = MarkStopping(
        task_id=77, attempt=1, token=FencingToken(epoch=1, counter=1), reason=StopReason.TIMED_OUT
    )
    assert world.expect_rejection(unknown) == "task_not_found"


def test_cancelling_job_cancels_pending_tasks_and_stops_running_ones() -> None:
    world = SchedulerWorld(["n1", "n2"])
    job = world.submit_array(count=5)
    assert job.job_id is not None
    first, second = job.task_ids[:2]
    world.run(first)
    world.occupy(second, "n2")

    reply = world.cancel_job(job.job_id)
    assert reply == Affected(count=4, state=None)  # one running and three pending tasks
    assert world.queue() == []

    record = world.state.jobs[job.job_id]
    assert record.succeeded == 1
    assert record.running == 1
    assert record.cancelled == 3
    assert record.stopping

    # A stopping task counts as cancelled even if its attempt fails.
    world.vacate(second, AttemptOutcome.FAILED)
    record = world.state.jobs[job.job_id]
    assert record.running == 0
    assert record.cancelled == 4
    assert record.finished_at_ms == world.now_ms
    assert [change.change for change in world.last_effects(JobChanged)] == [JobChange.FINISHED]


def test_cancelling_job_again_is_noop() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=2)
    assert job.job_id is not None
    world.cancel_job(job.job_id)

    reply = world.cancel_job(job.job_id)
    assert reply == Affected(count=0, state=None)


def test_job_is_stopped_when_it_reaches_max_failures() -> None:
    world = SchedulerWorld(["n1", "n2"])
    job = world.submit_array(count=6, max_failures=2)
    assert job.job_id is not None
    running = job.task_ids[5]
    world.occupy(running, "n2")

    world.run(job.task_ids[0], AttemptOutcome.FAILED)
    assert len(world.queue()) == 4

    world.run(job.task_ids[1], AttemptOutcome.FAILED)
    assert world.queue() == []
    assert "limit of 2" in describe_reason(world.task(job.task_ids[2]).reason)
    assert world.attempt(running).stopping is StopReason.CANCELLED

    world.vacate(running, AttemptOutcome.CANCELLED)
    record = world.state.jobs[job.job_id]
    assert record.failed == 2
    assert record.cancelled == 4
    assert record.finished_at_ms


def test_retried_attempt_does_not_count_toward_max_failures() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=2, max_failures=1, retries=1)
    world.run(job.task_ids[0], AttemptOutcome.FAILED)
    assert job.job_id is not None
    assert not world.state.jobs[job.job_id].stopping


def test_node_loss_can_trigger_max_failures() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    job = world.submit_array(count=3, max_failures=1)
    crashing, neighbour, waiting = job.task_ids
    # Four node restarts leave the task one crash short of the default crash limit of five.
    for incarnation in range(2, 6):
        world.occupy(crashing)
        world.register("n1", incarnation, slots=2)

    world.occupy(crashing, slot=0)
    world.occupy(neighbour, slot=1)
    world.lose_node("n1")

    states = [world.task(task_id).state for task_id in (crashing, neighbour, waiting)]
    assert states == [TaskState.FAILED, TaskState.CANCELLED, TaskState.CANCELLED]
    assert job.job_id is not None
    assert world.state.jobs[job.job_id].finished_at_ms


def test_principal_is_recorded_only_for_direct_cancellation() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(Dependency(first)).first_task_id
    world.propose(Cancel(task_id=first, by="anna"))
    assert {change.task.id: change.by for change in world.last_effects(TaskChanged)} == {
        first: "anna",
        second: "",
    }
    assert describe_reason(world.task(first).reason) == "cancelled by anna"


@pytest.mark.parametrize(
    ("was_killed", "expected_text"),
    [
        pytest.param(False, "", id="exited in time"),
        pytest.param(True, "killed", id="killed after grace period"),
    ],
)
def test_cancel_reason_includes_reported_item(was_killed: bool, expected_text: str) -> None:
    """The node's report adds where the task was interrupted (``item``), but cannot change who cancelled it.

    The report's text is kept only if the task had to be killed.
    """
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    token = world.occupy(task_id).token
    world.propose(Cancel(task_id, by="anna"))

    reported = Reason.of(ReasonCode.STOPPED, "killed", item=7, by="mallory")
    world.propose(
        Vacate(
            task_id,
            attempt=1,
            token=token,
            outcome=AttemptOutcome.CANCELLED,
            reason=reported,
            stats=AttemptStats(killed_after_grace=was_killed),
        )
    )

    assert world.task(task_id).reason == Reason.of(ReasonCode.CANCELLED, expected_text, by="anna", item=7)
