"""The one-line health summary at the top of ``raftctl status``, worded like the dashboard's."""

from collections.abc import Sequence

from rich.text import Text

from raftctl.client.reads.cluster_view import ClusterView
from raftctl.cluster.partitions import BlockedLink, connected_components
from raftctl.views.occupancy import RESTART_REQUIRED, find_unhealthy

STALE_NOTICE = "Data is stale."
SLOW_ELECTION_MS = 8_000
"""A longer election suggests that the voters cannot reach each other."""


def join_names(names: Sequence[str], limit: int = 3) -> str:
    """Format names as ``n1, n2 and n3`` or, beyond `limit`, as ``n1, n2 and 7 more``."""
    *first, last = names if len(names) <= limit else [*names[: limit - 1], f"{len(names) - limit + 1} more"]
    return f"{', '.join(first)} and {last}" if first else last


def _describe_partitions(blocked_links: set[BlockedLink], names: Sequence[str]) -> list[str]:
    """Return clauses that describe the partitions between the named nodes."""
    if len(groups := connected_components(blocked_links, names)) > 1:
        return [f"{join_names(['+'.join(group) for group in groups], 5)} cannot reach each other"]
    blocked = {node: [peer for peer in names if (node, peer) in blocked_links] for node in names}
    return [f"{node} cannot reach {join_names(peers)}" for node, peers in blocked.items() if peers]


def has_leader(view: ClusterView) -> bool:
    """Return whether the cluster has a working leader. Without one, the view is stale."""
    return bool(view.status.leader) and view.status.quorum.ok and view.problem is None


def describe_restart_required(view: ClusterView) -> str:
    """Return a message that names the nodes that require a restart, or "" if there are none."""
    names = [node.name for node in view.status.nodes if node.restart_required]
    if not names:
        return ""
    return f"{RESTART_REQUIRED}: no new tasks start on {join_names(names)}, because the installed version changed"


def build_headline(view: ClusterView, leaderless_ms: int = 0) -> tuple[Text, str]:
    """Return the cluster's health and its impact on tasks. Narrow terminals truncate the former.

    Args:
        leaderless_ms: the time since a leader last responded, if known.
    """
    status = view.status
    unhealthy = {name: state for name, state in find_unhealthy(view).items() if state != "stopped"}
    if not status.leader:  # stale state may list a reachable node as lost
        unhealthy = {name: state for name, state in unhealthy.items() if name not in view.infos}
    faults = []
    for state in dict.fromkeys(unhealthy.values()):
        names = [name for name in unhealthy if unhealthy[name] == state]
        faults.append(f"{join_names(names)} {'are' if names[1:] else 'is'} {state}")
    voters = [node.name for node in status.nodes if node.role == "voter"]
    up, blocked_links = [name for name in voters if name in view.infos], set(view.blocked_links)
    max_reach = max(
        (sum(not blocked_links & {(node, peer), (peer, node)} for peer in up) for node in up), default=0
    )
    if not has_leader(view) and max_reach <= len(voters) // 2:
        faults = _describe_partitions(blocked_links, up) + faults
        return Text(f"No quorum: {'; '.join(faults)}.", "bold red"), STALE_NOTICE
    if not has_leader(view) and leaderless_ms > SLOW_ELECTION_MS:
        return Text(f"{join_names(up, 5)} are up, but cannot elect a leader.", "bold red"), STALE_NOTICE
    health = Text("; ".join(faults) + "." * bool(faults), "bold yellow")
    if not has_leader(view):
        return health, f"Electing a new leader. {STALE_NOTICE}"
    stale_notice = " Data may be stale." * view.stale
    if not faults:
        count = sum(node.health == "up" and not node.is_removed for node in status.nodes)
        if count <= 1:
            return health, f"{status.leader} is up and is the leader.{stale_notice}"
        health = Text(f"All {count} nodes are up.", "bold")
    progress = "; tasks keep running" if faults and status.running else ""
    return health, f"{status.leader} is the leader{progress}.{stale_notice}"
