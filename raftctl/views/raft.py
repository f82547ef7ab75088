"""The tables of ``raftctl raft status`` and ``raftctl raft members``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftctl.base.text import format_size, natural_key, pluralize
from raftctl.client.nodes import Member, Membership, NodeInfo, PeerProgress, SnapshotTaken
from raftctl.client.reads.cluster_view import find_truncated_nodes
from raftctl.client.routing.probe import find_leader
from raftctl.views import style

_NODES = ("NODE", "ROLE", ">TERM", "LEADER", ">COMMIT", ">APPLIED", "LOG", ">SNAPSHOT")
_SHOWN_STORES = 3
_WIDE = (">SIZE", "VOTE", ">FSYNC", ">SLOWEST", ">QUEUE", ">LATE", ">INC", "STORE")


def render_status(
    infos: Mapping[str, NodeInfo], silent: Iterable[str], cluster: str, *, wide: bool = False
) -> Group:
    """Return a table of all nodes, and a table with what the leader knows about the log of each follower."""
    leader = find_leader(infos.values())
    head = _head(cluster, leader.name if leader is not None else None)
    head.append("  term ", style="dim").append(str(max((info.term for info in infos.values()), default=0)))
    if leader is not None and leader.transfer_target is not None:
        head.append(f"  transferring to {leader.transfer_target}", style="yellow")
    columns = (*_NODES, *_WIDE) if wide else _NODES
    nodes = style.make_table("Nodes", *columns)
    for name in sorted(infos, key=natural_key):
        nodes.add_row(*_node_cells(infos[name], wide=wide))
    for name in sorted(silent, key=natural_key):
        nodes.add_row(Text(name, style="bold"), style.colorize("silent"), *["-"] * (len(columns) - 2))
    parts: list[RenderableType] = [head, Text(), nodes]
    full = sorted((name for name, info in infos.items() if info.disk_full), key=natural_key)
    if full:
        parts += [Text(), Text(f"disk full: {', '.join(full)}; {_without_room(infos, leader)}", style="red")]
    if lost := style.render_log_loss(find_truncated_nodes(infos.values())):
        parts += [Text(), *lost]
    if leader is not None and leader.peers:
        parts += [Text(), _replication(leader)]
    return Group(*parts)


def render_members(found: Membership, cluster: str) -> Group:
    """Return the table of the members, and what the current change does to each of them."""
    head = _head(cluster, found.answered_by if found.leads else None)
    if found.joint:
        head.append("  a change is in progress: old and new voters must agree", style="yellow")
    parts: list[RenderableType] = [head]
    if not found.leads:
        parts.append(Text(f"STALE: according to {found.answered_by}", style="bold yellow"))
    table = style.make_table("Members", "NODE", "ROLE", "ADDRESS", "STORE", "THEN", note=_count(found))
    for member in found.members:
        table.add_row(
            Text(member.name, style="bold"),
            style.colorize(member.role),
            member.address,
            member.store_id,
            _then(member),
        )
    parts += [Text(), table]
    if found.removed_stores:
        more = len(found.removed_stores) - _SHOWN_STORES
        stores = ", ".join(found.removed_stores[:_SHOWN_STORES]) + (f" and {more} more" if more > 0 else "")
        parts += [Text(), Text(f"removed stores: {stores}", style="dim")]
    return Group(*parts)


def format_snapshot(found: SnapshotTaken) -> str:
    """Return a sentence about a new snapshot."""
    return (
        f"{found.node}: snapshot of the entries up to {found.index} (term {found.term}, {format_size(found.size_bytes)}); "
        f"the log begins at {found.first_index}"
    )


def _without_room(infos: Mapping[str, NodeInfo], leader: NodeInfo | None) -> str:
    """Return what the cluster can still do if disks are full.

    It accepts submissions if the leader and a majority of the voters can write.
    """
    voters = [info for info in infos.values() if info.membership == "voter"]
    if leader is None or leader.disk_full or 2 * sum(info.disk_full for info in voters) >= len(voters) > 0:
        return "submissions are refused until there is free disk space"
    return "the other nodes continue, and submissions are accepted"


def _head(cluster: str, leader: str | None) -> Text:
    head = Text(cluster, style="bold").append("  leader " if cluster else "leader ", style="dim")
    return head.append(leader or "none", style="bold green" if leader else "bold red")


def _node_cells(info: NodeInfo, *, wide: bool) -> list[RenderableType]:
    held = info.last_index >= info.first_index > 0
    cells: list[RenderableType] = [
        Text(info.name, style="bold"),
        _role(info),
        str(info.term),
        info.leader or "-",
        str(info.commit_index),
        str(info.last_applied),
        f"{info.first_index}-{info.last_index}" if held else "empty",
        _dash(info.snapshot_index),
    ]
    if wide:
        cells += [
            format_size(info.snapshot_bytes) if info.snapshot_index is not None else "-",
            info.voted_for or "-",
            f"{info.fsync_ms:.1f}ms",
            f"{info.fsync_max_ms:.1f}ms",
            str(info.storage_queue),
            f"{info.late_ms:.0f}ms",
            str(info.incarnation),
            info.store_id,
        ]
    return cells


def _role(info: NodeInfo) -> Text:
    """Return the node's Raft role. For followers that are not voters, return for example ``learner`` instead."""
    if info.membership in ("voter", "unknown"):
        return style.colorize(info.role)
    if info.role == "leader":
        return style.colorize("leader").append(f", {info.membership}", style="yellow")
    return style.colorize(info.membership)


def _replication(leader: NodeInfo) -> Table:
    table = style.make_table(
        "Replication",
        "PEER",
        ">MATCH",
        ">NEXT",
        "PROGRESS",
        ">IN FLIGHT",
        "ACTIVE",
        note=f"according to {leader.name}",
    )
    for peer in sorted(leader.peers, key=lambda peer: natural_key(peer.name)):
        table.add_row(
            Text(peer.name, style="bold").append(" learner" if peer.learner else "", style="not bold yellow"),
            str(peer.match_index),
            str(peer.next_index),
            _progress(peer),
            str(peer.in_flight),
            Text("yes", style="green") if peer.recently_active else Text("no", style="red"),
        )
    return table


def _progress(peer: PeerProgress) -> str:
    if peer.pending_snapshot is not None:
        return f"{peer.progress} to {peer.pending_snapshot}"
    return peer.progress


def _then(member: Member) -> str:
    if member.leaving:
        return "leaves with this change"
    if member.replaces is not None:
        return f"replaces {member.replaces} when caught up"
    if member.promote:
        return "votes when caught up"
    return ""


def _count(found: Membership) -> str:
    learners = sum(member.role == "learner" for member in found.members)
    return pluralize(len(found.voters), "voter") + (f", {learners} learning" if learners else "")


def _dash(value: int | None) -> str:
    return "-" if value is None else str(value)
