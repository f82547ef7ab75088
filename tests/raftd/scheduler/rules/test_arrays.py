"""Tests for job arrays: indexes and concurrency limits."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.client.submission import Submission
from raftd.codec.api import decode_submission
from raftd.errors import InvalidRequest
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, place_new_tasks
from raftd.scheduler.state.model import Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted
from raftd.scheduler.state.task_text import task_args
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.world import SchedulerWorld, submission


@given(st.sets(st.integers(0, 40), min_size=1))
def test_array_has_exactly_given_indexes(indexes: set[int]) -> None:
    array = ArrayRange.of(indexes)
    assert array.indexes == tuple(sorted(indexes))
    assert array.size == len(indexes)
    # Indexes after the initial contiguous range are stored in ascending order.
    assert all(before < after for before, after in pairwise((array.last_index, *array.extra_indexes)))


def test_sdk_and_node_reject_oversized_concurrency_limit() -> None:
    with pytest.raises(InvalidRequest, match="max_running"):
        Submission("noop", array=range(2), max_running=2**32)
    with pytest.raises(InvalidRequest, match="max_running"):
        decode_submission(pb.Submission(kind="noop", array=pb.Array(max_running=2**32)), created_ms=0)


def test_array_without_indexes_is_rejected() -> None:
    with pytest.raises(ValueError, match="at least one index"):
        ArrayRange.of([])


def submit_limited(world: SchedulerWorld, count: int, max_running: int) -> Accepted:
    spec = TaskSpec("render-tile", args=("{}",))
    return world.accept(
        submission(
            world.new_request_id(),
            spec,
            ArrayRange(first_index=0, last_index=count - 1, max_running=max_running),
        )
    )


def test_sparse_array_tasks_get_listed_indexes() -> None:
    world = SchedulerWorld(["n1"])
    array = ArrayRange.of([4, 8, 15])
    job = world.accept(submission("job", TaskSpec("render-tile", args=("{}",)), array))
    assert [task_args(world.task(task_id)) for task_id in job.task_ids] == [("4",), ("8",), ("15",)]


def test_max_running_limits_concurrency() -> None:
    world = SchedulerWorld(["n1", "n2"], slots=4)
    job = submit_limited(world, count=6, max_running=2)
    other = world.submit()
    first, second, third, *_ = job.task_ids
    assert world.queue() == [first, second, other]

    world.place()
    assert sorted(world.executing().values()) == [first, second, other]
    assert world.plan() == ()

    world.vacate(first)
    assert world.queue() == [third]

    # The limit holds whichever task finishes next.
    finished = 1
    while world.state.jobs[1].succeeded < 6:
        world.place()
        assert world.state.jobs[1].running <= 2
        running = [task_id for task_id in world.executing().values() if task_id != other]
        world.vacate(running[finished % len(running)])
        finished += 1


def test_cancelling_blocked_task_admits_no_other() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    first, second, third, fourth = submit_limited(world, count=4, max_running=1).task_ids
    world.cancel(second)
    assert world.queue() == [first]

    world.cancel(first)
    assert world.queue() == [third]

    world.cancel_job(1)
    assert world.task(fourth).state is TaskState.CANCELLED
    assert world.queue() == []


def test_max_running_applies_after_dependency_is_met() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    upstream = world.submit()
    array = ArrayRange(first_index=0, last_index=2, max_running=1)
    job = world.accept(submission("job", TaskSpec("noop"), array, (Dependency(upstream),)))
    first, second, _ = job.task_ids
    assert world.queue() == [upstream]

    world.run(upstream)
    assert world.queue() == [first]

    world.run(first)
    assert world.queue() == [second]


def test_new_tasks_are_placed_up_to_limit() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    command = submission("job", TaskSpec("noop"), ArrayRange(first_index=0, last_index=3, max_running=2))
    placed = place_new_tasks(PlanningView(world.state, InFlight()), Observations(), [command], world.now_ms)
    assert [placement.offset for placement in placed] == [0, 1]
    world.apply(command, *placed)
    assert len(world.executing()) == 2
