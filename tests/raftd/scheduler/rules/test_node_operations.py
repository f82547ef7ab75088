"""Tests for cordoning, draining, labelling and deleting nodes."""

import pytest

from raftd.scheduler.state.commands import (
    Batch,
    DeleteNode,
    Header,
    Occupy,
    RecordBlob,
    RegisterNode,
    SetEligibility,
    SetLabels,
)
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, NodeRole, StopReason, TaskState
from raftd.scheduler.state.replies import Marked, NodeChange, NodeChanged, NodeDeleted, NodeUpdated, Rejection
from raftd.spec.reasons import ReasonCode, code_of
from raftd.spec.records import BlobRef
from tests.raftd.scheduler.world import SchedulerWorld

READY, CORDONED, DRAINING = Eligibility.READY, Eligibility.CORDONED, Eligibility.DRAINING


@pytest.mark.parametrize("eligibility", [CORDONED, DRAINING])
def test_ineligible_node_keeps_running_tasks_but_gets_no_more(
    eligibility: Eligibility,
) -> None:
    world = SchedulerWorld(["n1"], slots=2)
    running, waiting = world.submit(), world.submit()
    world.occupy(running)

    reply = world.set_eligibility("n1", eligibility)
    assert reply == NodeUpdated("n1", running=1)
    assert [change.change for change in world.last_effects(NodeChanged)] == [NodeChange.UPDATED]
    assert world.free() == {}
    assert world.plan() == ()
    assert world.expect_rejection(Occupy(waiting, "n1", incarnation=1, slot=1)) == "rejected"
    assert world.executing() == {("n1", 0): running}

    world.vacate(running)
    world.set_eligibility("n1", READY)
    assert world.free() == {"n1": 2}


def test_set_eligibility_is_idempotent() -> None:
    world = SchedulerWorld(["n1"])
    world.set_eligibility("n1", DRAINING, deadline_ms=5_000)
    before = world.state.nodes["n1"]

    reply = world.set_eligibility("n1", DRAINING, deadline_ms=5_000)
    assert reply == NodeUpdated("n1", running=0)
    assert world.state.nodes["n1"] == before
    assert not world.effects


def test_set_labels_is_idempotent() -> None:
    world = SchedulerWorld(["n1"])
    world.set_labels("n1", ("zone", "a"))
    reply = world.set_labels("n1", ("zone", "a"), remove=("gpu",))
    assert reply == NodeUpdated("n1", running=0)
    assert not world.effects


def test_new_drain_deadline_replaces_previous() -> None:
    world = SchedulerWorld(["n1"])
    world.set_eligibility("n1", DRAINING, deadline_ms=5_000)
    world.set_eligibility("n1", DRAINING, deadline_ms=9_000)
    assert world.state.nodes["n1"].drain_deadline_ms == 9_000
    world.set_eligibility("n1", CORDONED, deadline_ms=9_000)
    assert world.state.nodes["n1"].drain_deadline_ms == 0


def test_commands_for_unknown_node_are_rejected() -> None:
    world = SchedulerWorld(["n1"])
    for command in (SetEligibility("n9", CORDONED), SetLabels("n9", (("a", "b"),)), DeleteNode("n9")):
        assert world.expect_rejection(command) == "node_not_found"


def test_eligibility_and_labels_survive_restarts_and_losses() -> None:
    world = SchedulerWorld(["n1"])
    world.set_eligibility("n1", DRAINING, deadline_ms=5_000)
    world.set_labels("n1", ("zone", "a"))
    world.register("n1", incarnation=2)
    world.lose_node("n1")
    world.register("n1", incarnation=3)

    node = world.state.nodes["n1"]
    assert node.eligibility == DRAINING
    assert node.drain_deadline_ms == 5_000
    assert node.all_labels == (("zone", "a"),)


def test_operator_labels_override_node_labels() -> None:
    def labels() -> dict[str, str]:
        return dict(world.state.nodes["n1"].all_labels)

    world = SchedulerWorld()
    world.register("n1", labels=(("disk", "ssd"), ("zone", "a")))
    world.set_labels("n1", ("zone", "b"), ("gpu", ""))
    assert labels() == {"disk": "ssd", "gpu": "", "zone": "b"}

    world.set_labels("n1", remove=("zone", "disk"))
    assert labels() == {"disk": "ssd", "gpu": "", "zone": "a"}

    world.register("n1", labels=(("zone", "c"),))
    assert labels() == {"gpu": "", "zone": "c"}


@pytest.mark.parametrize(
    ("labels", "remove"),
    [
        pytest.param((("", "x"),), (), id="empty key"),
        pytest.param((("a", "x" * 257),), (), id="value too long"),
        pytest.param((("a" * 257, "x"),), (), id="key too long"),
        pytest.param((("a", "x"), ("a", "y")), (), id="duplicate key"),
        pytest.param((("a", "x"),), ("a",), id="set and removed"),
        pytest.param(tuple((str(number), "") for number in range(65)), (), id="too many"),
    ],
)
def test_invalid_labels_are_rejected(labels: tuple[tuple[str, str], ...], remove: tuple[str, ...]) -> None:
    assert SchedulerWorld(["n1"]).expect_rejection(SetLabels("n1", labels, remove)) == "invalid_request"


def test_removed_node_cannot_be_made_ready() -> None:
    world = SchedulerWorld(["n1"])
    batch = Batch(Header(world.now_ms, random_u64=0), (SetEligibility("n1", READY),))
    world.set_eligibility("n1", DRAINING)
    # Remove n1, which is the first member and has store id 1. Its node record remains until its lease expires.
    world.state.members = world.state.members[1:]
    world.state.removed_stores |= {1}

    reply = world.machine.apply(world.state.applied_index + 1, batch).replies[0]
    assert isinstance(reply, Rejection)
    assert reply.code == "store_removed"


def worker(name: str, store_id: int, incarnation: int = 1) -> RegisterNode:
    return RegisterNode(
        name, store_id, incarnation, NodeRole.WORKER, slots=1, labels=(), kinds=("noop",), address=""
    )


def test_deleting_lost_worker_frees_its_name_and_blob_locations() -> None:
    world = SchedulerWorld(["n1"])
    world.propose(worker("w7", store_id=77))
    world.propose(RecordBlob(BlobRef("ab" * 32, size_bytes=7), ("n1", "w7")))
    assert world.expect_rejection(DeleteNode("w7")) == "rejected"  # still up

    world.lose_node("w7")
    reply = world.propose(DeleteNode("w7"))
    assert reply == NodeDeleted("w7")
    assert "w7" not in world.state.nodes

    record = world.state.blob("ab" * 32)
    assert record is not None
    assert record.locations == ("n1",)

    # A node with another data directory can use the name now.
    world.propose(worker("w7", store_id=78))
    assert world.state.nodes["w7"].store_id == 78


def test_lost_member_cannot_be_deleted() -> None:
    world = SchedulerWorld(["n1"])
    world.lose_node("n1")
    assert world.expect_rejection(DeleteNode("n1")) == "rejected"


def test_drained_attempt_may_still_succeed() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.stop(task_id, StopReason.DRAINED)
    world.vacate(task_id, AttemptOutcome.SUCCEEDED)
    assert world.task(task_id).state is TaskState.SUCCEEDED


@pytest.mark.parametrize(
    "outcome", [outcome for outcome in AttemptOutcome if outcome is not AttemptOutcome.SUCCEEDED]
)
def test_drained_attempt_is_not_charged(
    outcome: AttemptOutcome,
) -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    reply = world.stop(task_id, StopReason.DRAINED)
    assert reply == Marked(task_id)
    world.vacate(task_id, outcome)

    task = world.task(task_id)
    assert task.state is TaskState.PENDING
    assert task.failures == 0
    assert task.crashes == 0
    assert task.uncharged_attempts == 0
    assert task.not_before_ms <= world.now_ms
    assert code_of(task.attempts[-1].reason) == ReasonCode.NODE_DRAINED


@pytest.mark.parametrize(
    ("reason", "state"),
    [
        pytest.param(StopReason.CANCELLED, TaskState.CANCELLED, id="cancel"),
        pytest.param(StopReason.TIMED_OUT, TaskState.FAILED, id="timeout"),
    ],
)
def test_cancel_and_timeout_take_precedence_over_drain(reason: StopReason, state: TaskState) -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)

    world.stop(task_id, StopReason.DRAINED)
    world.stop(task_id, reason)
    world.stop(task_id, StopReason.DRAINED)
    assert world.attempt(task_id).stopping is reason

    world.vacate(task_id, AttemptOutcome.CANCELLED)
    assert world.task(task_id).state is state
