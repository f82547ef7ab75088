"""Tests for node registration, loss and restart.

Each ``SchedulerWorld`` call applies one log entry. Nodes have incarnation 1 and one slot unless stated, and
``occupy`` and ``run`` use slot 0 of n1 by default. Task ids count from 1.
Registering with a higher incarnation is a restart. n1 to n5 are members, and any other node is a worker.
A node's store id is the number in its name. All nodes are on one machine (127.0.0.1) unless stated.
"""

from typing import Any

import pytest
from msgspec.structs import replace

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
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from tests.raftd.scheduler.world import SchedulerWorld, registration


def test_registration_adds_free_slots() -> None:
    world = SchedulerWorld()
    registered = world.register("n1", slots=3)
    assert registered == Registered("n1", incarnation=1)
    assert world.free() == {"n1": 3}
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UP]


def test_repeated_registration_keeps_tasks() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)

    registered = world.register("n1")
    assert registered == Registered("n1", incarnation=1, repeated=True)
    assert not world.effects
    assert world.executing() == {("n1", 0): task_id}


def test_incarnation_can_change_its_kinds_but_not_its_slots() -> None:
    world = SchedulerWorld(["n1"])
    world.register("n1", kinds=("noop", "brand-new"), slots=9)
    assert world.state.nodes["n1"].kinds == ("brand-new", "noop")
    assert world.free() == {"n1": 1}
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UPDATED]
    # A submission is accepted only if some node has offered its kind.
    assert world.submit("brand-new")


def test_node_loss_requeues_tasks_at_original_position() -> None:
    world = SchedulerWorld(["n1", "n2"])
    first, second, third = world.submit(), world.submit(), world.submit()
    token = world.occupy(first).token

    reply = world.lose_node("n1")
    assert reply == Lost("n1", attempts=1)
    assert world.queue() == [first, second, third]

    task = world.task(first)
    assert task.state is TaskState.PENDING
    assert task.failures == 0
    assert task.crashes == 1
    assert task.attempts[0].outcome is AttemptOutcome.LOST
    assert world.free() == {"n2": 1}
    assert world.last_effects(SlotFreed)[0].token == token
    assert world.last_effects(TaskChanged)[0].change is TaskChange.RETRYING


def test_node_lost_for_other_incarnation_is_rejected() -> None:
    """A leader can propose ``NodeLost`` for an incarnation just before the node registers with the next one."""
    world = SchedulerWorld(["n1"])
    world.register("n1", incarnation=2)
    task_id = world.submit()
    world.occupy(task_id)
    for incarnation in (1, 3):
        assert world.expect_rejection(NodeLost("n1", incarnation)) == "incarnation_lost"
    assert world.executing() == {("n1", 0): task_id}


def test_lost_incarnation_cannot_register_again() -> None:
    world = SchedulerWorld(["n1"])
    world.lose_node("n1")
    assert world.expect_rejection(registration("n1", incarnation=1)) == "incarnation_lost"
    registered = world.register("n1", incarnation=2)
    assert registered == Registered("n1", incarnation=2)
    assert world.free() == {"n1": 1}


def test_older_incarnation_is_rejected() -> None:
    world = SchedulerWorld()
    world.register("n1", incarnation=5)
    assert world.expect_rejection(registration("n1", incarnation=4)) == "incarnation_lost"


def test_restart_requeues_attempts_of_old_incarnation() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.register("n1", incarnation=2, slots=2)

    assert world.executing() == {}
    assert world.free() == {"n1": 2}
    assert world.queue() == [task_id]
    assert describe_reason(world.attempt(task_id).reason) == "node n1 was restarted"


def test_lost_attempt_never_finishes_before_it_started() -> None:
    """The leader may start an attempt on a node that is already unresponsive."""
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.advance(1_000)
    world.occupy(task_id)
    world.propose(NodeLost("n1", incarnation=1, last_contact_ms=world.now_ms - 900))

    attempt = world.task(task_id).attempts[0]
    assert attempt.finished_at_ms == attempt.occupied_at_ms


def test_repeated_node_loss_charges_one_crash() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.lose_node("n1")
    world.lose_node("n1")

    assert world.state.nodes["n1"].health is Health.LOST
    assert world.task(task_id).crashes == 1


def make_partitioned_world() -> tuple[SchedulerWorld, int, int]:
    """Return a world with n1 unreachable, a task whose lease is still valid, and one whose lease expired."""
    world = SchedulerWorld(["n1"], slots=3)
    leased, expired = world.submit(slots=2), world.submit()
    world.occupy(leased, "n1", 0, 1)  # slots 0 and 1
    world.occupy(expired, "n1", slot=2)
    reply = world.propose(NodeLost("n1", incarnation=1, kept=(world.attempt(leased).token,)))
    assert reply == Lost("n1", attempts=1)
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UNREACHABLE]
    assert world.state.nodes["n1"].health is Health.UNREACHABLE
    return world, leased, expired


def test_unreachable_node_keeps_only_leased_attempts() -> None:
    world, leased, expired = make_partitioned_world()
    assert world.executing() == {("n1", 0): leased, ("n1", 1): leased}
    assert world.queue() == [expired]
    assert world.attempt(expired).outcome is AttemptOutcome.LOST
    # Slot 2 is empty, but an unreachable node gets no new work.
    assert world.expect_rejection(Occupy(expired, "n1", incarnation=1, slot=2)) == "rejected"


def test_unreachable_node_reconnects_with_its_attempts() -> None:
    world, leased, expired = make_partitioned_world()
    world.register("n1", slots=3)
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UP]

    world.occupy(expired, "n1", slot=2)
    world.vacate(leased)
    assert world.task(leased).state is TaskState.SUCCEEDED
    assert len(world.task(leased).attempts) == 1


def test_restart_of_unreachable_node_requeues_its_attempts() -> None:
    world, leased, expired = make_partitioned_world()
    world.register("n1", incarnation=2, slots=3)
    assert world.queue() == [leased, expired]


def test_unreachable_node_without_attempts_is_lost() -> None:
    world, leased, expired = make_partitioned_world()
    # This NodeLost keeps no attempt: the last lease has expired too.
    world.lose_node("n1")
    assert world.state.nodes["n1"].health is Health.LOST
    assert world.queue() == [leased, expired]
    assert world.expect_rejection(registration("n1", slots=3)) == "incarnation_lost"


def test_unreachable_node_can_be_declared_dead() -> None:
    world, leased, expired = make_partitioned_world()
    reply = world.propose(DeclareDead("n1"))
    assert reply == NodeUpdated("n1", running=0)
    assert world.state.nodes["n1"].health is Health.LOST
    assert world.queue() == [leased, expired]

    # Repeating the command is harmless.
    reply = world.propose(DeclareDead("n1"))
    assert reply == NodeUpdated("n1", running=0)


def test_healthy_or_unknown_node_cannot_be_declared_dead() -> None:
    world = SchedulerWorld()
    world.register("n2")
    assert world.expect_rejection(DeclareDead("n2")) == "rejected"
    assert world.expect_rejection(DeclareDead("n9")) == "node_not_found"


def test_other_store_cannot_register_member_name() -> None:
    world = SchedulerWorld(["n1"])
    for store_id in (77, 2):  # an unknown store, and that of n2
        impostor = replace(registration("n1", incarnation=9, kinds=("noop",)), store_id=store_id, address="")
        assert world.expect_rejection(impostor) == "wrong_identity"


def test_registration_binds_worker_name_to_store() -> None:
    world = SchedulerWorld()
    world.register("w77", kinds=("sleep",))
    worker = replace(registration("w77", incarnation=2, kinds=("noop",)), role=NodeRole.WORKER, address="")
    assert world.expect_rejection(replace(worker, store_id=78)) == "name_taken"
    assert world.expect_rejection(replace(worker, name="w78")) == "wrong_identity"


def test_lost_worker_is_replaced_atomically() -> None:
    """Leaders write both commands into one entry, so that no other worker can register in between."""
    world = SchedulerWorld()
    world.register("w77")
    task_id = world.submit()
    old = world.occupy(task_id, "w77")
    new = replace(registration("w77"), store_id=78)

    # While the old worker is alive, it cannot be deleted and keeps its name.
    replies = world.apply(DeleteNode("w77"), new).replies
    assert [reply.code for reply in replies if isinstance(reply, Rejection)] == ["rejected", "name_taken"]

    world.lose_node("w77")
    deleted, registered = world.apply(DeleteNode("w77"), new).replies
    assert deleted == NodeDeleted("w77")
    assert registered == Registered("w77", incarnation=1)
    assert world.state.nodes["w77"].store_id == 78
    # The old store, 77, cannot take the name back.
    assert world.expect_rejection(registration("w77", incarnation=2)) == "name_taken"

    # The new worker has the incarnation of the old one, but attempts have their own tokens.
    world.occupy(task_id, "w77")
    late = Vacate(task_id, attempt=1, token=old.token, outcome=AttemptOutcome.SUCCEEDED)
    assert isinstance(world.propose(late), Rejection)
    assert world.task(task_id).state is TaskState.RUNNING


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"name": ""}, id="empty name"),
        pytest.param({"name": "n" * 65}, id="name too long"),
        pytest.param({"store_id": 0}, id="store id 0"),
        pytest.param({"store_id": 2**64}, id="store id too large"),
        pytest.param({"incarnation": 0}, id="incarnation 0"),
        pytest.param({"incarnation": 2**64}, id="incarnation too large"),
        pytest.param({"slots": -1}, id="negative slots"),
        pytest.param({"slots": 1_025}, id="too many slots"),
        pytest.param({"kinds": tuple(map(str, range(257)))}, id="too many kinds"),
        pytest.param({"kinds": ("",)}, id="empty kind"),
        pytest.param({"kinds": ("k" * 65,)}, id="kind too long"),
        pytest.param({"labels": tuple((str(number), "") for number in range(65))}, id="too many labels"),
        pytest.param({"labels": (("zone", "z" * 257),)}, id="label too long"),
        pytest.param({"address": "a" * 257}, id="address too long"),
    ],
)
def test_invalid_registration_is_rejected(changes: dict[str, Any]) -> None:
    world = SchedulerWorld()
    valid = registration("n1")
    assert world.expect_rejection(replace(valid, **changes)) == "invalid_request"


def test_node_without_slots_takes_no_work() -> None:
    world = SchedulerWorld()
    world.register("n1", slots=0)
    world.submit()
    assert world.free() == {}
    assert world.plan() == ()


def test_restarting_all_nodes_loses_no_task() -> None:
    names = [f"n{number}" for number in range(1, 6)]
    world = SchedulerWorld(names)
    tasks = [world.submit("sleep") for _ in range(100)]
    # Fill every slot and restart every node three times, which stays below the crash limit of 5.
    for incarnation in range(2, 5):
        world.place()
        for name in names:
            world.register(name, incarnation)

    finished_count = 0
    while world.queue():
        world.place()
        for task_id in list(world.executing().values()):
            world.vacate(task_id)
            finished_count += 1
    assert finished_count == 100
    assert {world.task(task_id).state for task_id in tasks} == {TaskState.SUCCEEDED}


def run_out_of_memory(world: SchedulerWorld, node: str) -> None:
    """Register the node again as the leader does after a heartbeat with ``out_of_memory``."""
    incarnation = world.state.nodes[node].incarnation
    world.propose(replace(registration(node, incarnation), out_of_memory=True))


def test_task_fails_after_two_of_its_nodes_run_out_of_memory() -> None:
    world = SchedulerWorld(("n1", "n2", "n3"))
    world.propose(replace(registration("n3"), address="elsewhere:7003"))
    task_id = world.submit()
    world.occupy(task_id, "n1")

    # n1 and n2 share a machine. The kernel kills n1, so only n2 can report the OOM.
    run_out_of_memory(world, "n2")
    world.lose_node("n1")
    assert world.task(task_id).state is TaskState.PENDING
    assert world.attempt(task_id).outcome is AttemptOutcome.OUT_OF_MEMORY

    world.occupy(task_id, "n3")
    world.lose_node("n3")
    # n3 is on another machine, which had enough memory.
    assert world.attempt(task_id).outcome is AttemptOutcome.LOST

    world.register("n1", incarnation=2)
    world.occupy(task_id, "n1")
    run_out_of_memory(world, "n1")
    world.register("n1", incarnation=3)
    # The same node is not counted twice.
    assert world.task(task_id).state is TaskState.PENDING

    # n2 is the second distinct node to die on the machine that ran out of memory.
    world.occupy(task_id, "n2")
    world.lose_node("n2")
    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert world.queue() == []
    assert task.reason == Reason.of(ReasonCode.OUT_OF_MEMORY_LIMIT, nodes="n1, n2")


@pytest.mark.parametrize(
    ("version", "outcome"), [(9, AttemptOutcome.LOST), (10, AttemptOutcome.OUT_OF_MEMORY)]
)
def test_oom_window_grows_with_the_lease(version: int, outcome: AttemptOutcome) -> None:
    world = SchedulerWorld(("n1",), format=version)
    world.state.change_settings(replace(world.state.settings, lease_ms=120_000))
    task_id = world.submit()
    world.occupy(task_id)
    run_out_of_memory(world, "n1")
    world.advance(125_000)
    world.lose_node("n1")
    assert world.attempt(task_id).outcome is outcome


def test_node_loss_without_recent_oom_does_not_count_as_oom() -> None:
    world = SchedulerWorld(("n1", "n2", "n3"))
    task_id = world.submit()
    run_out_of_memory(world, "n1")
    world.advance(OUT_OF_MEMORY_WINDOW_MS)
    for node in ("n1", "n2", "n3"):
        world.occupy(task_id, node)
        world.lose_node(node)
        assert world.task(task_id).state is TaskState.PENDING
        assert world.attempt(task_id).outcome is AttemptOutcome.LOST
