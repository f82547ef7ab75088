"""Tests for task dependencies: dependents wait until they are released or cancelled."""

import pytest

from raftd.base.reason_messages import describe_reason
from raftd.base.reasons import Reason, ReasonCode
from raftd.scheduler.rules import dependencies
from raftd.scheduler.state.commands import Cancel, Expire, Occupy
from raftd.scheduler.state.model import AttemptOutcome, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import JobChanged, Rejection, TaskChange, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

P, S, F, C = TaskState.PENDING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED


def ok(target: int) -> Dependency:
    return Dependency(target)


def finished(target: int) -> Dependency:
    return Dependency(target, condition=Condition.ANY)


def job_ok(target: int | None) -> Dependency:
    assert target is not None
    return Dependency(target, job=True)


def job_ended(target: int | None) -> Dependency:
    assert target is not None
    return Dependency(target, job=True, condition=Condition.ANY)


def changes(world: SchedulerWorld) -> list[tuple[int, str]]:
    return [(effect.task.id, effect.change) for effect in world.last_effects(TaskChanged)]


def test_a_task_is_released_when_its_dependency_succeeds() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    assert world.queue() == [first]
    assert world.task(second).after == (ok(first),)
    reply = world.do(Occupy(second, "n1", 1, 0))
    assert isinstance(reply, Rejection)
    assert reply.code == "rejected"
    world.run(first)
    assert changes(world) == [(first, TaskChange.SUCCEEDED), (second, TaskChange.RELEASED)]
    assert world.task(second).after == ()
    assert world.queue() == [second]
    assert world.run(second) is S


def test_a_task_is_released_by_the_last_of_its_dependencies() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    third = world.submit_after(ok(first), finished(second)).first_task_id
    world.run(second, AttemptOutcome.FAILED)
    assert changes(world) == [(second, TaskChange.FAILED)]
    assert world.task(third).after == (ok(first),)
    assert world.queue() == [first]
    world.run(first)
    assert world.queue() == [third]


def test_a_retry_of_a_dependency_releases_no_task() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit(retries=1)
    second = world.submit_after(finished(first)).first_task_id
    assert world.run(first, AttemptOutcome.FAILED) is P
    assert world.task(second).after == (finished(first),)


@pytest.mark.parametrize(("how", "word"), [("fail", "failed"), ("cancel", "was cancelled")])
def test_a_task_is_cancelled_if_its_dependency_does_not_succeed(how: str, word: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    resources, waits = world.submit_after(ok(first)), world.submit_after(finished(first))
    if how == "fail":
        world.run(first, AttemptOutcome.FAILED)
    else:
        world.cancel(first)
    doomed = world.task(resources.first_task_id)
    assert (doomed.state, describe_reason(doomed.reason)) == (C, f"it depends on t{first}, which {word}")
    assert doomed.after == (ok(first),)
    assert world.task(waits.first_task_id).state is P
    assert world.queue() == [waits.first_task_id]


def test_a_failure_cancels_the_whole_chain_of_dependents() -> None:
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


def test_a_cancelled_waiting_task_is_not_released_later() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    third = world.submit_after(finished(second)).first_task_id
    world.cancel(second)
    assert world.task(second).state is C
    assert world.queue() == [first, third]
    world.run(first)
    assert changes(world) == [(first, TaskChange.SUCCEEDED)]


def test_dependencies_that_have_ended_are_resolved_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    good, bad = world.submit(), world.submit()
    world.run(good)
    world.run(bad, AttemptOutcome.FAILED)
    free = world.submit_after(ok(good), finished(bad)).first_task_id
    assert world.queue() == [free]
    doomed = world.submit_after(ok(good), ok(bad)).first_task_id
    assert changes(world) == [(doomed, TaskChange.SUBMITTED), (doomed, TaskChange.CANCELLED)]
    assert describe_reason(world.task(doomed).reason) == f"it depends on t{bad}, which failed"


def test_an_array_with_a_failed_dependency_is_accepted_and_cancelled() -> None:
    world = SchedulerWorld(["n1"])
    bad = world.submit()
    world.cancel(bad)
    job = world.submit_after(ok(bad), count=3)
    assert job.job_id is not None
    record = world.state.jobs[job.job_id]
    assert (record.cancelled, record.pending) == (3, 0)
    assert [effect.change for effect in world.last_effects(JobChanged)] == ["submitted", "finished"]


def test_a_dependency_on_a_job_is_met_when_all_of_its_tasks_have_ended() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    resources, waits = world.submit_after(job_ok(job.job_id)), world.submit_after(job_ended(job.job_id))
    world.run(job.task_ids[0])
    assert world.queue() == [job.task_ids[1]]
    world.run(job.task_ids[1])
    assert world.queue() == [resources.first_task_id, waits.first_task_id]


def test_a_task_is_cancelled_if_a_task_of_the_required_job_has_failed() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    resources, waits = world.submit_after(job_ok(job.job_id)), world.submit_after(job_ended(job.job_id))
    world.run(job.task_ids[0], AttemptOutcome.FAILED)
    assert world.task(resources.first_task_id).state is P
    world.run(job.task_ids[1])
    doomed = world.task(resources.first_task_id)
    assert doomed.state is C
    assert doomed.reason == Reason.of(
        ReasonCode.DEPENDENCY_JOB_FAILED, dependency="j1", total=2, failed=1, cancelled=0
    )
    assert world.queue() == [waits.first_task_id]


def test_a_dependency_on_an_ended_job_is_resolved_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    good, bad = world.submit_array(1), world.submit_array(1)
    world.run(good.first_task_id)
    world.cancel_job(bad.job_id or 0)
    assert world.task(world.submit_after(job_ok(good.job_id)).first_task_id).state is P
    assert world.task(world.submit_after(job_ok(bad.job_id)).first_task_id).state is C
    assert world.task(world.submit_after(job_ended(bad.job_id)).first_task_id).state is P


def test_a_job_that_ends_through_its_dependencies_updates_its_own_dependents() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    middle = world.submit_after(ok(first), count=3)
    last = world.submit_after(job_ended(middle.job_id)).first_task_id
    world.cancel(first)
    assert world.state.jobs[middle.job_id or 0].cancelled == 3
    assert world.queue() == [last]


def test_waiting_tasks_of_a_job_are_cancelled_with_it() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    job = world.submit_after(finished(first), count=3)
    world.cancel_job(job.job_id or 0)
    assert {world.task(task_id).state for task_id in job.task_ids} == {C}
    assert not world.state.indexes.dependents
    limited = world.submit_after(finished(first), count=3, max_failures=1)
    world.run(first)
    world.run(limited.task_ids[0], AttemptOutcome.FAILED)
    assert [world.task(task_id).state for task_id in limited.task_ids] == [F, C, C]


def test_the_loss_of_a_node_updates_the_dependents_of_its_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(crash_limit=1))
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    world.occupy(first)
    world.lose("n1")
    assert (world.task(first).state, world.task(second).state) == (F, C)


@pytest.mark.parametrize(
    ("after", "code"),
    [
        ((ok(77),), "task_not_found"),
        ((job_ok(77),), "job_not_found"),
        # The ids of the new task and its job do not exist yet, so a task cannot depend on itself.
        ((ok(2),), "task_not_found"),
        ((job_ok(1),), "job_not_found"),
        ((ok(1), finished(1), ok(1), ok(1)), "invalid_request"),
    ],
)
def test_missing_and_too_many_dependencies_are_refused(after: tuple[Dependency, ...], code: str) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_dependencies=3))
    world.submit()
    assert world.expect_rejection(submission("a", TaskSpec("noop"), None, after)) == code
    assert world.expect_rejection(submission("a", TaskSpec("noop"), ArrayRange(0, 3), after)) == code


def test_a_dependency_without_a_record_is_refused() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    first = world.submit()
    world.cancel(first)
    assert world.expect_rejection(submission("a", TaskSpec("noop"), None, (ok(first),))) == "task_not_found"


def test_duplicate_dependencies_are_merged_to_the_stricter_one() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(finished(first), ok(first), finished(first)).first_task_id
    assert world.task(second).after == (ok(first),)


def test_an_array_with_too_many_dependencies_in_total_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependencies, "MAX_EDGES", 5)
    world = SchedulerWorld(["n1"])
    after = (ok(world.submit()), ok(world.submit()))
    assert (
        world.expect_rejection(submission("a", TaskSpec("noop"), ArrayRange(0, 2), after))
        == "invalid_request"
    )
    assert world.submit_after(*after, count=2).count == 2


def test_the_number_of_unmet_dependencies_is_limited() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=4))
    after = (ok(world.submit()),)
    for _ in range(3):
        world.submit_after(*after)
    assert world.expect_rejection(submission("a", TaskSpec("noop"), None, after)) == "queue_full"
    wide = SchedulerWorld(["n1"], settings=Settings(max_queue=12))
    targets = tuple(ok(wide.submit()) for _ in range(10))
    for expected in (10, 20):
        reply = wide.do(submission(f"r{expected}", TaskSpec("noop"), None, targets))
        assert not isinstance(reply, Rejection)
        assert len(wide.state.indexes.dependents) == expected
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=2))
    first = world.submit()
    many = tuple(Dependency(first) for _ in range(17))
    assert world.expect_rejection(submission("b", TaskSpec("noop"), None, many)) == "queue_full"


def test_the_digest_of_a_request_includes_its_dependencies() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    world.accept(submission("a", TaskSpec("noop"), None, (ok(first),)))
    assert world.accept(submission("a", TaskSpec("noop"), None, (ok(first),))).duplicate
    for after in ((), (finished(first),), (job_ok(first),)):
        assert world.expect_rejection(submission("a", TaskSpec("noop"), None, after)) == "request_id_conflict"


def test_the_queue_timeout_counts_from_the_release_of_a_waiting_task() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    spec = TaskSpec("noop", delay_ms=1_000, queue_timeout_ms=500)
    late = world.accept(submission("late", spec, None, (ok(first),))).first_task_id
    world.later(5_000)
    world.apply()
    assert world.expect_rejection(Expire(late)) == "rejected"
    world.run(first)
    assert world.queue() == [late]
    world.later(499)
    assert world.expect_rejection(Expire(late)) == "rejected"
    world.later(1)
    world.do(Expire(late))
    assert world.task(late).state is F
    soon = world.accept(submission("soon", spec, None, (ok(first),))).first_task_id
    assert world.task(soon).not_before_ms == world.now_ms + 1_000


def test_dependents_are_released_in_the_order_of_their_ids() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    after = [world.submit_after(ok(first)).first_task_id for _ in range(20)]
    world.run(first)
    assert [task_id for task_id, change in changes(world) if change is TaskChange.RELEASED] == after


def test_the_tasks_of_an_array_share_one_tuple_of_dependencies() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    job = world.submit_after(ok(first), ok(second), count=50)
    assert len({id(world.task(task_id).after) for task_id in job.task_ids}) == 1
    world.run(first)
    assert {world.task(task_id).after for task_id in job.task_ids} == {(ok(second),)}
    assert len({id(world.task(task_id).after) for task_id in job.task_ids}) == 1


def test_no_task_waits_after_everything_was_cancelled() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(ok(first)).first_task_id
    third = world.submit_after(finished(first), ok(second)).first_task_id
    world.apply(*(Cancel(task_id=task_id) for task_id in (third, first, second)))
    assert {world.task(task_id).state for task_id in (first, second, third)} == {C}
    assert not world.state.indexes.dependents
