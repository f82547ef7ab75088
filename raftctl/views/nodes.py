"""Output for ``raftctl node list`` and ``node info``."""

from collections.abc import Iterable
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.base.text import natural_key
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import NodeRecord
from raftctl.views import data, status, style
from raftctl.views.data import Data
from raftctl.views.occupancy import list_node_codes

_INFO_KEYS = ("leader", "term", "commit_index", "last_applied", "slots_ready", "fault_injection")
"""Row keys that come from the node's own `NodeInfo`."""

_WIDE_COLUMNS = {
    ">TERM": "term",
    ">APPLIED": "last_applied",
    "STORE": "store_id",
    "ELIGIBILITY": "eligibility",
    "STARTED": "started_at",
}
"""Additional ``-o wide`` columns, mapped to their row keys."""


def build_rows(view: ClusterView | None, directory: ClusterDirectory | None) -> dict[str, Data]:
    """Merge each node's cluster record, self-reported state and process status into a row, keyed by name.

    Args:
        view: None if the cluster is unreachable.
        directory: None unless the cluster is local.
    """
    rows = {} if view is None else _build_cluster_rows(view)
    if directory is not None:
        for node in directory.require().nodes:
            process = directory.processes.status(node.name)
            row = rows.setdefault(node.name, _build_placeholder(node))
            if process.label == "unknown":  # remote hosts are not queried here
                row |= {"process": "running" if row["responsive"] else "unknown", "started_at": None}
                continue
            row |= {"process": process.label, "pid": process.pid, "started_at": process.started_at}
            if process.label != "running":
                row |= {"raft_role": "unknown", "is_leader": False}
    return {name: rows[name] for name in sorted(rows, key=natural_key)}


def _build_cluster_rows(view: ClusterView) -> dict[str, Data]:
    rows, versions = {}, view.versions
    for node in view.status.nodes:
        info = view.infos.get(node.name)
        row = data.dump_node(node, responsive=view.is_responsive(node.name))
        if not row["responsive"] and node.health == "up":
            row["health"] = "unresponsive"  # the replicated state remains `up` until the lease expires
        row |= {"stale": view.stale, "process": "unknown", "started_at": None}
        row["is_leader"] = node.name == view.status.leader
        row |= {key: None if info is None else getattr(info, key) for key in _INFO_KEYS}
        rows[node.name] = row | {"version": versions.get(node.name)}
    return rows


def _build_placeholder(node: NodeRecord) -> Data:
    """Return a placeholder row for a node that has no cluster record."""
    return {
        "id": node.name,
        "store_id": node.store_id or None,
        "role": "worker" if node.worker else "voter",
        **dict.fromkeys(("raft_role", "health", "eligibility"), "unknown"),
        "address": node.address,
        "pid": None,
        "responsive": False,
        "reachable": False,
        "kinds": [],
        "is_leader": False,
        **dict.fromkeys(("memory_mib", "memory_free_mib", "gpus", "gpus_free")),
        **dict.fromkeys(
            ("incarnation", "slots", "slots_free", "since_contact_ms", *_INFO_KEYS, "version", "stale")
        ),
    }


def render_table(nodes: Iterable[Data], view: ClusterView | None, *, wide: bool) -> RenderableType:
    """Render the node table, preceded by a warning if it is stale."""
    extra = _WIDE_COLUMNS if wide else {}
    table = style.make_table("Nodes", "NODE", "ROLE", "PROCESS", "HEALTH", ">BUSY", "ADDRESS", ">PID", *extra)
    codes = {} if view is None else list_node_codes(view)
    for row in nodes:
        labels = [code.label for code in codes.get(row["id"], ())] or [row["health"]]
        table.add_row(
            row["id"],
            style.colorize(row["raft_role"] if row["role"] == "voter" or row["is_leader"] else row["role"]),
            style.colorize(row["process"]),
            Text(", ").join(map(style.colorize, labels)),
            "-" if row["slots"] is None else f"{row['slots'] - row['slots_free']}/{row['slots']}",
            *(_format_value(row[key]) for key in ("address", "pid", *extra.values())),
        )
    warning = None if view is None else status.render_staleness(view)
    return table if warning is None else Group(warning, table)


def format_details(row: Data) -> str:
    """Format a node's row with one field per line."""
    return "\n".join(f"{key:<16} {_format_value(value)}" for key, value in row.items())


def _format_value(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(str(item) for item in value) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else str(value)
