"""Pre-vote: a node asks whether it could win the next term before it raises its own (thesis §9.6).

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term. `make_voter` returns node 1 of
three voters.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on.
"""

import pytest

from raftd.raft.messages import RequestVote, RequestVoteReply
from raftd.raft.types import NO_NODE, Configuration, HardState, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import THREE_VOTERS, make_vote_request, make_voter
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer, assert_role

ELECTION_TICKS = 10  # the default election timeout


def test_pre_vote_does_not_change_term_or_vote() -> None:
    peer = make_voter(log_terms=[1])
    for sender in (2, 3):
        replies = peer.step(
            make_vote_request(term=2, last_log_index=1, last_log_term=1, sender=sender, pre_vote=True)
        )
        assert replies[0] == RequestVoteReply(sender=1, receiver=sender, term=2, granted=True, pre_vote=True)
    assert peer.term == 1
    assert peer.raw.state.vote == NO_NODE


def test_pre_candidate_clears_leader_and_grants_pre_votes() -> None:
    peer = make_voter(log_terms=[1])
    peer.step(make_append(sender=3, term=1, prev_index=1, prev_term=1))
    peer.tick(ELECTION_TICKS)
    assert peer.role is Role.PRE_CANDIDATE
    assert peer.leader == NO_NODE

    [reply] = peer.step(make_vote_request(term=2, last_log_index=1, last_log_term=1, pre_vote=True))
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted


def test_isolated_node_rejoins_without_raising_term() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.tick(50)
    assert cluster[3].role is Role.PRE_CANDIDATE

    cluster.heal()
    cluster.tick(3)
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}
    assert cluster.leaders() == [1]
    assert cluster[3].leader == 1


def test_pre_candidate_with_short_log_does_not_raise_term() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster.crash(1)
    cluster.heal()
    cluster.tick(10, only=[2])  # 2 has not heard from 1 for an election timeout, so it may vote again

    cluster[3].campaign()
    cluster.settle()
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}
    assert cluster[3].role is Role.PRE_CANDIDATE

    cluster.tick(2 * ELECTION_TICKS, only=[2])
    assert cluster.leaders() == [2]


def test_late_pre_votes_do_not_count_as_votes() -> None:
    peer = Peer(1, Configuration((1, 2, 3, 4, 5)))
    peer.campaign()
    peer.step(
        RequestVoteReply(sender=2, receiver=1, term=1, granted=True, pre_vote=True),
        RequestVoteReply(sender=3, receiver=1, term=1, granted=True, pre_vote=True),
    )
    assert_role(peer, Role.CANDIDATE, term=1)
    peer.step(
        RequestVoteReply(sender=4, receiver=1, term=1, granted=True, pre_vote=True),
        RequestVoteReply(sender=5, receiver=1, term=1, granted=True, pre_vote=True),
    )
    assert peer.role is Role.CANDIDATE


def test_one_way_partitioned_follower_does_not_disrupt_cluster() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.block_link(1, 3)
    cluster.tick(100)
    assert cluster.leaders() == [1]
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}

    cluster.heal()
    cluster.tick(2)
    assert cluster[3].leader == 1


def test_pre_candidate_steps_down_only_if_it_grants_vote() -> None:
    peer = make_voter(log_terms=[1])
    peer.campaign()
    peer.step(make_vote_request(term=1, last_log_index=1, last_log_term=0, sender=2))
    # Node 1 has not voted for node 2, whose log is older.
    assert peer.raw.state.vote == NO_NODE
    assert_role(peer, Role.PRE_CANDIDATE, term=1)

    # With an equally recent log, node 2 gets the vote.
    peer = make_voter(hard_state=HardState(term=1))
    peer.campaign()
    peer.step(make_vote_request(term=1, last_log_index=0, last_log_term=0, sender=2))
    assert peer.raw.state.vote == 2
    assert_role(peer, Role.FOLLOWER, term=1)


def test_pre_vote_for_earlier_term_does_not_count() -> None:
    """The node that granted this pre-vote may follow a leader by now.

    If late pre-votes counted, a node that is partitioned could increase the term and disrupt this leader.
    """
    peer = make_voter(log_terms=[1])
    peer.campaign()
    stale_reply = RequestVoteReply(sender=2, receiver=1, term=2, granted=True, pre_vote=True)
    # Another node has won that term.
    peer.step(make_append(sender=3, term=2, prev_index=1, prev_term=1, commit=1))
    peer.tick(ELECTION_TICKS)
    assert_role(peer, Role.PRE_CANDIDATE, term=2)

    peer.step(stale_reply)
    assert_role(peer, Role.PRE_CANDIDATE, term=2)
    peer.step(RequestVoteReply(sender=2, receiver=1, term=3, granted=True, pre_vote=True))
    assert_role(peer, Role.CANDIDATE, term=3)


def test_commit_learned_from_pre_vote_fences_deposed_leader() -> None:
    """Figure 8: entry 2 is from term 1 but was committed in term 3, so the leader of term 2 may conflict with it."""
    peer = make_voter(log_terms=[1, 1])
    # A pre-vote for term 4 comes from a node in term 3. Node 1 adopts that term along with the commit index.
    peer.step(
        RequestVote(
            sender=2,
            receiver=1,
            term=4,
            last_log_index=2,
            last_log_term=1,
            pre_vote=True,
            commit=2,
            commit_term=1,
        )
    )
    # The deposed leader tries to overwrite entry 2.
    peer.step(make_append(sender=3, term=2, prev_index=1, prev_term=1, entry_terms=[2]))
    assert peer.term == 3
    assert peer.commit == 2
    assert peer.terms == [1, 1]


def test_pre_vote_is_denied_if_commit_may_be_from_later_term() -> None:
    """Node 2 is still in term 2. Only a rejection makes it adopt term 3 along with the commit index."""
    removed = Peer(1, Configuration((2, 3)), log=make_log(1, 1), hard_state=HardState(term=3, commit=2))
    sent = removed.step(
        RequestVote(sender=2, receiver=1, term=3, last_log_index=2, last_log_term=1, pre_vote=True)
    )
    assert sent == [
        RequestVoteReply(sender=1, receiver=2, term=3, granted=False, pre_vote=True, commit=2, commit_term=1)
    ]


def test_pre_votes_do_not_carry_over_to_next_campaign() -> None:
    peer = Peer(1, Configuration((1, 2, 3, 4, 5)))
    for voter in (2, 3):
        peer.campaign()
        peer.step(RequestVoteReply(sender=voter, receiver=1, term=1, granted=True, pre_vote=True))
    assert_role(peer, Role.PRE_CANDIDATE, term=0)


def test_pre_candidate_adopts_term_of_rejection() -> None:
    peer = make_voter()
    peer.campaign()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=5, granted=False, pre_vote=True))
    assert_role(peer, Role.FOLLOWER, term=5)


def test_pre_vote_is_denied_for_term_with_another_vote() -> None:
    peer = make_voter(hard_state=HardState(term=1, vote=3))
    [reply] = peer.step(make_vote_request(term=1, last_log_index=0, last_log_term=0, pre_vote=True))
    assert isinstance(reply, RequestVoteReply)
    assert not reply.granted


@pytest.mark.parametrize(("commit", "expected_term"), [(0, 1), (1, 1), (2, 2)])
def test_pre_vote_raises_term_only_with_new_commit(commit: int, expected_term: int) -> None:
    voter = make_voter(log_terms=[1, 1], hard_state=HardState(term=1, commit=1))
    candidate = Peer(2, THREE_VOTERS, log=make_log(1, 1), hard_state=HardState(term=2, commit=commit))
    voter.step(*candidate.campaign())
    assert voter.commit == max(1, commit)
    assert voter.term == expected_term
