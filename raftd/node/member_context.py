"""The dependencies that a member's components share."""

from __future__ import annotations

from dataclasses import dataclass

from raftd.base.config import NodeConfig
from raftd.blobs.cluster import ClusterBlobs
from raftd.node.applier import Applier
from raftd.node.clock import Clock, ClusterClock
from raftd.node.member_directory import MemberDirectory
from raftd.node.protocols import MemberClient
from raftd.node.raft_node import RaftNode
from raftd.scheduler.state.members import Leader
from raftd.scheduler.state.replicated import State
from raftd.transport.channels import LocalNode


@dataclass(frozen=True, kw_only=True, eq=False)
class MemberContext:
    """Shared dependencies of a member, that is, a node that replicates the log.

    Components such as ``Leadership`` and ``ConsistencyChecker`` take this object but are not part of it, which avoids
    import cycles. It opens no sockets and spawns no processes, so the simulator can build one too.

    Attributes:
        config: this node's settings.
        local: this node's name, store id and address.
        node: the Raft API.
        applier: publishes each applied entry's effects.
        members: looks up members and workers in the applied state.
        client: sends RPCs to other members.
        blobs: stores inputs and results that are too large for the log.
        clock: local time, for leases.
        cluster_clock: cluster time, for everything written to the log.
    """

    config: NodeConfig
    local: LocalNode
    node: RaftNode
    applier: Applier
    members: MemberDirectory
    client: MemberClient
    blobs: ClusterBlobs
    clock: Clock
    cluster_clock: ClusterClock

    @property
    def state(self) -> State:
        """The applied state. Do not hold it across an ``await``: a snapshot restore replaces the object."""
        return self.applier.machine.state


class MemberLeaderWatch:
    """A ``raftd.executor.config.LeaderWatcher`` backed by the member's own Raft node."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member

    def leader(self) -> Leader | None:
        """Return the leader's name and address, or None if no leader is known."""
        local, leader = self._member.local, self._member.members.by_store_id(self._member.node.leader)
        if leader is None:
            return None
        # This node's registered address may be stale, since it is updated only after the executor attaches.
        return leader.name, local.address if leader.name == local.name else leader.address

    async def changed(self, seen: Leader | None, /) -> Leader | None:
        """Wait until ``leader()`` differs from ``seen``; return the new value."""
        while (leader := self.leader()) == seen:
            await self._member.node.leader_changed()
        return leader

    def report_failure(self, leader: Leader, /) -> None:
        """Do nothing: Raft detects an unresponsive leader."""

    def report_success(self, leader: Leader, lease_ms: int, /) -> None:
        """Do nothing: unlike a worker, a member learns the leader from Raft."""
