"""Tests for ``--after JOB:each``, ``--after :failed``, and retries that requeue cancelled dependents.

With ``each``, every task of an array depends on its *partner*: the task with the same index in the upstream array.
``SAMPLES`` is an array of three tasks with the indexes 0 to 2 and the parameter ``sample`` = a, b, c.

A ``Pipeline`` has one node with three slots. ``add`` submits a task or array and returns its first task id; task ids
and job ids each count from 1. ``succeed`` runs tasks that output the file "out", and ``sources`` maps a task's input
files to the tasks that produced them.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from raftd.scheduler.state.commands import (
    GraphEdge,
    GraphTask,
)
from raftd.scheduler.state.model import Condition, Dependency, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.rules.pipeline import SAMPLES, Pipeline, each, whole_job
from tests.raftd.scheduler.world import graph
from tests.support import EFFORT


@pytest.fixture
def world() -> Pipeline:
    return Pipeline()


def add_samples(
    world: Pipeline, *after: Dependency, max_running: int = 0, inputs: tuple[str, ...] = ()
) -> range:
    """Submit ``SAMPLES``, and return the task ids for a, b and c."""
    array = replace(SAMPLES, max_running=max_running)
    return world.accept(world.command(*after, array=array, inputs=inputs)).task_ids


def test_task_depends_on_and_gets_files_from_its_partner_only(world: Pipeline) -> None:
    upstream_a, upstream_b, upstream_c = add_samples(world)
    world.succeed(upstream_c)
    world.fail(upstream_a)
    dependent_a, dependent_b, dependent_c = add_samples(world, each(job_id=1), inputs=("j1:out",))

    assert world.queue() == [upstream_b, dependent_c]
    assert world.cancelled() == [dependent_a]
    assert world.sources(dependent_c) == {"out": upstream_c}

    world.succeed(upstream_b)
    assert world.sources(dependent_b) == {"out": upstream_b}


def test_retry_requeues_cancelled_partner(world: Pipeline) -> None:
    upstream, *_ = add_samples(world)
    world.fail(upstream)
    dependent, *_ = add_samples(world, each(job_id=1), inputs=("j1:out",))

    retry = world.retry(upstream)
    assert retry.requeued_count == 2

    world.succeed(upstream)
    assert world.sources(dependent) == {"out": upstream}


def test_task_waiting_for_partner_does_not_count_toward_max_running(world: Pipeline) -> None:
    upstream_a, upstream_b, upstream_c = add_samples(world)
    _, dependent_b, _ = add_samples(world, each(job_id=1), max_running=1)  # job 2
    world.succeed(upstream_b, upstream_c)
    world.place()

    # The dependent for a waits for its partner, and the one for c waits for the limit.
    assert sorted(world.executing().values()) == [upstream_a, dependent_b]
    # The limit is stored on the job, not as a named limit in its tasks' resource requests.
    assert world.state.jobs[2].max_running == 1
    assert world.task(dependent_b).spec.resources is None


@pytest.mark.parametrize(
    ("array", "after", "message"),
    [
        pytest.param(
            ArrayRange.each({"sample": list("ab")}),
            each(job_id=1),
            "j1 has 3 tasks, this one 2",
            id="other size",
        ),
        pytest.param(
            ArrayRange.each({"sample": list("acb")}),
            each(job_id=1),
            "{sample} is 'c' here and 'b' in t2",
            id="other order",
        ),
        pytest.param(
            ArrayRange(first_index=1, last_index=3),
            each(job_id=1),
            "no task with index 3",
            id="other indexes",
        ),
        pytest.param(
            ArrayRange(first_index=0, last_index=4),
            each(job_id=1),
            "limit with element-wise dependencies: 4",
            id="larger than window",
        ),
        pytest.param(None, each(job_id=1), "two job arrays", id="dependent is no array"),
        pytest.param(
            SAMPLES, Dependency(1, condition=Condition.EACH), "two job arrays", id="dependency is no array"
        ),
        pytest.param(SAMPLES, each(job_id=7), "job j7 not found", id="unknown job"),
    ],
)
def test_mismatched_arrays_are_rejected(array: ArrayRange | None, after: Dependency, message: str) -> None:
    world = Pipeline(Settings(array_window=4))
    add_samples(world)  # j1 with t1 to t3
    assert message in world.rejection_message(world.command(after, array=array))


def test_arrays_with_different_parameter_names_pair_by_index(world: Pipeline) -> None:
    upstream, *_ = add_samples(world)
    dependent = world.add(each(job_id=1), array=ArrayRange.each({"other": list("xyz")}))
    assert world.task(dependent).after == (Dependency(upstream),)


def test_zipped_array_pairs_with_plain_array(world: Pipeline) -> None:
    zipped = ArrayRange.each({"sample": list("abc"), "reads": list("xyz")}, zipped=("sample", "reads"))
    *_, upstream_c = world.accept(world.command(array=zipped)).task_ids
    *_, dependent_c = add_samples(world, each(job_id=1))
    assert world.task(dependent_c).after == (Dependency(upstream_c),)


def test_rejection_does_not_leak_parameters_of_other_owner(world: Pipeline) -> None:
    world.add(array=ArrayRange.each({"key": ["secret"]}), owner="ada")
    guesses = [ArrayRange.each({name: [text]}) for name in ("key", "other") for text in ("secret", "wrong")]
    # Right and wrong guesses get the same message.
    (message,) = {
        world.rejection_message(world.command(each(job_id=1), array=guess, owner="bob")) for guess in guesses
    }
    assert "t1 of ada" in message


def test_array_without_parameters_pairs_with_array_of_other_owner(world: Pipeline) -> None:
    upstream = world.add(array=ArrayRange.each({"key": ["secret"]}), owner="ada")
    task_id = world.add(each(job_id=1), array=ArrayRange(first_index=0, last_index=0), owner="bob")
    assert world.task(task_id).after == (Dependency(upstream),)


def test_failure_handler_runs_only_on_failure_and_is_not_requeued(world: Pipeline) -> None:
    def add_handler(task_id: int) -> int:
        # The redundant ANY must not weaken FAILED when the two are merged.
        return world.add(
            Dependency(task_id, condition=Condition.FAILED), Dependency(task_id, condition=Condition.ANY)
        )

    succeeded, failed, cancelled = add_samples(world)
    handler_of = {task_id: add_handler(task_id) for task_id in (succeeded, failed, cancelled)}
    job_handler = world.add(whole_job(job_id=1, condition=Condition.FAILED))

    world.succeed(succeeded)
    world.fail(failed)
    world.cancel(cancelled)
    assert world.queue() == [handler_of[failed], handler_of[cancelled], job_handler]
    assert world.cancelled() == [cancelled, handler_of[succeeded]]

    for task_id in (failed, cancelled):
        retry = world.retry(task_id)
        assert retry.requeued_count == 1  # only the task itself


def test_task_cannot_require_both_success_and_failure(world: Pipeline) -> None:
    upstream = world.add()
    # Using a task's files as inputs implies that it must succeed.
    command = world.command(Dependency(upstream, condition=Condition.FAILED), inputs=(f"t{upstream}",))
    assert "both" in world.rejection_message(command)


def test_graph_task_cannot_require_both_success_and_failure(world: Pipeline) -> None:
    edges = GraphEdge(position=0), GraphEdge(position=0, condition=Condition.FAILED)
    command = graph("g", GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop"), edges))
    assert "both" in world.rejection_message(command)


class Upstream(NamedTuple):
    """A dependency on a job: on the partner task if ``is_paired``, otherwise on all its tasks."""

    job_id: int
    is_paired: bool


def add_random_stages(world: Pipeline, rng: Random) -> dict[int, list[Upstream]]:
    """Submit job 1, and three jobs that each depend on one or two earlier ones. Return the dependencies by job id."""
    add_samples(world)
    upstream: dict[int, list[Upstream]] = {1: []}
    for job_id in (2, 3, 4):
        dependency_count = min(job_id - 1, rng.choice((1, 2)))
        earlier = rng.sample(range(1, job_id), dependency_count)
        upstream[job_id] = [Upstream(upstream_id, is_paired=rng.random() < 0.7) for upstream_id in earlier]
        after = [each(job.job_id) if job.is_paired else whole_job(job.job_id) for job in upstream[job_id]]
        add_samples(world, *after, max_running=rng.choice((0, 1)), inputs=(f"j{earlier[0]}:out",))

    return upstream


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_steps_succeed_once_and_in_order_under_random_failures(seed: int) -> None:
    rng = Random(seed)
    world = Pipeline()
    upstream = add_random_stages(world, rng)

    done: set[tuple[int, int | None]] = set()  # (job id, array index) of the succeeded tasks
    failed: list[int] = []
    # Each round either retries a failed task or runs a queued one, which may fail.
    while world.queue() or failed:
        queue = world.queue()
        if failed and (not queue or rng.random() < 0.3):
            world.retry(failed.pop(rng.randrange(len(failed))))
            continue

        task = world.task(rng.choice(queue))
        assert task.job_id is not None
        # A task is queued only after all its upstream tasks have succeeded.
        for job_id, is_paired in upstream[task.job_id]:
            indexes = [task.array_index] if is_paired else range(SAMPLES.size)
            assert {(job_id, index) for index in indexes} <= done
        step = task.job_id, task.array_index
        assert step not in done

        if rng.random() < 0.3:
            world.fail(task.id)
            failed.append(task.id)
        else:
            world.succeed(task.id)
            done.add(step)

    assert len(done) == len(upstream) * SAMPLES.size
    invariants.check(State.thaw(world.state.freeze()))  # the state also survives a snapshot round trip
