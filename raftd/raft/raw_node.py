"""The Raft API: the host drives a :class:`RawNode` and processes each :class:`Ready`.

It is single-threaded, with no I/O and no clock. The host's loop calls ``tick``, ``step``, ``propose`` and so on as
events arrive, then ``ready()`` while ``has_ready()`` is true. Messages are generated when the Ready is built, which
batches all proposals and reads since the previous one.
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
    Entry,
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
    """A single Raft peer.

    Args:
        config: the Raft settings.
        configuration: the cluster configuration as of ``applied``.
        hard_state: the last persisted term, vote and commit index.
        log: the durable log.
        applied: the last index of the snapshot that the host restored its state from, or 0.
        on_transition: called for each trace event.
        snapshot: that snapshot's metadata.

    Raises:
        LostEntries: the log ends before the hard state's commit index.
        InvariantViolation: ``applied`` is not in the log.
    """

    __slots__ = ("_hard_state", "_ready_number", "_soft_state", "state")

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
        """The Raft state. The host may read it, but must only modify it through ``RawNode``."""
        self._ready_number = 0
        self._hard_state = hard_state
        self._soft_state = SoftState(Role.FOLLOWER, self.state.leader)

    @property
    def lost_entries(self) -> LostEntries | None:
        """Set if this node has lost acknowledged entries. The host must then abort the process."""
        return self.state.lost

    def tick(self) -> None:
        """Advance the logical clock by one tick. The host defines the tick length (default: 50 ms)."""
        core.tick(self.state)

    def quiet_ticks(self) -> int:
        """Return the number of upcoming ticks that will have no effect, absent other events.

        The host may sleep that long and then call ``skip_ticks``. The result is capped at ``heartbeat_ticks``, so that
        the host wakes up often enough to detect a process pause.
        """
        return core.quiet_ticks(self.state)

    def skip_ticks(self, count: int) -> None:
        """Fast-forward by ``count`` ticks, which must not exceed the last result of ``quiet_ticks``."""
        core.skip_ticks(self.state, count)

    def send_heartbeats_soon(self) -> None:
        """Make a leader send heartbeats on the next tick. Call this after the host has stalled."""
        self.state.heartbeat_elapsed = self.state.config.heartbeat_ticks

    def step(self, message: Message) -> None:
        """Handle a message. Stale, misdirected and malformed messages are ignored.

        Raises:
            InvariantViolation: an append from the current term would overwrite a committed entry, which a correct
                leader never does.
        """
        core.step(self.state, message)

    def can_wait(self, message: Message) -> bool:
        """Return whether the host may defer a message until its next wakeup.

        Most heartbeat replies to an idle leader can wait, because only the next quorum check needs them. So can
        acknowledgements of committed entries. The host must still pass all messages to ``step`` in arrival order.
        """
        return isinstance(message, AppendEntriesReply) and leader.can_wait(self.state, message)

    def campaign(self) -> None:
        """Start an election now.

        This is a no-op on a leader or non-voter, while a committed CONFIGURATION or CONF_CHANGE entry is unapplied, and
        while the disk is stalled.
        """
        election.campaign(self.state)

    def propose(self, data: bytes) -> Proposed:
        """Append one NORMAL entry. Raises NotLeader, EntryTooLarge, UncommittedLimit, TransferUnderWay."""
        return self.propose_batch((data,))

    def propose_batch(self, datas: Sequence[bytes]) -> Proposed:
        """Append several entries atomically. Raises like :meth:`propose`, or ValueError for an empty batch."""
        self._require_leader()
        if not datas:
            raise ValueError("the batch is empty")
        return leader.propose(self.state, datas)

    def propose_conf_change(self, change: ConfChange, data: bytes) -> Proposed:
        """Append a CONF_CHANGE entry. Each host decodes the change from ``data`` when it applies the entry.

        If another change is pending, or this leader has yet to commit an entry in its own term, an empty NORMAL entry
        is appended instead. The change has only succeeded if a CONF_CHANGE entry is applied at the returned index and
        term.

        Raises:
            InvalidConfChange: the change is invalid for the current configuration.
            ValueError: ``data`` is empty.
            NotLeader, EntryTooLarge, UncommittedLimit, TransferUnderWay: see :meth:`propose`.
        """
        self._require_leader()
        return membership.propose(self.state, change, data)

    def apply_conf_change(self, change: ConfChange) -> Configuration:
        """Apply a CONF_CHANGE entry, and return the new configuration.

        Pass LEAVE_JOINT for an empty entry. Call this before :meth:`applied` for the same entry.

        Raises:
            InvariantViolation: no leader could have proposed this change.
        """
        return membership.apply(self.state, change)

    def apply_configuration(self, configuration: Configuration) -> None:
        """Apply a CONFIGURATION entry, which lists the cluster's initial members.

        This only affects nodes that joined later; the initial members were bootstrapped with this configuration.
        """
        membership.install(self.state, configuration)

    def read_index(self, context: ReadContext, *, urgent: bool = True) -> None:
        """Request a linearizable read (thesis §6.4). Raises NotLeader, ReadContextInUse.

        The result appears in ``read_states`` or ``reads_dropped`` of a later Ready. A non-urgent read piggybacks on the
        next heartbeat, so it costs no extra messages.
        """
        self._require_leader()
        if context in self.state.reads:
            raise ReadContextInUse(context)
        self.state.reads.add(context, urgent=urgent)

    def want_commit(self, node: NodeId, index: int) -> None:
        """Notify a follower as soon as ``index`` is committed, because a read is blocked on it.

        The follower would otherwise have to wait for the next append or heartbeat. This is a no-op on non-leaders.
        """
        leader.want_commit(self.state, node, index)

    def watch(self, watched: bool) -> None:
        """Set whether clients are watching this node, in which case the leader announces every commit immediately."""
        follower.watch(self.state, watched)

    def transfer_leadership(self, to: NodeId) -> None:
        """Transfer leadership to a voter (thesis §3.10). A soft state change signals success.

        Proposals are rejected until the transfer succeeds or an election timeout elapses. If ``to`` is this node, any
        transfer in progress is cancelled.

        Raises:
            NotLeader: this node is not the leader.
            InvalidTransfer: ``to`` is not a voter.
        """
        self._require_leader()
        leader.begin_transfer(self.state, to)

    def snapshot_taken(self, snapshot: Snapshot) -> None:
        """Register a newly persisted snapshot as the one to send to followers.

        Older snapshots are ignored. Raises ValueError if the snapshot covers unapplied entries.
        """
        state = self.state
        if snapshot.index > state.log.applied:
            raise ValueError(f"snapshot index {snapshot.index} exceeds applied index {state.log.applied}")
        if state.snapshot is None or snapshot.index > state.snapshot.index:
            state.snapshot = snapshot

    def report_snapshot(self, node: NodeId, ok: bool) -> None:
        """Report the outcome of a snapshot transfer. This is a no-op on non-leaders.

        Args:
            node: the receiver.
            ok: whether the receiver's host has the whole snapshot and has passed the message to ``step``.
        """
        progress = self.state.tracker.progress.get(node)
        if progress is not None:
            progress.snapshot_reported(ok)

    def report_unreachable(self, node: NodeId) -> None:
        """Report that messages to a node may have been lost, so it is probed again. This is a no-op on non-leaders."""
        progress = self.state.tracker.progress.get(node)
        if progress is not None and node != self.state.id and progress.unreachable():
            self.state.flush_needed = True

    def report_exited(self, node: NodeId) -> None:
        """Report that a peer's process has exited: its connection broke, and reconnecting was refused.

        If it was the leader, this node campaigns early and stops ignoring vote requests. Do not call this for a peer
        that is merely unresponsive.
        """
        election.leader_exited(self.state, node)

    def has_ready(self) -> bool:
        """Return whether :meth:`ready` would contain anything."""
        state = self.state
        if state.role is Role.LEADER:
            leader.flush(state)
        return bool(
            state.messages
            or state.held
            or state.log.unstable.has_untaken()
            or self._may_apply()
            or state.reads.confirmed
            or state.reads.dropped
            or self._hard_state_changed()
            or self._soft_state_changed()
        )

    def ready(self) -> Ready:
        """Return the next batch of work for the host. The previous batch need not be durable yet."""
        state = self.state
        if state.role is Role.LEADER:
            leader.flush(state)
        self._ready_number += 1
        soft_state = None
        if self._soft_state_changed():
            soft_state = self._soft_state = SoftState(state.role, state.leader)
        previous = self._hard_state
        hard_state = None
        if self._hard_state_changed():
            hard_state = self._hard_state = state.hard_state()
        snapshot = state.log.unstable.take_snapshot(self._ready_number)
        entries = state.log.unstable.take(self._ready_number)
        # A new commit index alone needs no fsync, because a leader resends it after a crash. The exception is one that
        # covers a CONF_CHANGE: a node that lost it might need a removed node's vote to elect a leader (see
        # ``Log.take_committed``).
        term_or_vote_changed = (previous.term, previous.vote) != (state.term, state.vote)
        must_sync = (
            bool(entries)
            or term_or_vote_changed
            or snapshot is not None
            or state.log.commit_before_change(previous.commit) < state.log.commit
        )
        if must_sync:
            state.durability.begin(self._ready_number, state.ticks, hard_state)
        messages, held = state.messages, state.held
        if held and not state.durability:
            messages, held = messages + held, []
        reads = state.reads
        ready = Ready(
            number=self._ready_number,
            soft_state=soft_state,
            hard_state=hard_state,
            entries=entries,
            must_sync=must_sync,
            messages=tuple(messages),
            messages_after_persist=tuple(held),
            committed_entries=self._take_committed(),
            read_states=tuple(reads.confirmed),
            reads_dropped=tuple(reads.dropped),
            snapshot=snapshot,
        )
        state.messages, state.held = [], []
        reads.confirmed, reads.dropped = [], []
        return ready

    def persisted(self, number: int) -> None:
        """Report that all Readys up to ``number`` are durable.

        Duplicate and older numbers are ignored. Raises ValueError if no such Ready has been issued.
        """
        if number > self._ready_number:
            raise ValueError(f"unknown Ready {number}; the latest is {self._ready_number}")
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
        """Return whether this node has work to do as soon as an in-flight write completes.

        If not, the host may defer :meth:`persisted` until its next wakeup.
        """
        return self.state.role is not Role.LEADER or leader.awaits_disk(self.state)

    def applied(self, index: int) -> None:
        """Report that the host has applied the entries or the snapshot up to ``index``.

        Raises InvariantViolation if no Ready has delivered that index.
        """
        self.state.log.applied_to(index)
        membership.applied(self.state)
        election.retry_transfer_campaign(self.state)

    def status(self) -> Status:
        """Return a summary of the Raft state, for status commands and metrics."""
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

    def _may_apply(self) -> bool:
        """Return whether there are committed entries for the host to apply.

        They wait until the current term is durable. A snapshot records their commit, and could reach the disk first.
        After a crash, the node would then accept a deposed leader whose log conflicts with that snapshot.
        """
        state = self.state
        return state.durability.term == state.term and state.log.has_committed(state.durability.commit)

    def _take_committed(self) -> tuple[Entry, ...]:
        state = self.state
        if not self._may_apply():
            return ()
        return state.log.take_committed(state.config.max_committed_bytes_per_ready, state.durability.commit)

    def _require_leader(self) -> None:
        if self.state.role is not Role.LEADER:
            raise NotLeader(self.state.leader)

    def _hard_state_changed(self) -> bool:
        state, prev = self.state, self._hard_state
        return state.log.commit != prev.commit or state.term != prev.term or state.vote != prev.vote

    def _soft_state_changed(self) -> bool:
        return self._soft_state.role is not self.state.role or self._soft_state.leader != self.state.leader
