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
from tests.raftd.scheduler.world import graph, job_retry, task_retry
from tests.support import EFFORT

NOOP = TaskSpec("noop")
SIX_TASKS = ArrayRange(0, 5)
DAY_MS = 24 * 3_600_000


@pytest.fixture
def world() -> Pipeline:
    return Pipeline()


@pytest.fixture(params=[1, 2, 100], ids="array_window={}".format)
def pipeline(request: pytest.FixtureRequest) -> Pipeline:
    """A pipeline with each array window, so that arrays are materialized both lazily and eagerly."""
    return Pipeline(Settings(array_window=request.param))


def run_all(world: Pipeline) -> list[int]:
    """Let every task succeed as it becomes runnable, and return their ids in that order."""
    task_ids = []
    while queue := world.queue():
        world.succeed(queue[0])
        task_ids.append(queue[0])
    return task_ids


# One task.


def test_task_keeps_its_history_and_gets_fresh_retry_budget(world: Pipeline) -> None:
    world.fail(world.add(retries=1))
    world.advance(DAY_MS)
    world.fail(1)

    assert world.retry(1) == RetryResult(requeued_count=1, task_ids=(1,))
    assert world.run(1, AttemptOutcome.FAILED) is TaskState.PENDING
    assert [attempt.number for attempt in world.task(1).attempts] == [1, 2, 3]


def test_report_from_before_retry_is_fenced_off(world: Pipeline) -> None:
    world.fail(world.add())
    old = world.attempt(1)
    world.retry(1)
    world.occupy(1)
    assert (
        world.expect_rejection(
            Vacate(task_id=1, attempt=old.number, token=old.token, outcome=AttemptOutcome.SUCCEEDED)
        )
        == "stale_token"
    )


def test_success_is_final(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    run_all(world)
    assert world.expect_rejection(task_retry("task", task_id=1)) == "rejected"
    assert world.expect_rejection(job_retry("job", job_id=1)) == "rejected"


def test_leader_rejects_retry_of_work_that_has_not_failed(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    assert isinstance(validate_request(world.state, task_retry("task", task_id=1)), Rejection)
    assert isinstance(validate_request(world.state, job_retry("job", job_id=1)), Rejection)
    assert world.retry_job(1) == RetryResult()


def test_resent_retry_requeues_once(world: Pipeline) -> None:
    world.fail(world.add())
    result = world.complete_retry(task_retry("retry", task_id=1))
    world.fail(1)
    assert world.complete_retry(task_retry("retry", task_id=1)) == result
    assert world.task(1).state is TaskState.FAILED


def test_queue_timeout_restarts(world: Pipeline) -> None:
    world.fail(world.add(queue_timeout_ms=1_000))
    world.advance(DAY_MS)
    world.retry(1)
    world.expect_rejection(Expire(task_id=1))
    world.advance(1_000)
    world.propose(Expire(task_id=1))
    assert world.task(1).state is TaskState.FAILED


def test_retrying_one_task_restarts_no_sibling(pipeline: Pipeline) -> None:
    pipeline.add(array=replace(SIX_TASKS, max_failures=1))
    pipeline.fail(1)
    assert pipeline.retry(1) == RetryResult(requeued_count=1, job_ids=(1,))
    assert run_all(pipeline) == [1]

    pipeline.retry_job(1)
    assert run_all(pipeline) == [2, 3, 4, 5, 6]


def test_retrying_one_dependent_restarts_no_unmaterialized_sibling(pipeline: Pipeline) -> None:
    upstream = pipeline.add(owner="bob")
    pipeline.add(Dependency(upstream), array=SIX_TASKS)
    pipeline.fail(1)
    pipeline.retry(1)
    assert pipeline.retry(2).requeued_count == 1


# Jobs.


def test_cancelled_job_retains_input_files_for_retry(pipeline: Pipeline) -> None:
    ref = BlobRef("a" * 64, size_bytes=1)
    pipeline.propose(RecordBlob(ref, locations=("n1",)))
    pipeline.add(array=SIX_TASKS, files=(("data", ref.digest),), client="interrupted")
    pipeline.cancel_job(1)
    pipeline.retry(1)
    pipeline.succeed(1)

    pipeline.advance(DAY_MS)
    pipeline.propose(DeleteBlobs((ref.digest,)))
    assert pipeline.retry_job(1) == RetryResult(requeued_count=5, job_ids=(1,))
    assert not pipeline.state.indexes.clients


def test_job_cannot_be_retried_until_its_attempts_have_stopped(world: Pipeline) -> None:
    world.occupy(world.add(array=SAMPLES))
    world.cancel_job(1)
    assert world.expect_rejection(job_retry("early", job_id=1)) == "rejected"
    world.vacate(1, AttemptOutcome.CANCELLED)
    assert world.retry_job(1).requeued_count == 3


def test_only_new_failure_stops_retried_job(world: Pipeline) -> None:
    world.fail(world.add(array=replace(SIX_TASKS, max_failures=1)))
    for task_id in (2, 3, 4):
        world.retry(task_id)
    world.succeed(2)
    world.fail(3)
    assert world.cancelled() == [4, 5, 6]


def test_requeued_tasks_follow_their_jobs_priority_pause_and_limit(pipeline: Pipeline) -> None:
    pipeline.add(array=replace(SIX_TASKS, max_running=1))
    pipeline.fail(1, 2)
    pipeline.apply(SetPriority(priority=7, job_id=1), SetPaused(paused=True, job_id=1))
    assert pipeline.retry_job(1).paused_count == 2
    assert not pipeline.plan()

    pipeline.propose(SetPaused(paused=False, job_id=1))
    pipeline.place()
    assert list(pipeline.executing().values()) == [1]
    assert pipeline.task(1).spec.priority == 7


def test_memory_override_does_not_apply_to_dependents(world: Pipeline) -> None:
    world.add_stages(2)
    world.fail(1)
    world.retry_job(1, memory_mib=64)
    assert world.task(1).spec.resources == Resources(memory_mib=64)
    assert world.task(4).spec.resources is None


def test_evicted_failures_are_counted_and_keep_dependents_cancelled(pipeline: Pipeline) -> None:
    pipeline.add(array=SAMPLES)
    pipeline.add(whole_job(1))
    pipeline.succeed(1)
    pipeline.fail(2, 3)
    pipeline.propose(Purge(task_ids=(1, 2)))
    assert pipeline.retry_job(1) == RetryResult(requeued_count=1, evicted_count=1, job_ids=(1,))
    assert run_all(pipeline) == [3]


def test_full_queue_is_reported_and_second_retry_continues() -> None:
    world = Pipeline(Settings(max_queue=3))
    world.add(array=SAMPLES)
    world.cancel_job(1)
    world.add()
    result = world.retry_job(1)
    assert result.requeued_count == 2
    assert result.skipped_count == 1
    assert explain_skip(world.state, result.first_skipped_id).code == "queue_full"

    run_all(world)
    assert world.retry_job(1) == RetryResult(requeued_count=1, job_ids=(1,))


def test_named_limit_with_new_maximum_prevents_retry(world: Pipeline) -> None:
    world.cancel(world.add(resources=Resources(limits=(("db", 1),))))
    world.add(resources=Resources(limits=(("db", 2),)))
    assert world.retry(1) == RetryResult(skipped_count=1, first_skipped_id=1)


# Dependents.


def test_one_retry_completes_all_downstream_arrays(pipeline: Pipeline) -> None:
    upstream = pipeline.add()
    pipeline.add(Dependency(upstream), array=SIX_TASKS)
    pipeline.fail(upstream)
    pipeline.add(whole_job(1), array=SIX_TASKS)

    result = pipeline.retry(upstream)

    assert result == RetryResult(requeued_count=1 + 2 * SIX_TASKS.size, job_ids=(1, 2), task_ids=(upstream,))
    assert pipeline.queue() == [1]
    assert run_all(pipeline) == list(range(1, 14))


@pytest.mark.parametrize("condition", [Condition.OK, Condition.ANY])
def test_graph_is_requeued_in_dependency_order(pipeline: Pipeline, condition: Condition) -> None:
    last = GraphTask(NOOP, (GraphEdge(position=1, condition=condition),))
    middle = GraphTask(NOOP, (GraphEdge(position=2),))
    pipeline.accept(graph("graph", last, middle, GraphTask(NOOP)))
    pipeline.cancel_job(1)
    pipeline.retry_job(1)
    assert run_all(pipeline) == [3, 2, 1]


def test_dependent_needs_all_its_failed_dependencies_retried(world: Pipeline) -> None:
    world.add_stages(1)
    dependent = world.add(Dependency(1), Dependency(2))
    world.fail(1, 2)

    assert world.retry(1).blocked_count == 1
    assert world.retry(dependent).skipped_count == 1
    assert "t2" in explain_skip(world.state, dependent).message

    assert world.retry(2).task_ids == (dependent,)
    assert world.task(dependent).after == (Dependency(1), Dependency(2))


def test_dependent_receives_files_from_before_and_after_retry(world: Pipeline) -> None:
    world.add_stages(1)
    world.succeed(world.add())
    merge = world.add(inputs=("j1:out", "t4:out"))
    world.succeed(1, 3)
    world.fail(2)

    world.retry_job(1)
    world.succeed(2)
    assert sorted(world.sources(merge).values()) == [1, 2, 3, 4]


@pytest.mark.parametrize("condition", [Condition.FAILED, Condition.ANY])
def test_failure_handler_neither_reruns_nor_stops(pipeline: Pipeline, condition: Condition) -> None:
    pipeline.add(Dependency(pipeline.add(), condition=condition), array=SAMPLES)
    pipeline.fail(1)
    pipeline.succeed(2)
    pipeline.retry(1)
    assert run_all(pipeline) == [1, 3, 4]


def test_unneeded_failure_handler_does_not_suggest_retrying_success(world: Pipeline) -> None:
    handler = world.add(Dependency(world.add(), condition=Condition.FAILED))
    world.succeed(1)
    assert world.retry(handler).first_skipped_id == handler
    assert "retry" not in explain_skip(world.state, handler).hint


def test_deliberately_cancelled_and_foreign_dependents_stay_cancelled(pipeline: Pipeline) -> None:
    upstream = Dependency(pipeline.add())
    early, late = pipeline.add(upstream), pipeline.add(upstream)
    pipeline.add(upstream, array=SAMPLES)
    pipeline.add(upstream, owner="bob")

    pipeline.cancel(early)
    pipeline.fail(1)
    pipeline.cancel(late)
    pipeline.cancel_job(1)
    assert pipeline.retry(1) == RetryResult(requeued_count=1, blocked_count=1, task_ids=(1,))


def test_evicted_dependency_never_counts_as_success(world: Pipeline) -> None:
    dependent = world.add(Dependency(world.add()), Dependency(world.add()))
    world.fail(1, 2)
    world.propose(Purge(task_ids=(2,)))
    assert world.retry(1).first_skipped_id == dependent
    assert run_all(world) == [1]


def test_evicted_dependents_are_counted(world: Pipeline) -> None:
    world.add(Dependency(world.add()), array=SAMPLES)
    world.fail(1)
    world.propose(Purge(task_ids=(3,)))
    assert world.retry(1).evicted_count == 1


def test_dependents_beyond_index_limit_need_their_own_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cancellation, "MAX_UPSTREAM_FAILED", 2)
    world = Pipeline()
    world.add(Dependency(world.add()), array=SAMPLES)
    world.fail(1)
    assert world.retry(1).requeued_count == 3
    assert world.retry_job(1).requeued_count == 1


# Retries that span log entries.


@pytest.fixture
def mid_retry() -> Pipeline:
    """A retry has requeued two of a job's six failed tasks."""
    world = Pipeline(Settings(array_window=2))
    world.add(array=SIX_TASKS)
    world.fail(*range(1, 7))
    world.accept(job_retry("retry", job_id=1))
    assert world.queue() == [1, 2]
    return world


def test_retry_continues_after_restart_without_its_client(mid_retry: Pipeline) -> None:
    mid_retry.machine.state = decode_snapshot(encode_snapshot(mid_retry.state.freeze()))
    mid_retry.advance(DAY_MS)
    assert run_all(mid_retry) == [1, 2, 3, 4, 5, 6]


def test_leader_completes_retry_even_if_no_task_can_start() -> None:
    world = Pipeline(Settings(array_window=2))
    world.add(array=SIX_TASKS, slots=99)
    world.add(whole_job(1), array=SIX_TASKS)
    world.cancel_job(1)
    world.accept(job_retry("abandoned", job_id=1))

    in_flight = InFlight()
    while commands := world.plan(in_flight):
        in_flight.add(commands)
        assert not world.plan(in_flight)
        world.apply(*commands)
        in_flight.remove(commands)
    assert world.state.pending_count == 2 * SIX_TASKS.size


def test_task_cancelled_during_retry_is_not_requeued_twice(mid_retry: Pipeline) -> None:
    mid_retry.cancel(1)
    assert mid_retry.complete_retry(job_retry("retry", job_id=1)).requeued_count == 6
    assert mid_retry.cancelled() == [1]


def test_retry_with_nothing_to_requeue_may_wait_behind_another(mid_retry: Pipeline) -> None:
    assert mid_retry.retry(1) == RetryResult()


def test_cancelling_job_stops_its_retry(mid_retry: Pipeline) -> None:
    mid_retry.cancel_job(1)
    assert mid_retry.complete_retry(job_retry("retry", job_id=1)).skipped_count == 4
    assert not mid_retry.queue()


def test_task_evicted_during_retry_is_counted_once(mid_retry: Pipeline) -> None:
    mid_retry.propose(Purge(task_ids=(6,)))
    assert mid_retry.complete_retry(job_retry("retry", job_id=1)) == RetryResult(
        requeued_count=5, evicted_count=1, job_ids=(1,)
    )


def observe_random_pipeline(seed: int, array_window: int) -> list[object]:
    """Fail, cancel and retry parts of a pipeline, then complete it. Return everything that a user sees."""
    rng = Random(seed)
    world = Pipeline(Settings(array_window=array_window))
    job_ids = (1, 2, 3, 4)
    for job_id in job_ids:
        upstream_ids = rng.sample(range(1, job_id), min(job_id - 1, rng.randint(1, 2)))
        after = [whole_job(upstream_id) for upstream_id in upstream_ids]
        array = ArrayRange(
            0, rng.randint(1, 5), max_failures=rng.choice((0, 0, 2)), max_running=rng.choice((0, 1))
        )
        world.add(*after, array=array)

    observations: list[object] = []
    for _ in range(25):
        job = world.state.jobs[rng.choice(job_ids)]
        roll = rng.random()
        failed_ids = [task.id for task in world.state.tasks.values() if task.state is TaskState.FAILED]
        if roll < 0.07:
            world.cancel_job(job.id)
        elif roll < 0.3 and job.unsuccessful_count:
            observations.append(world.retry_job(job.id))
        elif roll < 0.4 and failed_ids:
            observations.append(world.retry(rng.choice(failed_ids)))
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
def test_retry_behaviour_is_independent_of_array_window(seed: int) -> None:
    lazy = observe_random_pipeline(seed, array_window=1 + seed % 3)
    eager = observe_random_pipeline(seed, array_window=100)
    assert lazy == eager
