"""Tests for task dependencies: dependents wait until they are released or cancelled.

``submit_after`` submits one dependent task, or an array of ``count``. ``world.queue`` omits tasks that still wait, and
``task.after`` lists a task's unmet dependencies. ``run`` runs one attempt, successfully unless stated.
``ok`` and ``job_ok`` wait for success; ``finished`` and ``job_finished`` accept any outcome.
"""

import pytest

from raftd.scheduler.state.commands import Cancel, Expire, Occupy
from raftd.scheduler.state.model import AttemptOutcome, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import JobChanged, Rejection, TaskChange, TaskChanged
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.dependency_conditions import finished, job_finished, job_ok, ok
from tests.raftd.scheduler.world import SchedulerWorld, submission


def changes(world: SchedulerWorld) -> list[tuple[int, str]]:
    """Return the (task id, change) events of the last applied entry."""
    return [(effect.task.id, effect.change) for effect in world.last_effects(TaskChanged)]


def test_task_is_released_when_its_dependency_succeeds() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    assert world.queue() == [first]
    assert world.task(second).after == (ok(first),)

    reply = world.propose(Occupy(second, "n1", incarnation=1, slot=0))
    assert isinstance(reply, Rejection)
    assert reply.code == "rejected"

    world.run(first)
    assert changes(world) == [(first, TaskChange.SUCCEEDED), (second, TaskChange.RELEASED)]
    assert world.task(second).after == ()
    assert world.queue() == [second]
    assert world.run(second) is TaskState.SUCCEEDED


def test_task_is_released_by_its_last_dependency() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    third = world.submit_after(ok(first), finished(second)).first_task_id
    world.run(second, AttemptOutcome.FAILED)

    assert changes(world) == [(second, TaskChange.FAILED)]
    assert world.task(third).after == (ok(first),)
    assert world.queue() == [first]

    world.run(first)
    assert world.queue() == [third]


def test_failed_attempt_with_retries_left_releases_nothing() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit(retries=1)
    second = world.submit_after(finished(first)).first_task_id
    assert world.run(first, AttemptOutcome.FAILED) is TaskState.PENDING
    assert world.task(second).after == (finished(first),)


@pytest.mark.parametrize(("action", "verb"), [("fail", "failed"), ("cancel", "was cancelled")])
def test_task_is_cancelled_if_its_dependency_does_not_succeed(action: str, verb: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    after_ok = world.submit_after(ok(first))
    after_any = world.submit_after(finished(first))

    if action == "fail":
        world.run(first, AttemptOutcome.FAILED)
    else:
        world.cancel(first)

    dependent = world.task(after_ok.first_task_id)
    assert dependent.state is TaskState.CANCELLED
    assert describe_reason(dependent.reason) == f"it depends on t{first}, which {verb}"
    assert dependent.after == (ok(first),)
    assert world.task(after_any.first_task_id).state is TaskState.PENDING
    assert world.queue() == [after_any.first_task_id]


def test_failure_cancels_transitive_dependents() -> None:
    world = SchedulerWorld(["n1"])
    ids = [world.submit()]
    for _ in range(4):
        ids.append(world.submit_after(ok(ids[-1])).first_task_id)
    world.run(ids[0], AttemptOutcome.FAILED)
    assert changes(world) == [
        (ids[0], TaskChange.FAILED),
        *((task_id, TaskChange.CANCELLED) for task_id in ids[1:]),
    ]
    assert describe_reason(world.task(ids[4]).reason) == f"it depends on t{ids[3]}, which was cancelled"


def test_cancelled_waiting_task_is_not_released_later() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    third = world.submit_after(finished(second)).first_task_id
    world.cancel(second)

    assert world.task(second).state is TaskState.CANCELLED
    assert world.queue() == [first, third]

    world.run(first)
    assert changes(world) == [(first, TaskChange.SUCCEEDED)]


def test_finished_dependencies_are_resolved_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    succeeded, unsuccessful = world.submit(), world.submit()
    world.run(succeeded)
    world.run(unsuccessful, AttemptOutcome.FAILED)
    runnable = world.submit_after(ok(succeeded), finished(unsuccessful)).first_task_id
    assert world.queue() == [runnable]

    dependent = world.submit_after(ok(succeeded), ok(unsuccessful)).first_task_id
    assert changes(world) == [(dependent, TaskChange.SUBMITTED), (dependent, TaskChange.CANCELLED)]
    assert describe_reason(world.task(dependent).reason) == f"it depends on t{unsuccessful}, which failed"


def test_array_with_failed_dependency_is_accepted_and_cancelled() -> None:
    world = SchedulerWorld(["n1"])
    unsuccessful = world.submit()
    world.cancel(unsuccessful)
    job = world.submit_after(ok(unsuccessful), count=3)
    assert job.job_id is not None

    record = world.state.jobs[job.job_id]
    assert record.cancelled == 3
    assert record.pending == 0
    assert [effect.change for effect in world.last_effects(JobChanged)] == ["submitted", "finished"]


def test_job_dependency_is_met_when_all_tasks_finish() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=2)
    after_ok = world.submit_after(job_ok(job.job_id))
    after_any = world.submit_after(job_finished(job.job_id))
    world.run(job.task_ids[0])
    assert world.queue() == [job.task_ids[1]]

    world.run(job.task_ids[1])
    assert world.queue() == [after_ok.first_task_id, after_any.first_task_id]


def test_failed_job_cancels_dependent() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=2)
    after_ok = world.submit_after(job_ok(job.job_id))
    after_any = world.submit_after(job_finished(job.job_id))
    world.run(job.task_ids[0], AttemptOutcome.FAILED)
    assert world.task(after_ok.first_task_id).state is TaskState.PENDING  # the job has not finished yet

    world.run(job.task_ids[1])
    dependent = world.task(after_ok.first_task_id)
    assert dependent.state is TaskState.CANCELLED
    assert dependent.reason == Reason.of(
        ReasonCode.DEPENDENCY_JOB_FAILED, dependency="j1", total=2, failed=1, cancelled=0
    )
    assert world.queue() == [after_any.first_task_id]


def test_finished_job_dependency_is_resolved_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    succeeded, unsuccessful = world.submit_array(count=1), world.submit_array(count=1)
    world.run(succeeded.first_task_id)
    assert unsuccessful.job_id is not None
    world.cancel_job(unsuccessful.job_id)

    def initial_state(dependency: Dependency) -> TaskState:
        task_id = world.submit_after(dependency).first_task_id
        return world.task(task_id).state

    assert initial_state(job_ok(succeeded.job_id)) is TaskState.PENDING
    assert initial_state(job_ok(unsuccessful.job_id)) is TaskState.CANCELLED
    assert initial_state(job_finished(unsuccessful.job_id)) is TaskState.PENDING


def test_job_cancelled_by_dependency_releases_its_dependents() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    middle = world.submit_after(ok(first), count=3)
    last = world.submit_after(job_finished(middle.job_id)).first_task_id
    world.cancel(first)

    assert middle.job_id is not None
    assert world.state.jobs[middle.job_id].cancelled == 3
    assert world.queue() == [last]


def test_stopping_job_cancels_its_waiting_tasks() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    job = world.submit_after(finished(first), count=3)
    assert job.job_id is not None
    world.cancel_job(job.job_id)
    assert {world.task(task_id).state for task_id in job.task_ids} == {TaskState.CANCELLED}
    assert not world.state.indexes.dependents


def test_max_failures_applies_to_released_tasks() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    limited = world.submit_after(finished(first), count=3, max_failures=1)
    world.run(first)
    world.run(limited.task_ids[0], AttemptOutcome.FAILED)
    assert [world.task(task_id).state for task_id in limited.task_ids] == [
        TaskState.FAILED,
        TaskState.CANCELLED,
        TaskState.CANCELLED,
    ]


def test_node_loss_cascades_to_dependents() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(crash_limit=1))
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    world.occupy(first)
    world.lose_node("n1")

    assert world.task(first).state is TaskState.FAILED
    assert world.task(second).state is TaskState.CANCELLED


def test_queue_timeout_starts_at_release() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    spec = TaskSpec("noop", delay_ms=1_000, queue_timeout_ms=500)
    late = world.accept(submission("late", spec, after=(ok(first),))).first_task_id
    world.advance(5_000)  # well past the delay and the queue timeout
    world.apply()  # an empty entry advances the cluster time

    assert world.expect_rejection(Expire(late)) == "rejected"

    world.run(first)
    assert world.queue() == [late]

    world.advance(499)
    assert world.expect_rejection(Expire(late)) == "rejected"

    world.advance(1)
    world.propose(Expire(late))
    assert world.task(late).state is TaskState.FAILED


def test_delay_starts_at_submission_if_dependency_is_met() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    world.run(first)
    world.advance(500)

    spec = TaskSpec("noop", delay_ms=1_000, queue_timeout_ms=500)
    soon = world.accept(submission("soon", spec, after=(ok(first),))).first_task_id
    assert world.task(soon).not_before_ms == world.now_ms + 1_000


def test_dependents_are_released_in_id_order() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    after = [world.submit_after(ok(first)).first_task_id for _ in range(20)]
    world.run(first)
    assert [task_id for task_id, change in changes(world) if change is TaskChange.RELEASED] == after


def test_array_tasks_share_one_dependency_tuple() -> None:
    """Sharing keeps the memory use of large arrays low."""
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    job = world.submit_after(ok(first), ok(second), count=50)
    assert len({id(world.task(task_id).after) for task_id in job.task_ids}) == 1

    world.run(first)
    assert {world.task(task_id).after for task_id in job.task_ids} == {(ok(second),)}
    assert len({id(world.task(task_id).after) for task_id in job.task_ids}) == 1


def test_cancelling_all_tasks_empties_dependents_index() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    third = world.submit_after(finished(first), ok(second)).first_task_id
    world.apply(*(Cancel(task_id=task_id) for task_id in (third, first, second)))

    assert {world.task(task_id).state for task_id in (first, second, third)} == {TaskState.CANCELLED}
    assert not world.state.indexes.dependents
