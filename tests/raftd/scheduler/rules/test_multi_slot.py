"""Tests for tasks that occupy several slots of a node.

The numbers after the node name in ``world.occupy`` are slot indexes. ``world.free()`` counts free slots by node, and
omits full nodes.
"""

import pytest

from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import Occupy
from raftd.scheduler.state.model import StopReason, TaskState
from raftd.scheduler.state.replies import SlotFreed
from tests.raftd.scheduler.world import SchedulerWorld


def test_one_attempt_can_occupy_several_slots() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    task_id = world.submit(slots=3)
    world.occupy(task_id, "n1", 0, 2, 3)
    assert world.executing() == {("n1", slot): task_id for slot in (0, 2, 3)}
    assert world.free() == {"n1": 1}

    (assignment,) = queries.node_assignments(world.state, "n1")
    assert assignment.slot == 0
    assert assignment.extra_slots == (2, 3)
    assert world.attempt(task_id).slots == (0, 2, 3)


def test_vacate_frees_all_slots() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    task_id = world.submit(slots=2)
    world.occupy(task_id, "n1", 1, 2)
    world.vacate(task_id)

    assert world.free() == {"n1": 3}
    assert world.attempt(task_id).slots == (1, 2)
    assert len(world.last_effects(SlotFreed)) == 1


@pytest.mark.parametrize("restarted", [False, True])
def test_node_loss_charges_multi_slot_task_once(restarted: bool) -> None:
    world = SchedulerWorld(["n1"], slots=3)
    task_id = world.submit(slots=3)
    world.occupy(task_id, "n1", 0, 1, 2)
    if restarted:
        world.register("n1", incarnation=2, slots=3)
    else:
        world.lose_node("n1")

    assert world.task(task_id).state is TaskState.PENDING
    assert world.task(task_id).crashes == 1
    assert world.executing() == {}


def test_stopping_attempt_keeps_all_its_slots() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    task_id = world.submit(slots=2)
    world.occupy(task_id, "n1", 0, 1)
    world.stop(task_id, StopReason.CANCELLED)
    assert world.free() == {}


@pytest.mark.parametrize(
    "slots",
    [
        pytest.param((0,), id="too few"),
        pytest.param((0, 1, 2), id="too many"),
        pytest.param((1, 0), id="descending"),
        pytest.param((0, 0), id="duplicate"),
        pytest.param((0, 4), id="out of range"),
        pytest.param((0, 3), id="occupied"),
        pytest.param((-1, 0), id="negative"),
    ],
)
def test_invalid_slot_sets_are_rejected(slots: tuple[int, ...]) -> None:
    world = SchedulerWorld(["n1"], slots=4)
    world.occupy(world.submit(), "n1", slot=3)
    task_id = world.submit(slots=2)
    assert (
        world.expect_rejection(Occupy(task_id, "n1", incarnation=1, slot=slots[0], extra_slots=slots[1:]))
        == "rejected"
    )


def test_occupy_is_rejected_without_required_label() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(require=(("gpu", "a100"),))
    assert world.expect_rejection(Occupy(task_id, "n1", incarnation=1, slot=0)) == "rejected"

    world.set_labels("n1", ("gpu", "h100"))
    assert world.expect_rejection(Occupy(task_id, "n1", incarnation=1, slot=0)) == "rejected"

    world.set_labels("n1", ("gpu", "a100"))
    world.occupy(task_id)
