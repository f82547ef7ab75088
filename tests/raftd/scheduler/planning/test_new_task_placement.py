"""Tests for the fast path that places tasks in the log entry that submits them.

Such tasks have no ids yet. ``position`` is their submission's place in the batch, and ``offset`` their place in its
array. ``place_in_batch`` leaves its placements in flight. The default cluster is one node n1 with one slot.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.state.commands import Occupy, OccupyNew
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.planning.leader import BatchPlacement, make_leader, place_in_batch
from tests.raftd.scheduler.world import submission


def test_new_tasks_are_placed_in_their_submission_entry() -> None:
    _, leader = make_leader("n1", "n2", slots=2)
    single = submission("a", TaskSpec("noop"))
    array = submission("b", TaskSpec("render-tile"), ArrayRange(first_index=5, last_index=9))
    assert place_in_batch(leader, single, array) == [
        BatchPlacement(position=0, offset=0, node="n1", slot=0),
        BatchPlacement(position=1, offset=0, node="n2", slot=0),
        BatchPlacement(position=1, offset=1, node="n1", slot=1),
        BatchPlacement(position=1, offset=2, node="n2", slot=1),
    ]
    # In-flight commands now claim all slots.
    assert place_in_batch(leader, submission("c", TaskSpec("noop"))) == []


def test_new_tasks_are_placed_in_priority_order() -> None:
    _, leader = make_leader()
    low = submission("a", TaskSpec("noop"))
    high = submission("b", TaskSpec("noop", priority=1))
    assert place_in_batch(leader, low, high) == [BatchPlacement(position=1, offset=0, node="n1", slot=0)]


def test_new_tasks_are_not_placed_before_older_ones() -> None:
    world, leader = make_leader("n1", "n2")
    older = world.submit()
    batch = (submission("a", TaskSpec("noop")), submission("b", TaskSpec("sleep", ("1",))))
    assert place_in_batch(leader, *batch) == []
    # Once the older task is being placed, the remaining slot is available.
    leader.in_flight.add((Occupy(older, "n1", incarnation=1, slot=0),))
    assert place_in_batch(leader, *batch) == [BatchPlacement(position=0, offset=0, node="n2", slot=0)]


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param(TaskSpec("noop", delay_ms=5), id="delayed"),
        pytest.param(TaskSpec("noop", slots=5), id="too many slots"),
        pytest.param(TaskSpec("unheard-of"), id="unknown kind"),
    ],
)
def test_new_tasks_that_must_wait_are_not_placed(spec: TaskSpec) -> None:
    _, leader = make_leader("n1", slots=4)
    assert place_in_batch(leader, submission("a", spec)) == []


def test_removing_in_flight_occupy_new_releases_slot() -> None:
    _, leader = make_leader()
    command = OccupyNew(position=0, offset=0, node="n1", incarnation=1, slot=0)
    leader.in_flight.add((command,))
    assert leader.in_flight.slots == {"n1": {0}}
    leader.in_flight.remove((command,))
    assert leader.in_flight == InFlight()
