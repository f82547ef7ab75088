"""What ``raftctl node list`` and ``node info`` show: a row for each node, as a table or as lines."""

from collections.abc import Iterable
from typing import Any

from rich.console import Group, RenderableType

from raftctl.base.text import natural_key
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import NodeRecord
from raftctl.views import data, status, style
from raftctl.views.data import Data

_INFO_KEYS = ("leader", "term", "commit_index", "last_applied", "slots_ready", "fault_injection", "version")
"""The keys of a row whose values come from the node's own answer."""

_WIDE_COLUMNS = {
    ">TERM": "term",
    ">APPLIED": "last_applied",
    "STORE": "store_id",
    "ELIGIBILITY": "eligibility",
    "STARTED": "started_at",
}
"""The further columns of ``-o wide``, with their keys in a row."""


def build_rows(view: ClusterView | None, directory: ClusterDirectory | None) -> dict[str, Data]:
    """Return a row for each node by name: what the cluster knows, what the node answers, and the state of its process.

    Args:
        view: None if no node answers.
        directory: None if the cluster is not a local one.
    """
    rows = {} if view is None else _build_cluster_rows(view)
    if directory is not None:
        for node in directory.require().nodes:
            process = directory.status(node.name)
            row = rows.setdefault(node.name, _build_placeholder(node))
            if process.label == "unknown":  # its host is not asked for this list
                row |= {"process": "running" if row["answers"] else "unknown", "started_at": None}
                continue
            row |= {"process": process.label, "pid": process.pid, "started_at": process.started_at}
            if process.label != "running":
                row |= {"raft_role": "unknown", "leads": False}
    return {name: rows[name] for name in sorted(rows, key=natural_key)}


def _build_cluster_rows(view: ClusterView) -> dict[str, Data]:
    rows = {}
    for node in view.status.nodes:
        info = view.infos.get(node.name)
        row = data.dump_node(node, answers=info is not None)
        if info is None and node.health == "up":
            row["health"] = "silent"  # the replicated state says `up` until the node's lease has expired
        row |= {"stale": view.stale, "process": "unknown", "started_at": None}
        row["leads"] = node.name == view.status.leader
        rows[node.name] = row | {key: None if info is None else getattr(info, key) for key in _INFO_KEYS}
    return rows


def _build_placeholder(node: NodeRecord) -> Data:
    """Return the row of a node that the cluster does not know: it has all keys, without values."""
    return {
        "id": node.name,
        "store_id": node.store_id or None,
        "role": "worker" if node.worker else "voter",
        **dict.fromkeys(("raft_role", "health", "eligibility"), "unknown"),
        "address": node.address,
        "pid": None,
        "answers": False,
        "reachable": False,
        "kinds": [],
        "leads": False,
        **dict.fromkeys(("memory_mib", "memory_free_mib", "gpus", "gpus_free")),
        **dict.fromkeys(("incarnation", "slots", "slots_free", "last_seen_ms", *_INFO_KEYS, "stale")),
    }


def render_table(nodes: Iterable[Data], view: ClusterView | None, *, wide: bool) -> RenderableType:
    """Return the table of these rows, with a warning above it if they may be out of date."""
    extra = _WIDE_COLUMNS if wide else {}
    table = style.make_table("Nodes", "NODE", "ROLE", "PROCESS", "HEALTH", "SLOTS", "ADDRESS", ">PID", *extra)
    for row in nodes:
        table.add_row(
            row["id"],
            style.colorize(row["raft_role"] if row["role"] == "voter" or row["leads"] else row["role"]),
            style.colorize(row["process"]),
            style.colorize(row["health"]),
            "-" if row["slots"] is None else f"{row['slots_free']}/{row['slots']}",
            *(_format_value(row[key]) for key in ("address", "pid", *extra.values())),
        )
    warning = None if view is None else status.render_staleness(view)
    return table if warning is None else Group(warning, table)


def format_details(row: Data) -> str:
    """Return a line for each value in the row of a node."""
    return "\n".join(f"{key:<16} {_format_value(value)}" for key, value in row.items())


def _format_value(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(str(item) for item in value) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else str(value)
