"""Tests for invitations, which are valid until they expire or are revoked."""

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


def names(world: SchedulerWorld) -> list[str]:
    return [one.name for one in current_invitations(world.state, world.now_ms)]


def test_an_invitation_is_valid_until_it_is_withdrawn() -> None:
    world = SchedulerWorld()
    assert world.do(Invite("anna", "operator", DIGEST)) == Affected(1, None)
    assert world.state.invitations == (Invitation("anna", "operator", DIGEST),)
    assert world.expect_rejection(Invite("anna", "viewer", b"other")) == "name_taken"
    assert world.expect_rejection(Invite("ben", "viewer", DIGEST)) == "name_taken"
    assert world.do(RevokeInvitation("anna")) == InvitationRevoked(())
    assert names(world) == []
    assert world.expect_rejection(RevokeInvitation("anna")) == "not_found"
    world.do(Invite("anna", "viewer", b"other"))
    assert names(world) == ["anna"]


def test_an_invitation_ends_by_itself() -> None:
    world = SchedulerWorld()
    world.do(Invite("farm", "worker", DIGEST, 5_000))
    world.do(Invite("ben", "viewer", b"other"))
    (first, _) = world.state.invitations
    assert [
        len(current_invitations(world.state, first.expires_at_ms - remaining_ms)) for remaining_ms in (1, 0)
    ] == [2, 1]
    world.later(5_000)
    assert names(world) == ["ben"]
    assert world.expect_rejection(RevokeInvitation("farm")) == "not_found"
    world.do(Invite("farm", "worker", DIGEST))
    assert [one.name for one in world.state.invitations] == ["ben", "farm"], (
        "the one that has ended is deleted"
    )


@pytest.mark.parametrize(
    "wrong",
    [
        Invite("", "viewer", b""),
        Invite("x" * 65, "viewer", b""),
        Invite("anna", "viewer", b"", MAX_DURATION_MS + 1),
    ],
)
def test_impossible_invitations_are_refused(wrong: Invite) -> None:
    assert SchedulerWorld().expect_rejection(wrong) == "invalid_request"


def test_the_number_of_invitations_is_limited() -> None:
    world = SchedulerWorld()
    world.state.invitations = tuple(
        Invitation(f"w{number}", "worker", DIGEST) for number in range(MAX_INVITATIONS)
    )
    assert world.expect_rejection(Invite("one-more", "worker", DIGEST)) == "rejected"


def worker(name: str, incarnation: int = 1, digest: bytes = DIGEST) -> RegisterNode:
    return replace(
        registration(name, incarnation, 2), role=NodeRole.WORKER, invitation=Invitation.derive_id(digest)
    )


def farm(duration_ms: int = 0) -> SchedulerWorld:
    """Return a cluster in which worker w7, invited as ``farm``, runs task 1."""
    world = SchedulerWorld()
    world.do(Invite("farm", "worker", DIGEST, duration_ms))
    world.do(worker("w7"))
    world.occupy(world.submit(), "w7")
    return world


def test_an_expired_invitation_keeps_its_workers_and_is_deleted_after_the_last_one() -> None:
    world = farm(5_000)
    world.later(5_000)
    assert world.expect_rejection(worker("w8")) == "store_removed"
    world.do(worker("w7", 2))
    world.do(Invite("anna", "viewer", b"anna"))
    assert world.state.nodes["w7"].incarnation == 2
    assert names(world) == ["farm", "anna"]
    world.lose("w7")
    assert world.do(RevokeInvitation("farm")) == InvitationRevoked((NodeUpdated("w7", 0),))
    assert "w7" not in world.state.nodes
    assert [one.name for one in world.state.invitations] == ["anna"]


def test_a_worker_of_a_withdrawn_invitation_only_finishes_its_tasks() -> None:
    world = farm()
    assert world.do(RevokeInvitation("farm")) == InvitationRevoked((NodeUpdated("w7", 1),))
    world.do(Invite("farm", "worker", b"new"))
    assert world.expect_rejection(Occupy(world.submit(), "w7", 1, 1))
    for command in (SetEligibility("w7", Eligibility.READY), worker("w8")):
        assert world.expect_rejection(command) == "store_removed"
    for digest in (DIGEST, b"new"):
        assert world.expect_rejection(worker("w7", 2, digest)) == "unavailable"
    world.do(NodeLost("w7", 1, (world.attempt(1).token,)))
    world.do(worker("w7"))
    assert not world.state.nodes["w7"].is_ready
    world.end(1)
    assert world.task(1).state is TaskState.SUCCEEDED
    world.lose("w7")
    assert world.expect_rejection(worker("w7", 2)) == "store_removed"
    world.do(worker("w7", 2, b"new"))
    assert world.state.nodes["w7"].is_ready


@pytest.mark.parametrize(
    "commands",
    [
        [RevokeInvitation("farm", now=True)],
        [RevokeInvitation("farm"), RevokeInvitation("farm", now=True)],
        [DeleteNode("w7", force=True), RevokeInvitation("farm")],
    ],
)
def test_the_tasks_of_a_worker_that_is_locked_out_wait_for_their_leases(
    commands: list[RevokeInvitation | DeleteNode],
) -> None:
    world = farm()
    world.apply(*commands)
    world.do(NodeLost("w7", 1, (world.attempt(1).token,)))
    for command in (worker("w7"), worker("w7", 2), SetEligibility("w7", Eligibility.READY)):
        assert world.expect_rejection(command) == "store_removed"
    assert world.task(1).state is TaskState.RUNNING
    world.lose("w7")
    assert world.task(1).state is TaskState.PENDING
    assert "w7" not in world.state.nodes
    assert world.state.invitations == ()


def test_a_store_that_was_removed_by_force_never_comes_back() -> None:
    world = farm()
    world.do(DeleteNode("w7", force=True))
    world.lose("w7")
    assert world.expect_rejection(worker("w7", 2)) == "store_removed"
    world.do(worker("w8"))
    assert world.state.nodes["w8"].is_ready
