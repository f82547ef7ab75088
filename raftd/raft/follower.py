"""The follower's side of log replication and snapshot installation (the paper, §5.3 and §7)."""

from __future__ import annotations

from msgspec.structs import replace

from raftd.raft.messages import AppendEntries, AppendEntriesReply, InstallSnapshot, InstallSnapshotReply
from raftd.raft.raft_state import RaftState
from raftd.raft.types import NO_NODE, Event, LostEntries, NodeId, Role


def handle_append(state: RaftState, message: AppendEntries) -> None:
    """Append the entries if the logs match, and reply. The caller has verified that the sender is the leader."""
    state.heard_leader()
    log = state.log
    prev = message.prev_log_index
    if prev < log.first_index - 1:
        # ``prev`` has been compacted. Only committed entries are compacted, and those match the leader's log, so
        # acknowledge the commit index. That reply waits until the index is durable. A heartbeat reply must not wait, or
        # the leader would consider this node dead, so it acknowledges an index that is already durable.
        _accept(state, message, min(prev, log.durable_index) if message.heartbeat else log.commit)
    elif not log.matches(prev, message.prev_log_term):
        if message.heartbeat:
            _report_lost_entries(state, message)
        reject(state, message)
    else:
        entries = message.entries
        position = log.first_conflict(entries)
        # Truncate only on a term conflict: a delayed, shorter append must not undo a newer one.
        if position < len(entries):
            state.drop_messages_from(entries[position].index)
            log.append(entries[position:])
        # Do not commit or acknowledge entries beyond this append. They may be from an earlier leader and could still be
        # overwritten.
        last_matched = prev + len(entries)
        log.commit_to(min(message.leader_commit, last_matched))
        _accept(state, message, last_matched)


def _report_lost_entries(state: RaftState, message: AppendEntries) -> None:
    """Record that this node has lost acknowledged entries.

    Each heartbeat names the last entry that this node acknowledged in the current term. Only a later leader could have
    overwritten it, so if it is missing, the disk has lost it.
    """
    state.report_lost_entries(
        LostEntries(
            f"this node lost acknowledged entries: the leader of term {message.term} expects entry "
            f"{message.prev_log_index}, but the log ends at entry {state.log.last_index}"
        )
    )


def watch(state: RaftState, watched: bool) -> None:
    """Record whether clients are watching this node, and notify the leader as soon as they start.

    Heartbeat replies carry this flag, so the notification is an unsolicited heartbeat reply.
    """
    newly_watched = watched and not state.watched
    state.watched = watched
    if newly_watched and state.role is Role.FOLLOWER and state.leader != NO_NODE:
        state.send(_success_reply(state, state.leader, match_index=0, heartbeat=True))


def _success_reply(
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
    reply = _success_reply(
        state, message.sender, match_index=match_index, round_=message.round, heartbeat=message.heartbeat
    )
    if message.heartbeat and match_index <= state.log.durable_index:
        # The reply covers only durable entries, so it can go out immediately (``send`` checks that the term is durable
        # too). This keeps the leader's reads and quorum check independent of this node's disk.
        state.send(reply)
    elif message.heartbeat or state.attested != (state.term, match_index):
        state.attested = (state.term, match_index)
        state.send_when_durable(reply)
    else:
        # An acknowledgement for this index is already waiting for the disk. The leader resends the append after every
        # heartbeat, and a full disk can last for days, so do not queue duplicates. Reply now with the durable index.
        state.send(replace(reply, match_index=min(match_index, state.log.durable_index)))


def reject(state: RaftState, message: AppendEntries) -> None:
    """Reject a mismatched append, with a hint at the last entry where the logs may match (the paper, §5.3)."""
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
    """Install a received snapshot, unless the log already covers it. The caller has verified the sender."""
    state.heard_leader()
    snapshot, log = message.snapshot, state.log
    if snapshot.index > log.commit:
        if log.matches(snapshot.index, snapshot.term):
            # The snapshot only proves that these entries are committed. Keep the entries that follow them.
            log.commit_to(snapshot.index)
        else:
            # Uncommitted entries may conflict with the snapshot, so it replaces the whole log. Its configuration takes
            # effect when it is applied.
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
            # The commit index may already be past the snapshot.
            match_index=max(snapshot.index, log.commit),
        )
    )
