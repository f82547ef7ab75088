"""A node's Raft state, and the operations common to all roles, such as sending messages and becoming a follower.

The protocol rules are functions over this state in ``election``, ``follower`` and ``leader``, dispatched by ``core``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from raftd.raft.log import Log, LogReader
from raftd.raft.messages import AppendEntriesReply, InstallSnapshotReply, Message, RequestVote
from raftd.raft.quorum import Tracker
from raftd.raft.reads import ReadOnly
from raftd.raft.ready import Transition
from raftd.raft.types import (
    NO_NODE,
    Config,
    Configuration,
    Event,
    HardState,
    LostEntries,
    NodeId,
    Role,
    Snapshot,
    role_after,
)

TransitionHook = Callable[[Transition], None]


class RaftState:
    """A node's Raft state.

    Invariants: term and commit never decrease; within a term, vote changes only from ``NO_NODE`` to a node.
    ``durability.term`` <= ``term``: the in-memory term may be ahead of the disk, but no message is sent until its term
    is durable.
    """

    __slots__ = (
        "attested", "cause", "config", "durability", "election_elapsed", "election_timeout", "flush_needed",
        "heartbeat_elapsed", "held", "id", "leader", "log", "lost", "messages", "on_transition",
        "pending_change", "postponed", "quota", "reads", "restored", "role", "round", "snapshot",
        "term", "ticks", "timeout_now_at", "tracker", "transfer_elapsed", "transfer_target", "vote", "watched",
    )  # fmt: skip

    def __init__(
        self,
        config: Config,
        configuration: Configuration,
        hard_state: HardState,
        reader: LogReader,
        applied: int,
        on_transition: TransitionHook | None,
        snapshot: Snapshot | None = None,
    ) -> None:
        self.config = config
        self.id = config.id
        # Everything in a snapshot is committed, even if the persisted commit index lags behind.
        commit = max(hard_state.commit, 0 if snapshot is None else snapshot.index)
        self.log = Log(reader, commit, applied)
        self.log.commit_changes_except_last()
        self.tracker = Tracker(config, configuration)
        self.snapshot = snapshot
        """The latest snapshot that the host can send to followers."""
        self.restored: deque[Snapshot] = deque()
        """Snapshots that replaced the log but have yet to be applied, oldest first."""
        self.durability = Durability(hard_state)
        self.reads = ReadOnly()
        self.quota = UncommittedQuota(config.max_uncommitted_bytes)
        self.on_transition = on_transition
        self.cause: Message | None = None
        """The message being handled, for tracing."""

        # A torn write can leave entries from a new term next to the old hard state. The term must never be lower than
        # an entry's, so adopt the last entry's term. This node cannot have voted in it, because votes are only sent
        # once the hard state is durable. It is also the term of the leader that sent the entries, because a leader
        # sends older ones only after a reply, which shows that its term is durable here (see ``Progress``).
        self.term = max(hard_state.term, self.log.last_term)
        self.vote: NodeId = hard_state.vote if self.term == hard_state.term else NO_NODE
        self.role = Role.FOLLOWER
        self.leader: NodeId = NO_NODE

        self.ticks = 0
        """Ticks since this process started."""
        self.election_elapsed = 0
        """Ticks since the last leader contact or granted vote; on a leader, since the last quorum check."""
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        self.postponed: RequestVote | None = None
        """The last pre-vote request ignored because of an active leader. It is handled if that leader exits."""
        self.round = 0
        """The current read round (see ``reads``) in this leader's term."""
        self.pending_change = 0
        """Leader only: no membership change may be proposed until this index is applied."""
        self.transfer_target: NodeId = NO_NODE
        """The leadership transfer target, or ``NO_NODE``. Proposals are rejected during a transfer."""
        self.transfer_elapsed = 0
        self.timeout_now_at: int | None = None
        """The tick at which a pending ``TimeoutNow`` arrived, or None."""
        self.flush_needed = False
        """Leader only: whether there may be new entries or a new commit index to send."""
        self.watched = False
        """Whether clients are watching this node, in which case the leader announces every commit immediately."""
        self.lost: LostEntries | None = None
        """Set once this node has lost acknowledged entries, and possibly votes. It then rejects heartbeats and ignores
        all other messages until the host aborts the process.
        """

        self.messages: list[Message] = []
        """Messages that can be sent without waiting for the disk."""
        self.attested = (0, 0)
        """The (term, index) of the last acknowledgement queued behind a write."""
        self.held: list[Message] = []
        """Messages held back until all writes, including the next Ready's, are durable."""
        self.reset_election_timer()
        self.trace(Event.STARTED)

    @property
    def configuration(self) -> Configuration:
        """The active configuration."""
        return self.tracker.configuration

    def hard_state(self) -> HardState:
        """Return the current term, vote and commit index, which must survive a crash."""
        return HardState(self.term, self.vote, self.log.commit)

    def has_committed_in_term(self) -> bool:
        """Return whether this leader has committed an entry in its own term.

        Until then, it may not know which entries earlier leaders committed (thesis §6.4).
        """
        return self.log.term(self.log.commit) == self.term

    def reset_election_timer(self) -> None:
        """Restart the timer with a random timeout in [election_ticks, 2 * election_ticks) (the paper, §5.2)."""
        base = self.config.election_ticks
        self.election_elapsed = 0
        self.election_timeout = base + self.config.jitter(base)

    def send(self, message: Message) -> None:
        """Send a message as soon as its term is durable.

        If it would have to wait for a disk that has been stalled for an election timeout, drop it instead. A full disk
        can last for days, and the peer will retry.
        """
        if message.term <= self.durability.term:
            self.messages.append(message)
        elif not self.has_pending_write(self.config.election_ticks):
            self.held.append(message)

    def has_pending_write(self, ticks: int) -> bool:
        """Return whether a write has been in flight for at least ``ticks``."""
        start_tick = self.durability.oldest_tick()
        return start_tick is not None and self.ticks - start_tick >= ticks

    def send_when_durable(self, message: Message) -> None:
        """Send a message once all earlier writes, such as the vote that it grants, are durable."""
        self.held.append(message)

    def drop_messages_from(self, index: int) -> None:
        """Drop held messages that acknowledge entries from ``index`` onward, which are about to be overwritten.

        They would otherwise go out after the next write, vouching for entries that are no longer in the log.
        """
        self.attested = (0, 0)
        if index <= self.log.last_index and self.held:
            self.held = [message for message in self.held if _acknowledged_index(message) < index]

    def become_follower(self, term: int, leader: NodeId, event: Event) -> None:
        """Become a follower.

        Args:
            term: the current term or a later one.
            leader: that term's leader, or ``NO_NODE`` if unknown.
            event: the cause, which is traced and validated against ``ROLE_CHANGES``.
        """
        if term > self.term:
            self.term = term
            self.vote = NO_NODE
            self.timeout_now_at = None
        # A higher term alone does not reset the timer; only leader contact or granting a vote does (the paper, §5.2).
        # Otherwise a node whose log is too stale to win could starve the others by campaigning repeatedly.
        if leader != NO_NODE or self.role is Role.LEADER:
            self.reset_election_timer()
        if self.role is Role.LEADER:
            self.reads.drop_all()
            self.quota.clear()
            self.tracker.progress.clear()
            self.transfer_target = NO_NODE
        self.role = role_after(self.role, event)
        self.leader = leader
        self.tracker.votes.clear()
        self.flush_needed = False
        self.trace(event)

    def heard_leader(self) -> None:
        """Reset the election timer after an append or snapshot from the current leader."""
        self.election_elapsed = 0
        self.postponed = None

    def report_lost_entries(self, error: LostEntries) -> None:
        """Stop participating in elections and replication, because this node has lost acknowledged entries."""
        self.lost = error
        self.leader = NO_NODE
        self.trace(Event.LOST_ENTRIES)

    def heard_leader_recently(self) -> bool:
        """Return whether recent leader contact requires this node to ignore vote requests (thesis §4.2.3)."""
        # A leader's timer can overshoot, because its quorum check waits for the first heartbeat after the timeout.
        return (
            self.config.check_quorum
            and self.leader != NO_NODE
            and (self.role is Role.LEADER or self.election_elapsed < self.config.election_ticks)
        )

    def trace(self, event: Event) -> None:
        """Report an event to the transition hook, if there is one."""
        if self.on_transition is not None:
            log = self.log
            self.on_transition(
                Transition(
                    node=self.id,
                    event=event,
                    role=self.role,
                    term=self.term,
                    vote=self.vote,
                    leader=self.leader,
                    last_index=log.last_index,
                    commit=log.commit,
                    configuration=self.configuration,
                    transfer_target=self.transfer_target,
                    message=self.cause,
                )
            )


def _acknowledged_index(message: Message) -> int:
    """Return the last index that the message claims is in this node's log, or 0."""
    match message:
        case AppendEntriesReply(success=True) | InstallSnapshotReply(success=True):
            return message.match_index
        case RequestVote():
            return message.last_log_index
        case _:
            return 0


@dataclass(frozen=True, slots=True)
class _Write:
    number: int
    tick: int
    hard_state: HardState | None


class Durability:
    """Tracks in-flight writes, and the term, vote and commit index that would survive a crash.

    Writes complete in order. Only Readys that require an fsync are tracked.
    """

    __slots__ = ("_outstanding", "commit", "term", "vote")

    def __init__(self, hard_state: HardState) -> None:
        self.term = hard_state.term
        self.vote: NodeId = hard_state.vote
        self.commit = hard_state.commit
        self._outstanding: deque[_Write] = deque()

    def __len__(self) -> int:
        return len(self._outstanding)

    def begin(self, number: int, tick: int, hard_state: HardState | None) -> None:
        """Record that a Ready requiring an fsync was handed to the host."""
        self._outstanding.append(_Write(number, tick, hard_state))

    def complete(self, number: int) -> None:
        """Mark the writes up to Ready ``number`` as durable."""
        while self._outstanding and self._outstanding[0].number <= number:
            hard_state = self._outstanding.popleft().hard_state
            if hard_state is not None:
                self.term, self.vote = hard_state.term, hard_state.vote
                self.commit = hard_state.commit

    def oldest_tick(self) -> int | None:
        """Return the tick at which the oldest in-flight write started, or None."""
        return self._outstanding[0].tick if self._outstanding else None


class UncommittedQuota:
    """Limits uncommitted proposal data, so that a leader without a quorum cannot run out of memory.

    Only data proposed in the current term counts. Empty entries and those inherited from earlier leaders are free.
    """

    __slots__ = ("_proposals", "bytes", "limit_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.bytes = 0
        self._proposals: deque[tuple[int, int]] = deque()
        """The last index and size of each uncommitted proposal, oldest first."""

    def accepts(self, size_bytes: int) -> bool:
        """Return whether a proposal fits.

        Empty entries always fit. So does any entry while nothing is uncommitted, or one larger than the limit could
        never be proposed.
        """
        return not size_bytes or not self.bytes or self.bytes + size_bytes <= self.limit_bytes

    def add(self, last_index: int, size_bytes: int) -> None:
        """Charge an appended proposal that ends at ``last_index``."""
        if size_bytes:
            self._proposals.append((last_index, size_bytes))
            self.bytes += size_bytes

    def release_to(self, index: int) -> None:
        """Release the quota of proposals committed up to ``index``."""
        while self._proposals and self._proposals[0][0] <= index:
            self.bytes -= self._proposals.popleft()[1]

    def clear(self) -> None:
        """Reset the quota on gaining or losing leadership."""
        self._proposals.clear()
        self.bytes = 0
