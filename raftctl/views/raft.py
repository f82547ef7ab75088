"""Output for ``raftctl raft status`` and ``snapshot``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftctl.base.text import format_size, join_names, natural_key, pluralize
from raftctl.client.nodes import Member, Membership, NodeInfo, SnapshotTaken, find_leader
from raftctl.client.reads.health import check_logs
from raftctl.views import style

_COLUMNS = ("NODE", "ROLE", ">TERM", "LEADER", ">COMMIT", ">APPLIED", "LOG", ">SNAPSHOT")
_MAX_STORES = 4
_WIDE_COLUMNS = (">SIZE", "VOTE", ">FSYNC", ">SLOWEST", ">QUEUE", ">LOOP LAG", ">INC", "STORE")


def render_status(
    infos: Mapping[str, NodeInfo], unreachable: Iterable[str], cluster: str, *, wide: bool = False
) -> Group:
    """Render each node's Raft state and the leader's replication progress."""
    leader = find_leader(infos.values())
    header = _render_header(cluster, leader.name if leader is not None else None)
    header.append("  term ", style="dim").append(str(max((info.term for info in infos.values()), default=0)))
    if leader is not None and leader.transfer_target is not None:
        header.append(f"  transferring to {leader.transfer_target}", style="yellow")
    columns = (*_COLUMNS, *_WIDE_COLUMNS) if wide else _COLUMNS
    nodes = style.make_table("Nodes", *columns)
    for name in sorted(infos, key=natural_key):
        nodes.add_row(*_render_node(infos[name], wide=wide))
    for name in sorted(unreachable, key=natural_key):
        nodes.add_row(Text(name, style="bold"), style.colorize("unreachable"), *["-"] * (len(columns) - 2))
    parts: list[RenderableType] = [header, Text(), nodes]
    full = sorted((name for name, info in infos.items() if info.disk_full), key=natural_key)
    if full:
        impact = _explain_disk_full(infos, leader)
        parts += [Text(), Text(f"disk full: {', '.join(full)}; {impact}", style="red")]
    if warnings := [style.render_finding(finding) for finding in check_logs(infos.values())]:
        parts += [Text(), *warnings]
    if leader is not None and leader.peers:
        parts += [Text(), _render_replication(leader)]
    return Group(*parts)


def render_members(membership: Membership) -> Group:
    """Render the member table, including pending membership changes."""
    parts: list[RenderableType] = [Text()]
    if membership.joint:
        parts.append(Text("joint configuration: membership change in progress", style="yellow"))
    if not membership._current_leader:
        parts.append(Text(f"STALE: according to {membership.served_by}", style="bold yellow"))
    counts = _format_counts(membership)
    table = style.make_table("Members", "NODE", "ROLE", "ADDRESS", "STORE", "PENDING", note=counts)
    for member in membership.members:
        name, role = Text(member.name, style="bold"), style.colorize(member.role)
        table.add_row(name, role, member.address, member.store_id, _format_pending_change(member))
    parts.append(table)
    if membership.removed_stores:
        stores = join_names(membership.removed_stores, _MAX_STORES)
        parts += [Text(), Text(f"removed stores: {stores}", style="dim")]
    return Group(*parts)


def format_snapshot(snapshot: SnapshotTaken) -> str:
    """Summarize a new snapshot in one line."""
    return (
        f"{snapshot.node}: snapshot at index {snapshot.index} (term {snapshot.term}, "
        f"{format_size(snapshot.size_bytes)}); log starts at {snapshot.first_index}"
    )


def _explain_disk_full(infos: Mapping[str, NodeInfo], leader: NodeInfo | None) -> str:
    """Describe the impact of full disks. Submissions require that the leader and a quorum can write."""
    voters = [info for info in infos.values() if info.membership == "voter"]
    if leader is None or leader.disk_full or 2 * sum(info.disk_full for info in voters) >= len(voters) > 0:
        return "submissions are rejected until space is freed"
    return "the other nodes still accept submissions"


def _render_header(cluster: str, leader: str | None) -> Text:
    header = Text(cluster, style="bold").append("  leader " if cluster else "leader ", style="dim")
    return header.append(leader or "none", style="bold green" if leader else "bold red")


def _render_node(info: NodeInfo, *, wide: bool) -> list[RenderableType]:
    has_entries = info.last_index >= info.first_index > 0
    cells: list[RenderableType] = [
        Text(info.name, style="bold"),
        _render_role(info),
        str(info.term),
        info.leader or "-",
        str(info.commit_index),
        str(info.last_applied),
        f"{info.first_index}-{info.last_index}" if has_entries else "empty",
        "-" if info.snapshot_index is None else str(info.snapshot_index),
    ]
    if wide:
        cells += [
            format_size(info.snapshot_bytes) if info.snapshot_index is not None else "-",
            info.voted_for or "-",
            f"{info.fsync_ms:.1f}ms",
            f"{info.fsync_max_ms:.1f}ms",
            str(info.storage_queue),
            f"{info.loop_lag_ms:.0f}ms",
            str(info.incarnation),
            info.store_id,
        ]
    return cells


def _render_role(info: NodeInfo) -> Text:
    """Render a voter's Raft role, or another node's membership status, such as ``learner``."""
    if info.membership in ("voter", "unknown"):
        return style.colorize(info.raft_role)
    if info.raft_role == "leader":
        return style.colorize("leader").append(f", {info.membership}", style="yellow")
    return style.colorize(info.membership)


def _render_replication(leader: NodeInfo) -> Table:
    columns = ("PEER", ">MATCH", ">NEXT", "PROGRESS", ">IN FLIGHT", "ACTIVE")
    table = style.make_table("Replication", *columns, note=f"according to {leader.name}")
    for peer in sorted(leader.peers, key=lambda peer: natural_key(peer.name)):
        table.add_row(
            Text(peer.name, style="bold").append(" learner" if peer.learner else "", style="not bold yellow"),
            str(peer.match_index),
            str(peer.next_index),
            peer.progress if peer.pending_snapshot is None else f"{peer.progress} to {peer.pending_snapshot}",
            str(peer.in_flight),
            Text("yes", style="green") if peer.recently_active else Text("no", style="red"),
        )
    return table


def _format_pending_change(member: Member) -> str:
    if member.leaving:
        return "being removed"
    if member.replaces is not None:
        return f"replaces {member.replaces} when caught up"
    if member.promote:
        return "promoted when caught up"
    return ""


def _format_counts(membership: Membership) -> str:
    voters = pluralize(len(membership.voters), "voter")
    learners = sum(member.role == "learner" for member in membership.members)
    return f"{voters}, {pluralize(learners, 'learner')}" if learners else voters
