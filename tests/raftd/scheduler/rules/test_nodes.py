"""Tests for node registration, loss and restart."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.base.reasons import Reason, ReasonCode
from raftd.scheduler.rules.nodes import OUT_OF_MEMORY_WINDOW_MS
from raftd.scheduler.state.commands import DeclareDead, DeleteNode, NodeLost, Occupy, Vacate
from raftd.scheduler.state.model import AttemptOutcome, Health, NodeRole, TaskState
from raftd.scheduler.state.replies import (
    Lost,
    NodeChange,
    NodeChanged,
    NodeDeleted,
    NodeUpdated,
    Registered,
    Rejection,
    SlotFreed,
    TaskChange,
    TaskChanged,
)
from tests.raftd.scheduler.world import SchedulerWorld, registration


def test_a_node_registers_and_its_slots_are_free() -> None:
    world = SchedulerWorld()
    assert world.register("n1", slots=3) == Registered("n1", 1)
    assert world.free() == {"n1": 3}
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UP]


def test_an_incarnation_that_registers_again_keeps_its_tasks() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    assert world.register("n1") == Registered("n1", 1, repeated=True)
    assert not world.effects
    assert world.executing() == {("n1", 0): task_id}


def test_an_incarnation_can_change_its_kinds_but_not_its_slots() -> None:
    world = SchedulerWorld(["n1"])
    world.register("n1", kinds=("noop", "brand-new"), slots=9)
    assert world.state.nodes["n1"].kinds == ("brand-new", "noop")
    assert world.free() == {"n1": 1}
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UPDATED]
    assert world.submit("brand-new")


def test_tasks_of_a_lost_node_return_to_their_positions_in_the_queue() -> None:
    world = SchedulerWorld(["n1", "n2"])
    first, second, third = world.submit(), world.submit(), world.submit()
    token = world.occupy(first).token
    assert world.lose("n1") == Lost("n1", 1)
    assert world.queue() == [first, second, third]
    task = world.task(first)
    assert (task.state, task.failures, task.crashes) == (TaskState.PENDING, 0, 1)
    assert task.attempts[0].outcome is AttemptOutcome.LOST
    assert world.free() == {"n2": 1}
    assert world.last_effects(SlotFreed)[0].token == token
    assert world.last_effects(TaskChanged)[0].change is TaskChange.RETRYING


def test_the_loss_of_an_old_incarnation_does_not_affect_the_next_one() -> None:
    """A leader can propose ``NodeLost`` for an incarnation just before the node registers with the next one."""
    world = SchedulerWorld(["n1"])
    world.register("n1", incarnation=2)
    task_id = world.submit()
    world.occupy(task_id)
    for incarnation in (1, 3):
        assert world.expect_rejection(NodeLost("n1", incarnation)) == "incarnation_lost"
    assert world.executing() == {("n1", 0): task_id}


def test_a_lost_incarnation_cannot_register_again() -> None:
    world = SchedulerWorld(["n1"])
    world.lose("n1")
    assert world.expect_rejection(registration("n1", 1)) == "incarnation_lost"
    assert world.register("n1", 2) == Registered("n1", 2)
    assert world.free() == {"n1": 1}


def test_an_older_incarnation_is_refused() -> None:
    world = SchedulerWorld()
    world.register("n1", 5)
    assert world.expect_rejection(registration("n1", 4)) == "incarnation_lost"


def test_a_restart_ends_the_attempts_of_the_old_incarnation() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.register("n1", 2, slots=2)
    assert world.executing() == {}
    assert world.free() == {"n1": 2}
    assert world.queue() == [task_id]
    assert describe_reason(world.attempt(task_id).reason) == "node n1 was restarted"


def test_a_lost_attempt_does_not_end_before_it_began() -> None:
    """The leader may start an attempt on a node that is silent already."""
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.later(1_000)
    world.occupy(task_id)
    world.do(NodeLost("n1", 1, last_contact_ms=world.now_ms - 900))
    attempt = world.task(task_id).attempts[0]
    assert attempt.finished_at_ms == attempt.occupied_at_ms


def test_the_second_loss_of_an_incarnation_is_refused() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.lose("n1")
    world.lose("n1")
    assert world.state.nodes["n1"].health is Health.LOST
    assert world.task(task_id).crashes == 1


def partitioned_world() -> tuple[SchedulerWorld, int, int]:
    """Return a world in which n1 is unreachable, the task that n1 keeps, and the one that it lost."""
    world = SchedulerWorld(["n1"], slots=3)
    kept, finished = world.submit(slots=2), world.submit()
    world.occupy(kept, "n1", 0, 1)
    world.occupy(finished, "n1", 2)
    assert world.do(NodeLost("n1", 1, (world.attempt(kept).token,))) == Lost("n1", 1)
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UNREACHABLE]
    assert world.state.nodes["n1"].health is Health.UNREACHABLE
    return world, kept, finished


def test_an_unreachable_node_keeps_attempts_with_a_lease_and_gets_no_others() -> None:
    world, kept, finished = partitioned_world()
    assert world.executing() == {("n1", 0): kept, ("n1", 1): kept}
    assert (world.queue(), world.attempt(finished).outcome) == ([finished], AttemptOutcome.LOST)
    assert world.expect_rejection(Occupy(finished, "n1", 1, 2)) == "rejected"


def test_an_unreachable_node_can_come_back_with_its_attempts() -> None:
    world, kept, finished = partitioned_world()
    world.register("n1", slots=3)
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UP]
    world.occupy(finished, "n1", 2)
    world.end(kept)
    assert world.task(kept).state is TaskState.SUCCEEDED
    assert len(world.task(kept).attempts) == 1


def test_the_attempts_of_an_unreachable_node_end_if_it_has_restarted() -> None:
    world, kept, finished = partitioned_world()
    world.register("n1", 2, slots=3)
    assert world.queue() == [kept, finished]


def test_an_unreachable_node_without_attempts_is_lost() -> None:
    world, kept, finished = partitioned_world()
    world.lose("n1")
    assert world.state.nodes["n1"].health is Health.LOST
    assert world.queue() == [kept, finished]
    assert world.expect_rejection(registration("n1", slots=3)) == "incarnation_lost"


def test_an_operator_can_declare_only_an_unreachable_node_dead() -> None:
    world, kept, finished = partitioned_world()
    assert world.do(DeclareDead("n1")) == NodeUpdated("n1", 0)
    assert world.state.nodes["n1"].health is Health.LOST
    assert world.queue() == [kept, finished]
    assert world.do(DeclareDead("n1")) == NodeUpdated("n1", 0)
    world.register("n2")
    assert world.expect_rejection(DeclareDead("n2")) == "rejected"
    assert world.expect_rejection(DeclareDead("n9")) == "node_not_found"


def test_another_store_cannot_take_a_name() -> None:
    world = SchedulerWorld(["n1"])
    stranger = registration("n1", 9)
    for store_id, code in ((77, "wrong_identity"), (2, "wrong_identity")):
        changed = type(stranger)("n1", store_id, 9, NodeRole.VOTER, 1, (), ("noop",), "")
        assert world.expect_rejection(changed) == code


def test_a_worker_can_register_and_then_owns_its_name() -> None:
    world = SchedulerWorld()
    world.register("w77", kinds=("sleep",))
    worker = registration("w77", 2)
    assert (
        world.expect_rejection(type(worker)("w77", 78, 2, NodeRole.WORKER, 1, (), ("noop",), ""))
        == "name_taken"
    )
    assert (
        world.expect_rejection(type(worker)("w78", 77, 2, NodeRole.WORKER, 1, (), ("noop",), ""))
        == "wrong_identity"
    )


def test_one_entry_gives_the_name_of_a_lost_worker_to_a_new_one() -> None:
    """Leaders write both commands into one entry, so that no other worker can register in between."""
    world = SchedulerWorld()
    world.register("w77")
    task_id = world.submit()
    old = world.occupy(task_id, "w77")
    new = replace(registration("w77"), store_id=78)
    refused = world.apply(DeleteNode("w77"), new).replies
    assert [reply.code for reply in refused if isinstance(reply, Rejection)] == ["rejected", "name_taken"]

    world.lose("w77")
    evicted_count, registered = world.apply(DeleteNode("w77"), new).replies
    assert (evicted_count, registered) == (NodeDeleted("w77"), Registered("w77", 1))
    assert world.state.nodes["w77"].store_id == 78
    assert world.expect_rejection(registration("w77", 2)) == "name_taken"

    # The new worker has the incarnation of the old one, but attempts have their own tokens.
    world.occupy(task_id, "w77")
    late = Vacate(task_id, 1, old.token, AttemptOutcome.SUCCEEDED, None, None, ())
    assert isinstance(world.do(late), Rejection)
    assert world.task(task_id).state is TaskState.RUNNING


@pytest.mark.parametrize(
    "changes",
    [
        {"name": ""},
        {"name": "n" * 65},
        {"store_id": 0},
        {"store_id": 2**64},
        {"incarnation": 0},
        {"incarnation": 2**64},
        {"slots": -1},
        {"slots": 1_025},
        {"kinds": tuple(map(str, range(257)))},
        {"kinds": ("",)},
        {"kinds": ("k" * 65,)},
        {"labels": tuple((str(number), "") for number in range(65))},
        {"labels": (("zone", "z" * 257),)},
        {"address": "a" * 257},
    ],
)
def test_a_registration_with_values_over_the_limits_is_refused(changes: dict[str, Any]) -> None:
    world = SchedulerWorld()
    plain = registration("n1")
    assert world.expect_rejection(replace(plain, **changes)) == "invalid_request"


def test_a_node_without_slots_takes_no_work() -> None:
    world = SchedulerWorld()
    world.register("n1", slots=0)
    world.submit()
    assert world.free() == {}
    assert world.plan() == ()


def test_the_loss_of_all_nodes_loses_no_task() -> None:
    names = [f"n{number}" for number in range(1, 6)]
    world = SchedulerWorld(names)
    tasks = [world.submit("sleep") for _ in range(100)]
    for incarnation in range(2, 5):
        world.place()
        for name in names:
            world.register(name, incarnation)
    ends = 0
    while world.queue():
        world.place()
        for task_id in list(world.executing().values()):
            world.end(task_id)
            ends += 1
    assert ends == 100
    assert {world.task(task_id).state for task_id in tasks} == {TaskState.SUCCEEDED}


def run_out_of_memory(world: SchedulerWorld, node: str) -> None:
    """Register the node again as the leader does after a heartbeat with ``out_of_memory``."""
    incarnation = world.state.nodes[node].incarnation
    world.do(replace(registration(node, incarnation), out_of_memory=True))


def test_a_task_is_put_on_hold_after_two_nodes_ran_out_of_memory_while_they_ran_it() -> None:
    world = SchedulerWorld(("n1", "n2", "n3"))
    world.do(replace(registration("n3"), address="elsewhere:7003"))
    task = world.submit()
    world.occupy(task, "n1")
    # n1 and n2 are on one machine, which runs out of memory. The kernel kills n1, so only n2 can report the lack of
    # memory. Its report must also explain the loss of n1.
    run_out_of_memory(world, "n2")
    world.lose("n1")
    assert world.task(task).state is TaskState.PENDING
    assert world.attempt(task).outcome is AttemptOutcome.OUT_OF_MEMORY
    world.occupy(task, "n3")
    world.lose("n3")
    assert world.attempt(task).outcome is AttemptOutcome.LOST, "its machine had enough memory"
    world.register("n1", 2)
    world.occupy(task, "n1")
    run_out_of_memory(world, "n1")
    world.register("n1", 3)
    assert world.task(task).state is TaskState.PENDING, "the same node is not counted twice"
    world.occupy(task, "n2")
    world.lose("n2")
    held = world.task(task)
    assert (held.state, world.queue()) == (TaskState.FAILED, [])
    assert held.reason == Reason.of(ReasonCode.OUT_OF_MEMORY_LIMIT, nodes="n1, n2")


def test_nodes_that_are_lost_for_other_reasons_put_no_task_on_hold() -> None:
    """Only a lack of memory puts a task on hold. These nodes were killed or cut off.

    The machine of n1 had run out of memory, too, but long before n1 was lost.
    """
    world = SchedulerWorld(("n1", "n2", "n3"))
    task = world.submit()
    run_out_of_memory(world, "n1")
    world.later(OUT_OF_MEMORY_WINDOW_MS)
    for node in ("n1", "n2", "n3"):
        world.occupy(task, node)
        world.lose(node)
        assert world.task(task).state is TaskState.PENDING
        assert world.attempt(task).outcome is AttemptOutcome.LOST
