"""Node lifecycle: registration, loss, removal, eligibility and labels.

A restarted node registers with a higher incarnation, which ends all attempts of the previous one. Operator-set
eligibility and labels survive restarts. Changing them never ends an attempt by itself; the planner stops the attempts
on a draining node later.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from raftd.scheduler.attach.messages import MAX_WAITING
from raftd.scheduler.rules.blob_records import remove_location
from raftd.scheduler.rules.guards import MAX_TEXT_CHARS, guard_registration
from raftd.scheduler.rules.occupy_vacate import finish_attempt
from raftd.scheduler.state.commands import (
    DeclareDead,
    DeleteNode,
    NodeLost,
    RegisterNode,
    SetEligibility,
    SetLabels,
    SetWaiting,
)
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, Health, Node, Revocation, TaskState
from raftd.scheduler.state.node_slots import NodeSlots
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import (
    Lost,
    NodeChange,
    NodeDeleted,
    NodeUpdated,
    Registered,
    Rejection,
    Reply,
    WaitingChanged,
)
from raftd.scheduler.state.rule_formats import Rule
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.limits import MAX_LABELS, MAX_TIME_MS
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.settings import Settings

OUT_OF_MEMORY_WINDOW_MS = 60_000
"""A node loss within this window after an out-of-memory report from its host is attributed to that event. The window
covers the default lease plus the time the host spends thrashing. A longer lease extends it."""

LOST_WORKER_TTL_MS = 3_600_000
"""How long a lost temporary worker stays listed. It may only be partitioned, and reconnect."""

MAX_KNOWN_KINDS = 1_024
"""Beyond this, kinds that no node offers are pruned. A worker could otherwise add new ones on every start."""


def register_node(ctx: ApplyContext, command: RegisterNode) -> Reply:
    """Register an executor, superseding any earlier incarnation and ending its attempts."""
    state = ctx.state
    rejection = (
        guard_registration(command) or _validate_identity(state, command) or _validate_worker(ctx, command)
    )
    if rejection is not None:
        return rejection
    for stale_node in _conflicting_nodes(state, command):
        drop_node(ctx, stale_node)
    kinds = tuple(sorted(set(command.kinds)))
    labels = tuple(sorted(dict(command.labels).items()))
    if len(state.kinds) > MAX_KNOWN_KINDS:
        state.kinds = dict.fromkeys(sorted({kind for node in state.nodes.values() for kind in node.kinds}))
    for kind in kinds:
        state.kinds.setdefault(kind)
    if command.out_of_memory:
        _record_out_of_memory(ctx, command.address)
    old, member = state.nodes.get(command.name), state.member(command.store_id)
    if old is not None and old.incarnation == command.incarnation:
        updated = replace(old, labels=labels, kinds=kinds, address=command.address, health=Health.UP)
        updated = replace(updated, expires_at_ms=command.expires_at_ms)
        if updated != old:
            ctx.change_node(NodeChange.UPDATED if old.health is Health.UP else NodeChange.UP, updated)
        return Registered(command.name, command.incarnation, repeated=True)
    # Include the slots that nested waits may add again, or their recorded times could overlap the old incarnation's.
    old_slot_count = 0
    if old is not None and state.follows(Rule.NEW_INCARNATION_INHERITS_SLOT_TIMES):
        old_slot_count = len(old.finished_at_ms)
    lifetime_ms = max(0, command.expires_at_ms - ctx.now_ms)
    node = Node(
        name=command.name,
        store_id=command.store_id,
        incarnation=command.incarnation,
        role=command.role if member is None else member.role,
        labels=labels,
        kinds=kinds,
        address=command.address,
        health=Health.UP,
        # Eligibility is set by operators and survives restarts.
        eligibility=_initial_eligibility(state) if old is None else old.eligibility,
        executing=(None,) * command.slots,
        operator_labels=() if old is None else old.operator_labels,
        drain_deadline_ms=0 if old is None else old.drain_deadline_ms,
        finished_at_ms=(ctx.now_ms,) * max(command.slots, old_slot_count),
        invitation=command.invitation,
        temporary=command.temporary and member is None,
        expires_at_ms=command.expires_at_ms,
        machine_id=command.machine_id,
        lifetime_ms=lifetime_ms if state.follows(Rule.NODE_RECORDS_ITS_LIFETIME) else 0,
    )
    ctx.change_node(NodeChange.UP, node)
    if old is not None:
        _finish_attempts(
            ctx, old, Reason.of(ReasonCode.NODE_RESTARTED, node=old.name), command.last_contact_ms
        )
    return Registered(command.name, command.incarnation)


def _initial_eligibility(state: State) -> Eligibility:
    return Eligibility.CORDONED if state.settings.cordon_new_nodes else Eligibility.READY


def node_lost(ctx: ApplyContext, command: NodeLost) -> Reply:
    """Requeue a node's attempts except ``command.kept``. The node is unreachable if any remain, and lost otherwise."""
    state = ctx.state
    node = _find_incarnation(state, command)
    if isinstance(node, Rejection):
        return node
    if command.stopped:
        return _handle_shutdown(ctx, node)
    kept = {task_id for task_id in node.occupants if state.tasks[task_id].attempts[-1].token in command.kept}
    down_at_ms = ctx.now_ms if node.health is Health.UP else node.down_at_ms
    slots = NodeSlots(
        replace(node, health=Health.UNREACHABLE if kept else Health.LOST, down_at_ms=down_at_ms)
    )
    slots.retain_only(kept, ctx.now_ms)
    updated = slots.to_record()
    if node.temporary and not kept:
        updated = replace(updated, evict_at_ms=ctx.now_ms + LOST_WORKER_TTL_MS)
    ctx.change_node(NodeChange.UNREACHABLE if kept else NodeChange.LOST, updated)
    reason = Reason.of(ReasonCode.NODE_LOST, node=node.name)
    finished_count = _finish_attempts(ctx, node, reason, command.last_contact_ms, kept)
    if not kept and (node.revocation or node.store_id in state.removed_stores):
        drop_node(ctx, updated)
        if node.revocation is Revocation.GRACEFUL:
            ctx.node_changed(NodeChange.REMOVED, updated)
    return Lost(node.name, finished_count)


def _handle_shutdown(ctx: ApplyContext, node: Node) -> Reply:
    """Handle a node's graceful shutdown. Keep its record only if it may rejoin."""
    slots = NodeSlots(replace(node, health=Health.LOST, stopped=True, down_at_ms=ctx.now_ms))
    slots.retain_only(set(), ctx.now_ms)
    updated = slots.to_record()
    ctx.change_node(NodeChange.STOPPED, updated)
    reason = Reason.of(ReasonCode.NODE_STOPPED, node=node.name)
    no_output = AttemptStats(stdout_bytes=0, stderr_bytes=0)
    for task_id in node.task_ids:
        finish_attempt(ctx, ctx.state.tasks[task_id], AttemptOutcome.NOT_STARTED, reason, stats=no_output)
    if node.temporary or node.revocation or node.store_id in ctx.state.removed_stores:
        revoke_worker(ctx, updated, Revocation.IMMEDIATE)
    return Lost(node.name, len(node.task_ids))


def declare_dead(ctx: ApplyContext, command: DeclareDead) -> Reply:
    """Mark an unreachable node as lost, ending all its attempts. Idempotent."""
    node = ctx.state.nodes.get(command.name)
    if node is None:
        return _not_found(ctx.state, command.name)
    if node.health is Health.UP:
        return Rejection(
            "rejected",
            f"the lease of node {node.name} has not expired",
            f"if the node is down, retry in {ctx.state.settings.lease_ms // 1000 + 1} s",
            retryable=True,
        )
    if node.health is Health.UNREACHABLE:
        node_lost(ctx, NodeLost(node.name, node.incarnation))
    return NodeUpdated(node.name, 0)


def drop_node(ctx: ApplyContext, node: Node) -> None:
    """Delete a lost node's record, freeing its name for reuse."""
    ctx.state.delete_node(node)
    remove_location(ctx.state, node.name)


def revoke_worker(ctx: ApplyContext, node: Node, revocation: Revocation) -> None:
    """Drain a worker and tell it to leave. Its attempts stay current, because they may still be running."""
    if node.health is Health.LOST:
        drop_node(ctx, node)
        ctx.node_changed(NodeChange.REMOVED, node)
    elif revocation > node.revocation:
        change = NodeChange.REMOVED if revocation is Revocation.IMMEDIATE else NodeChange.UPDATED
        ctx.change_node(change, replace(node, eligibility=Eligibility.DRAINING, revocation=revocation))


def set_eligibility(ctx: ApplyContext, command: SetEligibility) -> Reply:
    """Cordon, drain or uncordon a node. Idempotent."""
    node = ctx.state.nodes.get(command.name)
    if node is None:
        return _not_found(ctx.state, command.name)
    if ctx.state.is_removed(node):
        return Rejection(
            "store_removed", f"node {node.name} was removed; it is listed until its lease expires"
        )
    if node.revocation and command.eligibility is not Eligibility.DRAINING:
        return invitation_error(node.name)
    deadline_ms = 0
    if command.eligibility is Eligibility.DRAINING:
        deadline_ms = min(max(command.deadline_ms, 0), MAX_TIME_MS)
    return _update(ctx, node, replace(node, eligibility=command.eligibility, drain_deadline_ms=deadline_ms))


def set_labels(ctx: ApplyContext, command: SetLabels) -> Reply:
    """Set and remove a node's operator labels. Running tasks are unaffected."""
    node = ctx.state.nodes.get(command.name)
    if node is None:
        return _not_found(ctx.state, command.name)
    labels = {**dict(node.operator_labels), **dict(command.set)}
    for name in command.remove:
        labels.pop(name, None)
    if len(labels) > MAX_LABELS:
        return Rejection(
            "invalid_request", f"node {node.name} would have {len(labels)} labels (limit: {MAX_LABELS})"
        )
    return _update(ctx, node, replace(node, operator_labels=tuple(sorted(labels.items()))))


def set_waiting(ctx: ApplyContext, command: SetWaiting) -> Reply:
    """Record which of a node's attempts are blocked waiting for other tasks. Stale tokens are ignored."""
    state = ctx.state
    node = _find_incarnation(state, command)
    if isinstance(node, Rejection):
        return node
    waiting = [
        task_id for task_id in node.task_ids if state.tasks[task_id].attempts[-1].token in command.attempts
    ]
    ctx.node_slots(node).set_waiting(waiting[:MAX_WAITING])
    ctx.effects.append(WaitingChanged(ctx.index, node.name))
    return NodeUpdated(node.name, len(waiting))


def delete_node(ctx: ApplyContext, command: DeleteNode) -> Reply:
    """Delete a lost worker's record. It may register again as a new node, unless ``force`` bans its store."""
    node = ctx.state.nodes.get(command.name)
    if node is None:
        return _not_found(ctx.state, command.name)
    if ctx.state.member(node.store_id) is not None:
        hint = f"raftctl node remove {node.name}"
        return Rejection("rejected", f"node {node.name} is a member of the cluster", hint)
    if command.force:
        ctx.state.removed_stores |= {node.store_id}
    elif node.health is not Health.LOST:
        return Rejection(
            "rejected",
            f"node {node.name} is {node.health.name.lower()}",
            f"raftctl node declare-dead {node.name}"
            if node.health is Health.UNREACHABLE
            else "stop it and wait for its lease to expire",
            retryable=True,
        )
    revoke_worker(ctx, node, Revocation.IMMEDIATE)
    return NodeDeleted(node.name)


def _find_incarnation(state: State, command: NodeLost | SetWaiting) -> Node | Rejection:
    """Look up the command's node, rejecting a stale or lost incarnation."""
    node = state.nodes.get(command.name)
    if node is None:
        return _not_found(state, command.name)
    if node.incarnation != command.incarnation or node.health is Health.LOST:
        return Rejection(
            "incarnation_lost", f"incarnation {command.incarnation} of node {command.name!r} is not up"
        )
    return node


def _update(ctx: ApplyContext, old: Node, new: Node) -> NodeUpdated:
    if new != old:
        ctx.change_node(NodeChange.UPDATED, new)
    return NodeUpdated(new.name, len(new.occupants))


def _not_found(state: State, name: str) -> Rejection:
    names = ", ".join(sorted(state.nodes)) or "none yet"
    hint = f"a registered node: {names[:1000]}"
    return Rejection("node_not_found", f"node {name[:MAX_TEXT_CHARS]!r} not found", hint)


def _record_out_of_memory(ctx: ApplyContext, address: str) -> None:
    """Record an out-of-memory event for every node on the same host as ``address``.

    A node that the OOM killer has terminated cannot report the event itself.
    """
    host = _parse_host(address)
    for node in list(ctx.state.nodes.values()):
        if _parse_host(node.address) == host and node.health is Health.UP:
            ctx.state.put_node(replace(node, out_of_memory_at_ms=ctx.now_ms))


def _parse_host(address: str) -> str:
    return address.rpartition(":")[0]


def _finish_attempts(
    ctx: ApplyContext, node: Node, reason: Reason, seen_ms: int, exclude: Collection[int] = ()
) -> int:
    """End a node's running and prefetched attempts. Their slots must already have been freed.

    If the host recently ran out of memory, the running tasks are suspects (see ``occupy_vacate.settle``).

    Args:
        seen_ms: the last contact with the node, used as the attempts' end time; 0 if unknown.
        exclude: ids of tasks whose attempts continue.

    Returns:
        The number of attempts finished.
    """
    task_ids = [task_id for task_id in node.task_ids if task_id not in exclude]
    oom_at_ms = node.out_of_memory_at_ms
    window_ms = OUT_OF_MEMORY_WINDOW_MS
    if ctx.state.follows(Rule.LONG_LEASE_EXTENDS_OOM_WINDOW):
        window_ms += max(0, ctx.state.settings.lease_ms - Settings().lease_ms)
    recent_oom = oom_at_ms > 0 and ctx.now_ms - oom_at_ms < window_ms
    for task_id in task_ids:
        # Read each task inside the loop: ending one attempt can modify other tasks in its job.
        task = ctx.state.tasks[task_id]
        # The attempt may have been placed after the last contact.
        finished_ms = (
            min(max(seen_ms, task.attempts[-1].occupied_at_ms), ctx.now_ms) if seen_ms else ctx.now_ms
        )
        if recent_oom and task.state is TaskState.RUNNING:
            oom_reason = Reason.of(ReasonCode.NODE_OUT_OF_MEMORY, node=node.name)
            finish_attempt(ctx, task, AttemptOutcome.OUT_OF_MEMORY, oom_reason, times_ms=(0, finished_ms))
        else:
            finish_attempt(ctx, task, AttemptOutcome.LOST, reason, times_ms=(0, finished_ms))
    return len(task_ids)


def _validate_identity(state: State, command: RegisterNode) -> Rejection | None:
    if command.store_id in state.removed_stores:
        return Rejection(
            "store_removed",
            f"store {command.store_id:016x} was removed and cannot rejoin",
            "add the node with a new data directory: raftctl node add",
        )
    for member in state.members:
        if (member.name == command.name) != (member.store_id == command.store_id):
            return _identity_error(command, member.name, member.store_id)
    for other in _conflicting_nodes(state, command):
        rejection = _validate_takeover(state, command, other)
        if rejection is not None:
            return rejection
    old = state.nodes.get(command.name)
    if (
        old is not None
        and old.store_id == command.store_id
        and (
            command.incarnation < old.incarnation
            or (command.incarnation == old.incarnation and old.health is Health.LOST)
        )
    ):
        return Rejection(
            "incarnation_lost",
            f"incarnation {command.incarnation} of node {command.name!r} is stale (latest: "
            f"{old.incarnation}, {old.health.name.lower()})",
            "register again with a higher incarnation",
        )
    return None


def _validate_worker(ctx: ApplyContext, command: RegisterNode) -> Rejection | None:
    """Reject a worker whose invitation does not admit it, or whose revocation is still in progress."""
    old = ctx.state.node_by_store(command.store_id)
    if command.invitation and not ctx.state.admits(command.invitation, old, ctx.now_ms):
        return invitation_error(command.name)
    # A new incarnation would end the old one's attempts before their leases expire.
    if old is not None and old.revocation and (old.is_locked_out or old.incarnation != command.incarnation):
        return still_leaving_error(old)
    return None


def invitation_error(name: str) -> Rejection:
    """Return the rejection for a worker whose invitation has expired or was revoked."""
    return Rejection(
        "store_removed",
        f"worker {name} must leave the cluster: its invitation expired or was revoked",
        "ask an operator for a new join file: raftctl cluster invite NAME --role worker",
    )


def still_leaving_error(node: Node) -> Rejection:
    """Return the rejection for a revoked worker that restarted. It is retryable: the invitation may be new."""
    return Rejection("unavailable", f"{node.name} must wait for its old leases to expire", retryable=True)


def _conflicting_nodes(state: State, command: RegisterNode) -> tuple[Node, ...]:
    """Return the nodes that match the registration's name or store id, but not both."""
    if state.nodes.get(command.name) is state.node_by_store(command.store_id):
        return ()
    return tuple(
        node
        for node in state.nodes.values()
        if (node.name == command.name) != (node.store_id == command.store_id)
    )


def _validate_takeover(state: State, command: RegisterNode, holder: Node) -> Rejection | None:
    """Allow taking over another node's name or store id only if the claimant is a member and that node is lost."""
    is_member = state.member(command.store_id) is not None
    if is_member and holder.health is Health.LOST:
        return None
    if holder.store_id == command.store_id:
        return _identity_error(command, holder.name, holder.store_id)
    return Rejection(
        "name_taken",
        f"node name {command.name!r} belongs to store {holder.store_id:016x}, not {command.store_id:016x}",
        "wait for its lease to expire" if is_member else "give the new node another name",
        retryable=is_member,
    )


def _identity_error(command: RegisterNode, name: str, store_id: int) -> Rejection:
    return Rejection(
        "wrong_identity",
        f"node {name!r} with store {store_id:016x} conflicts with node {command.name!r} with store "
        f"{command.store_id:016x}",
        "start the node with its own data directory",
    )
