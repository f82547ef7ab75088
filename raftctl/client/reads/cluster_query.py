"""Assembles a `ClusterView` from the reachable nodes.

`view_cluster` prefers the leader's status. Failing that, it groups the nodes by the term and leader that they report,
and uses the node with the highest applied index in the largest group. This avoids showing an isolated node's stale
state.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from raftctl.client.models import NodeRow, Quorum, Status
from raftctl.client.nodes import NodeInfo
from raftctl.client.reads.cluster_view import ClusterView, describe_responders
from raftctl.client.routing import probe, timeouts
from raftctl.client.routing.diagnosis import unreachable_error
from raftctl.client.routing.polling import Poller
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import ProbeFailure
from raftd import errors
from raftd.pb import scheduler_pb2 as pb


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
    if prober.status is not None or (stale and status.leader in prober.infos):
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
