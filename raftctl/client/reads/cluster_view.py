"""A best-effort view of the whole cluster, assembled from the reachable nodes.

`view_cluster` prefers the leader's status. Failing that, it groups the nodes by the term and leader that they report,
and uses the node with the highest applied index in the largest group. This avoids showing an isolated node's stale
state.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from msgspec import field
from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.base.text import sanitize
from raftctl.client.models import NodeRow, Quorum, Status
from raftctl.client.nodes import NodeInfo
from raftctl.client.routing import probe, timeouts
from raftctl.client.routing.diagnosis import unreachable_error
from raftctl.client.routing.polling import Poller
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import ProbeFailure
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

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


async def view_cluster(
    router: Router,
    timeout_s: float,
    recent_count: int,
    *,
    stale: bool,
    leader_timeout_s: float,
    must_probe: Callable[[str], bool],
    max_executing: int | None,
) -> ClusterView:
    """Fetch the nodes' `NodeInfo` and, unless `stale` is set, the leader's status.

    Args:
        timeout_s: the timeout for the leader's response.
        leader_timeout_s: how long to wait for an election if there is no leader.
        must_probe: selects, by name, the workers to probe even in a large cluster.

    Raises:
        NodeUnreachable: no node is reachable.
    """
    request = None if stale else pb.StatusRequest(recent_count=recent_count, max_executing=max_executing)
    prober = probe.ClusterProbe(router, min(timeout_s, timeouts.CLUSTER_PROBE_S))

    async def poll_leader() -> str:
        await prober.query(router.nodes.addresses, request, timeout_s)
        if all(info.raft_role == "worker" for info in prober.infos.values()):
            await prober.query_reported_leader(request, timeout_s)  # a task on a worker knows no other node
        return "" if prober.status is not None or stale or not prober.infos else "no leader"

    with contextlib.suppress(errors.WaitTimedOut):
        await Poller(min(timeout_s, leader_timeout_s)).until(poll_leader)
    status, problem = prober.status, None
    if status is None:
        statuses = await prober.fetch_stale_statuses(recent_count, max_executing)
        if status := select_stale_status(statuses, prober.infos):
            router.nodes.learn_from(status)
            await prober.query_new()  # the quorum also counts the voters that --address omits
        status = select_stale_status(statuses, prober.infos)
        if status is None:
            raise unreachable_error(router, prober.failures())
        problem = None if stale else prober.problem or _no_leader_error(status, prober.failures())
    router.nodes.learn_from(status)
    await prober.query_new()
    # Workers are queried separately. In the address book, they would receive requests that only members can serve.
    workers = [row.name for row in status.nodes if row.role == "worker" and row.health == "up"]
    probed = workers if len(workers) <= probe.MAX_PROBED_WORKERS else list(filter(must_probe, workers))
    await prober.query_workers(probed)
    process_states = {
        name: reason for name, reason in prober.process_states.items() if name not in prober.infos
    }
    # A new leader has had no contact with the workers that are still looking for it.
    disconnected = (
        row.name for row in status.nodes if row._connected is False and row.since_contact_ms is not None
    )
    presumed_up = frozenset(workers).difference(probed, disconnected, process_states)
    pool_workers = {row.name for row in status.nodes if row.is_in_pool}
    unreachable = tuple(name for name in prober.unreachable_names() if name not in pool_workers)
    if prober.status is not None:
        # An outdated join file can list replaced members that the leader no longer reports.
        current_nodes = {*router.nodes.addresses, *(row.name for row in status.nodes if not row.is_removed)}
        unreachable = tuple(name for name in unreachable if name in current_nodes)
    status = _discount_unavailable(_merge_infos(status, prober.infos, presumed_up), process_states)
    blocked_links = tuple(sorted(prober.blocked_links))
    return ClusterView(
        status,
        prober.infos,
        unreachable,
        problem,
        blocked_links,
        process_states,
        prober.clocks_ahead_ms,
        failed_entries=router.endpoints.failed_entries() if process_states else {},
        is_local=bool(router.endpoints.cluster),
        failures=prober.failures(),
        presumed_up=presumed_up,
    )


def describe_responders(status: Status, failures: Mapping[str, ProbeFailure]) -> str:
    """Complete ``1 of 3 voters ...``, implying that the others are down only if there is evidence."""
    evidence = (failures[row.name] for row in status.nodes if row.role == "voter" and row.name in failures)
    return "are up" if all(failure.is_not_running for failure in evidence) else "responded"


def _no_leader_error(status: Status, failures: Mapping[str, ProbeFailure]) -> errors.RaftdError:
    """Return the error that explains why there is no leader."""
    quorum, state = status.quorum, describe_responders(status, failures)
    if quorum.up <= quorum.voters // 2:
        return errors.NoQuorum(f"no quorum: {quorum.up} of {quorum.voters} voters {state}")
    return errors.NoLeader("no leader")


def select_stale_status(statuses: Iterable[Status], infos: Mapping[str, NodeInfo]) -> Status | None:
    """Select the status to show when the leader is unavailable, as described in the module docstring."""
    groups: dict[tuple[int, str | None], list[Status]] = defaultdict(list)
    for status in statuses:
        groups[status.read.term, status.read.leader].append(status)
    if not groups:
        return None

    def log_position(status: Status) -> tuple[int, int]:
        return status.read.term, status.read.applied_index

    group = max(groups.values(), key=lambda group: (len(group), max(map(log_position, group))))
    best = max(group, key=log_position)
    leader = best.leader if best.leader in infos else None  # ignore an unreachable leader
    voters = [node for node in best.nodes if node.role == "voter"]
    up = sum(1 for node in voters if node.name in infos)
    quorum = Quorum(len(voters), up, leader is not None and up > len(voters) // 2)
    return replace(best, leader=leader, quorum=quorum, read=replace(best.read, stale=True))


def _merge_infos(status: Status, infos: Mapping[str, NodeInfo], presumed_up: frozenset[str]) -> Status:
    """Add the fields that only each node itself knows, such as its pid and Raft role."""

    def merge(node: NodeRow) -> NodeRow:
        info = infos.get(node.name)
        if info is None:
            return replace(node, pid=None, raft_role="worker" if node.name in presumed_up else "unknown")
        role = info.raft_role
        if role == "leader" and node.name != status.leader:
            role = "unknown"  # a deposed leader that has not yet learned of its successor
        if node.name == status.leader:
            role = "leader"
        return replace(
            node,
            pid=info.pid or None,
            raft_role=role,
            incarnation=info.incarnation,
            health_error=info.health_error or node.health_error,
            restart_required=info.restart_required,
        )

    return replace(status, nodes=tuple(merge(node) for node in status.nodes))


def _discount_unavailable(status: Status, process_states: Mapping[str, str]) -> Status:
    """Subtract voters whose processes are down or frozen from the quorum, before the leader detects it."""
    unavailable_count = sum(
        row.role == "voter" and row.reachable and row.name in process_states for row in status.nodes
    )
    if status.read.stale or not unavailable_count:
        return status
    voters, up = status.quorum.voters, status.quorum.up - unavailable_count
    return replace(status, quorum=Quorum(voters, up, status.quorum.ok and up > voters // 2))
