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
    world.add(array=SAMPLES)
    world.succeed(3)
    world.fail(1)
    world.add(each(1), array=SAMPLES, inputs=("j1:out",))
    assert world.queue() == [2, 6]
    assert world.cancelled() == [4]
    assert world.sources(6) == {"out": 3}

    assert world.retry(1).requeued_count == 2
    world.succeed(2, 1)
    assert (world.sources(5), world.sources(4)) == ({"out": 2}, {"out": 1})


def test_task_waiting_for_partner_does_not_count_toward_max_running(world: Pipeline) -> None:
    world.add_stages(1)
    world.add(each(1), array=replace(SAMPLES, max_running=1))
    world.succeed(2, 3)
    world.place()
    assert sorted(world.executing().values()) == [1, 5]
    assert (world.state.jobs[2].max_running, world.task(5).spec.resources) == (1, None)


@pytest.mark.parametrize(
    ("array", "after", "message"),
    [
        (ArrayRange.each({"sample": list("ab")}), each(1), "j1 has 3 tasks, this one 2"),
        (ArrayRange.each({"sample": list("acb")}), each(1), "{sample} is 'c' here and 'b' in t2"),
        (ArrayRange(1, 3), each(1), "no task with index 3"),
        (ArrayRange(0, 4), each(1), "limit with element-wise dependencies: 4"),
        (None, each(1), "two job arrays"),
        (SAMPLES, Dependency(1, False, Condition.EACH), "two job arrays"),
        (SAMPLES, each(7), "job j7 not found"),
    ],
)
def test_mismatched_arrays_are_rejected(array: ArrayRange | None, after: Dependency, message: str) -> None:
    world = Pipeline(Settings(array_window=4))
    world.add_stages(1)
    assert message in world.rejection_message(world.command(after, array=array))
    world.add(each(1), array=ArrayRange.each({"other": list("xyz")}))


def test_zipped_array_pairs_with_plain_array(world: Pipeline) -> None:
    world.add(
        array=ArrayRange.each({"sample": list("abc"), "reads": list("xyz")}, zipped=("sample", "reads"))
    )
    first = world.add(each(1), array=SAMPLES)
    assert world.task(first + 2).after == (Dependency(3),)


def test_rejection_does_not_leak_parameters_of_other_owner(world: Pipeline) -> None:
    world.add(array=ArrayRange.each({"key": ["secret"]}), owner="ada")
    guesses = [ArrayRange.each({name: [text]}) for name in ("key", "other") for text in ("secret", "wrong")]
    # Right and wrong guesses get the same message.
    (message,) = {
        world.rejection_message(world.command(each(1), array=guess, owner="bob")) for guess in guesses
    }
    assert "t1 of ada" in message
    assert world.task(world.add(each(1), array=ArrayRange(0, 0), owner="bob")).after == (Dependency(1),)


def test_failure_handler_runs_only_on_failure_and_is_not_requeued(world: Pipeline) -> None:
    world.add_stages(1)
    for task_id in (1, 2, 3):
        world.add(Dependency(task_id, False, Condition.FAILED), Dependency(task_id, False, Condition.ANY))
    world.add(whole_job(1, Condition.FAILED))

    world.succeed(1)
    world.fail(2)
    world.cancel(3)
    assert (world.queue(), world.cancelled()) == ([5, 6, 7], [3, 4])
    assert [world.retry(task_id).requeued_count for task_id in (2, 3)] == [1, 1]

    # A task cannot require both the success and the failure of one dependency.
    assert "both" in world.rejection_message(
        world.command(Dependency(5, False, Condition.FAILED), inputs=("t5",))
    )
    edges = GraphEdge(0), GraphEdge(0, Condition.FAILED)
    assert "both" in world.rejection_message(
        graph("g", GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop"), edges))
    )


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_steps_succeed_once_and_in_order_under_random_failures(seed: int) -> None:
    rng = Random(seed)
    world = Pipeline()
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

    done: set[tuple[int, int | None]] = set()
    failed: list[int] = []
    while (queue := world.queue()) or failed:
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

    assert len(done) == 12
    invariants.check(State.thaw(world.state.freeze()))
