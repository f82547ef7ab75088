"""Leader election: campaigning and voting (the paper, §5.2, §5.4.1; pre-vote: thesis §9.6)."""

from __future__ import annotations

from raftd.raft.leader import become_leader
from raftd.raft.messages import RequestVote, RequestVoteReply
from raftd.raft.quorum import VoteResult
from raftd.raft.raft_state import RaftState
from raftd.raft.types import MAX_TERM, NO_NODE, Event, NodeId, Role, role_after

ELECTION_LASTS_TICKS = 3
"""The time allowed for an election on a busy machine, from the first vote request to the new leader's first append."""


def tick(state: RaftState) -> None:
    """Campaign once an election timeout has elapsed without contact from a leader."""
    state.election_elapsed += 1
    if state.election_elapsed >= state.election_timeout:
        campaign(state)


def leader_exited(state: RaftState, leader: NodeId) -> None:
    """Stop following a leader whose process has exited, and campaign without waiting for the election timeout.

    All followers detect the exit at about the same time, so they stagger their campaigns to avoid a split vote. The
    first campaigns immediately, and each of the others waits one tick longer, in case its predecessors cannot win.
    """
    if state.role is not Role.FOLLOWER or state.leader != leader:
        return
    state.become_follower(state.term, NO_NODE, Event.LEADER_EXITED)
    candidates = [node for node in state.configuration.all_voters() if node != leader]
    if state.id in candidates:
        state.election_elapsed = 0
        state.election_timeout = 1 + candidates.index(state.id)
    if state.postponed is not None:
        _handle_postponed(state, state.postponed)
    elif [state.id] == candidates[:1]:
        campaign(state)


def _handle_postponed(state: RaftState, request: RequestVote) -> None:
    """Reply to the last pre-vote request that was ignored while the leader appeared to be alive.

    Replying late is safe, because it is indistinguishable from network delay.
    """
    state.postponed = None
    if request.term > state.term:
        learn_commit(state, request)
        handle_request_vote(state, request)


def campaign(state: RaftState) -> None:
    """Start a pre-vote (thesis §9.6) or an election, if this node is eligible."""
    # Do not campaign while the disk is stalled. The self-vote only counts once it is durable, so the node would
    # increment its term on every timeout without ever winning.
    #
    # Do not reset the election timer here either: ``heard_leader_recently`` would mistake that for contact from a
    # leader, and this node would withhold its vote.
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
        # A committed but unapplied configuration may have removed this voter or added others.
        and not state.log.has_unapplied_configuration()
    )


def handle_timeout_now(state: RaftState) -> None:
    """Campaign immediately, skipping the pre-vote, as the target of a leadership transfer (thesis §3.10)."""
    config = state.config
    stall_ticks = config.election_ticks if config.disk_stall_ticks is None else config.disk_stall_ticks
    if stall_ticks and state.has_pending_write(stall_ticks):
        # A leader would step down over a disk stall this long, so do not take over.
        return
    state.timeout_now_at = state.ticks
    state.trace(Event.TIMEOUT_NOW_RECEIVED)
    retry_transfer_campaign(state)


def retry_transfer_campaign(state: RaftState) -> None:
    """Act on a recent ``TimeoutNow`` once this node is eligible to campaign.

    Called when the message arrives and after each applied entry, because an unapplied membership change defers the
    campaign.
    """
    received_at = state.timeout_now_at
    if received_at is None:
        return
    if state.ticks - received_at >= state.config.election_ticks:
        # Too late: the leader aborts a transfer after one election timeout (``leader.tick_transfer``).
        state.timeout_now_at = None
    elif _may_campaign(state):
        _become_candidate(state, transfer=True)


def _become_pre_candidate(state: RaftState) -> None:
    state.role = role_after(state.role, Event.PRE_VOTE_STARTED)
    # A node with a known leader withholds its vote, so clear the leader. If all nodes kept theirs,
    # no new leader could be elected.
    state.leader = NO_NODE
    state.tracker.votes.clear()
    state.reset_election_timer()
    state.trace(Event.PRE_VOTE_STARTED)
    _request_votes(state, state.term + 1, pre_vote=True)
    # A pre-vote promises nothing, so the node's own counts immediately, without being persisted.
    _on_vote_result(state, state.tracker.record_vote(state.id, granted=True))


def _become_candidate(state: RaftState, *, transfer: bool = False) -> None:
    state.role = role_after(state.role, Event.ELECTION_STARTED)
    state.leader = NO_NODE
    state.term += 1
    state.vote = state.id
    state.timeout_now_at = None
    state.tracker.votes.clear()
    state.reset_election_timer()
    state.trace(Event.ELECTION_STARTED)
    # `own_vote_durable` counts the self-vote once it is persisted.
    _request_votes(state, state.term, pre_vote=False, transfer=transfer)


def _request_votes(state: RaftState, term: int, *, pre_vote: bool, transfer: bool = False) -> None:
    log = state.log
    for node in state.configuration.all_voters():
        if node != state.id:
            # Voters decide based on the last log entry, so it must be durable before it is advertised.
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
    """Count a candidate's self-vote. Like any other vote, it only counts once it is durable."""
    durability = state.durability
    if durability.term == state.term and durability.vote == state.id:
        if state.election_elapsed >= state.election_timeout:
            # The disk delayed the vote requests too, so give the voters a full timeout to reply.
            state.reset_election_timer()
        _on_vote_result(state, state.tracker.record_vote(state.id, granted=True))


def handle_request_vote(state: RaftState, message: RequestVote) -> None:
    """Handle a vote request for the current term, or a pre-vote for the current or a later one (the paper, §5.4.1)."""
    may_vote = (
        state.vote == message.sender
        or (state.vote == NO_NODE and state.leader == NO_NODE)
        or (message.pre_vote and message.term > state.term)
    )
    if message.pre_vote and message.term == state.term and not state.configuration.is_voter(state.id):
        may_vote = False  # only a rejection makes the sender adopt this term along with the commit index
    granted = may_vote and state.log.is_up_to_date(message.last_log_index, message.last_log_term)
    # Tell the candidate which of its entries are committed. A voter that grants its vote can omit this: either the
    # candidate wins and commits them itself, or the voter can become leader. A removed node cannot, and may be the only
    # one to know that its removal is committed, so it always includes the commit index.
    omit_commit = granted and state.configuration.is_voter(state.id)
    commit_index = 0 if omit_commit else min(message.last_log_index, state.log.commit)
    commit_term = state.log.term(commit_index)
    if granted and not message.pre_vote and state.vote != message.sender:
        state.vote = message.sender
        # This also abandons any pre-vote in progress, which could disrupt the candidate.
        state.become_follower(state.term, NO_NODE, Event.VOTE_GRANTED)
        state.reset_election_timer()
    elif granted and message.pre_vote:
        # The sender will probably win, so hold off campaigning. Keep the delay short, or repeated requests from a
        # sender that cannot win would starve this node.
        state.election_timeout = max(state.election_timeout, state.election_elapsed + ELECTION_LASTS_TICKS)
    state.send_when_durable(
        RequestVoteReply(
            sender=state.id,
            receiver=message.sender,
            # A granted pre-vote echoes the request's term, because the lower local term would look stale.
            term=message.term if granted else state.term,
            granted=granted,
            pre_vote=message.pre_vote,
            commit=commit_index if commit_term else 0,
            commit_term=commit_term or 0,
        )
    )


def learn_commit(state: RaftState, message: RequestVote | RequestVoteReply) -> None:
    """Advance the commit index to the sender's, if both logs have the same entry at that index.

    Without this, a membership change could leave the cluster permanently leaderless. Suppose A removes itself from {A,
    B}, and only A knows that the change is committed. A is no longer a voter, so it does not campaign. B still uses the
    old configuration and needs A's vote, which A denies if its log is longer. Once B learns the commit index from A, it
    applies the change and can win alone.
    """
    log = state.log
    learned = log.matches(message.commit, message.commit_term) and log.commit_to(message.commit)
    if learned and isinstance(message, RequestVote) and message.term - 1 > state.term:
        # Adopt the pre-candidate's own term: leaders of earlier terms may conflict with the committed entries.
        state.become_follower(message.term - 1, NO_NODE, Event.HIGHER_TERM)
    campaigning = state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE)
    if learned and campaigning and log.has_unapplied_configuration():
        state.become_follower(state.term, NO_NODE, Event.LEARNED_CHANGE)


def handle_vote_reply(state: RaftState, message: RequestVoteReply) -> None:
    """Tally a reply to the current campaign, ignoring late replies from another phase."""
    expected = Role.PRE_CANDIDATE if message.pre_vote else Role.CANDIDATE
    # A granted pre-vote echoes the request's term, so any term but the next identifies an earlier campaign. Counting it
    # could disrupt a leader that has been elected since.
    is_stale = message.pre_vote and message.granted and message.term != state.term + 1
    if state.role is expected and not is_stale:
        _on_vote_result(state, state.tracker.record_vote(message.sender, message.granted))


def _on_vote_result(state: RaftState, result: VoteResult) -> None:
    if result is VoteResult.WON:
        if state.role is Role.PRE_CANDIDATE:
            _become_candidate(state)
        elif state.id in state.tracker.votes:
            # Wait for the self-vote to be durable, even if the other votes form a quorum. Otherwise this node could
            # lose it in a crash and vote for another candidate in the same term.
            become_leader(state)
    elif result is VoteResult.LOST:
        state.become_follower(state.term, NO_NODE, Event.LOST)
