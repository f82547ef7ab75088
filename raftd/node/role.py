"""Leadership tracking, and failover when the leader's disk is full or stalled."""

from __future__ import annotations

import asyncio
import logging
import math

from raftd.base.backoff import ExponentialBackoff
from raftd.errors import NotLeader, RaftdError, no_leader
from raftd.node.protocols import LeaderHooks
from raftd.raft import types as raft
from raftd.raft.progress import ProgressState
from raftd.raft.raw_node import RawNode

log = logging.getLogger(__name__)

_ELECTION_MESSAGES = {
    raft.Role.PRE_CANDIDATE: "no contact with a leader; starting a pre-vote",
    raft.Role.CANDIDATE: "starting an election",
}


class LeadershipState:
    """Tracks the current leader, and whether this node is serving in that role.

    Attributes:
        role: this node's Raft role.
        leader: the leader's store id, or 0 if unknown.
        term: the term in which this node is serving as the leader, or 0.
        hooks: the leader-only logic; set when the loop starts.
    """

    def __init__(self, local_id: raft.NodeId) -> None:
        self._local_id = local_id
        self.role = raft.Role.FOLLOWER
        self.leader: raft.NodeId = raft.NO_NODE
        self.term = 0
        self.hooks: LeaderHooks | None = None
        self._changed = asyncio.Event()

    @property
    def is_serving(self) -> bool:
        """Whether this node is the leader and has applied an entry from its own term."""
        return self.term != 0

    async def changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._changed.wait()

    def update(self, soft: raft.SoftState) -> bool:
        """Adopt the core's soft state, and return whether this node has just lost leadership."""
        lost = self.role is raft.Role.LEADER and soft.role is not raft.Role.LEADER
        if soft.role is not self.role and soft.role in _ELECTION_MESSAGES:
            log.info(_ELECTION_MESSAGES[soft.role])
        elif soft.leader not in (self.leader, raft.NO_NODE, self._local_id):
            log.info("following store %016x", soft.leader)
        self.role, self.leader = soft.role, soft.leader
        if lost:
            self.end()
        self.notify_waiters()
        return lost

    def maybe_serve(self, term: int, applied_term: int) -> None:
        """Start serving as the leader once this term's first entry, and thus every earlier one, is applied."""
        if (
            self.role is raft.Role.LEADER
            and not self.term
            and self.hooks is not None
            and applied_term == term
        ):
            self.term = term
            self.hooks.begin(term)
            self.notify_waiters()

    def end(self) -> None:
        """Stop serving as the leader."""
        if self.term and self.hooks is not None:
            self.term = 0
            self.hooks.end()

    def not_leader(self) -> RaftdError:
        """Return the error with which a non-leader rejects a leader-only request."""
        if self.leader in (raft.NO_NODE, self._local_id):
            return no_leader()
        return NotLeader(f"this node is not the leader; store {self.leader:016x} is")

    def notify_waiters(self) -> None:
        """Wake all ``changed`` waiters."""
        self._changed.set()
        self._changed = asyncio.Event()


STALL_MS = 1_000
"""Only a write slower than this can trigger a transfer. On a busy machine, even a healthy disk is occasionally slow."""

STALL_FACTOR = 3
"""The write must also take this many times as long as the followers need to commit an entry.

A factor of two occurs even between equal disks, because a write may have to wait for the preceding fsync.
"""

RETRY_ELECTIONS = 8
"""The initial backoff between transfers, in election timeouts.

Each retry picks a different target, in case the last one has failed. The backoff doubles so that leadership does not
keep circulating when all disks are full.
"""

MAX_RETRY_ELECTIONS = 1_024


class DiskFailover:
    """Transfers leadership away while the local disk is full or stalled (thesis §3.10).

    A slow disk counts as stalled only if a quorum of followers is much faster. Otherwise a new leader could not commit
    any sooner, and the election might never finish, because each vote needs an fsync too.

    If no node takes over, the core steps down by itself once a stall lasts ``Config.disk_stall_ticks``. It is unaware
    of a full disk.
    """

    def __init__(self, raw: RawNode) -> None:
        self._raw = raw
        self._next_tick = 0
        """The earliest Raft tick for the next transfer."""
        self._backoff = ExponentialBackoff(RETRY_ELECTIONS, MAX_RETRY_ELECTIONS)
        self._tried: set[raft.NodeId] = set()
        """The targets tried since the disk problem began. One that handed leadership back may have a full disk too."""
        self._durable_index = 0
        self._quorum_ms = math.inf
        """The followers' lowest commit latency since the local disk reached ``_durable_index``."""

    def successor(self) -> raft.NodeId:
        """Return the most up-to-date active voter, preferring untried ones, or 0 if there is none."""
        status = self._raw.status()
        voters = [
            peer
            for peer in status.progress
            if peer.node != status.id and peer.node in status.configuration.voters
        ]
        # Each quorum check resets ``recent_active`` for all voters, so fall back to those replicating normally.
        candidates = [peer for peer in voters if peer.recent_active] or [
            peer for peer in voters if peer.state == ProgressState.REPLICATE.value
        ]
        candidates.sort(key=lambda peer: (peer.node not in self._tried, peer.match_index), reverse=True)
        return candidates[0].node if candidates else raft.NO_NODE

    def check(self, *, disk_full: bool, stalled_ms: int, quorum_ms: float = math.inf) -> None:
        """Transfer leadership if the disk is full or stalled, retrying with exponential backoff.

        Args:
            stalled_ms: the age of the oldest in-flight write.
            quorum_ms: the age of the newest in-flight write that the followers have already committed.
        """
        state = self._raw.state
        if state.log.durable_index != self._durable_index or quorum_ms < self._quorum_ms:
            self._durable_index, self._quorum_ms = state.log.durable_index, quorum_ms
        is_stalled = stalled_ms > STALL_MS and stalled_ms > STALL_FACTOR * self._quorum_ms
        reason = "the disk is full" if disk_full else "the disk is stalled" if is_stalled else ""
        if not reason:
            self._next_tick = 0
            self._backoff.reset()
            self._tried.clear()
            return
        if state.ticks < self._next_tick or state.role is not raft.Role.LEADER:
            return
        if successor := self.successor():
            self._next_tick = state.ticks + self._backoff.next_delay() * state.config.election_ticks
            if successor in self._tried:
                self._tried.clear()  # every voter has been tried
            self._tried.add(successor)
            log.warning("transferring leadership to store %016x: %s", successor, reason)
            self._raw.transfer_leadership(successor)
