"""Classifies nodes as executing, free or unavailable."""

from raftctl.base.hints import prog
from raftctl.base.record import Record
from raftctl.base.text import sanitize
from raftctl.client.models import ExecutingRow, FreeNodeRow, NodeRow
from raftctl.client.reads.cluster_view import ClusterView

DISK_FULL = "disk full"
RESTART_REQUIRED = "restart required"


class UnavailableNode(Record):
    """A node that is down, unreachable, or idle and unschedulable.

    Attributes:
        reasons: such as ``lost``, ``down``, ``partitioned`` or ``cordoned``. They appear in JSON output.
        task_ids: its assigned tasks, which can be rescheduled once its lease expires.
    """

    node: NodeRow
    reasons: tuple[str, ...]
    task_ids: tuple[str, ...]


class Occupancy(Record):
    """The *Executing* and *Free Nodes* rows, and the nodes that appear in neither table."""

    executing: tuple[ExecutingRow, ...]
    free: tuple[FreeNodeRow, ...]
    unavailable: tuple[UnavailableNode, ...]


def classify_nodes(view: ClusterView) -> Occupancy:
    """Separate unavailable nodes from the *Executing* and *Free Nodes* rows."""
    status = view.status
    busy = {row.node for row in status.executing}
    free = {row.node for row in status.free_nodes}
    unavailable: dict[str, UnavailableNode] = {}
    for node in status.nodes:
        if node.is_removed:
            continue
        faults = _diagnose(view, node)
        if faults or node.name not in busy | free:
            tasks = tuple(dict.fromkeys(row.task_id for row in status.executing if row.node == node.name))
            fallback = "no slots" if node.slots == 0 else "no free slot"
            reasons = (*faults, *list_warnings(view, node)) or (fallback,)
            unavailable[node.name] = UnavailableNode(node, reasons, tasks)
    return Occupancy(
        tuple(row for row in status.executing if row.node not in unavailable),
        tuple(row for row in status.free_nodes if row.node not in unavailable),
        tuple(unavailable.values()),
    )


def find_unhealthy(view: ClusterView) -> dict[str, str]:
    """Map each unhealthy node's name to a short state, such as ``down``, ``partitioned`` or ``lost``."""
    states = {}
    for node in view.status.nodes:
        if not node.is_removed and (reasons := _diagnose(view, node)):
            state = next((state for state in reversed(reasons) if state != "unresponsive"), "unreachable")
            states[node.name] = "starting" if state == "unregistered" else state
    return states


def _diagnose(view: ClusterView, node: NodeRow) -> tuple[str, ...]:
    """Return the reasons why a node is unhealthy, if any."""
    if node.health == "stopped":
        return ("stopped",)
    reasons = [] if node.health == "up" else [node.health or "unknown"]
    info = view.infos.get(node.name)
    if info is None:
        reasons.append(view.process_states.get(node.name, "unresponsive"))
    elif node.health_error:
        reasons.append("unhealthy")
    elif info.disk_full:
        pass  # still runs tasks, even though it cannot acknowledge log entries
    elif not view.stale and node.role == "voter" and not node.reachable and node.name != view.status.leader:
        reasons.append("partitioned")
    return tuple(reasons)


def describe_health_error(node: NodeRow) -> tuple[str, str]:
    """Return the message and the hint for an unhealthy node."""
    hint = f"fix its disk or installation; to move its tasks: {prog()} node drain {node.name} --deadline 1s"
    return f"{node.name} is unhealthy: {sanitize(node.health_error)}", hint


def list_warnings(view: ClusterView, node: NodeRow) -> tuple[str, ...]:
    """Return a node's non-fatal conditions, such as a full disk or an outdated version."""
    info = view.infos.get(node.name)
    warnings = []
    if info is not None and info.disk_full:
        warnings.append(DISK_FULL)
    if info is not None and info.overdue_certificate_expires_at_ms is not None:
        warnings.append("certificate not renewed")
    if node.restart_required:
        warnings.append(RESTART_REQUIRED)
    if version := view.old_versions.get(node.name):
        warnings.append(f"version {version}")
    if node.eligibility not in ("ready", ""):
        warnings.append(node.eligibility)
    return tuple(warnings)
