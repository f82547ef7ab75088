"""Membership changes: validation before the leader proposes them, and their effect on the state.

Only names, store ids and addresses are validated here. The Raft core decides which stores vote.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from raftd.scheduler.rules.blob_records import remove_holder
from raftd.scheduler.rules.nodes import MAX_NAME_CHARS, MAX_TEXT_CHARS, MAX_U64, drop_node
from raftd.scheduler.state.commands import (
    CountLackingOutput,
    MembershipChange,
    MembershipChangeKind,
    SetDeparting,
)
from raftd.scheduler.state.members import Genesis, MemberRecord, Standing
from raftd.scheduler.state.model import Eligibility, Health, NodeRole
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, MembersChanged, NodeChange, Rejection, Reply


def add_initial_members(ctx: ApplyContext, genesis: Genesis) -> None:
    """Initialize the member list from the genesis entry."""
    ctx.state.members = tuple(
        MemberRecord(
            member.name,
            member.store_id,
            member.address,
            Standing.VOTER if member.voter else Standing.LEARNER,
        )
        for member in genesis.members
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
            members.append(replace(member, standing=Standing.VOTER, promote=False, replaces=0))
        elif member.store_id in learners:
            members.append(replace(member, standing=Standing.LEARNER))
        elif member.store_id in outgoing:
            members.append(replace(member, standing=Standing.LEAVING, promote=False, replaces=0, by=actor))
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
        ctx.by = member.by if member.standing is Standing.LEAVING else actor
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
            Standing.LEARNER,
            change.promote,
            change.replaces,
            change.by if existing is None else existing.by,
        )
    return list(records.values())


def _retire_member(ctx: ApplyContext, member: MemberRecord) -> None:
    """Stop placing tasks on a removed member. Its attempts may continue until its lease expires."""
    remove_holder(ctx.state, member.name)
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


def set_departing(ctx: ApplyContext, command: SetDeparting) -> Reply:
    """Set or clear a member's decommissioning flag. Reply with 1 if the member exists, else 0."""
    state = ctx.state
    state.members = tuple(
        replace(member, departing=command.departing) if member.name == command.name else member
        for member in state.members
    )
    _clear_handoffs(state)
    return Affected(sum(member.name == command.name for member in state.members), None)


def count_lacking_output(ctx: ApplyContext, command: CountLackingOutput) -> Reply:
    """Record how many task outputs a member failed to hand off. Reply with 0 unless it is being decommissioned."""
    state, name = ctx.state, command.name
    if not any(member.name == name and member.departing for member in state.members):
        return Affected(0, None)
    count = command.count + max(state.lacking_output.get(name, 0) - command.count_before, 0)
    state.lacking_output[name] = min(max(count, 0), MAX_U64 // 2)  # headroom for later increments
    return Affected(1, None)


def _clear_handoffs(state: State) -> None:
    """Discard handoff results for members whose decommissioning was aborted or whose name has been reused."""
    for member in state.members:
        if not member.departing and member.standing is not Standing.LEAVING:
            state.lacking_output.pop(member.name, None)


def validate_changes(state: State, changes: Sequence[MembershipChange]) -> Rejection | None:
    """Validate the names, store ids and addresses in a membership change before it is proposed.

    Assumes that all earlier changes have been applied; the Raft core accepts no new one until then.
    """
    store_ids = {change.store_id for change in changes}
    if not changes or len(store_ids) < len(changes):
        return Rejection("invalid_change", "a membership change requires one or more distinct stores")
    rejections = (_validate_change(state, change) for change in changes)
    rejection = next((rejection for rejection in rejections if rejection is not None), None)
    if rejection is not None:
        return rejection
    is_voter = {member.store_id: member.voter for member in state.members}
    for change in changes:
        is_voter[change.store_id] = change.kind is MembershipChangeKind.ADD_VOTER
    if not any(is_voter.values()):
        return Rejection(
            "invalid_change", "no voter would be left", "to stop the whole cluster: raftctl cluster down"
        )
    return _validate_unique(state, changes)


def _validate_unique(state: State, changes: Sequence[MembershipChange]) -> Rejection | None:
    """Reject individually valid changes that share a name, an address or a replacement target."""
    added = [change for change in changes if state.member(change.store_id) is None]
    for field, values in (
        ("name", [change.name for change in added]),
        ("address", [change.address for change in added]),
    ):
        if len(set(values)) < len(values):
            return Rejection("name_taken", f"new members have the same {field}: {', '.join(values)}")
    replaced = [change.replaces for change in changes if change.replaces]
    if len(set(replaced)) < len(replaced):
        return Rejection("invalid_change", "two new members cannot replace the same member")
    return None


def _validate_change(state: State, change: MembershipChange) -> Rejection | None:
    member = state.member(change.store_id)
    if change.kind is MembershipChangeKind.REMOVE:
        if member is None:
            return Rejection("node_not_found", f"store {change.store_id:016x} is not a member")
        return None
    if change.store_id in state.removed_stores:
        return Rejection(
            "store_removed",
            f"store {change.store_id:016x} was removed and cannot rejoin",
            "add the node with a new data directory: raftctl node add",
        )
    rejection = _validate_join(state, change) if member is None else _validate_existing(state, change, member)
    return rejection or _validate_replacement(state, change)


def _validate_existing(state: State, change: MembershipChange, member: MemberRecord) -> Rejection | None:
    """Allow re-adding a member, to promote or demote it, only under the same name and address."""
    if change.name in ("", member.name) and change.address in ("", *_addresses(state, member)):
        return None
    return Rejection(
        "name_taken",
        f"store {member.store_id:016x} is already a member: {member.name} at {member.address}",
        "give each new node its own data directory",
    )


def _validate_join(state: State, change: MembershipChange) -> Rejection | None:
    if not 0 < change.store_id <= MAX_U64:
        return Rejection("invalid_request", "a member requires a store id")
    if not 0 < len(change.name) <= MAX_NAME_CHARS or not 0 < len(change.address) <= MAX_TEXT_CHARS:
        return Rejection(
            "invalid_request",
            f"a member requires a name (up to {MAX_NAME_CHARS} characters) and an address (up to {MAX_TEXT_CHARS})",
        )
    for member in state.members:
        if member.name == change.name:
            return Rejection("name_taken", f"member {change.name} already exists", "choose another name")
        if change.address in _addresses(state, member):
            return Rejection("name_taken", f"{member.name} already has the address {change.address}")
    for node in state.nodes.values():
        if node.health is Health.LOST or (node.name == change.name) == (node.store_id == change.store_id):
            continue
        if node.store_id == change.store_id:
            return Rejection(
                "name_taken",
                f"store {node.store_id:016x} runs as {node.name}, not as {change.name}",
                f"add it as {node.name}",
            )
        return Rejection(
            "name_taken",
            f"node name {change.name} is already in use by store {node.store_id:016x}",
            "choose another name, or wait for its lease to expire",
            retryable=True,
        )
    return None


def _validate_replacement(state: State, change: MembershipChange) -> Rejection | None:
    if not change.replaces:
        return None
    replaced = state.member(change.replaces)
    if replaced is None:
        return Rejection(
            "node_not_found",
            f"store {change.store_id:016x} cannot replace store {change.replaces:016x}, which is not a member",
        )
    if replaced.store_id == change.store_id:
        return Rejection("invalid_change", f"{replaced.name} cannot replace itself")
    for member in state.members:
        if member.replaces == change.replaces and member.store_id != change.store_id:
            return Rejection(
                "invalid_change",
                f"{replaced.name} is already being replaced by {member.name}",
                f"remove {member.name} first, or replace another node",
            )
    return None


def _addresses(state: State, member: MemberRecord) -> tuple[str, ...]:
    """Return the address the member was added with, and the one its node registered with, if any."""
    node = state.node_by_store(member.store_id)
    return (member.address,) if node is None or not node.address else (member.address, node.address)
