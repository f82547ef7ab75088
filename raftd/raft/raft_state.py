"""The state of one node's algorithm, and the operations that every role uses: send, and become a follower.

The rules are functions over this state, in ``election``, ``follower`` and ``leader``; ``core`` calls them.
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
    """The state of one node's algorithm.

    Invariants: term and commit never decrease; within a term, vote changes only from ``NO_NODE`` to a node.
    ``durability.term`` <= ``term``: the term in memory may be later than the one on disk, but no message is sent with a
    term that is not on disk yet.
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
        # Everything in a snapshot is committed, even if the hard state on the disk has a lower commit index.
        commit = max(hard_state.commit, 0 if snapshot is None else snapshot.index)
        self.log = Log(reader, commit, applied)
        self.log.commit_changes_except_last()
        self.tracker = Tracker(config, configuration)
        self.snapshot = snapshot
        """The newest snapshot that the host can send to others."""
        self.restored: deque[Snapshot] = deque()
        """Snapshots that replaced the log and are not applied yet, oldest first."""
        self.durability = Durability(hard_state)
        self.reads = ReadOnly()
        self.quota = UncommittedQuota(config.max_uncommitted_bytes)
        self.on_transition = on_transition
        self.cause: Message | None = None
        """The message that is being handled, for the trace."""

        # A crash can interrupt a write so that the disk has the entries of a new term, but still the old hard state.
        # Then enter the term of the last entry, because a term that is lower than the one of an entry is invalid. This
        # node has not voted in that term: it sends a vote only after the hard state is on disk.
        self.term = max(hard_state.term, self.log.last_term)
        self.vote: NodeId = hard_state.vote if self.term == hard_state.term else NO_NODE
        self.role = Role.FOLLOWER
        self.leader: NodeId = NO_NODE

        self.ticks = 0
        """Ticks since this process started."""
        self.election_elapsed = 0
        """Ticks since this node heard from the leader or gave a vote; on a leader, since the last quorum check."""
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        self.postponed: RequestVote | None = None
        """The last pre-vote request that was ignored because a leader seemed to run; answered if this leader ends."""
        self.round = 0
        """The number of the current read round (see ``reads``) in this leader's term."""
        self.pending_change = 0
        """On a leader: the next change of the membership must wait until this index is applied."""
        self.transfer_target: NodeId = NO_NODE
        """The node to which this leader transfers its leadership, or ``NO_NODE``. Proposals are refused meanwhile."""
        self.transfer_elapsed = 0
        self.timeout_now_at: int | None = None
        """The tick at which ``TimeoutNow`` arrived, if this node has not campaigned since; otherwise None."""
        self.flush_needed = False
        """Only on a leader: whether followers may lack new entries or a new commit index."""
        self.watched = False
        """Whether clients of this node wait for changes. If so, the leader sends it new commit indexes at once."""
        self.lost: LostEntries | None = None
        """Set when this node has lost entries that it had acknowledged. It may have forgotten votes, too. So from then
        on it refuses heartbeats and ignores all other messages, until its host ends the process."""

        self.messages: list[Message] = []
        """Messages that need not wait for a write to the disk."""
        self.attested = (0, 0)
        """(Term, index) of this node's last reply to a leader that had to wait until the entries were on disk."""
        self.held: list[Message] = []
        """Messages to send when all writes are on disk, including the writes of the next Ready (batch of work)."""
        self.reset_election_timer()
        self.trace(Event.STARTED)

    @property
    def configuration(self) -> Configuration:
        """The members and their roles, as this node uses them now."""
        return self.tracker.configuration

    def hard_state(self) -> HardState:
        """Return the current term, vote and commit index, which must survive a crash."""
        return HardState(self.term, self.vote, self.log.commit)

    def has_committed_in_term(self) -> bool:
        """Return whether this leader has committed an entry of its own term.

        Before that, a new leader may not know which entries earlier leaders have committed (thesis §6.4).
        """
        return self.log.term(self.log.commit) == self.term

    def reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout of ET to 2 ET - 1 ticks (the paper, §5.2)."""
        base = self.config.election_ticks
        self.election_elapsed = 0
        self.election_timeout = base + self.config.jitter(base)

    def send(self, message: Message) -> None:
        """Send a message at once if its term is on disk; otherwise when the term has been written.

        Drop the message instead if the disk has been busy with a write for a whole election timeout. A full disk may
        take days to recover, and the other node asks again if it still needs an answer.
        """
        if message.term <= self.durability.term:
            self.messages.append(message)
        elif not self.has_pending_write(self.config.election_ticks):
            self.held.append(message)

    def has_pending_write(self, ticks: int) -> bool:
        """Return whether the disk has been busy with a write for at least this many ticks."""
        since = self.durability.oldest_tick()
        return since is not None and self.ticks - since >= ticks

    def send_when_durable(self, message: Message) -> None:
        """Send a message when all earlier writes are on disk. One of them may be the vote that the message grants."""
        self.held.append(message)

    def drop_messages_from(self, index: int) -> None:
        """Drop waiting messages that acknowledge entries from this index on, because these entries are replaced now.

        The messages wait in ``held`` for the next write to disk. If they were not dropped, they would be sent after
        that write, although the log does not have the acknowledged entries any more.
        """
        self.attested = (0, 0)
        if index <= self.log.last_index and self.held:
            self.held = [message for message in self.held if _acknowledged_index(message) < index]

    def become_follower(self, term: int, leader: NodeId, event: Event) -> None:
        """Become a follower of ``leader`` in ``term``, which is at least the current term.

        Args:
            term: the term to enter, or the current one.
            leader: the leader of that term; ``NO_NODE`` if it is not known.
            event: the cause, for the trace and for the check of ``ROLE_CHANGES``.
        """
        if term > self.term:
            self.term = term
            self.vote = NO_NODE
            self.timeout_now_at = None
        # A later term alone does not reset the timer. Only an append from the leader and a granted vote do (the paper,
        # §5.2). Otherwise a node whose log is too old to win could campaign again and again, and so keep all others
        # from campaigning.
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
        """Restart the timers because an append or a snapshot arrived from the leader of this term."""
        self.election_elapsed = 0
        self.postponed = None

    def report_lost_entries(self, error: LostEntries) -> None:
        """Take no further part in elections and commits, because this node lost entries that it had acknowledged."""
        self.lost = error
        self.leader = NO_NODE
        self.trace(Event.LOST_ENTRIES)

    def heard_leader_recently(self) -> bool:
        """Return whether this node must refuse votes, because it heard from a leader recently (thesis §4.2.3)."""
        # A leader checks its quorum with the first heartbeats after an election timeout. Until then, it still leads.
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
    """Return the last entry that this node claims to have when it sends this message; 0 if it claims none."""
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
    """The writes that are in progress, and the term, vote and commit index that would survive a crash.

    The storage writes in order: when a write is complete, all earlier ones are, too. Only Readys (batches of work) that
    need an fsync are recorded here.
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
        """Record that the host has received a Ready (batch of work) with writes that need an fsync."""
        self._outstanding.append(_Write(number, tick, hard_state))

    def complete(self, number: int) -> None:
        """Record that the writes of the Ready with this number, and of all earlier ones, are on disk."""
        while self._outstanding and self._outstanding[0].number <= number:
            hard_state = self._outstanding.popleft().hard_state
            if hard_state is not None:
                self.term, self.vote = hard_state.term, hard_state.vote
                self.commit = hard_state.commit

    def oldest_tick(self) -> int | None:
        """Return the tick at which the oldest unfinished write began; None if no write is in progress."""
        return self._outstanding[0].tick if self._outstanding else None


class UncommittedQuota:
    """A limit for proposed data that is not committed yet. Without it, a leader without a quorum could fill the memory.

    It counts only data that was proposed to this leader in this term. Empty entries and entries of earlier leaders
    count as 0 bytes.
    """

    __slots__ = ("_open", "bytes", "limit_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.bytes = 0
        self._open: deque[tuple[int, int]] = deque()
        """(Last index, bytes) of each proposal, oldest first."""

    def accepts(self, size_bytes: int) -> bool:
        """Return whether a proposal fits.

        An empty entry always fits. If no other data is uncommitted, any entry fits: otherwise an entry that is larger
        than the limit could never be proposed.
        """
        return not size_bytes or not self.bytes or self.bytes + size_bytes <= self.limit_bytes

    def add(self, last_index: int, size_bytes: int) -> None:
        """Count a proposal that was appended; ``last_index`` is the index of its last entry."""
        if size_bytes:
            self._open.append((last_index, size_bytes))
            self.bytes += size_bytes

    def release_to(self, index: int) -> None:
        """Stop counting proposals up to this index, because they are committed."""
        while self._open and self._open[0][0] <= index:
            self.bytes -= self._open.popleft()[1]

    def clear(self) -> None:
        """Forget all proposals, because a term of leadership begins or ends."""
        self._open.clear()
        self.bytes = 0
