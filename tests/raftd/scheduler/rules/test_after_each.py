"""Tests for ``--after JOB:each``, ``--after :failed``, and retries that requeue cancelled dependents."""

from __future__ import annotations

from random import Random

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


def test_task_depends_on_and_gets_files_from_its_partner_only(world: Pipeline) -> None:
    world.add(array=SAMPLES)  # j1: t1 to t3
    world.succeed(3)
    world.fail(1)
    world.add(each(job_id=1), array=SAMPLES, inputs=("j1:out",))  # j2: t4 to t6

    assert world.queue() == [2, 6]
    assert world.cancelled() == [4]
    assert world.sources(6) == {"out": 3}

    retry = world.retry(1)
    assert retry.requeued_count == 2  # t1 and its partner t4
    world.succeed(2, 1)
    assert world.sources(5) == {"out": 2}
    assert world.sources(4) == {"out": 1}


def test_task_waiting_for_partner_does_not_count_toward_max_running(world: Pipeline) -> None:
    world.add_stages(1)
    world.add(each(job_id=1), array=replace(SAMPLES, max_running=1))
    world.succeed(2, 3)
    world.place()

    assert sorted(world.executing().values()) == [1, 5]
    assert world.state.jobs[2].max_running == 1
    assert world.task(5).spec.resources is None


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
    world.add_stages(1)
    assert message in world.rejection_message(world.command(after, array=array))
    world.add(each(job_id=1), array=ArrayRange.each({"other": list("xyz")}))


def test_zipped_array_pairs_with_plain_array(world: Pipeline) -> None:
    world.add(
        array=ArrayRange.each({"sample": list("abc"), "reads": list("xyz")}, zipped=("sample", "reads"))
    )
    first = world.add(each(job_id=1), array=SAMPLES)
    assert world.task(first + 2).after == (Dependency(3),)


def test_rejection_does_not_leak_parameters_of_other_owner(world: Pipeline) -> None:
    world.add(array=ArrayRange.each({"key": ["secret"]}), owner="ada")
    guesses = [ArrayRange.each({name: [text]}) for name in ("key", "other") for text in ("secret", "wrong")]
    # Right and wrong guesses get the same message.
    (message,) = {
        world.rejection_message(world.command(each(job_id=1), array=guess, owner="bob")) for guess in guesses
    }
    assert "t1 of ada" in message

    # An array without parameters may still pair with ada's.
    task_id = world.add(each(job_id=1), array=ArrayRange(first_index=0, last_index=0), owner="bob")
    assert world.task(task_id).after == (Dependency(1),)


def test_failure_handler_runs_only_on_failure_and_is_not_requeued(world: Pipeline) -> None:
    world.add_stages(1)
    # t4 to t6 handle the failure of t1 to t3, and t7 that of the whole job.
    for task_id in (1, 2, 3):
        world.add(
            Dependency(task_id, condition=Condition.FAILED), Dependency(task_id, condition=Condition.ANY)
        )
    world.add(whole_job(1, Condition.FAILED))

    world.succeed(1)
    world.fail(2)
    world.cancel(3)
    assert world.queue() == [5, 6, 7]
    assert world.cancelled() == [3, 4]
    assert [world.retry(task_id).requeued_count for task_id in (2, 3)] == [1, 1]


def test_task_cannot_require_both_success_and_failure(world: Pipeline) -> None:
    upstream = world.add()
    command = world.command(Dependency(upstream, condition=Condition.FAILED), inputs=(f"t{upstream}",))
    assert "both" in world.rejection_message(command)


def test_graph_task_cannot_require_both_success_and_failure(world: Pipeline) -> None:
    edges = GraphEdge(position=0), GraphEdge(position=0, condition=Condition.FAILED)
    command = graph("g", GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop"), edges))
    assert "both" in world.rejection_message(command)


def add_random_stages(world: Pipeline, rng: Random) -> dict[str, list[tuple[int, bool]]]:
    """Submit four jobs. Return, by job name, each upstream job's id and whether it is paired element-wise."""
    world.add(array=SAMPLES, name="1")
    upstream: dict[str, list[tuple[int, bool]]] = {"1": []}
    for job_id in range(2, 5):
        earlier = rng.sample(range(1, job_id), min(job_id - 1, rng.choice((1, 2))))
        upstream[str(job_id)] = [(upstream_id, rng.random() < 0.7) for upstream_id in earlier]
        after = [
            each(upstream_id) if is_paired else whole_job(upstream_id)
            for upstream_id, is_paired in upstream[str(job_id)]
        ]
        array = replace(SAMPLES, max_running=rng.choice((0, 1)))
        world.add(*after, array=array, name=str(job_id), inputs=(f"j{earlier[0]}:out",))

    return upstream


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_steps_succeed_once_and_in_order_under_random_failures(seed: int) -> None:
    rng = Random(seed)
    world = Pipeline()
    upstream = add_random_stages(world, rng)

    done: set[tuple[int, int | None]] = set()
    failed: list[int] = []
    while world.queue() or failed:
        queue = world.queue()
        if failed and (not queue or rng.random() < 0.3):
            world.retry(failed.pop(rng.randrange(len(failed))))
            continue

        task = world.task(rng.choice(queue))
        for job_id, is_paired in upstream[task.spec.name]:
            indexes = [task.array_index] if is_paired else range(3)
            assert {(job_id, index) for index in indexes} <= done
        step = int(task.spec.name), task.array_index
        assert step not in done

        if rng.random() < 0.3:
            world.fail(task.id)
            failed.append(task.id)
        else:
            world.succeed(task.id)
            done.add(step)

    assert len(done) == len(upstream) * SAMPLES.size
    invariants.check(State.thaw(world.state.freeze()))
