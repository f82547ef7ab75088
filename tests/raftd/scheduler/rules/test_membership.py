"""Tests for membership changes: names, stores and addresses are unique, and removed stores cannot rejoin.

A member belongs to the Raft configuration; a node has registered to run tasks; a store is a data directory.
Every cluster starts with the voters n1 to n5, but only those passed to ``MembershipWorld`` are registered as nodes.
By default nK has store id K and the address 127.0.0.1:700K. ``learner()`` and ``voter()`` refer to the newcomer n6.
"""

import pytest
from msgspec.structs import replace

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.rules.blob_records import find_blob
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import MembershipChange, MembershipChangeKind, RecordBlob
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, NodeRole, TaskState
from raftd.scheduler.state.replies import (
    Lost,
    MembersChanged,
    NodeChange,
    NodeChanged,
    Recorded,
    Registered,
    Rejection,
)
from raftd.scheduler.validation.membership import validate_changes
from raftd.spec.records import BlobRef
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.world import BOOTSTRAP, SchedulerWorld, registration

ADD_VOTER, ADD_LEARNER, REMOVE = MembershipChangeKind
BLOB = BlobRef("ab" * 32, size_bytes=7)
INITIAL_VOTERS = frozenset(member.store_id for member in BOOTSTRAP.members)


def learner(
    store_id: int = 6,
    name: str = "n6",
    address: str = "127.0.0.1:7006",
    *,
    promote: bool = False,
    replaces: int = 0,
) -> MembershipChange:
    return MembershipChange(ADD_LEARNER, store_id, name, address, promote, replaces)


def voter(store_id: int = 6) -> MembershipChange:
    return MembershipChange(ADD_VOTER, store_id)


def removal(store_id: int) -> MembershipChange:
    return MembershipChange(REMOVE, store_id)


class MembershipWorld:
    """A world that applies membership changes as the Raft core would."""

    def __init__(self, *nodes: str) -> None:
        self.world = SchedulerWorld(list(nodes))

    def change(
        self,
        *changes: MembershipChange,
        voters: frozenset[int] = INITIAL_VOTERS,
        learners: frozenset[int] = frozenset(),
        outgoing: frozenset[int] = frozenset(),
    ) -> MembersChanged:
        """Apply a change that results in this configuration, and check that a restored replica agrees."""
        machine = self.world.machine
        before = self.world.state.freeze()
        result = machine.apply_conf_change(machine.applied_index + 1, changes, voters, learners, outgoing)
        invariants.check(machine.state)

        replica = StateMachine(decode_snapshot(encode_snapshot(before)))
        assert replica.apply_conf_change(machine.applied_index, changes, voters, learners, outgoing) == result
        assert invariants.state_hash(replica.state) == invariants.state_hash(machine.state)
        (changed,) = [effect for effect in result.effects if isinstance(effect, MembersChanged)]
        assert changed.members == machine.state.members
        return changed

    @property
    def status(self) -> dict[str, MemberStatus]:
        return {member.name: member.status for member in self.world.state.members}


def record_blob(world: SchedulerWorld, names: tuple[str, ...]) -> None:
    assert isinstance(world.propose(RecordBlob(BLOB, names)), Recorded)


def locations(world: SchedulerWorld) -> tuple[str, ...]:
    blob = find_blob(world.state, BLOB.digest)
    assert blob is not None
    return blob.locations


def role(world: SchedulerWorld, name: str) -> NodeRole:
    return world.state.nodes[name].role


def rejection_code(cluster: MembershipWorld, *changes: MembershipChange) -> str:
    rejection = validate_changes(cluster.world.state, changes)
    assert rejection is not None
    return rejection.code


def test_bootstrap_members_are_voters() -> None:
    cluster = MembershipWorld()
    assert cluster.status == dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), MemberStatus.VOTER)


def test_learner_is_added_and_promoted() -> None:
    cluster = MembershipWorld()
    cluster.change(learner(promote=True), learners=frozenset({6}))
    member = cluster.world.state.members[-1]
    assert member == MemberRecord(
        "n6", store_id=6, address="127.0.0.1:7006", status=MemberStatus.LEARNER, promote=True
    )
    assert not member.voter

    cluster.change(voter(), voters=INITIAL_VOTERS | {6})
    assert cluster.world.state.members[-1] == MemberRecord(
        "n6", store_id=6, address="127.0.0.1:7006", status=MemberStatus.VOTER
    )


def test_replaced_voter_is_removed_after_joint_configuration() -> None:
    cluster = MembershipWorld()
    cluster.change(learner(replaces=2), learners=frozenset({6}))

    # Enter the joint configuration, in which the outgoing voters still count.
    after = INITIAL_VOTERS - {2} | {6}
    changed = cluster.change(voter(), removal(store_id=2), voters=after, outgoing=INITIAL_VOTERS)
    assert not changed.removed
    assert cluster.status["n2"] is MemberStatus.LEAVING
    # It still votes in the previous configuration.
    assert cluster.world.state.members[1].voter

    # An empty change leaves the joint configuration.
    changed = cluster.change(voters=after)
    assert [member.name for member in changed.removed] == ["n2"]
    assert "n2" not in cluster.status
    assert cluster.world.state.removed_stores == {2}
    assert (
        rejection_code(cluster, learner(store_id=2, name="n2", address="127.0.0.1:7002")) == "store_removed"
    )


def test_demoted_voter_becomes_learner() -> None:
    cluster = MembershipWorld()
    cluster.change(
        MembershipChange(ADD_LEARNER, store_id=3), voters=INITIAL_VOTERS - {3}, learners=frozenset({3})
    )
    assert cluster.status["n3"] is MemberStatus.LEARNER
    assert not cluster.world.state.removed_stores


def test_attempts_on_removed_node_run_until_lease_expires() -> None:
    cluster = MembershipWorld("n1", "n2")
    world = cluster.world
    task_id = world.submit()
    world.occupy(task_id, "n2")

    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2})
    assert world.state.tasks[task_id].state is TaskState.RUNNING
    assert world.state.nodes["n2"].eligibility is Eligibility.DRAINING
    assert world.expect_rejection(registration("n2", incarnation=2)) == "store_removed"

    reply = world.lose_node("n2")
    assert reply == Lost("n2", attempts=1)
    assert world.state.tasks[task_id].attempts[-1].outcome is AttemptOutcome.LOST
    assert "n2" not in world.state.nodes


def test_removing_lost_node_deletes_its_record_immediately() -> None:
    cluster = MembershipWorld("n1", "n2")
    cluster.world.lose_node("n2")
    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2})
    assert "n2" not in cluster.world.state.nodes


def test_name_is_reusable_after_node_record_is_deleted() -> None:
    cluster = MembershipWorld("n1", "n2")
    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2})
    newcomer = learner(store_id=7, name="n2", address="127.0.0.1:7002")

    # The removed member's node record holds the name until the node is lost.
    rejection = validate_changes(cluster.world.state, (newcomer,))
    assert rejection is not None
    assert rejection.code == "name_taken"
    assert rejection.retryable

    cluster.world.lose_node("n2")
    assert validate_changes(cluster.world.state, (newcomer,)) is None
    cluster.change(newcomer, voters=INITIAL_VOTERS - {2}, learners=frozenset({7}))
    registered = cluster.world.propose(replace(registration("n2"), store_id=7))
    assert isinstance(registered, Registered)


def test_removed_member_is_dropped_from_blob_locations() -> None:
    cluster = MembershipWorld("n1", "n2")
    world = cluster.world
    record_blob(world, ("n1", "n2"))
    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2})
    assert locations(world) == ("n1",)

    record_blob(world, ("n1", "n2"))
    assert locations(world) == ("n1",), "a late RecordBlob must not restore the location"


def test_removed_unregistered_member_is_dropped_from_blob_locations() -> None:
    cluster = MembershipWorld("n1")
    record_blob(cluster.world, ("n1", "n2"))
    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2})
    assert locations(cluster.world) == ("n1",)


def test_node_role_follows_membership() -> None:
    cluster = MembershipWorld()
    world = cluster.world
    world.propose(replace(registration("n6"), role=NodeRole.VOTER))
    # A non-member's role is not checked.
    assert role(world, "n6") is NodeRole.VOTER

    cluster.change(learner(promote=True), learners=frozenset({6}))
    assert role(world, "n6") is NodeRole.LEARNER
    world.propose(replace(registration("n6", incarnation=2), role=NodeRole.VOTER))
    assert role(world, "n6") is NodeRole.LEARNER

    cluster.change(voter(), voters=INITIAL_VOTERS | {6})
    assert role(world, "n6") is NodeRole.VOTER
    cluster.change(removal(store_id=6))
    assert role(world, "n6") is NodeRole.WORKER


def test_node_of_removed_store_is_drained_under_any_name() -> None:
    """The worker n9 uses the data directory of the member n6. When that member is removed, n9 must be drained."""
    cluster = MembershipWorld()
    world = cluster.world
    world.propose(replace(registration("n9"), store_id=6))
    cluster.change(learner(), learners=frozenset({6}))
    cluster.change(removal(store_id=6))
    assert not world.free()

    world.lose_node("n9")
    assert not world.state.nodes


def test_member_takes_over_name_once_worker_is_lost() -> None:
    """A worker on store 99 is already called n6 when store 6 joins under that name."""
    cluster = MembershipWorld()
    world = cluster.world
    world.propose(replace(registration("n6"), store_id=99))
    record_blob(world, ("n6",))
    cluster.change(learner(), learners=frozenset({6}))

    rejection = world.propose(registration("n6"))
    assert isinstance(rejection, Rejection)
    assert rejection.code == "name_taken"
    assert rejection.retryable

    world.lose_node("n6")
    assert isinstance(world.propose(registration("n6")), Registered)
    assert world.state.nodes["n6"].store_id == 6
    assert locations(world) == ()  # the blob was on the worker's store
    assert world.expect_rejection(replace(registration("n6", incarnation=2), store_id=99)) == "wrong_identity"


def test_store_registers_under_new_name_once_old_node_is_lost() -> None:
    """Store 6 runs as the worker n9, and then joins as the member n6."""
    cluster = MembershipWorld()
    world = cluster.world
    world.propose(replace(registration("n9"), store_id=6))
    cluster.change(learner(), learners=frozenset({6}))
    assert world.expect_rejection(registration("n6")) == "wrong_identity"

    world.lose_node("n9")
    assert isinstance(world.propose(registration("n6")), Registered)
    assert list(world.state.nodes) == ["n6"]


def test_removing_voter_clears_pending_replacement() -> None:
    cluster = MembershipWorld()
    cluster.change(learner(promote=True, replaces=2), learners=frozenset({6}))
    cluster.change(removal(store_id=2), voters=INITIAL_VOTERS - {2}, learners=frozenset({6}))
    newcomer = cluster.world.state.members[-1]
    assert newcomer.promote
    assert newcomer.replaces == 0


@pytest.mark.parametrize(
    ("change", "code"),
    [
        pytest.param(learner(name="n1"), "name_taken", id="name in use"),
        pytest.param(learner(address="127.0.0.1:7001"), "name_taken", id="address in use"),
        pytest.param(learner(name=""), "invalid_request", id="empty name"),
        pytest.param(learner(name="x" * 65), "invalid_request", id="name too long"),
        pytest.param(learner(address=""), "invalid_request", id="empty address"),
        pytest.param(learner(replaces=99), "node_not_found", id="replaces unknown store"),
        pytest.param(removal(store_id=99), "node_not_found", id="removes unknown store"),
        pytest.param(learner(store_id=0), "invalid_request", id="store id 0"),
        pytest.param(learner(store_id=1 << 64), "invalid_request", id="store id too large"),
        pytest.param(learner(replaces=6), "node_not_found", id="newcomer replaces itself"),
        pytest.param(
            learner(store_id=2, name="n7", address="127.0.0.1:7007"),
            "name_taken",
            id="member with other name",
        ),
        pytest.param(
            learner(store_id=2, name="n2", address="127.0.0.1:7007"),
            "name_taken",
            id="member with other address",
        ),
        pytest.param(
            learner(store_id=2, name="n2", address="127.0.0.1:7002", replaces=2),
            "invalid_change",
            id="member replaces itself",
        ),
    ],
)
def test_invalid_changes_are_not_proposed(change: MembershipChange, code: str) -> None:
    assert rejection_code(MembershipWorld(), change) == code


def test_member_owns_configured_and_registered_address() -> None:
    cluster = MembershipWorld()
    cluster.world.propose(replace(registration("n1"), address="10.0.0.1:1"))
    for address in ("127.0.0.1:7001", "10.0.0.1:1"):
        assert rejection_code(cluster, learner(address=address)) == "name_taken"
        # The owner itself may use either address in a change.
        demotion = MembershipChange(ADD_LEARNER, store_id=1, name="n1", address=address)
        assert validate_changes(cluster.world.state, (demotion,)) is None


def test_store_cannot_be_added_under_different_name() -> None:
    cluster = MembershipWorld()
    cluster.world.propose(replace(registration("n9"), store_id=6))
    assert rejection_code(cluster, learner()) == "name_taken"
    assert validate_changes(cluster.world.state, (learner(name="n9"),)) is None
    cluster.world.lose_node("n9")
    assert validate_changes(cluster.world.state, (learner(),)) is None


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        pytest.param([], "invalid_change", id="empty"),
        pytest.param([removal(store_id=2), removal(store_id=2)], "invalid_change", id="same store"),
        pytest.param(
            [learner(name="n6"), learner(store_id=7, name="n6", address="127.0.0.1:7007")],
            "name_taken",
            id="same name",
        ),
        pytest.param(
            [learner(address="127.0.0.1:7006"), learner(store_id=7, name="n7", address="127.0.0.1:7006")],
            "name_taken",
            id="same address",
        ),
    ],
)
def test_empty_and_conflicting_changes_are_rejected(changes: list[MembershipChange], code: str) -> None:
    assert rejection_code(MembershipWorld(), *changes) == code


def test_member_cannot_have_two_replacements() -> None:
    cluster = MembershipWorld()
    other = learner(store_id=7, name="n7", address="127.0.0.1:7007", replaces=2)
    assert rejection_code(cluster, learner(replaces=2), other) == "invalid_change"
    cluster.change(learner(replaces=2), learners=frozenset({6}))
    assert rejection_code(cluster, other) == "invalid_change"


def test_last_voter_cannot_be_removed() -> None:
    cluster = MembershipWorld()
    cluster.change(*(removal(store) for store in (2, 3, 4, 5)), voters=frozenset({1}), learners=frozenset())
    assert rejection_code(cluster, removal(store_id=1)) == "invalid_change"
    assert rejection_code(cluster, MembershipChange(ADD_LEARNER, store_id=1)) == "invalid_change"


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("is_joint", [False, True])
def test_removal_records_principal(is_lost: bool, is_joint: bool) -> None:
    """A joint change takes two entries: the first names the principal, and the empty second one removes the member."""
    cluster = MembershipWorld("n1", "n2", "n3")
    if is_lost:
        cluster.world.lose_node("n3")
    machine = cluster.world.machine
    remaining = INITIAL_VOTERS - {3}
    changes: tuple[MembershipChange, ...] = (MembershipChange(REMOVE, store_id=3, by="anna"),)
    if is_joint:
        cluster.change(*changes, voters=remaining, outgoing=INITIAL_VOTERS)
        changes = ()

    learners = outgoing = frozenset[int]()
    result = machine.apply_conf_change(machine.applied_index + 1, changes, remaining, learners, outgoing)
    (removed,) = [effect for effect in result.effects if isinstance(effect, NodeChanged)]
    assert removed.node.name == "n3"
    assert removed.change == NodeChange.REMOVED
    assert removed.by == "anna"
