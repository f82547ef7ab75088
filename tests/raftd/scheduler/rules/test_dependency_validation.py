"""Tests for validating dependencies at submission: missing targets, duplicates and limits.

``ok`` and ``job_ok`` wait for a task or job to succeed; ``finished`` accepts any outcome. The first argument of
``submission`` is its request id, and ``expect_rejection`` returns the error code.
"""

import pytest

from raftd.scheduler.rules import dependencies
from raftd.scheduler.state.model import Dependency, TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.dependency_conditions import finished, job_ok, ok
from tests.raftd.scheduler.world import SchedulerWorld, submission


@pytest.mark.parametrize(
    ("after", "code"),
    [
        pytest.param((ok(77),), "task_not_found", id="unknown task"),
        pytest.param((job_ok(77),), "job_not_found", id="unknown job"),
        # Only task 1 exists. The submission would create task 2 and job 1, so it cannot depend on them.
        pytest.param((ok(2),), "task_not_found", id="itself"),
        pytest.param((job_ok(1),), "job_not_found", id="own job"),
        pytest.param((ok(1), finished(1), ok(1), ok(1)), "invalid_request", id="too many"),
    ],
)
def test_missing_and_too_many_dependencies_are_rejected(after: tuple[Dependency, ...], code: str) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_dependencies=3))
    world.submit()
    single = submission("a", TaskSpec("noop"), after=after)
    array = submission("a", TaskSpec("noop"), ArrayRange(first_index=0, last_index=3), after)

    assert world.expect_rejection(single) == code
    assert world.expect_rejection(array) == code


def test_dependency_on_evicted_task_is_rejected() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    first = world.submit()
    world.cancel(first)
    assert world.expect_rejection(submission("a", TaskSpec("noop"), after=(ok(first),))) == "task_not_found"


def test_duplicate_dependencies_merge_to_strictest() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = world.submit_after(finished(first), ok(first), finished(first)).first_task_id
    assert world.task(second).after == (ok(first),)


def test_array_over_edge_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependencies, "MAX_EDGES", 5)
    world = SchedulerWorld(["n1"])
    after = (ok(world.submit()), ok(world.submit()))

    # Each task has two edges, so three tasks exceed the limit and two do not.
    three_tasks = submission("a", TaskSpec("noop"), ArrayRange(first_index=0, last_index=2), after)
    assert world.expect_rejection(three_tasks) == "invalid_request"
    two_tasks = world.submit_after(*after, count=2)
    assert two_tasks.count == 2


def test_waiting_tasks_count_toward_max_queue() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=4))
    after = (ok(world.submit()),)
    for _ in range(3):
        world.submit_after(*after)
    assert world.expect_rejection(submission("a", TaskSpec("noop"), after=after)) == "queue_full"


def test_unmet_dependencies_may_outnumber_max_queue() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=12))
    targets = tuple(ok(world.submit()) for _ in range(10))

    world.submit_after(*targets)
    assert len(world.state.indexes.dependents) == 10  # one entry per unmet dependency
    world.submit_after(*targets)
    assert len(world.state.indexes.dependents) == 20


def test_unmet_dependencies_are_limited() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=2))
    first = world.submit()
    max_unmet = dependencies._UNMET_PER_TASK * world.state.settings.max_queue

    # The queue has capacity for the task, but not for its dependencies. Duplicates count too.
    too_many = (ok(first),) * (max_unmet + 1)
    assert world.expect_rejection(submission("b", TaskSpec("noop"), after=too_many)) == "queue_full"


def test_request_digest_includes_dependencies() -> None:
    """Reusing the request id "a" is a duplicate only if the dependencies are the same too."""
    world = SchedulerWorld(["n1"])
    first = world.submit()
    world.accept(submission("a", TaskSpec("noop"), after=(ok(first),)))
    assert world.accept(submission("a", TaskSpec("noop"), after=(ok(first),))).duplicate
    for after in ((), (finished(first),), (job_ok(first),)):
        assert world.expect_rejection(submission("a", TaskSpec("noop"), after=after)) == "request_id_conflict"
