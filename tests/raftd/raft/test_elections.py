"""Tests for elections, voting and disruptive servers (the paper, §5.2, §5.4.1; thesis §6.2, §9.6)."""

from random import Random
from typing import Any

import pytest

from raftd.raft.election import ELECTION_LASTS_TICKS
from raftd.raft.messages import AppendEntries, AppendEntriesReply, RequestVote, RequestVoteReply
from raftd.raft.types import NO_NODE, Configuration, EntryType, HardState, Role
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE = Configuration((1, 2, 3))


def voter(*terms: int, **settings: Any) -> Peer:
    return Peer(1, THREE, log=make_log(*terms), **settings)


def vote_request(
    term: int, last_log_index: int, last_log_term: int, *, sender: int = 2, **kind: bool
) -> RequestVote:
    return RequestVote(sender, 1, term, last_log_index, last_log_term, **kind)


@pytest.mark.parametrize(
    ("log", "last_log_term", "last_log_index", "granted"),
    [
        ([1], 1, 1, True),
        ([1], 1, 2, True),
        ([1], 2, 1, True),
        ([1, 1], 1, 1, False),
        ([1, 1], 2, 1, True),
        ([2], 1, 1, False),
        ([2], 1, 2, False),
        ([], 0, 0, True),
    ],
)
@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_vote_goes_only_to_a_log_at_least_as_complete(
    log: list[int], last_log_term: int, last_log_index: int, granted: bool, pre_vote: bool
) -> None:
    [reply] = voter(*log).step(vote_request(3, last_log_index, last_log_term, pre_vote=pre_vote))
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted is granted
    assert reply.pre_vote is pre_vote


def test_a_node_votes_once_in_a_term_even_after_a_restart() -> None:
    peer = voter(1)
    assert peer.step(vote_request(5, 1, 1, sender=2))[0] == RequestVoteReply(1, 2, 5, granted=True)
    assert peer.step(vote_request(5, 1, 1, sender=3))[0] == RequestVoteReply(1, 3, 5, granted=False)
    assert peer.step(vote_request(5, 1, 1, sender=2))[0] == RequestVoteReply(1, 2, 5, granted=True)
    peer.crash()
    peer.start()
    assert peer.step(vote_request(5, 1, 1, sender=3))[0] == RequestVoteReply(1, 3, 5, granted=False)
    assert peer.step(vote_request(5, 1, 1, sender=2))[0] == RequestVoteReply(1, 2, 5, granted=True)


def test_a_pre_vote_does_not_bind_the_voter() -> None:
    peer = voter(1)
    assert peer.step(vote_request(2, 1, 1, sender=2, pre_vote=True))[0] == RequestVoteReply(
        1, 2, 2, True, pre_vote=True
    )
    assert peer.step(vote_request(2, 1, 1, sender=3, pre_vote=True))[0] == RequestVoteReply(
        1, 3, 2, True, pre_vote=True
    )
    assert (peer.term, peer.raw.state.vote) == (1, 0)


def test_every_timeout_between_one_and_two_base_timeouts_occurs() -> None:
    peer = Peer(1, THREE, jitter=Random(0).randrange, pre_vote=False)
    seen = set()
    for _ in range(500):
        before, ticks = peer.term, 0
        while peer.term == before:
            peer.tick()
            ticks += 1
        seen.add(ticks)
    assert seen == set(range(10, 20))


@pytest.mark.parametrize("ahead", [0, 1])
def test_a_candidate_follows_a_leader_of_its_own_or_a_later_term(ahead: int) -> None:
    peer = voter(pre_vote=False)
    peer.campaign()
    assert (peer.role, peer.term) == (Role.CANDIDATE, 1)
    peer.step(AppendEntries(2, 1, 1 + ahead, 0, 0, (), 0))
    assert (peer.role, peer.leader, peer.term) == (Role.FOLLOWER, 2, 1 + ahead)


def test_a_pre_candidate_has_no_leader_and_does_not_protect_one() -> None:
    peer = voter(1)
    peer.step(AppendEntries(3, 1, 1, 1, 1, (), 0))
    peer.tick(10)
    assert (peer.role, peer.leader) == (Role.PRE_CANDIDATE, 0)
    [reply] = peer.step(vote_request(2, 1, 1, pre_vote=True))
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted


def test_an_isolated_node_returns_without_increasing_the_term() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(3)
    cluster.tick(50)
    assert cluster[3].role is Role.PRE_CANDIDATE
    cluster.heal()
    cluster.tick(3)
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}
    assert cluster.leaders() == [1]
    assert cluster[3].leader == 1


def test_a_candidate_with_a_short_log_is_refused_and_does_not_increase_the_term() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster.crash(1)
    cluster.heal()
    cluster.tick(10, only=[2])  # 2 has not heard from 1 for an election timeout, so it may vote again
    cluster[3].campaign()
    cluster.settle()
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}
    assert cluster[3].role is Role.PRE_CANDIDATE
    cluster.tick(20, only=[2])
    assert cluster.leaders() == [2]


def test_a_node_with_a_leader_ignores_candidates_and_keeps_its_term() -> None:
    for pre_vote in (True, False):
        cluster = CoreCluster(3, pre_vote=pre_vote).elect(1)
        requests = cluster[2].campaign()
        assert not requests  # ``CoreCluster`` has moved them to ``cluster.network``
        sent = [message for message in cluster.network if isinstance(message, RequestVote)]
        assert {message.receiver for message in sent} == {1, 3}
        cluster.network.clear()
        for request in sent:
            assert cluster[request.receiver].step(request) == []
        assert not cluster.network
        assert (cluster[1].term, cluster[3].term) == (1, 1)
        assert cluster[1].role is Role.LEADER


def test_voters_accept_a_transfer_although_they_hear_the_leader() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster[3].step(RequestVote(2, 3, 2, 1, 1, transfer=True))
    assert cluster.network == [RequestVoteReply(3, 2, 2, granted=True)]


def test_without_a_quorum_the_leader_steps_down_in_its_term() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(1)
    cluster.tick(20, only=[1])
    assert (cluster[1].role, cluster[1].term, cluster[1].leader) == (Role.FOLLOWER, 1, 0)


def test_a_leader_stays_with_just_a_quorum() -> None:
    cluster = CoreCluster(5).elect(1)
    cluster.crash(4, 5)
    cluster.tick(60)
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1


@pytest.mark.parametrize("node", [4, 9])
def test_learners_and_unknown_nodes_never_campaign(node: int) -> None:
    peer = Peer(node, Configuration((1, 2, 3), learners=(4,)))
    assert peer.tick(100) == []
    assert peer.campaign() == []
    assert peer.role is Role.FOLLOWER


def test_a_learner_votes_when_asked() -> None:
    """The candidate may know already that the learner was promoted."""
    peer = Peer(4, Configuration((1, 2, 3), learners=(4,)))
    assert peer.step(RequestVote(1, 4, 1, 0, 0)) == [RequestVoteReply(4, 1, 1, granted=True)]


def test_a_node_does_not_campaign_with_an_unapplied_configuration() -> None:
    bootstrap = make_log(1)[0]
    bootstrap = type(bootstrap)(bootstrap.term, bootstrap.index, EntryType.CONFIGURATION, b"who")
    peer = Peer(1, THREE, log=[bootstrap], hard_state=HardState(1, 0, 1))
    peer.raw.campaign()
    assert peer.raw.status().role is Role.FOLLOWER
    peer.work()  # the node applies the configuration
    peer.campaign()
    assert peer.raw.status().role is Role.PRE_CANDIDATE


def test_a_node_with_a_higher_term_than_the_leader_makes_it_step_down() -> None:
    """Otherwise the node could never join: the others refuse its pre-votes, and it refuses appends of an older term."""
    cluster = CoreCluster(3).elect(1)
    cluster.crash(3)
    cluster[3].disk.hard_state = HardState(7, 3, 0)  # it campaigned in term 7 while it was cut off
    cluster.restart(3)
    cluster.tick(1)
    assert cluster[1].term == 7
    assert cluster[1].role is Role.FOLLOWER
    cluster.tick(30)
    assert len(cluster.leaders()) == 1
    assert len(set(cluster.terms().values())) == 1


def test_a_candidate_of_an_old_term_learns_the_new_one() -> None:
    [reply] = voter(5).step(vote_request(3, 9, 2))
    assert reply == RequestVoteReply(1, 2, 5, granted=False)
    [reply] = voter(5).step(AppendEntries(2, 1, 3, 0, 0, (), 0))
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.term, reply.success) == (5, False)


def test_a_candidate_that_loses_the_election_becomes_a_follower() -> None:
    peer = voter(pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 1, granted=False))
    assert peer.role is Role.CANDIDATE
    peer.step(RequestVoteReply(3, 1, 1, granted=False))
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1)


def test_late_pre_votes_do_not_count_in_the_election() -> None:
    peer = Peer(1, Configuration((1, 2, 3, 4, 5)))
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 1, True, pre_vote=True), RequestVoteReply(3, 1, 1, True, pre_vote=True))
    assert (peer.role, peer.term) == (Role.CANDIDATE, 1)
    peer.step(RequestVoteReply(4, 1, 1, True, pre_vote=True), RequestVoteReply(5, 1, 1, True, pre_vote=True))
    assert peer.role is Role.CANDIDATE


def test_a_follower_that_gets_no_messages_does_not_disturb_the_others() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.cut(1, 3)
    cluster.tick(100)
    assert cluster.leaders() == [1]
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}
    cluster.heal()
    cluster.tick(2)
    assert cluster[3].leader == 1


def test_a_leader_that_receives_nothing_is_replaced() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.cut(2, 1)
    cluster.cut(3, 1)
    cluster.tick(20)
    assert cluster[1].role is not Role.LEADER
    cluster.tick(30)
    assert cluster.leaders() in ([2], [3])


def test_a_leader_that_can_send_nothing_is_replaced() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.cut(1, 2)
    cluster.cut(1, 3)
    cluster.tick(40)
    assert cluster.leaders() in ([2], [3])
    cluster.heal()
    cluster.tick(3)
    assert len(cluster.leaders()) == 1
    assert cluster[1].role is Role.FOLLOWER


def test_a_lost_leader_is_replaced_within_two_timeouts() -> None:
    cluster = CoreCluster(5).elect(3)
    cluster.propose(3, b"x")
    cluster.crash(3)
    cluster.tick(20)
    assert len(cluster.leaders()) == 1
    assert all(peer.leader == cluster.leaders()[0] for peer in cluster.peers.values() if peer.is_up)


def test_a_pre_candidate_that_votes_for_another_stops_campaigning() -> None:
    peer = voter(1)
    peer.campaign()
    peer.step(vote_request(1, 1, 0, sender=2))
    # Node 1 has not voted for node 2, whose log is older.
    assert (peer.role, peer.raw.state.vote) == (Role.PRE_CANDIDATE, 0)
    peer = voter(hard_state=HardState(1, 0, 0))
    peer.campaign()
    peer.step(vote_request(1, 0, 0, sender=2))
    assert (peer.role, peer.raw.state.vote) == (Role.FOLLOWER, 2)


def test_a_candidate_that_cannot_win_does_not_delay_the_others() -> None:
    """Only an append of the leader or a granted vote resets the timer (the paper, §5.2), not a later term."""
    logs = {1: make_log(1, 1), 2: make_log(1, 1), 3: make_log(1)}
    cluster = CoreCluster(3, logs=logs, pre_vote=False)
    cluster.tick(9, only=[1])
    for _ in range(5):
        cluster[3].campaign()
        cluster.settle()
        assert cluster[3].role is not Role.LEADER
    cluster.tick(1, only=[1])
    assert cluster.leaders() == [1]


@pytest.mark.parametrize(
    ("request_vote", "ticks_left"),
    [
        pytest.param(vote_request(2, 1, 1), 10, id="granted"),
        pytest.param(vote_request(2, 0, 0), 1, id="refused"),
        pytest.param(vote_request(2, 1, 1, pre_vote=True), ELECTION_LASTS_TICKS, id="pre-vote"),
    ],
)
def test_only_a_granted_vote_resets_the_election_timer(request_vote: RequestVote, ticks_left: int) -> None:
    """A candidate needs time to win, so its voters must not campaign against it at once (the paper, §5.2)."""
    peer = voter(1)
    peer.tick(9)
    peer.step(request_vote)
    ticks = 0
    while peer.role is Role.FOLLOWER:
        peer.tick()
        ticks += 1
    assert ticks == ticks_left


def test_a_late_pre_vote_for_an_earlier_term_does_not_count() -> None:
    """The node that granted this pre-vote may follow a leader by now.

    If late pre-votes counted, a node that is cut off could increase the term and disturb this leader.
    """
    peer = voter(1)
    peer.campaign()
    late = RequestVoteReply(2, 1, 2, granted=True, pre_vote=True)
    peer.step(AppendEntries(3, 1, 2, 1, 1, (), 1))  # another node has won that term
    peer.tick(10)
    assert (peer.role, peer.term) == (Role.PRE_CANDIDATE, 2)
    peer.step(late)
    assert (peer.role, peer.term) == (Role.PRE_CANDIDATE, 2)
    peer.step(RequestVoteReply(2, 1, 3, granted=True, pre_vote=True))
    assert (peer.role, peer.term) == (Role.CANDIDATE, 3)


def test_voters_that_notice_the_end_of_the_leader_late_answer_then() -> None:
    cluster = CoreCluster(5).elect(1)
    cluster.crash(1)
    cluster[2].raw.report_exited(1)
    cluster.settle()
    assert cluster.leaders() == [], "the others have heard the leader recently, as far as they know"
    for node in (3, 4):
        cluster[node].raw.report_exited(1)
    cluster.settle()
    assert cluster.leaders() == [2], "no tick was needed"


def test_a_node_that_notices_the_end_of_the_leader_late_does_not_compete_with_one_that_campaigns() -> None:
    cluster = CoreCluster(5).elect(1)
    cluster.crash(1)
    for node in (3, 4):
        cluster[node].raw.report_exited(1)
    cluster.tick(2, only=[3])
    assert cluster[3].role is Role.PRE_CANDIDATE
    cluster[2].raw.report_exited(1)  # node 2 should have campaigned first, but gets this report too late
    assert cluster[2].role is Role.FOLLOWER
    cluster.settle()
    assert cluster.leaders() == [3]


def test_a_learner_survives_the_end_of_the_only_voter() -> None:
    learner = Peer(2, Configuration((1,), (2,)), log=make_log(1))
    learner.step(AppendEntries(1, 2, 1, 1, 1, (), 1))
    learner.raw.report_exited(1)
    assert (learner.role, learner.leader) == (Role.FOLLOWER, NO_NODE)


def test_a_request_for_a_pre_vote_is_forgotten_when_the_leader_is_heard() -> None:
    """A node that hears the leader does not answer a request for a pre-vote at once, but only if the leader crashes.

    Here node 3 sends a request to node 2. Then node 2 hears the leader again. Node 3 probably hears the leader, too,
    and has stopped its campaign. When the leader crashes later, node 2 must not grant the old request, but campaign
    itself.
    """
    cluster = CoreCluster(5).elect(1)
    cluster[2].step(RequestVote(3, 2, 2, 1, 1, pre_vote=True))
    cluster.tick()
    cluster.crash(1)
    cluster[2].raw.report_exited(1)
    assert cluster[2].role is Role.PRE_CANDIDATE


def test_a_node_that_has_just_granted_a_pre_vote_does_not_compete() -> None:
    """Otherwise two candidates could split the votes, and the next election would begin after a whole timeout."""
    cluster = CoreCluster(3).elect(1)
    cluster.crash(1)
    cluster[3].raw.report_exited(1)
    cluster.tick(only=[3])  # node 3 would campaign at the next tick
    cluster[3].step(RequestVote(2, 3, 2, 1, 1, pre_vote=True))
    cluster.tick(2, only=[3])
    assert cluster[3].role is Role.FOLLOWER
    cluster.tick(only=[3])
    assert cluster[3].role is not Role.FOLLOWER, "the other node has not won"


def test_the_next_follower_takes_its_turn_if_the_first_one_lacks_entries() -> None:
    cluster = CoreCluster(5).elect(1)
    cluster.isolate(2)
    cluster.propose(1, b"x")
    cluster.heal()
    cluster.crash(1)
    for node in (2, 3, 4, 5):
        cluster[node].raw.report_exited(1)
    cluster.tick(2)
    assert cluster.leaders() == [3]


def test_the_end_of_a_follower_changes_nothing() -> None:
    cluster = CoreCluster(3).elect(1)
    for node in (1, 2):
        cluster[node].raw.report_exited(3)
    cluster.tick()
    assert cluster.leaders() == [1]
    assert cluster[2].leader == 1


def test_a_leader_that_was_stalled_sends_heartbeats_at_the_next_tick() -> None:
    cluster = CoreCluster(3, heartbeat_ticks=8, election_ticks=20).elect(1)
    leader, follower = cluster[1].detach(), cluster[2].detach()
    while not leader.tick():
        continue  # until it has sent heartbeats
    assert leader.tick() == []
    leader.raw.send_heartbeats_soon()
    assert [message.receiver for message in leader.tick()] == [2, 3]
    follower.raw.send_heartbeats_soon()
    assert follower.tick() == []


def test_a_leader_with_a_quorum_ignores_vote_requests_at_every_tick() -> None:
    """It checks the quorum only when it sends heartbeats, which can be later than an election timeout."""
    cluster = CoreCluster(3, heartbeat_ticks=4, election_ticks=10).elect(1)
    for _ in range(40):
        cluster.tick(1)
        cluster[1].step(vote_request(cluster[1].term + 1, 9, 1))
        assert cluster.leaders() == [1]


def test_a_commit_learned_from_a_pre_vote_fences_off_deposed_leaders() -> None:
    """Figure 8: entry 2 is from term 1 but was committed in term 3, so the leader of term 2 may conflict with it."""
    peer = voter(1, 1)
    peer.step(RequestVote(2, 1, 4, 2, 1, pre_vote=True, commit=2, commit_term=1))
    peer.step(AppendEntries(3, 1, 2, 1, 1, tuple(make_log(1, 2)[1:]), 0))
    assert (peer.term, peer.commit, peer.terms) == (3, 2, [1, 1])


def test_a_granted_pre_vote_reports_no_commit_from_a_later_term() -> None:
    removed = Peer(1, Configuration((2, 3)), log=make_log(1, 1), hard_state=HardState(3, 0, 2))
    assert removed.step(RequestVote(2, 1, 3, 2, 1, pre_vote=True)) == [
        RequestVoteReply(1, 2, 3, granted=False, pre_vote=True, commit=2, commit_term=1)
    ]
