"""Elections: when to campaign and which candidate to vote for (the paper, §5.2, §5.4.1; pre-votes: thesis §9.6)."""

from __future__ import annotations

from raftd.raft.leader import become_leader
from raftd.raft.messages import RequestVote, RequestVoteReply
from raftd.raft.quorum import VoteResult
from raftd.raft.raft_state import RaftState
from raftd.raft.types import MAX_TERM, NO_NODE, Event, NodeId, Role, role_after

ELECTION_LASTS_TICKS = 3
"""How long an election may take on a busy machine, from the first request to the first append of the new leader."""


def tick(state: RaftState) -> None:
    """Campaign if this node has heard from no leader for a whole election timeout."""
    state.election_elapsed += 1
    if state.election_elapsed >= state.election_timeout:
        campaign(state)


def leader_ended(state: RaftState, leader: NodeId) -> None:
    """Stop following a leader whose process has ended, and campaign soon instead of after an election timeout.

    All followers notice the end at about the same time. If they campaigned at the same time, they would split the
    votes. So they take turns: the first one campaigns at once, and each further one waits a tick longer, in case those
    before it cannot win.
    """
    if state.role is not Role.FOLLOWER or state.leader != leader:
        return
    state.become_follower(state.term, NO_NODE, Event.LEADER_ENDED)
    candidates = [node for node in state.configuration.all_voters() if node != leader]
    if state.id in candidates:
        state.election_elapsed = 0
        state.election_timeout = 1 + candidates.index(state.id)
    if state.postponed is not None:
        _answer_postponed(state, state.postponed)
    elif [state.id] == candidates[:1]:
        campaign(state)


def _answer_postponed(state: RaftState, request: RequestVote) -> None:
    """Answer the last request for a pre-vote. This node ignored it at first, because the leader still seemed to run.

    A late answer is safe: the network could have delayed the request just as well.
    """
    state.postponed = None
    if request.term > state.term:
        learn_commit(state, request)
        handle_request_vote(state, request)


def campaign(state: RaftState) -> None:
    """Start an election, or first a pre-vote (thesis §9.6). Do nothing if this node must not campaign now."""
    # Do not campaign while the disk is slow. This node's own vote counts only when it is on disk, so the node would
    # raise its term at every timeout and win no election.
    #
    # Do not reset the election timer before this return. ``heard_leader_recently`` reads the timer: after a reset, this
    # node would refuse to vote, as if it had just heard from a leader.
    if not _may_campaign(state) or state.has_pending_write(state.config.election_ticks):
        return
    if state.config.pre_vote:
        _become_pre_candidate(state)
    else:
        _become_candidate(state)


def _may_campaign(state: RaftState) -> bool:
    return (
        state.role is not Role.LEADER
        and state.configuration.is_voter(state.id)
        and state.term < MAX_TERM
        and state.lost is None
        # A committed configuration that is not applied yet may have removed this node's vote or added other voters.
        and not state.log.has_unapplied_configuration()
    )


def handle_timeout_now(state: RaftState) -> None:
    """Campaign at once, without a pre-vote, because the leader transfers its leadership (thesis §3.10)."""
    config = state.config
    stall_ticks = config.election_ticks if config.disk_stall_ticks is None else config.disk_stall_ticks
    if stall_ticks and state.has_pending_write(stall_ticks):
        # The disk has been busy with a write for so long that a leader would step down. So this node must not become
        # the leader now.
        return
    state.timeout_now_at = state.ticks
    state.trace(Event.TIMEOUT_NOW_RECEIVED)
    retry_transfer_campaign(state)


def retry_transfer_campaign(state: RaftState) -> None:
    """Campaign if the leader has asked for it recently and this node may campaign now.

    Called when ``TimeoutNow`` arrives and after each applied entry. If a committed change of the membership is not
    applied yet when the message arrives, the campaign starts after the change is applied.
    """
    received_at = state.timeout_now_at
    if received_at is None:
        return
    if state.ticks - received_at >= state.config.election_ticks:
        # The request is too old: a leader gives up a transfer after one election timeout (``leader.tick_transfer``) and
        # continues to lead.
        state.timeout_now_at = None
    elif _may_campaign(state):
        _become_candidate(state, transfer=True)


def _become_pre_candidate(state: RaftState) -> None:
    state.role = role_after(state.role, Event.PRE_VOTE_STARTED)
    # Forget the leader. As long as a node knows a leader, it refuses to vote for other nodes. If all
    # nodes did that, no leader would be elected.
    state.leader = NO_NODE
    state.tracker.votes.clear()
    state.reset_election_timer()
    state.trace(Event.PRE_VOTE_STARTED)
    _request_votes(state, state.term + 1, pre_vote=True)
    # Count this node's own pre-vote at once. It promises nothing, so it need not be on disk.
    _count(state, state.tracker.record_vote(state.id, granted=True))


def _become_candidate(state: RaftState, *, transfer: bool = False) -> None:
    state.role = role_after(state.role, Event.ELECTION_STARTED)
    state.leader = NO_NODE
    state.term += 1
    state.vote = state.id
    state.timeout_now_at = None
    state.tracker.votes.clear()
    state.reset_election_timer()
    state.trace(Event.ELECTION_STARTED)
    # `own_vote_durable` counts this node's own vote when it is on the disk.
    _request_votes(state, state.term, pre_vote=False, transfer=transfer)


def _request_votes(state: RaftState, term: int, *, pre_vote: bool, transfer: bool = False) -> None:
    log = state.log
    for node in state.configuration.all_voters():
        if node != state.id:
            # Send the request only when the log is durable. The request names the last entry of the log, and other
            # nodes vote because of it. So a crash must not remove that entry afterwards.
            state.send_when_durable(
                RequestVote(
                    sender=state.id,
                    receiver=node,
                    term=term,
                    last_log_index=log.last_index,
                    last_log_term=log.last_term,
                    pre_vote=pre_vote,
                    transfer=transfer,
                    commit=log.commit,
                    commit_term=log.term(log.commit) or 0,
                )
            )


def own_vote_durable(state: RaftState) -> None:
    """Count a candidate's vote for itself once it is on the disk, like the vote of any other voter."""
    durability = state.durability
    if durability.term == state.term and durability.vote == state.id:
        if state.election_elapsed >= state.election_timeout:
            # The vote requests had to wait for the disk, too. Give the voters a whole timeout to answer.
            state.reset_election_timer()
        _count(state, state.tracker.record_vote(state.id, granted=True))


def handle_request_vote(state: RaftState, message: RequestVote) -> None:
    """Answer a candidate of the current term, or a pre-candidate of the current or a later term (the paper, §5.4.1)."""
    may_vote = (
        state.vote == message.sender
        or (state.vote == NO_NODE and state.leader == NO_NODE)
        or (message.pre_vote and message.term > state.term)
    )
    granted = may_vote and state.log.is_up_to_date(message.last_log_index, message.last_log_term)
    # Tell the candidate which of its entries are committed. This is not necessary if this node is a voter and grants
    # its vote. If the candidate wins, it commits the entries itself. If it does not win, this node can become the
    # leader. But a node that was removed from the cluster cannot become the leader, and perhaps no other node knows yet
    # that the removal is committed. So a removed node always tells the candidate.
    omit_commit = granted and state.configuration.is_voter(state.id)
    shared = 0 if omit_commit else min(message.last_log_index, state.log.commit)
    shared_term = state.log.term(shared)
    if granted and not message.pre_vote and state.vote != message.sender:
        state.vote = message.sender
        # This also ends a pre-vote of this node, so that it does not disturb the candidate that it has voted for.
        state.become_follower(state.term, NO_NODE, Event.VOTE_GRANTED)
        state.reset_election_timer()
    elif granted and message.pre_vote:
        # The sender will probably win, so do not campaign against it now. But wait only a little: a sender that cannot
        # win asks again and again, and would otherwise keep this node from ever campaigning.
        state.election_timeout = max(state.election_timeout, state.election_elapsed + ELECTION_LASTS_TICKS)
    state.send_when_durable(
        RequestVoteReply(
            sender=state.id,
            receiver=message.sender,
            # A granted pre-vote repeats the term of the request. This node's own term is lower, and would look stale.
            term=message.term if granted else state.term,
            granted=granted,
            pre_vote=message.pre_vote,
            commit=shared if shared_term else 0,
            commit_term=shared_term or 0,
        )
    )


def learn_commit(state: RaftState, message: RequestVote | RequestVoteReply) -> None:
    """Raise the commit index to the sender's, if both logs have the same entry at that index.

    Without this, a change of the membership could leave the cluster without a leader for ever. Example: node A removes
    itself from a cluster of A and B, and only A knows that this change is committed. A is not a voter any more, so it
    does not campaign. B still uses the old configuration, so it needs the vote of A. It does not get this vote if the
    log of A is longer. When B learns from A that the change is committed, B applies it and needs no other vote.
    """
    log = state.log
    learned = log.matches(message.commit, message.commit_term) and log.commit_to(message.commit)
    campaigning = state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE)
    if learned and campaigning and log.has_unapplied_configuration():
        state.become_follower(state.term, NO_NODE, Event.LEARNED_CHANGE)


def handle_vote_reply(state: RaftState, message: RequestVoteReply) -> None:
    """Count an answer to the current campaign. Late answers to another kind of campaign are ignored."""
    expected = Role.PRE_CANDIDATE if message.pre_vote else Role.CANDIDATE
    # A granted pre-vote repeats the term of the request. If that term is not the next one, the answer belongs to an
    # earlier campaign. Ignore it: a leader may have been elected since then, and this node would disturb that leader.
    late = message.pre_vote and message.granted and message.term != state.term + 1
    if state.role is expected and not late:
        _count(state, state.tracker.record_vote(message.sender, message.granted))


def _count(state: RaftState, result: VoteResult) -> None:
    if result is VoteResult.WON:
        if state.role is Role.PRE_CANDIDATE:
            _become_candidate(state)
        elif state.id in state.tracker.votes:
            # Do not lead before this node's own vote is on disk, even if the other votes are enough. Otherwise this
            # node could crash, forget its vote, and vote for another candidate in the same term.
            become_leader(state)
    elif result is VoteResult.LOST:
        state.become_follower(state.term, NO_NODE, Event.LOST)
