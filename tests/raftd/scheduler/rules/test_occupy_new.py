"""Tests for OccupyNew, which starts a task in the log entry that submits it.

The task has no id yet, so ``position`` selects a command of the entry, and ``offset`` one of that command's tasks.
Every node has incarnation 1 and one slot.
"""

import pytest

from raftd.scheduler.state.commands import Occupy, OccupyNew
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import (
    Occupied,
    Rejection,
)
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_occupy_new_places_task_from_same_entry() -> None:
    world = SchedulerWorld(["n1", "n2"])
    replies = world.apply(
        submission("a", TaskSpec("noop")),  # task 1
        submission("b", TaskSpec("render-tile"), ArrayRange(0, 2)),  # tasks 2 to 4
        OccupyNew(position=0, offset=0, node="n1", incarnation=1, slot=0),
        OccupyNew(position=1, offset=2, node="n2", incarnation=1, slot=0),
    ).replies
    assert replies[2] == Occupied(task_id=1, attempt=1, token=FencingToken(epoch=1, counter=1))
    assert replies[3] == Occupied(task_id=4, attempt=1, token=FencingToken(epoch=1, counter=2))
    assert world.executing() == {("n1", 0): 1, ("n2", 0): 4}


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(
            OccupyNew(position=0, offset=0, node="n1", incarnation=1, slot=0), id="duplicate submission"
        ),
        pytest.param(
            OccupyNew(position=1, offset=0, node="n1", incarnation=1, slot=0), id="rejected submission"
        ),
        pytest.param(
            OccupyNew(position=2, offset=0, node="n1", incarnation=1, slot=0), id="not a submission"
        ),
        pytest.param(
            OccupyNew(position=3, offset=1, node="n1", incarnation=1, slot=0), id="offset too large"
        ),
        pytest.param(
            OccupyNew(position=3, offset=-1, node="n1", incarnation=1, slot=0), id="negative offset"
        ),
        pytest.param(
            OccupyNew(position=-1, offset=0, node="n1", incarnation=1, slot=0), id="negative position"
        ),
        pytest.param(OccupyNew(position=4, offset=0, node="n1", incarnation=1, slot=0), id="own position"),
        pytest.param(
            OccupyNew(position=99, offset=0, node="n1", incarnation=1, slot=0), id="position too large"
        ),
        pytest.param(
            OccupyNew(position=3, offset=0, node="n1", incarnation=2, slot=0), id="wrong incarnation"
        ),
        pytest.param(OccupyNew(position=3, offset=0, node="n1", incarnation=1, slot=1), id="unknown slot"),
        pytest.param(OccupyNew(position=3, offset=0, node="n2", incarnation=1, slot=0), id="lost node"),
        pytest.param(OccupyNew(position=3, offset=0, node="n3", incarnation=1, slot=0), id="unknown node"),
    ],
)
def test_invalid_occupy_new_is_rejected(command: OccupyNew) -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.lose_node("n2")
    duplicate = submission("known", TaskSpec("noop"))
    world.accept(duplicate)

    replies = world.apply(
        duplicate,  # position 0
        submission("bad", TaskSpec("unheard-of")),  # position 1: rejected for its kind
        Occupy(task_id=99, node="n1", incarnation=1, slot=0),  # position 2
        submission("new", TaskSpec("noop")),  # position 3: the only valid target
        command,  # position 4
    ).replies
    assert isinstance(replies[4], Rejection)
    assert world.executing() == {}
    assert world.queue() == [1, 2]  # "known" and "new"
