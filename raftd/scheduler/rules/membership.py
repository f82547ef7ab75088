"""The effect of membership changes on member and node records."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from raftd.scheduler.rules.blob_records import remove_location
from raftd.scheduler.rules.guards import MAX_U64
from raftd.scheduler.rules.nodes import drop_node
from raftd.scheduler.state.commands import (
    CountUnderReplicatedOutput,
    MembershipChange,
    MembershipChangeKind,
    SetDecommissioning,
)
from raftd.scheduler.state.members import Bootstrap, MemberRecord, MemberStatus
from raftd.scheduler.state.model import Eligibility, Health, NodeRole
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, MembersChanged, NodeChange, Reply


def add_initial_members(ctx: ApplyContext, bootstrap: Bootstrap) -> None:
    """Initialize the member list from the bootstrap entry."""
    ctx.state.members = tuple(
        MemberRecord(
            member.name,
            member.store_id,
            member.address,
            MemberStatus.VOTER if member.voter else MemberStatus.LEARNER,
        )
        for member in bootstrap.members
    )
    ctx.effects.append(MembersChanged(ctx.index, ctx.state.members))


def change_members(
    ctx: ApplyContext,
    changes: Sequence[MembershipChange],
    voters: frozenset[int],
    learners: frozenset[int],
    outgoing: frozenset[int],
) -> None:
    """Reconcile member and node records with a new Raft configuration."""
    state, actor = ctx.state, changes[0].by if changes else ""
    members: list[MemberRecord] = []
    removed: list[MemberRecord] = []
    for member in _apply_changes(state.members, changes):
        if member.store_id in voters:
            members.append(replace(member, status=MemberStatus.VOTER, promote=False, replaces=0))
        elif member.store_id in learners:
            members.append(replace(member, status=MemberStatus.LEARNER))
        elif member.store_id in outgoing:
            members.append(replace(member, status=MemberStatus.LEAVING, promote=False, replaces=0, by=actor))
        else:
            removed.append(member)
    store_ids = {member.store_id for member in members}
    # Clear ``replaces`` on learners whose target has just been removed.
    state.members = tuple(
        member if not member.replaces or member.replaces in store_ids else replace(member, replaces=0)
        for member in members
    )
    _clear_handoffs(state)
    state.removed_stores |= {member.store_id for member in removed}
    for member in removed:
        # A leaving member is removed by a later entry, which does not record who requested the change.
        ctx.by = member.by if member.status is MemberStatus.LEAVING else actor
        _retire_member(ctx, member)
    ctx.by = actor
    for member in state.members:
        _update_role(ctx, member)
    ctx.effects.append(MembersChanged(ctx.index, state.members, tuple(removed)))


def _apply_changes(
    members: Sequence[MemberRecord], changes: Sequence[MembershipChange]
) -> list[MemberRecord]:
    """Return the member records with the changes applied. Existing members keep their names and addresses."""
    records = {member.store_id: member for member in members}
    for change in changes:
        if change.kind is MembershipChangeKind.REMOVE:
            continue
        existing = records.get(change.store_id)
        records[change.store_id] = MemberRecord(
            change.name if existing is None else existing.name,
            change.store_id,
            change.address if existing is None else existing.address,
            MemberStatus.LEARNER,
            change.promote,
            change.replaces,
            change.by if existing is None else existing.by,
        )
    return list(records.values())


def _retire_member(ctx: ApplyContext, member: MemberRecord) -> None:
    """Stop placing tasks on a removed member. Its attempts may continue until its lease expires."""
    remove_location(ctx.state, member.name)
    node = ctx.state.node_by_store(member.store_id)
    if node is None:
        return
    if node.health is Health.LOST:
        drop_node(ctx, node)
        ctx.node_changed(NodeChange.REMOVED, node)
    else:
        ctx.change_node(
            NodeChange.REMOVED, replace(node, role=NodeRole.WORKER, eligibility=Eligibility.DRAINING)
        )


def _update_role(ctx: ApplyContext, member: MemberRecord) -> None:
    node = ctx.state.node_by_store(member.store_id)
    if node is not None and node.role is not member.role:
        ctx.change_node(NodeChange.UPDATED, replace(node, role=member.role))


def set_decommissioning(ctx: ApplyContext, command: SetDecommissioning) -> Reply:
    """Set or clear a member's decommissioning flag. Reply with 1 if the member exists, else 0."""
    state = ctx.state
    state.members = tuple(
        replace(member, decommissioning=command.decommissioning) if member.name == command.name else member
        for member in state.members
    )
    _clear_handoffs(state)
    return Affected(sum(member.name == command.name for member in state.members), None)


def count_under_replicated_output(ctx: ApplyContext, command: CountUnderReplicatedOutput) -> Reply:
    """Record how many task outputs a member failed to hand off. Reply with 0 unless it is being decommissioned."""
    state, name = ctx.state, command.name
    if not any(member.name == name and member.decommissioning for member in state.members):
        return Affected(0, None)
    count = command.count + max(state.under_replicated_output.get(name, 0) - command.count_before, 0)
    state.under_replicated_output[name] = min(max(count, 0), MAX_U64 // 2)  # headroom for later increments
    return Affected(1, None)


def _clear_handoffs(state: State) -> None:
    """Discard handoff results for members whose decommissioning was aborted or whose name has been reused."""
    for member in state.members:
        if not member.decommissioning and member.status is not MemberStatus.LEAVING:
            state.under_replicated_output.pop(member.name, None)
