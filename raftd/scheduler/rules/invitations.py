"""Invitations: expiring, revocable credentials for users and workers."""

from __future__ import annotations

from msgspec.structs import replace

from raftd.scheduler.rules.cancellation import finish_pending
from raftd.scheduler.rules.guards import MAX_NAME_CHARS
from raftd.scheduler.rules.nodes import revoke_worker
from raftd.scheduler.state.commands import Invite, RevokeInvitation
from raftd.scheduler.state.model import SUBMITTING_ROLES, Invitation, Revocation, TaskState
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import (
    Affected,
    ClusterChange,
    InvitationRevoked,
    NodeUpdated,
    Rejection,
    Reply,
)
from raftd.spec.limits import MAX_DURATION_MS
from raftd.spec.reasons import Reason, ReasonCode

MAX_INVITATIONS = 1_000


def current_invitations(state: State, now_ms: int) -> tuple[Invitation, ...]:
    """Return the invitations that are valid or still in use by a worker, oldest first."""
    used_ids = {node.invitation for node in state.nodes.values() if not node.is_locked_out}
    return tuple(inv for inv in state.invitations if inv.is_valid(now_ms) or inv.id in used_ids)


def invite(ctx: ApplyContext, command: Invite) -> Reply:
    """Add an invitation, and prune those that are neither valid nor in use."""
    current = current_invitations(ctx.state, ctx.now_ms)
    if any(inv.name == command.name and inv.is_valid(ctx.now_ms) for inv in current):
        return Rejection(
            "name_taken",
            f"invitation {command.name!r} already exists",
            f"another name, or first: raftctl cluster revoke {command.name}",
        )
    if len(current) >= MAX_INVITATIONS:
        return Rejection(
            "rejected", f"too many invitations (limit: {MAX_INVITATIONS})", "raftctl cluster revoke NAME"
        )
    if Invitation.derive_id(command.token_digest) in [inv.id for inv in current]:
        return Rejection("name_taken", "another invitation has the same token", "run the command again")
    expiry_ms = ctx.now_ms + min(command.duration_ms, MAX_DURATION_MS) if command.duration_ms else 0
    invitation = Invitation(command.name, command.role, command.token_digest, expiry_ms)
    ctx.state.invitations = (*current, invitation)
    if invitation.role in SUBMITTING_ROLES:
        ctx.state.revoked_owners -= {invitation.name}
    ctx.cluster_changed(ClusterChange.INVITED, f"{invitation.name} as {invitation.role}")
    return Affected(1, None)


def revoke_invitation(ctx: ApplyContext, command: RevokeInvitation) -> Reply:
    """Revoke all invitations with a name (at most one is valid) and their workers, and cancel their schedules."""
    state = ctx.state
    ids = {inv.id for inv in current_invitations(state, ctx.now_ms) if inv.name == command.name}
    if not ids:
        return Rejection(
            "not_found",
            f"invitation {command.name[:MAX_NAME_CHARS]!r} not found",
            "raftctl cluster invitations",
        )
    ctx.cluster_changed(ClusterChange.INVITATION_REVOKED, command.name)
    if any(inv.id in ids and inv.role in SUBMITTING_ROLES for inv in state.invitations):
        state.revoked_owners |= {command.name}
        for task, _ in state.schedules():
            if task.spec.owner == command.name:
                reason = Reason.of(ReasonCode.INVITATION_REVOKED, name=command.name)
                finish_pending(ctx, task, TaskState.CANCELLED, reason)
    workers = [node for node in state.nodes.values() if node.invitation in ids and not node.is_locked_out]
    for node in workers:
        revoke_worker(ctx, node, Revocation.IMMEDIATE if command.now else Revocation.GRACEFUL)
    state.invitations = tuple(
        replace(inv, revoked=True) if inv.name == command.name else inv for inv in state.invitations
    )
    state.invitations = current_invitations(state, ctx.now_ms)
    return InvitationRevoked(tuple(NodeUpdated(node.name, len(node.occupants)) for node in workers))
