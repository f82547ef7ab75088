"""Followers: handle the leader's appends and snapshots (the paper, §5.3 and §7)."""

from __future__ import annotations

from msgspec.structs import replace

from raftd.raft.messages import AppendEntries, AppendEntriesReply, InstallSnapshot, InstallSnapshotReply
from raftd.raft.raft_state import RaftState
from raftd.raft.types import NO_NODE, Event, LostEntries, NodeId, Role


def handle_append(state: RaftState, message: AppendEntries) -> None:
    """Append the entries if they fit the log, and answer. The caller has checked that the sender leads this term."""
    state.heard_leader()
    log = state.log
    prev = message.prev_log_index
    if prev < log.first_index - 1:
        # This node has already deleted the entry at ``prev`` (compaction). It deletes only entries that were committed,
        # and these agree with the leader's log. So answer with the commit index. An answer is sent only when the entry
        # at its index is on disk. The answer to a heartbeat must not wait, or the leader would consider this node dead.
        # So it contains an index that is on disk already.
        _accept(state, message, min(prev, log.durable_index) if message.heartbeat else log.commit)
    elif not log.matches(prev, message.prev_log_term):
        if message.heartbeat:
            _report_lost_entries(state, message)
        refuse(state, message)
    else:
        entries = message.entries
        position = log.first_conflict(entries)
        # Truncate only if terms conflict: a late, shorter append must not remove entries that a newer append brought.
        if position < len(entries):
            state.drop_messages_from(entries[position].index)
            log.append(entries[position:])
        # The log may have further entries after those of the message. Do not commit or acknowledge them: they may be
        # from an earlier leader, and this leader may replace them.
        last_matched = prev + len(entries)
        log.commit_to(min(message.leader_commit, last_matched))
        _accept(state, message, last_matched)


def _report_lost_entries(state: RaftState, message: AppendEntries) -> None:
    """Record that this node lost entries that it had acknowledged.

    With each heartbeat the leader names the last entry that this node acknowledged in this term. If the log does not
    have that entry, the disk has lost it: only a leader of a later term could have replaced it.
    """
    state.report_lost_entries(
        LostEntries(
            "the log of this node lost entries that it had acknowledged: the leader of term "
            f"{message.term} relies on entry {message.prev_log_index}, and the log ends at entry {state.log.last_index}"
        )
    )


def watch(state: RaftState, watched: bool) -> None:
    """Record whether clients wait on this node for new entries. If they begin to wait, tell the leader at once.

    Every answer to a heartbeat contains this information. So send such an answer without waiting for a heartbeat.
    """
    newly_watched = watched and not state.watched
    state.watched = watched
    if newly_watched and state.role is Role.FOLLOWER and state.leader != NO_NODE:
        state.send(_acceptance(state, state.leader, match_index=0, heartbeat=True))


def _acceptance(
    state: RaftState, leader: NodeId, *, match_index: int, round_: int = 0, heartbeat: bool
) -> AppendEntriesReply:
    durable = state.log.durable_index if heartbeat else 0
    durable_term = state.log.term(durable)
    return AppendEntriesReply(
        sender=state.id,
        receiver=leader,
        term=state.term,
        success=True,
        match_index=match_index,
        hint_index=durable if durable_term else 0,
        hint_term=durable_term or 0,
        round=round_,
        heartbeat=heartbeat,
        watched=state.watched,
    )


def _accept(state: RaftState, message: AppendEntries, match_index: int) -> None:
    reply = _acceptance(
        state, message.sender, match_index=match_index, round_=message.round, heartbeat=message.heartbeat
    )
    if message.heartbeat and match_index <= state.log.durable_index:
        # This reply names only entries that are on disk already, so it can be sent at once (``send`` checks that the
        # term is on disk, too). Then the leader's reads and its quorum check do not wait for this node's disk.
        state.send(reply)
    elif message.heartbeat or state.attested != (state.term, match_index):
        state.attested = (state.term, match_index)
        state.send_when_durable(reply)
    else:
        # An acknowledgement up to this index is already queued, and is sent when the entries are on disk. The disk may
        # be full for days, and the leader repeats this append after every heartbeat. So do not queue the
        # acknowledgement again each time. Answer at once, with the last index that is on disk.
        state.send(replace(reply, match_index=min(match_index, state.log.durable_index)))


def refuse(state: RaftState, message: AppendEntries) -> None:
    """Refuse an append that does not fit, and name the last entry at which the two logs may agree (the paper, §5.3)."""
    hint_index, hint_term = state.log.last_at_or_below(message.prev_log_index, message.prev_log_term)
    state.send_when_durable(
        AppendEntriesReply(
            sender=state.id,
            receiver=message.sender,
            term=state.term,
            success=False,
            reject_index=message.prev_log_index,
            hint_index=hint_index,
            hint_term=hint_term,
            round=message.round,
            heartbeat=message.heartbeat,
            lost_entries=state.lost is not None,
            watched=state.watched,
        )
    )


def handle_install_snapshot(state: RaftState, message: InstallSnapshot) -> None:
    """Install a snapshot that has arrived, unless the log has all its entries. The caller has checked the sender."""
    state.heard_leader()
    snapshot, log = message.snapshot, state.log
    if snapshot.index > log.commit:
        if log.matches(snapshot.index, snapshot.term):
            # The log has these entries, and the snapshot proves that they are committed. Keep the entries after them.
            log.commit_to(snapshot.index)
        else:
            # Entries after the commit index may conflict with the snapshot, so it replaces the whole log. Its
            # configuration takes effect when the snapshot is applied.
            state.drop_messages_from(log.commit + 1)
            log.restore(snapshot)
            state.restored.append(snapshot)
            state.trace(Event.SNAPSHOT_RECEIVED)
    state.send_when_durable(
        InstallSnapshotReply(
            sender=state.id,
            receiver=message.sender,
            term=state.term,
            success=True,
            # This log may already be committed to a higher index than the snapshot's.
            match_index=max(snapshot.index, log.commit),
        )
    )
