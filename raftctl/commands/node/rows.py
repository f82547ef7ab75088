"""What ``raftctl node list`` and ``node info`` know about the nodes.

A row contains what the cluster knows of a node, what the node answers, and the state of its process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftctl.cli.options import Invocation
from raftctl.cli.output import progress
from raftctl.cluster import faults
from raftctl.commands.cluster.local import local_cluster
from raftctl.discovery.cluster_files import NodeRecord
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from raftctl.client.reads.cluster_view import ClusterView

LOOK_TIMEOUT_S = 2.0


def node_rows(asked: Invocation, view: ClusterView | None) -> list[dict[str, Any]]:
    """Return a row for each node, from what the cluster knows, what the node answers, and the state of its process."""
    rows = {row["id"]: row for row in _known_to_cluster(view)} if view is not None else {}
    if asked.address is None:
        with local_cluster(asked, only_reads=True) as cluster:
            for node in cluster.record().nodes:
                status = faults.node_status(cluster.directory, node)
                row = rows.setdefault(node.name, _unknown(node))
                row |= {"process": status.word, "pid": status.pid, "started_at": status.started_at}
                if status.word != "running":
                    row |= {"raft_role": "unknown", "leads": False}
    return [rows[name] for name in sorted(rows, key=lambda name: (len(name), name))]


def why_no_leader(asked: Invocation) -> RaftdError:
    """Return the error that explains why no node leads."""
    from raftctl.client.sync_client import Client

    with Client(asked.cluster, address=asked.address) as client:
        return client.admin.why_no_leader()


def look_at_nodes(asked: Invocation) -> ClusterView | None:
    """Return the state of the cluster; None if no node of a local cluster answers."""
    from raftctl.client.errors import Unavailable
    from raftctl.client.reads.cluster_view import LEADER_S
    from raftctl.client.sync_client import Client

    timeout_s = asked.timeout_s(LOOK_TIMEOUT_S)
    with Client(asked.cluster, address=asked.address, timeout_s=timeout_s) as client, progress(asked):
        try:
            return client.cluster_view(timeout_s=timeout_s, leader_timeout_s=asked.timeout_s(LEADER_S))
        except Unavailable:
            if asked.address is not None:
                raise
            return None


def _known_to_cluster(view: ClusterView) -> list[dict[str, Any]]:
    from raftctl.views import data

    rows = []
    for found in view.status.nodes:
        said = view.infos.get(found.name)
        row = data.node(found, answers=said is not None)
        if said is None and found.health == "up":
            row["health"] = "silent"  # the replicated state says `up` until the node's lease has expired
        row |= {
            "stale": view.stale,
            "process": "unknown",
            "started_at": None,
            "leads": found.name == view.status.leader,
            "leader": said.leader if said is not None else None,
            "term": said.term if said is not None else None,
            "commit_index": said.commit_index if said is not None else None,
            "last_applied": said.last_applied if said is not None else None,
            "slots_ready": said.slots_ready if said is not None else None,
            "fault_injection": said.fault_injection if said is not None else None,
            "version": said.version if said is not None else None,
        }
        rows.append(row)
    return rows


def _unknown(node: NodeRecord) -> dict[str, Any]:
    """Return the row of a node that the cluster does not know: it has all keys, without values."""
    nothing = (
        "incarnation",
        "slots",
        "slots_free",
        "last_seen_ms",
        "leader",
        "term",
        "commit_index",
        "last_applied",
    )
    return {
        "id": node.name,
        "store_id": node.store_id or None,
        "role": "worker" if node.worker else "voter",
        "raft_role": "unknown",
        "health": "unknown",
        "eligibility": "unknown",
        "address": node.address,
        "pid": None,
        "answers": False,
        "reachable": False,
        "kinds": [],
        "leads": False,
        **dict.fromkeys((*nothing, "slots_ready", "fault_injection", "version", "stale")),
    }
