"""The leader: proposals, replication, commitment, read confirmation, stepping down and leadership transfer.

See the paper, §5.3 (replication), §5.4.2 (commitment) and §8 (the no-op), and thesis §3.10 (leadership transfer), §6.2
(CheckQuorum), §6.4 (reads) and §10.2.1 (writing to disk in parallel with replication).
"""

from __future__ import annotations

from collections.abc import Sequence

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    TimeoutNow,
)
from raftd.raft.progress import Progress, ProgressState
from raftd.raft.quorum import committed_index
from raftd.raft.raft_state import RaftState
from raftd.raft.types import (
    NO_NODE,
    Entry,
    EntryTooLarge,
    EntryType,
    Event,
    InvalidTransfer,
    NodeId,
    Proposed,
    TransferUnderWay,
    UncommittedLimit,
    role_after,
)

Slice = tuple[tuple[Entry, ...], int]
"""Consecutive log entries and their size in bytes."""


def become_leader(state: RaftState) -> None:
    """Take over as leader: probe every follower and append a no-op, which commits older entries (the paper, §8)."""
    state.role = role_after(state.role, Event.WON)
    state.leader = state.id
    state.election_elapsed = 0
    state.heartbeat_elapsed = 0
    state.round = 0
    state.quota.clear()
    state.tracker.votes.clear()
    state.tracker.reset_progress(state.log.last_index)
    # Conservatively assume that the log's tail contains an unapplied membership change.
    state.pending_change = state.log.last_index
    self_progress = state.tracker.progress.get(state.id)
    if self_progress is not None:
        self_progress.acknowledge(state.log.durable_index, state.log)
    _append(state, (b"",))
    state.trace(Event.WON)


def propose(state: RaftState, datas: Sequence[bytes]) -> Proposed:
    """Append entries to the leader's log. The next Ready replicates all new entries together."""
    check_proposal(state, datas)
    return append_proposal(state, datas)


def check_proposal(state: RaftState, datas: Sequence[bytes]) -> None:
    """Raise if an entry is too large, the uncommitted quota is exhausted, or a leadership transfer is in progress."""
    if state.transfer_target != NO_NODE:
        raise TransferUnderWay(state.transfer_target)
    limit = state.config.max_entry_bytes
    total = 0
    for data in datas:
        if len(data) > limit:
            raise EntryTooLarge(len(data), limit)
        total += len(data)
    quota = state.quota
    if not quota.accepts(total):
        raise UncommittedLimit(quota.bytes, quota.limit_bytes)


def append_proposal(
    state: RaftState, datas: Sequence[bytes], type_: EntryType = EntryType.NORMAL
) -> Proposed:
    """Append entries that ``check_proposal`` has accepted."""
    first_index = state.log.last_index + 1
    _append(state, datas, type_)
    last_index = state.log.last_index
    state.quota.add(last_index, sum(map(len, datas)))
    return Proposed(state.term, first_index, last_index)


def _append(state: RaftState, datas: Sequence[bytes], type_: EntryType = EntryType.NORMAL) -> None:
    first_index, term = state.log.last_index + 1, state.term
    state.log.append([Entry(term, first_index + i, type_, data) for i, data in enumerate(datas)])
    state.flush_needed = True


def tick(state: RaftState) -> None:
    """Send heartbeats, and step down if no quorum is active (thesis §6.2) or the local disk has stalled."""
    config = state.config
    state.election_elapsed += 1
    state.heartbeat_elapsed += 1
    stalled_since = state.durability.oldest_tick()
    stall_ticks = config.election_ticks if config.disk_stall_ticks is None else config.disk_stall_ticks
    if stall_ticks and stalled_since is not None and state.ticks - stalled_since > stall_ticks:
        # Heartbeats do not touch the disk, so a leader with a dead disk would otherwise lead forever without committing
        # anything.
        state.become_follower(state.term, NO_NODE, Event.DISK_STALLED)
        return
    sends_heartbeats = state.heartbeat_elapsed >= config.heartbeat_ticks
    # Check the quorum only on heartbeat ticks, to save an idle node a separate wakeup.
    if sends_heartbeats and state.election_elapsed >= config.election_ticks:
        state.election_elapsed = 0
        if not state.tracker.quorum_is_active() and config.check_quorum:
            state.become_follower(state.term, NO_NODE, Event.NO_QUORUM)
            return
    tick_transfer(state)
    if sends_heartbeats:
        state.heartbeat_elapsed = 0
        if _can_start_round(state):
            _start_round(state, learners=True)
            return
        for node, progress in state.tracker.peers():
            _send_heartbeat(state, node, progress)


def _send_heartbeat(state: RaftState, node: NodeId, progress: Progress) -> None:
    prev, prev_term = progress.acknowledged
    commit = min(prev, announced_commit(state))
    progress.sent_commit = max(progress.sent_commit, commit)
    state.send(
        AppendEntries(
            sender=state.id,
            receiver=node,
            term=state.term,
            prev_log_index=prev,
            prev_log_term=prev_term,
            entries=(),
            leader_commit=commit,
            round=state.round,
            heartbeat=True,
        )
    )


def announced_commit(state: RaftState) -> int:
    """Return the commit index to announce to followers.

    The leader applies a membership change only once a commit index covering it is durable. Announcing that index sooner
    would let followers apply the change first. If it removes the leader, they would then reject its messages, including
    the ``TimeoutNow`` to its successor.
    """
    return state.log.commit_before_change(state.durability.commit)


def _urgent_commit(state: RaftState, progress: Progress) -> int:
    """Return the commit index that the follower must learn immediately.

    The commit index normally piggybacks on the next append or heartbeat, which saves a round trip per commit. It is
    urgent only if a client is waiting on the follower or a membership change was committed.
    """
    commit = announced_commit(state)
    return commit if progress.watched else min(commit, max(progress.wanted_commit, state.pending_change))


def flush(state: RaftState) -> None:
    """Generate messages for the reads, entries and commits since the last Ready."""
    if state.reads.urgent and _can_start_round(state):
        _start_round(state)
    if not state.flush_needed:
        return
    state.flush_needed = False
    # Up-to-date followers need the same entries, so read them only once.
    slices: dict[int, Slice] = {}
    for node, progress in state.tracker.peers():
        _replicate(state, node, progress, slices)


def _can_start_round(state: RaftState) -> bool:
    """Return whether to start a read round (see ``reads``), which requires an entry committed in this term."""
    return bool(state.reads.waiting) and state.has_committed_in_term()


def _start_round(state: RaftState, *, learners: bool = False) -> None:
    state.round += 1
    self_progress = state.tracker.progress.get(state.id)
    if self_progress is not None:
        self_progress.acked_round = state.round
    state.reads.begin(state.round, state.log.commit)
    for node, progress in state.tracker.peers():
        if learners or not progress.is_learner:
            _send_heartbeat(state, node, progress)
    state.reads.confirm(state.tracker.confirmed_round())


def _replicate(state: RaftState, node: NodeId, progress: Progress, slices: dict[int, Slice]) -> None:
    """Send as many appends as the follower's in-flight window allows. ``slices`` caches log reads by first index."""
    last_index = state.log.last_index
    if progress.state is ProgressState.PROBE:
        if not progress.probe_sent and progress.next_index <= last_index:
            _send_append(state, node, progress, slices)
        return
    if progress.state in (ProgressState.SNAPSHOT, ProgressState.LOST):
        return
    while progress.next_index <= last_index and not progress.inflights.is_full():
        if not _send_append(state, node, progress, slices):
            return
    if progress.next_index > last_index and progress.sent_commit < _urgent_commit(state, progress):
        _send_append(state, node, progress, slices)


def _send_append(state: RaftState, node: NodeId, progress: Progress, slices: dict[int, Slice]) -> bool:
    """Send one append starting at ``next_index``. Return False if the follower needs a snapshot instead.

    The append is empty if there is nothing to send or the window is full.
    """
    log = state.log
    first_index = progress.next_index
    prev_term = log.term(first_index - 1)
    if prev_term is None or first_index < log.first_index:
        _send_snapshot(state, node, progress)
        return False
    streaming = progress.state is ProgressState.REPLICATE
    entries: tuple[Entry, ...] = ()
    size = 0
    if not streaming or not progress.inflights.is_full():
        if first_index not in slices:
            slices[first_index] = log.slice(first_index, log.last_index + 1, state.config.max_message_bytes)
        entries, size = slices[first_index]
    commit = announced_commit(state)
    state.send(
        AppendEntries(
            sender=state.id,
            receiver=node,
            term=state.term,
            prev_log_index=first_index - 1,
            prev_log_term=prev_term,
            entries=entries,
            leader_commit=commit,
            round=state.round,
        )
    )
    last_sent = first_index - 1 + len(entries)
    progress.sent_commit = max(progress.sent_commit, min(commit, last_sent))
    if not streaming:
        progress.probe_sent = True
    elif entries:
        progress.inflights.add(last_sent, size)
        progress.next_index = last_sent + 1
    return True


def want_commit(state: RaftState, node: NodeId, index: int) -> None:
    """Notify a follower as soon as ``index`` is committed, because a read is blocked on it."""
    progress = state.tracker.progress.get(node)
    if progress is not None and node != state.id:
        progress.wanted_commit = max(progress.wanted_commit, index)
        state.flush_needed = True


def send_commit(state: RaftState, node: NodeId, progress: Progress) -> None:
    """Send a final commit index to a follower that is being removed."""
    if progress.state is ProgressState.REPLICATE:
        _send_append(state, node, progress, {})


def _send_snapshot(state: RaftState, node: NodeId, progress: Progress) -> None:
    """Send the latest snapshot, unless the follower is inactive and the transfer would only fail."""
    snapshot = state.snapshot
    # A gap between the snapshot and the log only arises if the host has compacted entries that no snapshot covers.
    if snapshot is None or snapshot.index < state.log.first_index - 1 or not progress.recent_active:
        return
    progress.become_snapshot(snapshot.index)
    state.send(InstallSnapshot(sender=state.id, receiver=node, term=state.term, snapshot=snapshot))


def _handle_ack(state: RaftState, node: NodeId, progress: Progress, index: int) -> None:
    if progress.acknowledge(index, state.log):
        maybe_commit(state)
    state.flush_needed = True
    notify_target_if_caught_up(state, node)


def handle_reply(state: RaftState, message: AppendEntriesReply | InstallSnapshotReply) -> None:
    """Handle a follower's reply to an append or snapshot from this term."""
    progress = state.tracker.progress.get(message.sender)
    if progress is None or message.match_index > state.log.last_index:
        return
    if progress.state is ProgressState.LOST:
        return
    progress.recent_active = True
    if isinstance(message, AppendEntriesReply):
        _handle_append_reply(state, message, progress)
    elif message.success:
        _handle_ack(state, message.sender, progress, message.match_index)


def can_wait(state: RaftState, message: AppendEntriesReply) -> bool:
    """Return whether a reply needs no immediate action and can be deferred.

    This holds if it only proves liveness, or acknowledges the last log entry after that entry has been committed.
    """
    progress = state.tracker.progress.get(message.sender)
    last_index = state.log.last_index
    return (
        message.success
        and message.term == state.term
        and progress is not None
        and progress.state is ProgressState.REPLICATE
        and (
            progress.match_index == last_index
            if message.heartbeat
            else message.match_index == last_index == state.log.commit and not progress.is_learner
        )
        and progress.watched == message.watched
        and state.transfer_target == NO_NODE
        and not state.reads
    )


def _handle_append_reply(state: RaftState, message: AppendEntriesReply, progress: Progress) -> None:
    if message.lost_entries:
        progress.lost_entries()
        return
    if not message.success and message.reject_index <= progress.match_index:
        # The follower rejected an entry that it had acknowledged. Either the reply is stale, or the follower has lost
        # the entry and will report that after the next heartbeat. Resending could loop forever.
        return
    if progress.watched != message.watched:
        progress.watched = message.watched
        state.flush_needed = True
    if progress.acked_round < message.round <= state.round:
        progress.acked_round = message.round
        state.reads.confirm(state.tracker.confirmed_round())
    if message.heartbeat:
        _handle_heartbeat_reply(state, message, progress)
    elif message.success:
        _handle_ack(state, message.sender, progress, message.match_index)
    else:
        max_match, _ = state.log.last_at_or_below(message.hint_index, message.hint_term)
        # The logs cannot match after ``hint_index``. If the leader has compacted that entry, ``max_match`` is the
        # last compacted index, which is higher, so take the minimum.
        if progress.reject(message.reject_index, min(max_match, message.hint_index)):
            state.flush_needed = True


def _handle_heartbeat_reply(state: RaftState, message: AppendEntriesReply, progress: Progress) -> None:
    """Resume replication to a live follower that has not acknowledged the whole log.

    Appends and their replies can be lost. If the window is full, an empty append is sent anyway: should the entire
    window have been lost, its reply is the only way for the leader to find out.
    """
    if progress.state is ProgressState.SNAPSHOT:
        if state.log.term(message.hint_index) == message.hint_term:
            # The follower already has the entries up to ``hint_index``, but its acknowledgements were lost. If the log
            # still holds the rest, send those instead of waiting for the snapshot.
            _handle_ack(state, message.sender, progress, message.hint_index)
        return
    progress.probe_sent = False
    if progress.state is ProgressState.PROBE or progress.match_index < state.log.last_index:
        _send_append(state, message.sender, progress, {})


def own_writes_durable(state: RaftState) -> None:
    """Count the leader's own entries toward the quorum once they are durable (thesis §10.2.1)."""
    self_progress = state.tracker.progress.get(state.id)
    if self_progress is not None and self_progress.acknowledge(state.log.durable_index, state.log):
        maybe_commit(state)
    # A membership change's commit index may have just become durable, and can now be announced (``announced_commit``).
    state.flush_needed = True


def awaits_disk(state: RaftState) -> bool:
    """Return whether completing the leader's own writes would let it commit or apply anything.

    The local disk usually beats the followers, in which case there is nothing to do until the first of them replies.
    """
    log = state.log
    if log.commit > log.durable_index or log.commit_before_change(state.durability.commit) < log.commit:
        return True
    match_indexes = {node: progress.match_index for node, progress in state.tracker.progress.items()}
    match_indexes[state.id] = log.last_index
    return committed_index(state.configuration, match_indexes.__getitem__) > log.commit


def maybe_commit(state: RaftState) -> None:
    """Commit the entries stored on a quorum, provided the last is from this term (the paper, §5.4.2, figure 8)."""
    log = state.log
    index = state.tracker.committed_index()
    if index > log.commit and log.term(index) == state.term:
        log.commit_to(index)
        state.quota.release_to(index)
        state.flush_needed = True


def begin_transfer(state: RaftState, to: NodeId) -> None:
    """Start transferring leadership to a voter (thesis §3.10).

    The leader stops accepting proposals, brings the target's log up to date, and tells it to campaign. The target skips
    the pre-vote, and voters handle its requests despite recent contact with this leader. If it has not taken over
    within one election timeout, the leader accepts proposals again.

    This cancels any transfer to another node, and is a no-op if one to the same node is in progress. A transfer to the
    leader itself only cancels, although a target that was already told to campaign may still win.
    """
    if to not in state.configuration.voters:
        raise InvalidTransfer(to)
    if to == state.id:
        if state.transfer_target != NO_NODE:
            state.transfer_target = NO_NODE
            state.trace(Event.TRANSFER_CANCELLED)
        return
    if to == state.transfer_target:
        return
    state.transfer_target = to
    state.transfer_elapsed = 0
    state.trace(Event.TRANSFER_STARTED)
    # Resend the missing entries: earlier messages may have been lost, and time is short.
    state.tracker.progress[to].probe_sent = False
    state.flush_needed = True
    notify_target_if_caught_up(state, to)


def notify_target_if_caught_up(state: RaftState, node: NodeId) -> None:
    """Tell the transfer target to campaign once it has the whole log."""
    if node == state.transfer_target and state.tracker.progress[node].match_index == state.log.last_index:
        send_timeout_now(state, node)


def send_timeout_now(state: RaftState, node: NodeId) -> None:
    """Tell a node to campaign now. Voters handle its requests despite recent contact with this leader."""
    state.send(TimeoutNow(sender=state.id, receiver=node, term=state.term))


def tick_transfer(state: RaftState) -> None:
    """Abort a transfer that has not completed within an election timeout."""
    if state.transfer_target == NO_NODE:
        return
    state.transfer_elapsed += 1
    if state.transfer_elapsed >= state.config.election_ticks:
        state.transfer_target = NO_NODE
        state.trace(Event.TRANSFER_TIMED_OUT)


def notify_successor(state: RaftState) -> None:
    """Tell the most up-to-date voter to campaign, because this leader is no longer a voter and is stepping down."""
    progress = state.tracker.progress
    voters = [node for node in state.configuration.voters if node != state.id and node in progress]
    if voters:
        send_timeout_now(state, max(voters, key=lambda node: progress[node].match_index))
