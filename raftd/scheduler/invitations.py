"""Invitations: the tokens of persons and of workers, which can end and can be withdrawn."""

from __future__ import annotations

from raftd.scheduler.commands import Invite, Uninvite
from raftd.scheduler.model import MAX_DURATION_MS, Invitation
from raftd.scheduler.replies import Affected, ClusterChange, Refused, Reply
from raftd.scheduler.state import ApplyContext, State

MAX_INVITATIONS = 1_000
MAX_NAME_CHARS = 64


def current_invitations(state: State, now_ms: int) -> tuple[Invitation, ...]:
    """Return the invitations that have not ended, in the order in which they were made."""
    return tuple(one for one in state.invitations if not one.ends_ms or now_ms < one.ends_ms)


def invite(ctx: ApplyContext, command: Invite) -> Reply:
    """Add an invitation, and delete those that have ended."""
    current = current_invitations(ctx.state, ctx.now_ms)
    if not 0 < len(command.name) <= MAX_NAME_CHARS or command.duration_ms > MAX_DURATION_MS:
        return Refused("invalid_request", "the name or the duration of the invitation is too long")
    if any(one.name == command.name for one in current):
        return Refused(
            "name_taken",
            f"there is an invitation {command.name!r} already",
            f"another name, or first: raftctl cluster uninvite {command.name}",
        )
    if len(current) >= MAX_INVITATIONS:
        return Refused(
            "rejected",
            f"there are {MAX_INVITATIONS} invitations, which is the limit",
            "raftctl cluster uninvite NAME",
        )
    ends_ms = ctx.now_ms + command.duration_ms if command.duration_ms else 0
    new = Invitation(command.name, command.role, command.token_digest, ends_ms)
    ctx.state.invitations = (*current, new)
    ctx.cluster_changed(ClusterChange.INVITED, f"{new.name} as {new.role}")
    return Affected(1, None)


def uninvite(ctx: ApplyContext, command: Uninvite) -> Reply:
    """Withdraw an invitation."""
    current = current_invitations(ctx.state, ctx.now_ms)
    kept = tuple(one for one in current if one.name != command.name)
    if len(kept) == len(current):
        return Refused(
            "not_found",
            f"there is no invitation {command.name[:MAX_NAME_CHARS]!r}",
            "raftctl cluster invitations",
        )
    ctx.state.invitations = kept
    ctx.cluster_changed(ClusterChange.UNINVITED, command.name)
    return Affected(1, None)
