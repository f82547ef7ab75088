"""Tests for membership changes: names, stores and addresses are unique, and removed stores cannot rejoin."""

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
BLOB = BlobRef("ab" * 32, 7)
FOUNDERS = frozenset(member.store_id for member in BOOTSTRAP.members)


def learner(
    store_id: int = 6, name: str = "n6", address: str = "127.0.0.1:7006", **more: int
) -> MembershipChange:
    return MembershipChange(
        ADD_LEARNER, store_id, name, address, bool(more.get("promote")), more.get("replaces", 0)
    )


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
        voters: frozenset[int] = FOUNDERS,
        learners: frozenset[int] = frozenset(),
        outgoing: frozenset[int] = frozenset(),
    ) -> MembersChanged:
        machine = self.world.machine
        before = self.world.state.freeze()
        outcome = machine.apply_conf_change(machine.applied_index + 1, changes, voters, learners, outgoing)
        invariants.check(machine.state)
        again = StateMachine(decode_snapshot(encode_snapshot(before)))
        assert again.apply_conf_change(machine.applied_index, changes, voters, learners, outgoing) == outcome
        assert invariants.state_hash(again.state) == invariants.state_hash(machine.state)
        (told,) = [effect for effect in outcome.effects if isinstance(effect, MembersChanged)]
        assert told.members == machine.state.members
        return told

    @property
    def status(self) -> dict[str, MemberStatus]:
        return {member.name: member.status for member in self.world.state.members}


def record(world: SchedulerWorld, names: tuple[str, ...]) -> None:
    assert isinstance(world.do(RecordBlob(BLOB, names)), Recorded)


def locations(world: SchedulerWorld) -> tuple[str, ...]:
    found = find_blob(world.state, BLOB.digest)
    assert found is not None
    return found.locations


def role(world: SchedulerWorld, name: str) -> NodeRole:
    return world.state.nodes[name].role


def rejection_code(members: MembershipWorld, *changes: MembershipChange) -> str:
    refusal = validate_changes(members.world.state, changes)
    assert refusal is not None
    return refusal.code


def test_the_founders_are_the_first_members() -> None:
    members = MembershipWorld()
    assert members.status == dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), MemberStatus.VOTER)


def test_a_learner_is_added_and_promoted() -> None:
    members = MembershipWorld()
    members.change(learner(promote=True), learners=frozenset({6}))
    record = members.world.state.members[-1]
    assert record == MemberRecord("n6", 6, "127.0.0.1:7006", MemberStatus.LEARNER, promote=True)
    assert not record.voter
    members.change(voter(), voters=FOUNDERS | {6})
    assert members.world.state.members[-1] == MemberRecord("n6", 6, "127.0.0.1:7006", MemberStatus.VOTER)


def test_a_replaced_voter_is_removed_with_the_joint_configuration() -> None:
    members = MembershipWorld()
    members.change(learner(replaces=2), learners=frozenset({6}))
    after = FOUNDERS - {2} | {6}
    told = members.change(voter(), removal(2), voters=after, outgoing=FOUNDERS)
    assert not told.removed
    assert members.status["n2"] is MemberStatus.LEAVING
    assert members.world.state.members[1].voter, "it still votes in the previous configuration"
    told = members.change(voters=after)
    assert [member.name for member in told.removed] == ["n2"]
    assert "n2" not in members.status
    assert members.world.state.removed_stores == {2}
    assert rejection_code(members, learner(2, "n2", "127.0.0.1:7002")) == "store_removed"


def test_a_demoted_voter_stays_as_a_learner() -> None:
    members = MembershipWorld()
    members.change(MembershipChange(ADD_LEARNER, 3), voters=FOUNDERS - {3}, learners=frozenset({3}))
    assert members.status["n3"] is MemberStatus.LEARNER
    assert not members.world.state.removed_stores


def test_attempts_on_a_removed_node_end_with_its_lease() -> None:
    members = MembershipWorld("n1", "n2")
    world = members.world
    task = world.submit()
    world.occupy(task, "n2")
    members.change(removal(2), voters=FOUNDERS - {2})
    assert world.state.tasks[task].state is TaskState.RUNNING
    assert world.state.nodes["n2"].eligibility is Eligibility.DRAINING
    assert world.expect_rejection(registration("n2", incarnation=2)) == "store_removed"
    assert world.lose("n2") == Lost("n2", 1)
    assert world.state.tasks[task].attempts[-1].outcome is AttemptOutcome.LOST
    assert "n2" not in world.state.nodes


def test_the_record_of_a_removed_lost_node_is_deleted_at_once() -> None:
    members = MembershipWorld("n1", "n2")
    members.world.lose("n2")
    members.change(removal(2), voters=FOUNDERS - {2})
    assert "n2" not in members.world.state.nodes


def test_a_name_can_be_reused_after_the_record_of_its_node_is_deleted() -> None:
    members = MembershipWorld("n1", "n2")
    members.change(removal(2), voters=FOUNDERS - {2})
    newcomer = learner(7, "n2", "127.0.0.1:7002")
    refusal = validate_changes(members.world.state, (newcomer,))
    assert refusal is not None
    assert (refusal.code, refusal.retryable) == ("name_taken", True)
    members.world.lose("n2")
    assert validate_changes(members.world.state, (newcomer,)) is None
    members.change(newcomer, voters=FOUNDERS - {2}, learners=frozenset({7}))
    registered = members.world.do(replace(registration("n2"), store_id=7))
    assert isinstance(registered, Registered)


def test_a_new_node_with_a_reused_name_holds_no_blobs() -> None:
    members = MembershipWorld("n1", "n2")
    world = members.world
    record(world, ("n1", "n2"))
    members.change(removal(2), voters=FOUNDERS - {2})
    assert locations(world) == ("n1",)
    record(world, ("n1", "n2"))
    assert locations(world) == ("n1",), "a late record does not bring it back"


def test_a_removed_member_that_never_registered_holds_no_blobs() -> None:
    members = MembershipWorld("n1")
    record(members.world, ("n1", "n2"))
    members.change(removal(2), voters=FOUNDERS - {2})
    assert locations(members.world) == ("n1",)


def test_the_role_of_a_node_follows_its_membership() -> None:
    members = MembershipWorld()
    world = members.world
    world.do(replace(registration("n6"), role=NodeRole.VOTER))
    assert role(world, "n6") is NodeRole.VOTER, "the addresses of other nodes are not checked"
    members.change(learner(promote=True), learners=frozenset({6}))
    assert role(world, "n6") is NodeRole.LEARNER
    world.do(replace(registration("n6", incarnation=2), role=NodeRole.VOTER))
    assert role(world, "n6") is NodeRole.LEARNER
    members.change(voter(), voters=FOUNDERS | {6})
    assert role(world, "n6") is NodeRole.VOTER
    members.change(removal(6))
    assert role(world, "n6") is NodeRole.WORKER


def test_the_node_of_a_removed_store_is_drained_under_any_name() -> None:
    """The worker n9 uses the data directory of the member n6. When that member is removed, n9 must be drained."""
    members = MembershipWorld()
    world = members.world
    world.do(replace(registration("n9"), store_id=6))
    members.change(learner(), learners=frozenset({6}))
    members.change(removal(6))
    assert not world.free()
    world.lose("n9")
    assert not world.state.nodes


def test_a_member_can_take_its_name_from_a_lost_worker() -> None:
    """A worker already has the name n6 when the member n6 is added. The member can register when the worker is lost."""
    members = MembershipWorld()
    world = members.world
    world.do(replace(registration("n6"), store_id=99))
    record(world, ("n6",))
    members.change(learner(), learners=frozenset({6}))
    refusal = world.do(registration("n6"))
    assert isinstance(refusal, Rejection)
    assert (refusal.code, refusal.retryable) == ("name_taken", True)
    world.lose("n6")
    assert isinstance(world.do(registration("n6")), Registered)
    assert world.state.nodes["n6"].store_id == 6
    assert locations(world) == ()
    assert world.expect_rejection(replace(registration("n6", 2), store_id=99)) == "wrong_identity"


def test_a_member_can_register_its_store_after_the_node_with_its_old_name_is_lost() -> None:
    members = MembershipWorld()
    world = members.world
    world.do(replace(registration("n9"), store_id=6))
    members.change(learner(), learners=frozenset({6}))
    assert world.expect_rejection(registration("n6")) == "wrong_identity"
    world.lose("n9")
    assert isinstance(world.do(registration("n6")), Registered)
    assert list(world.state.nodes) == ["n6"]


def test_a_learner_replaces_no_voter_if_that_one_was_removed() -> None:
    members = MembershipWorld()
    members.change(learner(promote=True, replaces=2), learners=frozenset({6}))
    members.change(removal(2), voters=FOUNDERS - {2}, learners=frozenset({6}))
    newcomer = members.world.state.members[-1]
    assert (newcomer.promote, newcomer.replaces) == (True, 0)


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (learner(name="n1"), "name_taken"),
        (learner(address="127.0.0.1:7001"), "name_taken"),
        (learner(name=""), "invalid_request"),
        (learner(name="x" * 65), "invalid_request"),
        (learner(address=""), "invalid_request"),
        (learner(replaces=99), "node_not_found"),
        (removal(99), "node_not_found"),
        (learner(store_id=0), "invalid_request"),
        (learner(store_id=1 << 64), "invalid_request"),
        (learner(replaces=6), "node_not_found"),
        (learner(2, "n7", "127.0.0.1:7007"), "name_taken"),
        (learner(2, "n2", "127.0.0.1:7007"), "name_taken"),
        (learner(2, "n2", "127.0.0.1:7002", replaces=2), "invalid_change"),
    ],
)
def test_invalid_changes_are_not_proposed(change: MembershipChange, code: str) -> None:
    assert rejection_code(MembershipWorld(), change) == code


def test_the_registered_address_of_a_member_is_accepted_too() -> None:
    members = MembershipWorld()
    members.world.do(replace(registration("n1"), address="10.0.0.1:1"))
    for address in ("127.0.0.1:7001", "10.0.0.1:1"):
        assert rejection_code(members, learner(address=address)) == "name_taken"
        demotion = MembershipChange(ADD_LEARNER, 1, "n1", address)
        assert validate_changes(members.world.state, (demotion,)) is None


def test_a_store_cannot_be_added_with_another_name_than_its_node() -> None:
    members = MembershipWorld()
    members.world.do(replace(registration("n9"), store_id=6))
    assert rejection_code(members, learner()) == "name_taken"
    assert validate_changes(members.world.state, (learner(name="n9"),)) is None
    members.world.lose("n9")
    assert validate_changes(members.world.state, (learner(),)) is None


def test_changes_that_conflict_with_each_other_are_refused() -> None:
    members = MembershipWorld()
    assert rejection_code(members) == "invalid_change"
    assert rejection_code(members, removal(2), removal(2)) == "invalid_change"
    assert rejection_code(members, learner(), learner(7, "n6", "127.0.0.1:7007")) == "name_taken"
    assert rejection_code(members, learner(), learner(7, "n7")) == "name_taken"
    other = learner(7, "n7", "127.0.0.1:7007", replaces=2)
    assert rejection_code(members, learner(replaces=2), other) == "invalid_change"
    members.change(learner(replaces=2), learners=frozenset({6}))
    assert rejection_code(members, other) == "invalid_change"


def test_the_last_voter_cannot_be_removed() -> None:
    members = MembershipWorld()
    members.change(*(removal(store) for store in (2, 3, 4, 5)), voters=frozenset({1}), learners=frozenset())
    assert rejection_code(members, removal(1)) == "invalid_change"
    assert rejection_code(members, MembershipChange(ADD_LEARNER, 1)) == "invalid_change"


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("steps", [1, 2])
def test_the_removal_of_a_member_names_the_person(is_lost: bool, steps: int) -> None:
    """A replaced member leaves in two steps. Only the first entry contains the name."""
    members = MembershipWorld("n1", "n2", "n3")
    if is_lost:
        members.world.lose("n3")
    machine = members.world.machine
    left = FOUNDERS - {3}
    changes: tuple[MembershipChange, ...] = (MembershipChange(REMOVE, 3, by="anna"),)
    if steps == 2:
        members.change(*changes, voters=left, outgoing=FOUNDERS)
        changes = ()
    outcome = machine.apply_conf_change(
        machine.applied_index + 1, changes, left, frozenset[int](), frozenset[int]()
    )
    (removed,) = [effect for effect in outcome.effects if isinstance(effect, NodeChanged)]
    assert (removed.node.name, removed.change, removed.by) == ("n3", NodeChange.REMOVED, "anna")
