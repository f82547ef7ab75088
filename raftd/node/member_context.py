"""The one object through which the parts of a member reach each other."""

from __future__ import annotations

from dataclasses import dataclass

from raftd.base.config import NodeConfig
from raftd.blobs.cluster import ClusterBlobs
from raftd.node.applier import Applier
from raftd.node.clock import Clock, ClusterClock
from raftd.node.member_directory import MemberDirectory
from raftd.node.protocols import MemberClient
from raftd.node.raft_node import RaftNode
from raftd.scheduler.state.replicated import State
from raftd.transport.channels import LocalNode
from raftd.transport.leader_discovery import Leader


@dataclass(frozen=True, kw_only=True, eq=False)
class MemberContext:
    """What every duty of a member needs. A member is a node that has the log.

    The duties, such as ``Leadership`` and ``Comparison``, take this object. It contains none of them, so they never
    import each other in a circle. It opens no socket and starts no process either: the simulator builds one, too.

    Attributes:
        config: the settings of this node.
        local: its name, store id and address.
        node: proposes commands, confirms reads, and knows the leader.
        applier: reports what each applied entry has changed.
        members: the members and workers in the applied state, and their addresses.
        calls: asks other members.
        blobs: stores and reads inputs and results that are too large for the log.
        clock: the time of this machine, for leases.
        cluster_clock: the time of the cluster, for everything that is written to the log.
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
        """The applied state. Do not keep it across an ``await``: a snapshot replaces it by another object."""
        return self.applier.machine.state


class MemberLeaderWatch:
    """The leader's name and address, for the executor of a member (``raftd.executor.config.LeaderWatcher``)."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member

    def leader(self) -> Leader | None:
        """Return the leader's name and address, or None if no leader is known."""
        local, leader = self._member.local, self._member.members.by_store_id(self._member.node.leader)
        if leader is None:
            return None
        # The registered address of this node may be old: it changes only after this executor has reached the leader.
        return leader.name, local.address if leader.name == local.name else leader.address

    async def changed(self, seen: Leader | None, /) -> Leader | None:
        """Wait until ``leader()`` differs from ``seen``; return the new value."""
        while (leader := self.leader()) == seen:
            await self._member.node.leader_changed()
        return leader

    def report_failure(self, leader: Leader, /) -> None:
        """Do nothing: Raft notices a leader that does not respond."""

    def report_success(self, leader: Leader, /) -> None:
        """Do nothing. A worker notes here that this node really leads, but a member knows that from Raft."""
