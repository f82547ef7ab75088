"""The API of the algorithm: the host calls :class:`RawNode` and receives a :class:`Ready`.

It is single-threaded and has no I/O and no clock. One loop calls ``tick``, ``step``, ``propose`` and so on as events
arrive, and then ``ready()`` while ``has_ready()`` is true. Messages are created when the Ready is made, so that
proposals and reads that arrived since the last Ready are sent together.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftd.raft import core, election, follower, leader, membership
from raftd.raft.log import LogReader
from raftd.raft.membership import ConfChange
from raftd.raft.messages import AppendEntriesReply, Message
from raftd.raft.raft_state import RaftState, TransitionHook
from raftd.raft.ready import ProgressStatus, Ready, Status
from raftd.raft.types import (
    Config,
    Configuration,
    Event,
    HardState,
    LostEntries,
    NodeId,
    NotLeader,
    Proposed,
    ReadContext,
    ReadContextInUse,
    Role,
    Snapshot,
    SoftState,
)


class RawNode:
    """One member's Raft algorithm.

    Args:
        config: the settings.
        configuration: the configuration in force after ``applied``.
        hard_state: the term, vote and commit index that were last written to disk.
        log: the durable log.
        applied: the last index of the snapshot that the host has restored its state from; 0 without a snapshot.
        on_transition: called for each event in the trace.
        snapshot: the snapshot that the host has restored its state from.

    Raises:
        LostEntries: the log ends before the hard state's commit index.
        InvariantViolation: ``applied`` is not in the log.
    """

    __slots__ = ("_hard_state", "_number", "_soft_state", "state")

    def __init__(
        self,
        config: Config,
        configuration: Configuration,
        hard_state: HardState,
        log: LogReader,
        applied: int = 0,
        on_transition: TransitionHook | None = None,
        snapshot: Snapshot | None = None,
    ) -> None:
        self.state = RaftState(config, configuration, hard_state, log, applied, on_transition, snapshot)
        """The state of the algorithm. The host may read it, but changes it only with the methods of ``RawNode``."""
        self._number = 0
        self._hard_state = hard_state
        self._soft_state = SoftState(Role.FOLLOWER, self.state.leader)

    @property
    def lost_entries(self) -> LostEntries | None:
        """An error if this node lacks entries that it had acknowledged. The host must then end its process."""
        return self.state.lost

    def tick(self) -> None:
        """Advance the clock by one tick. The host decides how long a tick is (default: 50 ms)."""
        core.tick(self.state)

    def quiet_ticks(self) -> int:
        """Return how many of the next ticks will have no effect if nothing else happens.

        The host may sleep that long, and call ``skip_ticks`` afterwards. The result is at most ``heartbeat_ticks``, so
        that the host wakes up often enough to notice that its process was paused.
        """
        return core.quiet_ticks(self.state)

    def skip_ticks(self, count: int) -> None:
        """Do the same as ``count`` calls of ``tick``, but faster.

        ``count`` must not be more than the last result of ``quiet_ticks``.
        """
        core.skip_ticks(self.state, count)

    def send_heartbeats_soon(self) -> None:
        """If this node leads, send heartbeats at the next tick. Call this when the host was stalled."""
        self.state.heartbeat_elapsed = self.state.config.heartbeat_ticks

    def step(self, message: Message) -> None:
        """Handle a message. Stale, misdirected and malformed messages are ignored.

        Raises:
            InvariantViolation: an append of the current term would replace a committed entry. A correct leader never
                sends that.
        """
        core.step(self.state, message)

    def can_wait(self, message: Message) -> bool:
        """Return whether the host may keep a message until another event wakes the host up.

        Most answers to the heartbeats of an idle leader can wait, because only the next check of the quorum needs them.
        Acknowledgements of an entry that is already committed can wait, too. The host still passes all messages to
        ``step`` in the order in which they arrived.
        """
        return isinstance(message, AppendEntriesReply) and leader.can_wait(self.state, message)

    def campaign(self) -> None:
        """Start an election now.

        Nothing happens on a leader, on a node that is not a voter, while a committed CONFIGURATION or CONF_CHANGE entry
        is not applied, or while the disk is stalled.
        """
        election.campaign(self.state)

    def propose(self, data: bytes) -> Proposed:
        """Append one NORMAL entry. Raises NotLeader, EntryTooLarge, UncommittedLimit, TransferUnderWay."""
        return self.propose_batch((data,))

    def propose_batch(self, datas: Sequence[bytes]) -> Proposed:
        """Append several entries, all or none. Raises as :meth:`propose`, and ValueError for an empty batch."""
        self._require_leader()
        if not datas:
            raise ValueError("the batch is empty")
        return leader.propose(self.state, datas)

    def propose_conf_change(self, change: ConfChange, data: bytes) -> Proposed:
        """Append a CONF_CHANGE entry. Every host reads the change from ``data`` when it applies the entry.

        If another change is pending, or if this leader has not committed an entry of its own term yet, an empty
        NORMAL entry is appended instead. So the change has succeeded only if a CONF_CHANGE entry is applied at the
        returned index and term.

        Raises:
            InvalidConfChange: the change does not fit the current configuration.
            ValueError: ``data`` is empty.
            NotLeader, EntryTooLarge, UncommittedLimit, TransferUnderWay: see :meth:`propose`.
        """
        self._require_leader()
        return membership.propose(self.state, change, data)

    def apply_conf_change(self, change: ConfChange) -> Configuration:
        """Apply the change in a CONF_CHANGE entry, and return the configuration in force from now on.

        An entry without data means LEAVE_JOINT. Call this method before :meth:`applied` for the same entry.

        Raises:
            InvariantViolation: no leader could have proposed this change.
        """
        return membership.apply(self.state, change)

    def apply_configuration(self, configuration: Configuration) -> None:
        """Apply a CONFIGURATION entry.

        Such an entry lists the members with which the cluster was founded. It has an effect only on a node that joined
        later, because the founders were started with this configuration.
        """
        membership.install(self.state, configuration)

    def read_index(self, context: ReadContext, *, urgent: bool = True) -> None:
        """Request a linearizable read (thesis §6.4). Raises NotLeader, ReadContextInUse.

        The answer is in ``read_states`` or ``reads_dropped`` of a later Ready. A read that is not urgent waits for the
        next heartbeat, and so needs no messages of its own.
        """
        self._require_leader()
        if context in self.state.reads:
            raise ReadContextInUse(context)
        self.state.reads.add(context, urgent=urgent)

    def want_commit(self, node: NodeId, index: int) -> None:
        """Tell a follower at once when this index is committed, because a read waits for it there.

        Without this call, the follower learns it only with the next append or heartbeat. Nothing happens if this node
        does not lead.
        """
        leader.want_commit(self.state, node, index)

    def watch(self, watched: bool) -> None:
        """Record whether clients wait on this node for new entries.

        If they do, the leader sends this node each new commit index at once.
        """
        follower.watch(self.state, watched)

    def transfer_leadership(self, to: NodeId) -> None:
        """Transfer the leadership to a voter (thesis §3.10). The soft state changes when that has succeeded.

        Proposals are refused until then, or until an election timeout has passed without success. Nothing happens if
        ``to`` is this node.

        Raises:
            NotLeader: this node does not lead.
            InvalidTransfer: ``to`` is not a voter.
        """
        self._require_leader()
        leader.begin_transfer(self.state, to)

    def snapshot_taken(self, snapshot: Snapshot) -> None:
        """Record that the host has a new snapshot on disk. Followers receive this one from now on.

        An older snapshot changes nothing. Raises ValueError if the snapshot contains entries that are not applied.
        """
        state = self.state
        if snapshot.index > state.log.applied:
            raise ValueError(
                f"the snapshot contains entry {snapshot.index}, but only {state.log.applied} is applied"
            )
        if state.snapshot is None or snapshot.index > state.snapshot.index:
            state.snapshot = snapshot

    def report_snapshot(self, node: NodeId, ok: bool) -> None:
        """Note that the stream of a snapshot to a node has ended. Nothing happens if this node does not lead.

        Args:
            node: the receiver.
            ok: whether the receiver's host has all bytes and has passed the message to ``step``.
        """
        progress = self.state.tracker.progress.get(node)
        if progress is not None:
            progress.snapshot_reported(ok)

    def report_unreachable(self, node: NodeId) -> None:
        """Probe a node again, because messages to it may be lost. Nothing happens if this node does not lead."""
        progress = self.state.tracker.progress.get(node)
        if progress is not None and node != self.state.id and progress.unreachable():
            self.state.flush_needed = True

    def report_ended(self, node: NodeId) -> None:
        """Record that the process of another node has ended: its connection broke, and its machine refuses a new one.

        If that node was the leader, this node campaigns soon and no longer refuses to vote for others. Do not call this
        for a node that merely does not respond.
        """
        election.leader_ended(self.state, node)

    def has_ready(self) -> bool:
        """Return whether :meth:`ready` would contain anything."""
        state = self.state
        if state.role is Role.LEADER:
            leader.flush(state)
        return bool(
            state.messages
            or state.held
            or state.log.unstable.has_untaken()
            or state.log.has_committed(state.durability.commit)
            or state.reads.confirmed
            or state.reads.dropped
            or self._hard_state_changed()
            or self._soft_state_changed()
        )

    def ready(self) -> Ready:
        """Return the next batch of work for the host. It may be called again before the previous batch is on disk."""
        state = self.state
        if state.role is Role.LEADER:
            leader.flush(state)
        self._number += 1
        soft_state = None
        if self._soft_state_changed():
            soft_state = self._soft_state = SoftState(state.role, state.leader)
        before = self._hard_state
        hard_state = None
        if self._hard_state_changed():
            hard_state = self._hard_state = state.hard_state()
        snapshot = state.log.unstable.take_snapshot(self._number)
        entries = state.log.unstable.take(self._number)
        # A new commit index alone needs no fsync: if a crash loses it, a leader sends it again. The exception is the
        # commit index of a CONF_CHANGE. A node that forgot it might need the vote of a removed node to elect a leader
        # (see ``Log.take_committed``). So the host receives the change only when that index is on disk.
        promised = (before.term, before.vote) != (state.term, state.vote)
        must_sync = (
            bool(entries)
            or promised
            or snapshot is not None
            or state.log.commit_before_change(before.commit) < state.log.commit
        )
        if must_sync:
            state.durability.begin(self._number, state.ticks, hard_state)
        messages, held = state.messages, state.held
        if held and not state.durability:
            messages, held = messages + held, []
        reads = state.reads
        ready = Ready(
            number=self._number,
            soft_state=soft_state,
            hard_state=hard_state,
            entries=entries,
            must_sync=must_sync,
            messages=tuple(messages),
            messages_after_persist=tuple(held),
            committed_entries=state.log.take_committed(
                state.config.max_committed_bytes_per_ready, state.durability.commit
            ),
            read_states=tuple(reads.confirmed),
            reads_dropped=tuple(reads.dropped),
            snapshot=snapshot,
        )
        state.messages, state.held = [], []
        reads.confirmed, reads.dropped = [], []
        return ready

    def persisted(self, number: int) -> None:
        """Record that the Ready with this number, and all before it, are durable.

        Repeated and older numbers change nothing. Raises ValueError if there was no Ready with this number.
        """
        if number > self._number:
            raise ValueError(f"there was no Ready {number}; the last one was {self._number}")
        state = self.state
        state.durability.complete(number)
        installed = state.log.durable(number)
        if installed is not None:
            state.snapshot = installed
            state.trace(Event.SNAPSHOT_INSTALLED)
        if state.role is Role.CANDIDATE:
            election.own_vote_durable(state)
        elif state.role is Role.LEADER:
            leader.own_writes_durable(state)

    def awaits_disk(self) -> bool:
        """Return whether this node has something to do as soon as a write in progress is on disk.

        If not, the host may call :meth:`persisted` later, when another event wakes it up.
        """
        return self.state.role is not Role.LEADER or leader.awaits_disk(self.state)

    def applied(self, index: int) -> None:
        """Record that the host has applied the committed entries up to this index, or the snapshot that ends there.

        Raises InvariantViolation if no Ready has contained that index.
        """
        self.state.log.applied_to(index)
        membership.applied(self.state)
        election.retry_transfer_campaign(self.state)

    def status(self) -> Status:
        """Return the role, the term, the log indexes and more, for status commands and metrics."""
        state, log = self.state, self.state.log
        return Status(
            id=state.id,
            role=state.role,
            term=state.term,
            vote=state.vote,
            leader=state.leader,
            commit=log.commit,
            applied=log.applied,
            first_index=log.first_index,
            last_index=log.last_index,
            durable_index=log.durable_index,
            uncommitted_bytes=state.quota.bytes,
            pending_reads=len(state.reads),
            outstanding_readies=len(state.durability),
            transfer_target=state.transfer_target,
            snapshot_index=0 if state.snapshot is None else state.snapshot.index,
            configuration=state.configuration,
            progress=tuple(
                ProgressStatus(
                    node=node,
                    state=progress.state.value,
                    match_index=progress.match_index,
                    next_index=progress.next_index,
                    inflight_messages=len(progress.inflights),
                    inflight_bytes=progress.inflights.bytes,
                    recent_active=progress.recent_active,
                    is_learner=progress.is_learner,
                    pending_snapshot=progress.pending_snapshot,
                )
                for node, progress in state.tracker.progress.items()
            ),
        )

    def _require_leader(self) -> None:
        if self.state.role is not Role.LEADER:
            raise NotLeader(self.state.leader)

    def _hard_state_changed(self) -> bool:
        state, known = self.state, self._hard_state
        return state.log.commit != known.commit or state.term != known.term or state.vote != known.vote

    def _soft_state_changed(self) -> bool:
        return self._soft_state.role is not self.state.role or self._soft_state.leader != self.state.leader
