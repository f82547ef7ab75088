"""Name resolution against the replicated state.

A name resolves to its owner's newest submission. Older ones that are unfinished and not cancelled are *conflicts*.
``unfinished`` is a page of ``limit`` submissions, newest first. By default, the tests use the name "x" and the owner
"anna".
"""

from collections.abc import Iterable
from typing import Any

import pytest

from raftd.scheduler.reads.names import MAX_CONFLICTS, NameMatch, resolve_name
from raftd.scheduler.state.commands import GraphTask
from raftd.scheduler.state.model import AttemptOutcome, Job, Task, TaskSpec
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.world import SchedulerWorld, graph, submission


@pytest.fixture
def world() -> SchedulerWorld:
    return SchedulerWorld(["n1"], slots=2)


def submit(
    world: SchedulerWorld, name: str = "x", owner: str = "anna", array: ArrayRange | None = None
) -> None:
    world.accept(submission(world.new_request_id(), TaskSpec("noop", name=name, owner=owner), array))


def resolve(world: SchedulerWorld, name: str = "x", owner: str = "anna", **options: Any) -> NameMatch:
    match = resolve_name(world.state, name, owner, **options)
    assert match is not None
    return match


def ids(items: Iterable[Task | Job]) -> str:
    return " ".join(f"j{item.id}" if isinstance(item, Job) else f"t{item.id}" for item in items)


def test_newest_submission_may_be_finished(world: SchedulerWorld) -> None:
    submit(world)  # t1
    submit(world, array=ArrayRange(first_index=1, last_index=2))  # j1, with t2 and t3
    submit(world)  # t4
    submit(world, "y")
    world.run(4)

    match = resolve(world, limit=9)
    assert ids([match.newest]) == "t4"
    assert ids(match.unfinished) == "j1 t1"
    assert ids(match.conflicts) == "j1 t1"


def test_unknown_name_does_not_resolve(world: SchedulerWorld) -> None:
    submit(world)
    assert resolve_name(world.state, "z", "anna") is None


def test_own_submission_shadows_newer_ones_of_other_owners(world: SchedulerWorld) -> None:
    owners = ("anna", "", "ben", "cleo")
    for owner in owners:
        submit(world, owner=owner)
    for task_id, owner in enumerate(owners, 1):
        match = resolve(world, owner=owner, limit=9)
        assert match.owner == owner
        assert ids(match.unfinished) == f"t{task_id}"
        assert match.conflicts == ()
    # An owner who never used the name gets the submissions of whoever used it last.
    assert resolve(world, owner="dan").owner == "cleo"


def test_graph_task_is_a_submission_unless_named_like_its_job(world: SchedulerWorld) -> None:
    tasks = [GraphTask(TaskSpec("noop", name=name, owner="anna")) for name in ("x", "graph", "x", "")]
    world.accept(graph("g", *tasks))  # j1, which is named "graph", with t1 to t4
    assert ids(resolve(world, "graph", limit=9).unfinished) == "j1"
    assert ids(resolve(world, limit=9).unfinished) == "t3 t1"
    assert resolve_name(world.state, "", "anna") is None


def test_stopping_task_conflicts_unless_cancelled(world: SchedulerWorld) -> None:
    submit(world)
    submit(world)
    world.occupy(1)
    world.time_out(1)
    assert ids(resolve(world).conflicts) == "t1"

    world.cancel(1)
    assert not resolve(world).conflicts


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_stopping_job_conflicts_unless_cancelled(world: SchedulerWorld, is_cancelled: bool) -> None:
    submit(world, array=ArrayRange(first_index=1, last_index=2, max_failures=1))
    submit(world)
    world.occupy(1, slot=1)  # a running task keeps the job from finishing
    if is_cancelled:
        world.cancel_job(1)
    else:
        world.run(2, AttemptOutcome.FAILED)  # reaches max_failures
    assert world.state.jobs[1].stopping
    assert ids(resolve(world).conflicts) == ("" if is_cancelled else "j1")


def test_omitted_conflicts_are_reported(world: SchedulerWorld) -> None:
    for older_count in range(MAX_CONFLICTS + 1):
        submit(world)
        match = resolve(world)
        assert len(match.conflicts) == older_count
        assert not match.more_conflicts

    submit(world)
    match = resolve(world)
    assert len(match.conflicts) == MAX_CONFLICTS
    assert match.more_conflicts


def test_pagination_is_stable_under_concurrent_changes(world: SchedulerWorld) -> None:
    submit(world)  # t1
    submit(world)  # t2
    submit(world, array=ArrayRange(first_index=1, last_index=2))  # j1, with t3 and t4
    submit(world)  # t5
    first = resolve(world, limit=2)
    world.cancel_job(1)
    submit(world)

    second = resolve(world, limit=2, before=first.next_before)
    assert ids(first.unfinished) == "t5 j1"
    assert ids(second.unfinished) == "t2 t1"
    assert second.next_before is None
