"""Tests for invitations, which are valid until they expire or are revoked.

An invitation has a unique name, a role and a unique token digest. A worker that must leave the cluster is rejected
with ``store_removed``. Registering with a higher incarnation means that the worker has restarted.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftd.scheduler.rules.invitations import MAX_INVITATIONS, current_invitations
from raftd.scheduler.state.commands import (
    DeleteNode,
    Invite,
    NodeLost,
    Occupy,
    RegisterNode,
    RevokeInvitation,
    SetEligibility,
)
from raftd.scheduler.state.model import Eligibility, Invitation, NodeRole, TaskState
from raftd.scheduler.state.replies import Affected, InvitationRevoked, NodeUpdated
from raftd.spec.limits import MAX_DURATION_MS
from tests.raftd.scheduler.world import SchedulerWorld, registration

DIGEST = b"digest"


def invitation_names(world: SchedulerWorld) -> list[str]:
    return [invitation.name for invitation in current_invitations(world.state, world.now_ms)]


def test_invitation_is_valid_until_revoked() -> None:
    world = SchedulerWorld()
    reply = world.propose(Invite("anna", "operator", DIGEST))
    assert reply == Affected(count=1, state=None)
    assert world.state.invitations == (Invitation("anna", "operator", DIGEST),)
    assert world.expect_rejection(Invite("anna", "viewer", b"other")) == "name_taken"
    assert world.expect_rejection(Invite("ben", "viewer", DIGEST)) == "name_taken"

    reply = world.propose(RevokeInvitation("anna"))
    assert reply == InvitationRevoked(workers=())
    assert invitation_names(world) == []
    assert world.expect_rejection(RevokeInvitation("anna")) == "not_found"
    world.propose(Invite("anna", "viewer", b"other"))
    assert invitation_names(world) == ["anna"]


def test_invitation_expires() -> None:
    world = SchedulerWorld()
    world.propose(Invite("pool", "worker", DIGEST, duration_ms=5_000))
    world.propose(Invite("ben", "viewer", b"other"))
    (first, _) = world.state.invitations
    assert len(current_invitations(world.state, first.expires_at_ms - 1)) == 2
    assert len(current_invitations(world.state, first.expires_at_ms)) == 1

    world.advance(5_000)
    assert invitation_names(world) == ["ben"]
    assert world.expect_rejection(RevokeInvitation("pool")) == "not_found"

    # Reusing the name deletes the expired record.
    world.propose(Invite("pool", "worker", DIGEST))
    assert [invitation.name for invitation in world.state.invitations] == ["ben", "pool"]


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Invite(name="", role="viewer", token_digest=b""), id="empty name"),
        pytest.param(Invite("x" * 65, "viewer", token_digest=b""), id="name too long"),
        pytest.param(
            Invite("anna", "viewer", token_digest=b"", duration_ms=MAX_DURATION_MS + 1),
            id="duration too long",
        ),
    ],
)
def test_invalid_invitation_is_rejected(command: Invite) -> None:
    assert SchedulerWorld().expect_rejection(command) == "invalid_request"


def test_number_of_invitations_is_limited() -> None:
    world = SchedulerWorld()
    world.state.invitations = tuple(
        Invitation(f"w{number}", "worker", DIGEST) for number in range(MAX_INVITATIONS)
    )
    assert world.expect_rejection(Invite("one-more", "worker", DIGEST)) == "rejected"


def worker(name: str, incarnation: int = 1, digest: bytes = DIGEST) -> RegisterNode:
    return replace(
        registration(name, incarnation, slots=2),
        role=NodeRole.WORKER,
        invitation=Invitation.derive_id(digest),
    )


def make_world_with_worker(duration_ms: int = 0) -> SchedulerWorld:
    """Return a cluster in which worker w7, invited as ``pool``, runs task 1."""
    world = SchedulerWorld()
    world.propose(Invite("pool", "worker", DIGEST, duration_ms))
    world.propose(worker("w7"))
    world.occupy(world.submit(), "w7")
    return world


def make_worker_unreachable(world: SchedulerWorld) -> None:
    """Expire w7's lease while task 1 keeps running on its own. ``lose_node`` expires both."""
    world.propose(NodeLost("w7", incarnation=1, kept=(world.attempt(1).token,)))


def test_expired_invitation_admits_only_existing_workers() -> None:
    world = make_world_with_worker(duration_ms=5_000)
    world.advance(5_000)
    assert world.expect_rejection(worker("w8")) == "store_removed"

    world.propose(worker("w7", incarnation=2))
    world.propose(Invite("anna", "viewer", b"anna"))  # deletes expired invitations, unless they have workers
    assert world.state.nodes["w7"].incarnation == 2
    assert invitation_names(world) == ["pool", "anna"]

    # The expired invitation can still be revoked, which deletes its lost worker.
    world.lose_node("w7")
    reply = world.propose(RevokeInvitation("pool"))
    assert reply == InvitationRevoked((NodeUpdated("w7", running=0),))
    assert "w7" not in world.state.nodes
    assert [invitation.name for invitation in world.state.invitations] == ["anna"]


def test_revoked_worker_finishes_its_tasks_but_gets_no_more() -> None:
    world = make_world_with_worker()
    reply = world.propose(RevokeInvitation("pool"))
    assert reply == InvitationRevoked((NodeUpdated("w7", running=1),))

    # A new invitation with the same name does not undo the revocation.
    world.propose(Invite("pool", "worker", b"new"))
    assert world.expect_rejection(Occupy(world.submit(), "w7", incarnation=1, slot=1))

    for command in (SetEligibility("w7", Eligibility.READY), worker("w8")):
        assert world.expect_rejection(command) == "store_removed"
    # After a restart, the worker must wait for its old leases to expire, whichever token it has.
    for digest in (DIGEST, b"new"):
        assert world.expect_rejection(worker("w7", incarnation=2, digest=digest)) == "unavailable"

    # The worker may reconnect to finish its task.
    make_worker_unreachable(world)
    world.propose(worker("w7"))
    assert not world.state.nodes["w7"].is_ready
    world.vacate(1)
    assert world.task(1).state is TaskState.SUCCEEDED

    # After that, only a new invitation readmits it.
    world.lose_node("w7")
    assert world.expect_rejection(worker("w7", incarnation=2)) == "store_removed"
    world.propose(worker("w7", incarnation=2, digest=b"new"))
    assert world.state.nodes["w7"].is_ready


@pytest.mark.parametrize(
    "commands",
    [
        pytest.param([RevokeInvitation("pool", now=True)], id="revoked immediately"),
        pytest.param(
            [RevokeInvitation("pool"), RevokeInvitation("pool", now=True)], id="revoked, then immediately"
        ),
        pytest.param([DeleteNode("w7", force=True), RevokeInvitation("pool")], id="force-deleted"),
    ],
)
def test_tasks_of_locked_out_worker_wait_for_lease_expiry(
    commands: list[RevokeInvitation | DeleteNode],
) -> None:
    world = make_world_with_worker()
    world.apply(*commands)
    make_worker_unreachable(world)
    for command in (worker("w7"), worker("w7", incarnation=2), SetEligibility("w7", Eligibility.READY)):
        assert world.expect_rejection(command) == "store_removed"
    assert world.task(1).state is TaskState.RUNNING

    world.lose_node("w7")
    assert world.task(1).state is TaskState.PENDING
    assert "w7" not in world.state.nodes
    assert world.state.invitations == ()


def test_force_deleted_store_cannot_rejoin() -> None:
    world = make_world_with_worker()
    world.propose(DeleteNode("w7", force=True))
    world.lose_node("w7")
    assert world.expect_rejection(worker("w7", incarnation=2)) == "store_removed"
    world.propose(worker("w8"))
    assert world.state.nodes["w8"].is_ready
