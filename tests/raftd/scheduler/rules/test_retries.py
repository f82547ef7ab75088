"""A retry requeues tasks in place, together with the dependents that their failure cancelled."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.rules import cancellation
from raftd.scheduler.rules.retries import explain_skip
from raftd.scheduler.rules.submission import validate_request
from raftd.scheduler.state.commands import (
    DeleteBlobs,
    Expire,
    GraphEdge,
    GraphTask,
    Purge,
    RecordBlob,
    SetPaused,
    SetPriority,
    Vacate,
)
from raftd.scheduler.state.model import (
    AttemptOutcome,
    Condition,
    Dependency,
    RetryResult,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replies import Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.pipeline import SAMPLES, Pipeline, whole_job
from tests.raftd.scheduler.world import graph, job_resubmission, resubmission
from tests.support import EFFORT

NOOP = TaskSpec("noop")
SIX = ArrayRange(0, 5)
DAY_MS = 24 * 3_600_000


@pytest.fixture
def world() -> Pipeline:
    return Pipeline()


@pytest.fixture(params=[1, 2, 100], ids="array_window={}".format)
def any_size(request: pytest.FixtureRequest) -> Pipeline:
    return Pipeline(Settings(array_window=request.param))


def run_all(world: Pipeline) -> list[int]:
    """Let every task succeed as it becomes runnable, and return their ids in that order."""
    task_ids = []
    while queue := world.queue():
        world.succeed(queue[0])
        task_ids.append(queue[0])
    return task_ids


# --- one task ---------------------------------------------------------------------------------------------------------


def test_task_keeps_its_history_and_gets_a_fresh_retry_budget(world: Pipeline) -> None:
    world.fail(world.add(retries=1))
    world.later(DAY_MS)
    world.fail(1)
    assert world.retry(1) == RetryResult(1, task_ids=(1,))
    assert world.run(1, AttemptOutcome.FAILED) is TaskState.PENDING
    assert [attempt.number for attempt in world.task(1).attempts] == [1, 2, 3]


def test_report_from_before_the_retry_is_fenced_off(world: Pipeline) -> None:
    world.fail(world.add())
    old = world.attempt(1)
    world.retry(1)
    world.occupy(1)
    assert world.expect_rejection(Vacate(1, old.number, old.token, AttemptOutcome.SUCCEEDED)) == "stale_token"


def test_success_is_final(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    run_all(world)
    assert world.expect_rejection(resubmission("task", 1)) == "rejected"
    assert world.expect_rejection(job_resubmission("job", 1)) == "rejected"


def test_leader_rejects_retry_of_work_that_has_not_failed(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    assert isinstance(validate_request(world.state, resubmission("task", 1)), Rejection)
    assert isinstance(validate_request(world.state, job_resubmission("job", 1)), Rejection)
    assert world.retry_job(1) == RetryResult()


def test_resent_retry_requeues_once(world: Pipeline) -> None:
    world.fail(world.add())
    result = world.complete_retry(resubmission("retry", 1))
    world.fail(1)
    assert world.complete_retry(resubmission("retry", 1)) == result
    assert world.task(1).state is TaskState.FAILED


def test_queue_timeout_restarts(world: Pipeline) -> None:
    world.fail(world.add(queue_timeout_ms=1_000))
    world.later(DAY_MS)
    world.retry(1)
    world.expect_rejection(Expire(1))
    world.later(1_000)
    world.do(Expire(1))
    assert world.task(1).state is TaskState.FAILED


def test_retrying_one_task_restarts_no_sibling(any_size: Pipeline) -> None:
    any_size.add(array=replace(SIX, max_failures=1))
    any_size.fail(1)
    assert any_size.retry(1) == RetryResult(1, job_ids=(1,))
    assert run_all(any_size) == [1]
    any_size.retry_job(1)
    assert run_all(any_size) == [2, 3, 4, 5, 6]


def test_retrying_one_dependent_restarts_no_uncreated_sibling(any_size: Pipeline) -> None:
    any_size.add(Dependency(any_size.add(owner="bob")), array=SIX)
    any_size.fail(1)
    any_size.retry(1)
    assert any_size.retry(2).requeued_count == 1


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_cancelled_job_still_has_its_input_files_a_day_later(any_size: Pipeline) -> None:
    any_size.do(RecordBlob(ref := BlobRef("a" * 64, 1), ("n1",)))
    any_size.add(array=SIX, files=(("data", ref.digest),), client="interrupted")
    any_size.cancel_job(1)
    any_size.retry(1)
    any_size.succeed(1)
    any_size.later(DAY_MS)
    any_size.do(DeleteBlobs((ref.digest,)))
    assert any_size.retry_job(1) == RetryResult(5, job_ids=(1,))
    assert not any_size.state.indexes.clients


def test_job_cannot_be_retried_until_its_attempts_have_stopped(world: Pipeline) -> None:
    world.occupy(world.add(array=SAMPLES))
    world.cancel_job(1)
    assert world.expect_rejection(job_resubmission("early", 1)) == "rejected"
    world.end(1, AttemptOutcome.CANCELLED)
    assert world.retry_job(1).requeued_count == 3


def test_only_a_new_failure_stops_a_retried_job(world: Pipeline) -> None:
    world.fail(world.add(array=replace(SIX, max_failures=1)))
    for task_id in (2, 3, 4):
        world.retry(task_id)
    world.succeed(2)
    world.fail(3)
    assert world.cancelled() == [4, 5, 6]


def test_requeued_tasks_follow_their_jobs_priority_pause_and_limit(any_size: Pipeline) -> None:
    any_size.add(array=replace(SIX, max_running=1))
    any_size.fail(1, 2)
    any_size.apply(SetPriority(priority=7, job_id=1), SetPaused(True, job_id=1))
    assert any_size.retry_job(1).paused_count == 2
    assert not any_size.plan()
    any_size.do(SetPaused(False, job_id=1))
    any_size.place()
    assert list(any_size.executing().values()) == [1]
    assert any_size.task(1).spec.priority == 7


def test_memory_override_spares_dependents(world: Pipeline) -> None:
    world.stages(2)
    world.fail(1)
    world.retry_job(1, memory_mib=64)
    assert (world.task(1).spec.resources, world.task(4).spec.resources) == (Resources(64), None)


def test_evicted_failures_are_counted_and_keep_dependents_cancelled(any_size: Pipeline) -> None:
    any_size.add(array=SAMPLES)
    any_size.add(whole_job(1))
    any_size.succeed(1)
    any_size.fail(2, 3)
    any_size.do(Purge((1, 2)))
    assert any_size.retry_job(1) == RetryResult(1, evicted_count=1, job_ids=(1,))
    assert run_all(any_size) == [3]


def test_full_queue_is_reported_and_a_second_retry_continues() -> None:
    world = Pipeline(Settings(max_queue=3))
    world.add(array=SAMPLES)
    world.cancel_job(1)
    world.add()
    result = world.retry_job(1)
    assert (result.requeued_count, result.skipped_count) == (2, 1)
    assert explain_skip(world.state, result.first_skipped_id).code == "queue_full"
    run_all(world)
    assert world.retry_job(1) == RetryResult(1, job_ids=(1,))


def test_named_limit_with_a_new_maximum_prevents_the_retry(world: Pipeline) -> None:
    world.cancel(world.add(resources=Resources(limits=(("db", 1),))))
    world.add(resources=Resources(limits=(("db", 2),)))
    assert world.retry(1) == RetryResult(skipped_count=1, first_skipped_id=1)


# --- dependents -------------------------------------------------------------------------------------------------------


def test_one_retry_completes_all_downstream_arrays(any_size: Pipeline) -> None:
    any_size.add(Dependency(any_size.add()), array=SIX)
    any_size.fail(1)
    any_size.add(whole_job(1), array=SIX)
    assert any_size.retry(1) == RetryResult(13, job_ids=(1, 2), task_ids=(1,))
    assert any_size.queue() == [1]
    assert run_all(any_size) == list(range(1, 14))


@pytest.mark.parametrize("condition", [Condition.OK, Condition.ANY])
def test_graph_is_requeued_in_dependency_order(any_size: Pipeline, condition: Condition) -> None:
    last, middle = GraphTask(NOOP, (GraphEdge(1, condition),)), GraphTask(NOOP, (GraphEdge(2),))
    any_size.accept(graph("graph", last, middle, GraphTask(NOOP)))
    any_size.cancel_job(1)
    any_size.retry_job(1)
    assert run_all(any_size) == [3, 2, 1]


def test_dependent_needs_all_its_failed_dependencies_retried(world: Pipeline) -> None:
    world.stages(1)
    dependent = world.add(Dependency(1), Dependency(2))
    world.fail(1, 2)
    assert world.retry(1).blocked_count == 1
    assert world.retry(dependent).skipped_count == 1
    assert "t2" in explain_skip(world.state, dependent).message
    assert world.retry(2).task_ids == (dependent,)
    assert world.task(dependent).after == (Dependency(1), Dependency(2))


def test_dependent_receives_files_from_before_and_after_the_retry(world: Pipeline) -> None:
    world.stages(1)
    world.succeed(world.add())
    merge = world.add(inputs=("j1:out", "t4:out"))
    world.succeed(1, 3)
    world.fail(2)
    world.retry_job(1)
    world.succeed(2)
    assert sorted(world.sources(merge).values()) == [1, 2, 3, 4]


@pytest.mark.parametrize("condition", [Condition.FAILED, Condition.ANY])
def test_failure_handler_neither_reruns_nor_stops(any_size: Pipeline, condition: Condition) -> None:
    any_size.add(Dependency(any_size.add(), condition=condition), array=SAMPLES)
    any_size.fail(1)
    any_size.succeed(2)
    any_size.retry(1)
    assert run_all(any_size) == [1, 3, 4]


def test_unneeded_failure_handler_does_not_suggest_retrying_a_success(world: Pipeline) -> None:
    handler = world.add(Dependency(world.add(), condition=Condition.FAILED))
    world.succeed(1)
    assert world.retry(handler).first_skipped_id == handler
    assert "retry" not in explain_skip(world.state, handler).hint


def test_deliberately_cancelled_and_foreign_dependents_stay_cancelled(any_size: Pipeline) -> None:
    upstream = Dependency(any_size.add())
    early, late = any_size.add(upstream), any_size.add(upstream)
    any_size.add(upstream, array=SAMPLES)
    any_size.add(upstream, owner="bob")
    any_size.cancel(early)
    any_size.fail(1)
    any_size.cancel(late)
    any_size.cancel_job(1)
    assert any_size.retry(1) == RetryResult(1, blocked_count=1, task_ids=(1,))


def test_evicted_dependency_never_counts_as_a_success(world: Pipeline) -> None:
    dependent = world.add(Dependency(world.add()), Dependency(world.add()))
    world.fail(1, 2)
    world.do(Purge((2,)))
    assert world.retry(1).first_skipped_id == dependent
    assert run_all(world) == [1]


def test_evicted_dependents_are_counted(world: Pipeline) -> None:
    world.add(Dependency(world.add()), array=SAMPLES)
    world.fail(1)
    world.do(Purge((3,)))
    assert world.retry(1).evicted_count == 1


def test_dependents_beyond_the_index_limit_need_their_own_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cancellation, "MAX_UPSTREAM_FAILED", 2)
    world = Pipeline()
    world.add(Dependency(world.add()), array=SAMPLES)
    world.fail(1)
    assert (world.retry(1).requeued_count, world.retry_job(1).requeued_count) == (3, 1)


# --- retries that span log entries ------------------------------------------------------------------------------------


@pytest.fixture
def midway() -> Pipeline:
    """A retry has requeued two of a job's six failed tasks."""
    world = Pipeline(Settings(array_window=2))
    world.add(array=SIX)
    world.fail(*range(1, 7))
    world.accept(job_resubmission("retry", 1))
    assert world.queue() == [1, 2]
    return world


def test_retry_continues_after_a_restart_without_its_client(midway: Pipeline) -> None:
    midway.machine.state = decode_snapshot(encode_snapshot(midway.state.freeze()))
    midway.later(DAY_MS)
    assert run_all(midway) == [1, 2, 3, 4, 5, 6]


def test_leader_completes_a_retry_even_if_no_task_can_start() -> None:
    world = Pipeline(Settings(array_window=2))
    world.add(array=SIX, slots=99)
    world.add(whole_job(1), array=SIX)
    world.cancel_job(1)
    world.accept(job_resubmission("abandoned", 1))
    in_flight = InFlight()
    while commands := world.plan(in_flight):
        in_flight.add(commands)
        assert not world.plan(in_flight)
        world.apply(*commands)
        in_flight.remove(commands)
    assert world.state.pending_count == 12


def test_task_that_ends_again_is_not_requeued_twice(midway: Pipeline) -> None:
    midway.cancel(1)
    assert midway.complete_retry(job_resubmission("retry", 1)).requeued_count == 6
    assert midway.cancelled() == [1]


def test_retry_with_nothing_to_requeue_may_wait_behind_another(midway: Pipeline) -> None:
    assert midway.retry(1) == RetryResult()


def test_cancelling_the_job_ends_its_retry(midway: Pipeline) -> None:
    midway.cancel_job(1)
    assert midway.complete_retry(job_resubmission("retry", 1)).skipped_count == 4
    assert not midway.queue()


def test_task_evicted_during_the_retry_is_counted_once(midway: Pipeline) -> None:
    midway.do(Purge((6,)))
    assert midway.complete_retry(job_resubmission("retry", 1)) == RetryResult(
        5, evicted_count=1, job_ids=(1,)
    )


def observe_random_pipeline(seed: int, array_window: int) -> list[object]:
    """Fail, cancel and retry parts of a pipeline, then complete it. Return everything that a user sees."""
    random, world, job_ids = Random(seed), Pipeline(Settings(array_window=array_window)), (1, 2, 3, 4)
    for job_id in job_ids:
        upstream_ids = random.sample(range(1, job_id), min(job_id - 1, random.randint(1, 2)))
        after = [whole_job(upstream_id) for upstream_id in upstream_ids]
        array = ArrayRange(
            0, random.randint(1, 5), random.choice((0, 0, 2)), max_running=random.choice((0, 1))
        )
        world.add(*after, array=array)
    observations: list[object] = []
    for _ in range(25):
        job, roll = world.state.jobs[random.choice(job_ids)], random.random()
        failed_ids = [task.id for task in world.state.tasks.values() if task.state is TaskState.FAILED]
        if roll < 0.07:
            world.cancel_job(job.id)
        elif roll < 0.3 and job.unsuccessful_count:
            observations.append(world.retry_job(job.id))
        elif roll < 0.4 and failed_ids:
            observations.append(world.retry(random.choice(failed_ids)))
        elif queue := world.queue():
            world.run(min(queue), AttemptOutcome.FAILED if roll < 0.6 else AttemptOutcome.SUCCEEDED)
        observations += [
            (job.pending, job.succeeded, job.failed, job.cancelled, job.stopping, job.finished_at_ms)
            for job in world.state.jobs.values()
        ]
    for job_id in job_ids:
        if world.state.jobs[job_id].unsuccessful_count:
            observations.append(world.retry_job(job_id))
    run_all(world)
    assert all(job.succeeded == job.total for job in world.state.jobs.values())
    return observations


@pytest.mark.parametrize("seed", range(12 * EFFORT))
def test_users_see_the_same_with_a_small_and_a_large_max_array(seed: int) -> None:
    assert observe_random_pipeline(seed, 1 + seed % 3) == observe_random_pipeline(seed, 100)
