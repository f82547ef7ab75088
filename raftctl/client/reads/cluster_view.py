"""The state of the whole cluster, as far as nodes answer.

If the leader answers, `view_cluster` returns the leader's state. Otherwise it asks every node for its leader, its term
and its state. Most nodes usually agree on the leader and the term. From these nodes, it returns the state of the one
that has applied the most log entries. So it does not return the old state of a node that is isolated.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping

from msgspec import field
from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.base.text import pluralize
from raftctl.client import errors
from raftctl.client.models import NodeRow, Quorum, Status
from raftctl.client.nodes import NodeInfo
from raftctl.client.routing import probe, timeouts
from raftctl.client.routing.diagnosis import unreachable_error
from raftctl.client.routing.polling import Poller
from raftctl.client.routing.router import Router
from raftd.pb import scheduler_pb2 as pb

LEADER_TIMEOUT_S = 0.3  # how long `view_cluster` waits for the election of a leader
RECENT_COUNT = 10  # how many ended tasks a status contains, unless the caller chooses another number


class ClusterView(Record):
    """The state of the cluster, as far as nodes answer.

    Attributes:
        status: the status from the leader. Without a leader, that of another node, marked as stale.
        infos: the `NodeInfo` of each node that answered, by name.
        silent: the names (or addresses) of nodes that did not answer, except the workers of pools.
        problem: why the leader did not answer; None if it did, or was not asked.
        cuts: pairs of nodes; messages from the first to the second are dropped by fault injection.
        absent: for silent nodes on this machine: ``down`` or ``paused``.
        clocks_ahead_ms: how far the clock of each node is ahead of this machine's, by name; negative if it is behind.
    """

    status: Status
    infos: Mapping[str, NodeInfo]
    silent: tuple[str, ...]
    problem: errors.RaftdError | None
    cuts: tuple[tuple[str, str], ...] = ()
    absent: Mapping[str, str] = field(default_factory=dict)
    clocks_ahead_ms: Mapping[str, float] = field(default_factory=dict)

    @property
    def stale(self) -> bool:
        """Whether the status may be old."""
        return self.status.read.stale

    @property
    def degraded(self) -> bool:
        """Whether there is a problem with the leader, a node, a disk, a log, a state, or the copies of blobs."""
        return (
            self.stale
            or self.status.leader is None
            or not self.status.quorum.ok
            or self.status.quorum.up < self.status.quorum.voters
            or any(node.is_missing for node in self.status.nodes)
            or any(info.disk_full for info in self.infos.values())
            or bool(self.silent)
            or bool(find_truncated_nodes(self.infos.values()))
            or bool(self.different_states)
            or bool(self.lacking_blobs)
        )

    @property
    def lacking_blobs(self) -> str:
        """A text such as ``1 blob lost, 3 blobs with too few copies``; empty if all blobs have enough copies."""
        counts = {
            "lost": self.status.lost_blobs,
            "with too few copies": self.status.blobs_with_too_few_copies,
        }
        return ", ".join(f"{pluralize(count, 'blob')} {label}" for label, count in counts.items() if count)

    @property
    def different_states(self) -> dict[str, errors.RaftdError]:
        """The members whose states differed from the leader's in the last comparison, with what to do about each."""
        leader = probe.find_leader(self.infos.values())
        return {} if leader is None else {name: self._divergence_error(name) for name in leader.other_states}

    def _divergence_error(self, name: str) -> errors.RaftdError:
        if name in self.infos:  # it would have ended if its state had differed from that of a majority
            return errors.RaftdError(
                f"the states of {name} and the leader differ, and no majority agrees",
                "compare what they show with raftctl status --stale --address HOST:PORT, then replace the wrong one",
            )
        return errors.RaftdError(
            f"{name} has ended, because its state differed from that of a majority",
            f"raftctl node replace {name}",
        )

    @property
    def old_versions(self) -> Mapping[str, str]:
        """The version of each node that has an older one than another node, by name."""
        versions = {name: info.version for name, info in self.infos.items()}
        newest = max(versions.values(), key=_parse_version, default="")
        return {name: version for name, version in versions.items() if version != newest}


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version))


async def view_cluster(
    router: Router, timeout_s: float, recent_count: int, *, stale: bool, leader_timeout_s: float
) -> ClusterView:
    """Ask every node for its `NodeInfo` and, unless `stale`, the leader for the status of the cluster.

    Args:
        timeout_s: how long the leader may take to answer.
        leader_timeout_s: how long to wait for a leader while no node leads.

    Raises:
        NodeUnreachable: no node answers at all.
    """
    request = None if stale else pb.StatusRequest(recent_count=recent_count)
    prober = probe.ClusterProbe(router, min(timeout_s, timeouts.CLUSTER_PROBE_S))

    async def poll_leader() -> str:
        await prober.query(router.nodes.addresses, request, timeout_s)
        if all(info.role == "worker" for info in prober.infos.values()):
            await prober.query_reported_leader(
                request, timeout_s
            )  # a task on a worker knows only its own node
        return "" if prober.status is not None or stale or not prober.infos else "no node leads"

    with contextlib.suppress(errors.WaitTimedOut):
        await Poller(min(timeout_s, leader_timeout_s)).until(poll_leader)
    status, problem = prober.status, None
    if status is None:
        status = select_stale_status(await prober.fetch_stale_statuses(recent_count), prober.infos)
        if status is None:
            raise unreachable_error(router)
        problem = None if stale else prober.problem or _no_leader_error(status.quorum)
    router.nodes.learn_from(status)
    await prober.query_new()
    # Ask the workers, too. They are not in the address book: they would get requests that only members can answer.
    await prober.query_workers(
        [row.name for row in status.nodes if row.role == "worker" and row.health == "up"]
    )
    absent = {name: reason for name, reason in prober.absent.items() if name not in prober.infos}
    pool_workers = {row.name for row in status.nodes if row.is_in_pool}
    unreachable = tuple(name for name in prober.unreachable_names() if name not in pool_workers)
    if prober.status is not None:
        # An old join file also names members that were replaced. The leader does not list them any more.
        current_nodes = {*router.nodes.addresses, *(row.name for row in status.nodes if not row.is_removed)}
        unreachable = tuple(name for name in unreachable if name in current_nodes)
    return ClusterView(
        _discount_absent(_merge_infos(status, prober.infos), absent),
        prober.infos,
        unreachable,
        problem,
        tuple(sorted(prober.cuts)),
        absent,
        prober.clocks_ahead_ms,
    )


def _no_leader_error(quorum: Quorum) -> errors.RaftdError:
    """Return the error that explains why no leader has answered."""
    if quorum.up <= quorum.voters // 2:
        return errors.NoQuorum(f"no quorum: {quorum.up} of {quorum.voters} voters are up")
    return errors.NoLeader("no node leads")


def select_stale_status(statuses: Iterable[Status], infos: Mapping[str, NodeInfo]) -> Status | None:
    """Choose the state to show when the leader does not answer, as the docstring of this module explains."""
    groups: dict[tuple[int, str | None], list[Status]] = defaultdict(list)
    for status in statuses:
        groups[status.read.term, status.read.leader].append(status)
    if not groups:
        return None

    def log_position(status: Status) -> tuple[int, int]:
        return status.read.term, status.read.applied_index

    group = max(groups.values(), key=lambda group: (len(group), max(map(log_position, group))))
    best = max(group, key=log_position)
    leader = best.leader if best.leader in infos else None  # ignore a leader that does not answer
    voters = [node for node in best.nodes if node.role == "voter"]
    up = sum(1 for node in voters if node.name in infos)
    return replace(
        best,
        leader=leader,
        quorum=Quorum(len(voters), up, leader is not None and up > len(voters) // 2),
        read=replace(best.read, stale=True),
    )


def _merge_infos(status: Status, infos: Mapping[str, NodeInfo]) -> Status:
    """Add the information that only each node itself has: its pid and its Raft role."""

    def merge(node: NodeRow) -> NodeRow:
        info = infos.get(node.name)
        if info is None:
            return replace(node, pid=None, raft_role="unknown")
        role = info.role
        if role == "leader" and node.name != status.leader:
            role = "unknown"  # an old leader, which has not noticed yet that there is a new one
        if node.name == status.leader:
            role = "leader"
        return replace(node, pid=info.pid or None, raft_role=role, incarnation=info.incarnation)

    return replace(status, nodes=tuple(merge(node) for node in status.nodes))


def _discount_absent(status: Status, absent: Mapping[str, str]) -> Status:
    """Do not count voters as up if their processes are down or paused. The leader notices this only later."""
    absent_count = sum(
        1 for node in status.nodes if node.role == "voter" and node.reachable and node.name in absent
    )
    if status.read.stale or not absent_count:
        return status
    voters, up = status.quorum.voters, status.quorum.up - absent_count
    return replace(status, quorum=Quorum(voters, up, status.quorum.ok and up > voters // 2))


def find_truncated_nodes(infos: Iterable[NodeInfo]) -> tuple[str, ...]:
    """Return the nodes whose logs have lost acknowledged entries, according to the leader. They must be replaced."""
    leader = probe.find_leader(infos)
    return () if leader is None else tuple(peer.name for peer in leader.peers if peer.progress == "lost")
