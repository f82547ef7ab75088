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

_ANSWERED = ("leader", "term", "commit_index", "last_applied", "slots_ready", "fault_injection", "version")
"""The keys of a row whose values come from the node's own answer."""

_WIDE = {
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
    found = {} if view is None else _known_to_cluster(view)
    if directory is not None:
        for node in directory.require().nodes:
            process = directory.status(node.name)
            row = found.setdefault(node.name, _unknown(node))
            if process.label == "unknown":  # its host is not asked for this list
                row |= {"process": "running" if row["answers"] else "unknown", "started_at": None}
                continue
            row |= {"process": process.label, "pid": process.pid, "started_at": process.started_at}
            if process.label != "running":
                row |= {"raft_role": "unknown", "leads": False}
    return {name: found[name] for name in sorted(found, key=natural_key)}


def _known_to_cluster(view: ClusterView) -> dict[str, Data]:
    found = {}
    for node in view.status.nodes:
        info = view.infos.get(node.name)
        row = data.dump_node(node, answers=info is not None)
        if info is None and node.health == "up":
            row["health"] = "silent"  # the replicated state says `up` until the node's lease has expired
        row |= {"stale": view.stale, "process": "unknown", "started_at": None}
        row["leads"] = node.name == view.status.leader
        found[node.name] = row | {key: None if info is None else getattr(info, key) for key in _ANSWERED}
    return found


def _unknown(node: NodeRecord) -> Data:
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
        **dict.fromkeys(("incarnation", "slots", "slots_free", "last_seen_ms", *_ANSWERED, "stale")),
    }


def render_table(nodes: Iterable[Data], view: ClusterView | None, *, wide: bool) -> RenderableType:
    """Return the table of these rows, with a warning above it if they may be out of date."""
    more = _WIDE if wide else {}
    made = style.make_table("Nodes", "NODE", "ROLE", "PROCESS", "HEALTH", "SLOTS", "ADDRESS", ">PID", *more)
    for row in nodes:
        made.add_row(
            row["id"],
            style.colorize(row["raft_role"] if row["role"] == "voter" or row["leads"] else row["role"]),
            style.colorize(row["process"]),
            style.colorize(row["health"]),
            "-" if row["slots"] is None else f"{row['slots_free']}/{row['slots']}",
            *(_text(row[key]) for key in ("address", "pid", *more.values())),
        )
    stale = None if view is None else status.render_staleness(view)
    return made if stale is None else Group(stale, made)


def format_details(row: Data) -> str:
    """Return a line for each value in the row of a node."""
    return "\n".join(f"{key:<16} {_text(value)}" for key, value in row.items())


def _text(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(str(item) for item in value) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else str(value)
