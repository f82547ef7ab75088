"""A best-effort view of the whole cluster, which `cluster_query` assembles."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import field

from raftctl.base.record import Record
from raftctl.base.text import sanitize
from raftctl.client.models import Status
from raftctl.client.nodes import NodeInfo
from raftctl.discovery.endpoints import ProbeFailure
from raftd import errors

LEADER_TIMEOUT_S = 0.3  # how long `view_cluster` waits for a leader election
RECENT_COUNT = 10  # the default number of finished tasks in a status
POLL_DELAY_PER_NODE_S = 0.02
"""A cluster view has a row for every node, so larger clusters are polled less often."""


class ClusterView(Record):
    """The cluster state according to the reachable nodes.

    Attributes:
        status: the leader's status or, without a leader, another node's, marked as stale.
        infos: the `NodeInfo` of each node that responded to a probe, by name.
        unresponsive: the names (or addresses) of unreachable nodes, excluding pool workers.
        problem: why the leader's status is unavailable; None if it was received or not requested.
        blocked_links: injected partitions, as ``(sender, receiver)`` pairs whose messages are dropped.
        process_states: the process state of unreachable local nodes, by name: ``down`` or ``frozen``.
        clocks_ahead_ms: each node's clock offset from this machine, by name; negative if the node is behind.
        failed_entries: the errors of local members that exited because they could not apply a log entry, by name.
        is_local: whether ``raftctl`` manages the nodes' processes.
        failures: the evidence about each node that was queried and did not respond, by name.
        presumed_up: the workers that were not probed, hold a lease, and are not known to have disconnected.
    """

    status: Status
    infos: Mapping[str, NodeInfo]
    unresponsive: tuple[str, ...]
    problem: errors.RaftdError | None
    blocked_links: tuple[tuple[str, str], ...] = ()
    process_states: Mapping[str, str] = field(default_factory=dict)
    clocks_ahead_ms: Mapping[str, float] = field(default_factory=dict)
    failed_entries: Mapping[str, str] = field(default_factory=dict)
    is_local: bool = False
    failures: Mapping[str, ProbeFailure] = field(default_factory=dict)
    presumed_up: frozenset[str] = frozenset()

    def is_responsive(self, name: str) -> bool:
        """Return whether a node is up, according to its probe or, if it was not probed, to the cluster."""
        return name in self.infos or name in self.presumed_up

    @property
    def versions(self) -> dict[str, str]:
        """The responsive nodes' versions by name, where known."""
        rows = (row for row in self.status.nodes if row.name in self.presumed_up)
        reported = {row.name: sanitize(row._version) for row in rows if row._version}
        return reported | {name: info.version for name, info in self.infos.items()}

    @property
    def lease_ms(self) -> int:
        """The lease duration according to the members; 0 if unknown."""
        return max((info.lease_ms for info in self.infos.values() if info.raft_role != "worker"), default=0)

    @property
    def stale(self) -> bool:
        """Whether the status may be out of date."""
        return self.status.read.stale


def describe_responders(status: Status, failures: Mapping[str, ProbeFailure]) -> str:
    """Complete ``1 of 3 voters ...``, implying that the others are down only if there is evidence."""
    evidence = (failures[row.name] for row in status.nodes if row.role == "voter" and row.name in failures)
    return "are up" if all(failure.is_not_running for failure in evidence) else "responded"
