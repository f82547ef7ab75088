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


def test_a_task_waits_only_for_its_partner_and_gets_only_its_files(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    world.succeed(3)
    world.fail(1)
    world.add(each(1), array=SAMPLES, inputs=("j1:out",))
    assert (world.queue(), world.cancelled(), world.sources(6)) == ([2, 6], [4], {"out": 3})
    assert world.retry(1).requeued_count == 2
    world.succeed(2, 1)
    assert (world.sources(5), world.sources(4)) == ({"out": 2}, {"out": 1})


def test_a_task_that_waits_for_its_partner_does_not_use_up_a_turn(world: Pipeline) -> None:
    world.stages(1)
    world.add(each(1), array=replace(SAMPLES, max_running=1))
    world.succeed(2, 3)
    world.place()
    assert sorted(world.executing().values()) == [1, 5]
    assert (world.state.jobs[2].max_running, world.task(5).spec.resources) == (1, None)


@pytest.mark.parametrize(
    ("array", "after", "words"),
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
def test_arrays_that_do_not_match_are_refused(
    array: ArrayRange | None, after: Dependency, words: str
) -> None:
    world = Pipeline(Settings(array_window=4))
    world.stages(1)
    assert words in world.rejection_message(world.command(after, array=array))
    world.add(each(1), array=ArrayRange.each({"other": list("xyz")}))


def test_rows_find_their_partners(world: Pipeline) -> None:
    world.add(
        array=ArrayRange.each({"sample": list("abc"), "reads": list("xyz")}, zipped=("sample", "reads"))
    )
    assert world.task(world.add(each(1), array=SAMPLES) + 2).after == (Dependency(3),)


def test_no_answer_tells_whether_a_guess_at_the_values_of_another_owner_is_right(world: Pipeline) -> None:
    world.add(array=ArrayRange.each({"key": ["secret"]}), owner="ada")
    guesses = [ArrayRange.each({name: [text]}) for name in ("key", "other") for text in ("secret", "wrong")]
    (answer,) = {
        world.rejection_message(world.command(each(1), array=guess, owner="bob")) for guess in guesses
    }
    assert "t1 of ada" in answer
    assert world.task(world.add(each(1), array=ArrayRange(0, 0), owner="bob")).after == (Dependency(1),)


def test_an_alarm_starts_only_without_success_and_never_comes_back(world: Pipeline) -> None:
    world.stages(1)
    for task_id in (1, 2, 3):
        world.add(Dependency(task_id, False, Condition.FAILED), Dependency(task_id, False, Condition.ANY))
    world.add(whole_job(1, Condition.FAILED))
    world.succeed(1)
    world.fail(2)
    world.cancel(3)
    assert (world.queue(), world.cancelled()) == ([5, 6, 7], [3, 4])
    assert [world.retry(task_id).requeued_count for task_id in (2, 3)] == [1, 1]
    assert "both" in world.rejection_message(
        world.command(Dependency(5, False, Condition.FAILED), inputs=("t5",))
    )
    edges = GraphEdge(0), GraphEdge(0, Condition.FAILED)
    assert "both" in world.rejection_message(
        graph("g", GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop"), edges))
    )


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_with_random_failures_and_retries_each_step_succeeds_once_and_in_order(seed: int) -> None:
    random, world = Random(seed), Pipeline()
    world.add(array=SAMPLES, name="1")
    resources: dict[str, list[tuple[int, bool]]] = {"1": []}
    for job_id in range(2, 5):
        earlier = random.sample(range(1, job_id), min(job_id - 1, random.choice((1, 2))))
        resources[str(job_id)] = [(one, random.random() < 0.7) for one in earlier]
        after = [each(one) if is_paired else whole_job(one) for one, is_paired in resources[str(job_id)]]
        array = replace(SAMPLES, max_running=random.choice((0, 1)))
        world.add(*after, array=array, name=str(job_id), inputs=(f"j{earlier[0]}:out",))
    done: set[tuple[int, int | None]] = set()
    failed: list[int] = []
    while (queue := world.queue()) or failed:
        if failed and (not queue or random.random() < 0.3):
            world.retry(failed.pop(random.randrange(len(failed))))
            continue
        task = world.task(random.choice(queue))
        for job_id, is_paired in resources[task.spec.name]:
            assert {(job_id, index) for index in ([task.array_index] if is_paired else range(3))} <= done
        step = int(task.spec.name), task.array_index
        assert step not in done
        if random.random() < 0.3:
            world.fail(task.id)
            failed.append(task.id)
        else:
            world.succeed(task.id)
            done.add(step)
    assert len(done) == 12
    invariants.check(State.thaw(world.state.freeze()))
