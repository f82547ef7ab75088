"""Whether this node leads, and when it hands the leadership over because of its disk."""

from __future__ import annotations

import asyncio
import logging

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
    """The current leader, and whether this node serves as the leader.

    Args:
        own: this node's store id.

    Attributes:
        role: the role of this node.
        leader: the store id of the leader; 0 if it is not known.
        term: the term in which this node serves as the leader; 0 while it does not.
        leading: does the work of the leader; set when the loop starts.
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
        """Whether this node leads and may answer calls, because it has applied the first entry of its own term."""
        return self.term != 0

    async def changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._changed.wait()

    def update(self, soft: raft.SoftState) -> bool:
        """Store the new role and leader from the core; return whether this node has just lost the leadership."""
        lost = self.role is raft.Role.LEADER and soft.role is not raft.Role.LEADER
        if soft.role is not self.role and soft.role in _ELECTION_MESSAGES:
            log.info(_ELECTION_MESSAGES[soft.role])
        elif soft.leader not in (self.leader, raft.NO_NODE, self._local_id):
            log.info("following store %016x", soft.leader)
        self.role, self.leader = soft.role, soft.leader
        if lost:
            self.end()
        self.announce()
        return lost

    def maybe_serve(self, term: int, applied_term: int) -> None:
        """Begin to serve as the leader once the first entry of this term is applied.

        Then this node has applied all entries that were committed in earlier terms, too.
        """
        if (
            self.role is raft.Role.LEADER
            and not self.term
            and self.hooks is not None
            and applied_term == term
        ):
            self.term = term
            self.hooks.begin(term)
            self.announce()

    def end(self) -> None:
        """Stop serving as the leader."""
        if self.term and self.hooks is not None:
            self.term = 0
            self.hooks.end()

    def not_leader(self) -> RaftdError:
        """Return the error for a call that only the leader can answer, because this node does not lead."""
        if self.leader in (raft.NO_NODE, self._local_id):
            return no_leader()
        return NotLeader(f"this node does not lead; store {self.leader:016x} does")

    def announce(self) -> None:
        """Wake the callers that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()


STALL_MS = 1_000
"""Transfer the leadership if a write takes longer than this.

The core steps down after twice this time. On a busy machine, writes to a healthy disk take up to a few hundred
milliseconds.
"""


RETRY_ELECTIONS = 8
"""Repeat a transfer after this many election timeouts. The pause doubles after each repetition.

The target may have failed, so the next transfer goes to another node. The pause grows, because the leadership would
otherwise move in a circle when all disks are full.
"""

MAX_RETRY_ELECTIONS = 1_024


class DiskFailover:
    """Transfers the leadership to another node while this node's disk is full or stalled (thesis §3.10).

    If the disk is stalled and no other node takes over, the core steps down after ``Config.disk_stall_ticks``. If the
    disk is full, the core does nothing, because it does not know about that.
    """

    def __init__(self, raw: RawNode) -> None:
        self._raw = raw
        self._next_tick = 0
        """Do not transfer the leadership again before this tick of the core."""
        self._backoff = ExponentialBackoff(RETRY_ELECTIONS, MAX_RETRY_ELECTIONS)
        self._tried: set[raft.NodeId] = set()
        """Nodes to which this node has transferred the leadership since its disk became full or slow.

        If one of them has transferred it back, the disk of that node may be full, too.
        """

    def successor(self) -> raft.NodeId:
        """Return the active voter with the longest log, preferably one that was not tried yet; 0 if there is none."""
        status = self._raw.status()
        voters = [
            row
            for row in status.progress
            if row.node != status.id and row.node in status.configuration.voters
        ]
        # At each check of the quorum, the core sets ``recent_active`` to False for all voters. Right after that, none
        # of them seems active. Then use the voters that receive the log without errors.
        rows = [row for row in voters if row.recent_active] or [
            row for row in voters if row.state == ProgressState.REPLICATE.value
        ]
        rows.sort(key=lambda row: (row.node not in self._tried, row.match_index), reverse=True)
        return rows[0].node if rows else raft.NO_NODE

    def check(self, *, disk_full: bool, stalled_ms: int) -> None:
        """Transfer the leadership if the disk is full or stalled.

        If no other node takes over, repeat the transfer, but less and less often.
        """
        reason = "the disk is full" if disk_full else "the disk is stalled" if stalled_ms > STALL_MS else ""
        state = self._raw.state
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
                self._tried.clear()  # Every voter was tried; start again.
            self._tried.add(successor)
            log.warning("transferring leadership to store %016x: %s", successor, reason)
            self._raw.transfer_leadership(successor)
