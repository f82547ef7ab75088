"""Tick and message dispatch: validate a message, check its term, and call its handler.

Every message goes through ``step``, so the handlers in ``election``, ``follower`` and ``leader`` can assume that it is
well-formed, addressed to this node, and from the current term. The exceptions are pre-vote requests and granted
pre-votes, which carry a future term.
"""

from __future__ import annotations

from raftd.raft import election, follower, leader
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.raft.raft_state import RaftState
from raftd.raft.types import MAX_TERM, MAX_TERM_RISE, NO_NODE, Event, NodeId, Role


def tick(state: RaftState) -> None:
    """Advance the logical clock by one tick."""
    state.ticks += 1
    if state.role is Role.LEADER:
        leader.tick(state)
    else:
        election.tick(state)


def skip_ticks(state: RaftState, count: int) -> None:
    """Fast-forward over ticks that have no effect; see ``RawNode.skip_ticks``."""
    state.ticks += count
    state.election_elapsed += count
    if state.role is Role.LEADER:
        state.heartbeat_elapsed += count


def quiet_ticks(state: RaftState) -> int:
    """Return the number of upcoming ticks that have no effect; see ``RawNode.quiet_ticks``."""
    config = state.config
    if state.role is not Role.LEADER:
        remaining = state.election_timeout - state.election_elapsed
    elif state.durability or state.transfer_target != NO_NODE:
        remaining = 1  # every tick checks whether the write or the transfer has timed out
    else:
        remaining = config.heartbeat_ticks - state.heartbeat_elapsed
    return max(0, min(remaining - 1, config.heartbeat_ticks))


def step(state: RaftState, message: Message) -> None:
    """Handle a message, unless it is misdirected, malformed, stale or from an ineligible sender."""
    state.cause = message
    _step(state, message)
    state.cause = None


def _step(state: RaftState, message: Message) -> None:
    if not _is_addressed(state, message) or not _is_well_formed(message):
        return
    if state.lost is not None:
        if isinstance(message, AppendEntries) and message.heartbeat and message.term == state.term:
            # This node has lost entries and no longer participates. Keep rejecting heartbeats, in case the first
            # rejection was lost.
            follower.reject(state, message)
        return
    if message.term < state.term:
        if isinstance(message, RequestVoteReply):
            # Committed entries stay committed, so even a stale message's commit index is valid. A removed node may be
            # the only one to know that its removal is committed, and its term lags because it sits out elections.
            election.learn_commit(state, message)
        _reject_stale(state, message)
        return
    if message.term > state.term and not _enter_term(state, message):
        return
    match message:
        case RequestVote():
            election.learn_commit(state, message)
            election.handle_request_vote(state, message)
        case RequestVoteReply():
            election.learn_commit(state, message)
            election.handle_vote_reply(state, message)
        case AppendEntriesReply() | InstallSnapshotReply():
            if state.role is Role.LEADER:
                leader.handle_reply(state, message)
        case AppendEntries() | InstallSnapshot() | TimeoutNow():
            if _accept_leader(state, message.sender):
                _handle_leader_message(state, message)


def _handle_leader_message(state: RaftState, message: AppendEntries | InstallSnapshot | TimeoutNow) -> None:
    match message:
        case AppendEntries():
            follower.handle_append(state, message)
        case InstallSnapshot():
            follower.handle_install_snapshot(state, message)
        case TimeoutNow():
            election.handle_timeout_now(state)


def _is_addressed(state: RaftState, message: Message) -> bool:
    """Return whether this node should handle the message.

    Requests are accepted from any node, because the local configuration may be out of date (the paper, §6). Replies are
    accepted only from members, since requests are only sent to members.
    """
    if message.receiver != state.id or message.sender == state.id or message.sender <= NO_NODE:
        return False
    if isinstance(message, AppendEntries | InstallSnapshot | RequestVote | TimeoutNow):
        return True
    configuration = state.configuration
    return configuration.is_voter(message.sender) or message.sender in configuration.learners


def _is_well_formed(message: Message) -> bool:
    """Return whether a correct node could have sent the message."""
    if not 0 < message.term <= MAX_TERM:
        return False
    match message:
        case AppendEntries():
            return _is_well_formed_append(message)
        case AppendEntriesReply():
            return (
                min(message.match_index, message.reject_index, message.hint_index, message.hint_term) >= 0
                and message.round >= 0
            )
        case RequestVote():
            # A candidate cannot have an entry from the term it is campaigning for.
            return (
                0 <= message.last_log_term < message.term
                and 0 <= message.last_log_index <= MAX_TERM
                and min(message.commit, message.commit_term) >= 0
            )
        case RequestVoteReply():
            return min(message.commit, message.commit_term) >= 0
        case InstallSnapshot():
            return _is_well_formed_snapshot(message)
        case InstallSnapshotReply():
            return message.match_index >= 0
        case TimeoutNow():
            return True


def _is_well_formed_snapshot(message: InstallSnapshot) -> bool:
    snapshot = message.snapshot
    return (
        0 < snapshot.index <= MAX_TERM
        and 0 < snapshot.term <= message.term
        and snapshot.size_bytes >= 0
        and bool(snapshot.configuration.voters)
    )


def _is_well_formed_append(message: AppendEntries) -> bool:
    index, term = message.prev_log_index, message.prev_log_term
    if not 0 <= index <= MAX_TERM or term < 0 or (index == 0) != (term == 0):
        return False
    if message.leader_commit < 0 or message.round < 0 or (message.heartbeat and message.entries):
        return False
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term:
            return False
        term = entry.term
    return 0 < term <= message.term or (index == 0 and term == 0)


def _reject_stale(state: RaftState, message: Message) -> None:
    """Reply to a stale leader or candidate with the current term, which makes it step down.

    Otherwise a node whose term is ahead of a healthy leader's would be stuck. It cannot follow a leader from an older
    term, and cannot replace it either, because its vote requests are ignored.
    """
    if isinstance(message, AppendEntries):
        state.send(
            AppendEntriesReply(
                sender=state.id,
                receiver=message.sender,
                term=state.term,
                success=False,
                reject_index=message.prev_log_index,
                heartbeat=message.heartbeat,
            )
        )
    elif isinstance(message, InstallSnapshot):
        state.send(
            InstallSnapshotReply(sender=state.id, receiver=message.sender, term=state.term, success=False)
        )
    elif isinstance(message, RequestVote):
        state.send_when_durable(
            RequestVoteReply(
                sender=state.id,
                receiver=message.sender,
                term=state.term,
                granted=False,
                pre_vote=message.pre_vote,
            )
        )


def _enter_term(state: RaftState, message: Message) -> bool:
    """Advance to a message's higher term, and return whether to handle the message.

    Pre-vote requests and granted pre-votes do not change the term here. Vote requests are ignored while a leader is
    active, except during a leadership transfer.
    """
    if message.term - state.term > MAX_TERM_RISE:
        return False
    match message:
        case RequestVote():
            if state.heard_leader_recently() and not message.transfer:
                state.postponed = message if message.pre_vote else state.postponed
                return False
            if message.pre_vote:
                return True
        case RequestVoteReply() if message.pre_vote and message.granted:
            # A granted pre-vote carries the next election's term, which no node has entered yet.
            return state.role is Role.PRE_CANDIDATE and message.term == state.term + 1
        case _:
            pass
    leader_id = (
        message.sender if isinstance(message, AppendEntries | InstallSnapshot | TimeoutNow) else NO_NODE
    )
    state.become_follower(message.term, leader_id, Event.HIGHER_TERM)
    return True


def _accept_leader(state: RaftState, leader: NodeId) -> bool:
    """Follow the sender, unless this term already has a different leader."""
    if state.leader not in (NO_NODE, leader):
        # Raft elects at most one leader per term (the paper, §5.2), so the sender cannot be legitimate.
        return False
    if state.role is not Role.FOLLOWER or state.leader == NO_NODE:
        state.become_follower(state.term, leader, Event.HEARD_LEADER)
    return True
