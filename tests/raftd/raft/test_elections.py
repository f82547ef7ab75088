"""Tests for elections, voting and disruptive servers (Raft paper §5.2, §5.4.1; thesis §6.2, §9.6).

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term. `make_voter` returns node 1 of
three voters. Pre-vote is on by default.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on.
"""

from random import Random

import pytest

from raftd.raft.election import ELECTION_LASTS_TICKS
from raftd.raft.messages import AppendEntriesReply, RequestVote, RequestVoteReply
from raftd.raft.types import NO_NODE, Configuration, Entry, EntryType, HardState, Role, SoftState
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import make_vote_request, make_voter
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer, assert_role

THREE_VOTERS = Configuration((1, 2, 3))
ELECTION_TICKS = 10  # the default election timeout


@pytest.mark.parametrize(
    ("log", "last_log_term", "last_log_index", "granted"),
    [
        pytest.param([1], 1, 1, True, id="equal logs"),
        pytest.param([1], 1, 2, True, id="longer"),
        pytest.param([1], 2, 1, True, id="later term"),
        pytest.param([1, 1], 1, 1, False, id="shorter"),
        pytest.param([1, 1], 2, 1, True, id="shorter with later term"),
        pytest.param([2], 1, 1, False, id="earlier term"),
        pytest.param([2], 1, 2, False, id="longer with earlier term"),
        pytest.param([], 0, 0, True, id="both empty"),
    ],
)
@pytest.mark.parametrize("pre_vote", [False, True])
def test_vote_requires_up_to_date_log(
    log: list[int], last_log_term: int, last_log_index: int, granted: bool, pre_vote: bool
) -> None:
    [reply] = make_voter(log_terms=log).step(
        make_vote_request(
            term=3, last_log_index=last_log_index, last_log_term=last_log_term, pre_vote=pre_vote
        )
    )
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted is granted
    assert reply.pre_vote is pre_vote


def test_node_votes_once_per_term_across_restart() -> None:
    peer = make_voter(log_terms=[1])

    def assert_vote(*, candidate: int, granted: bool) -> None:
        replies = peer.step(make_vote_request(term=5, last_log_index=1, last_log_term=1, sender=candidate))
        assert replies[0] == RequestVoteReply(sender=1, receiver=candidate, term=5, granted=granted)

    assert_vote(candidate=2, granted=True)
    assert_vote(candidate=3, granted=False)
    assert_vote(candidate=2, granted=True)

    peer.crash()
    peer.start()
    assert_vote(candidate=3, granted=False)
    assert_vote(candidate=2, granted=True)


def test_randomized_election_timeout_covers_full_range() -> None:
    peer = Peer(1, THREE_VOTERS, jitter=Random(0).randrange, pre_vote=False)
    timeouts = set()
    for _ in range(500):
        before = peer.term
        ticks = 0
        while peer.term == before:
            peer.tick()
            ticks += 1
        timeouts.add(ticks)
    assert timeouts == set(range(ELECTION_TICKS, 2 * ELECTION_TICKS))


@pytest.mark.parametrize("term_offset", [0, 1])
def test_candidate_follows_leader_of_same_or_higher_term(term_offset: int) -> None:
    peer = make_voter(pre_vote=False)
    peer.campaign()
    assert_role(peer, Role.CANDIDATE, term=1)
    peer.step(make_append(sender=2, term=1 + term_offset))
    assert_role(peer, Role.FOLLOWER, term=1 + term_offset)
    assert peer.leader == 2


@pytest.mark.parametrize("pre_vote", [False, True])
def test_node_with_live_leader_ignores_candidates(pre_vote: bool) -> None:
    cluster = CoreCluster(voters=3, pre_vote=pre_vote).elect(1)
    cluster[2].campaign()
    requests = [message for message in cluster.take_messages() if isinstance(message, RequestVote)]
    assert {request.receiver for request in requests} == {1, 3}

    for request in requests:
        cluster[request.receiver].step(request)
    assert not cluster.network
    assert cluster[1].term == 1
    assert cluster[3].term == 1
    assert cluster[1].role is Role.LEADER


def test_transfer_vote_is_granted_despite_live_leader() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[3].step(
        RequestVote(sender=2, receiver=3, term=2, last_log_index=1, last_log_term=1, transfer=True)
    )
    assert cluster.network == [RequestVoteReply(sender=3, receiver=2, term=2, granted=True)]


def test_leader_without_quorum_steps_down() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    # The first quorum check still counts replies from before the partition; the second fails.
    cluster.tick(2 * ELECTION_TICKS, only=[1])
    assert cluster[1].role is Role.FOLLOWER
    assert cluster[1].term == 1
    assert cluster[1].leader == NO_NODE


def test_leader_with_bare_quorum_stays_leader() -> None:
    cluster = CoreCluster(voters=5).elect(1)
    cluster.crash(4, 5)
    cluster.tick(60)
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1


@pytest.mark.parametrize("node", [pytest.param(4, id="learner"), pytest.param(9, id="unknown node")])
def test_learners_and_unknown_nodes_never_campaign(node: int) -> None:
    peer = Peer(node, Configuration((1, 2, 3), learners=(4,)))
    assert peer.tick(100) == []
    assert peer.campaign() == []
    assert peer.role is Role.FOLLOWER


def test_learner_grants_vote() -> None:
    """The candidate may already know that the learner was promoted."""
    peer = Peer(4, Configuration((1, 2, 3), learners=(4,)))
    sent = peer.step(RequestVote(sender=1, receiver=4, term=1, last_log_index=0, last_log_term=0))
    assert sent == [RequestVoteReply(sender=4, receiver=1, term=1, granted=True)]


def test_unapplied_bootstrap_entry_blocks_campaign() -> None:
    bootstrap = Entry(term=1, index=1, type=EntryType.CONFIGURATION, data=b"members")
    peer = Peer(1, THREE_VOTERS, log=[bootstrap], hard_state=HardState(term=1, commit=1))
    # The entry is committed but not applied, so the node cannot tell whether it is a voter.
    peer.raw.campaign()
    assert peer.raw.status().role is Role.FOLLOWER

    peer.process_ready()  # the node applies the configuration
    peer.campaign()
    assert peer.raw.status().role is Role.PRE_CANDIDATE


def test_follower_with_higher_term_deposes_leader() -> None:
    """Otherwise the node could never join: the others reject its pre-votes, and it rejects appends of an older term."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(3)
    cluster[3].disk.hard_state = HardState(term=7, vote=3)  # it campaigned in term 7 while it was partitioned
    cluster.restart(3)
    cluster.tick(1)

    assert cluster[1].term == 7
    assert cluster[1].role is Role.FOLLOWER

    cluster.tick(30)
    assert len(cluster.leaders()) == 1
    assert len(set(cluster.terms().values())) == 1


def test_stale_vote_request_is_rejected_with_current_term() -> None:
    [reply] = make_voter(log_terms=[5]).step(make_vote_request(term=3, last_log_index=9, last_log_term=2))
    assert reply == RequestVoteReply(sender=1, receiver=2, term=5, granted=False)


def test_stale_append_is_rejected_with_current_term() -> None:
    [reply] = make_voter(log_terms=[5]).step(make_append(sender=2, term=3))
    assert isinstance(reply, AppendEntriesReply)
    assert reply.term == 5
    assert not reply.success


def test_defeated_candidate_becomes_follower() -> None:
    peer = make_voter(pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=1, granted=False))
    assert peer.role is Role.CANDIDATE
    peer.step(RequestVoteReply(sender=3, receiver=1, term=1, granted=False))
    assert_role(peer, Role.FOLLOWER, term=1)


def test_leader_that_cannot_receive_is_replaced() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.block_link(2, 1)
    cluster.block_link(3, 1)
    cluster.tick(2 * ELECTION_TICKS)
    assert cluster[1].role is not Role.LEADER

    cluster.tick(30)
    assert cluster.leaders() in ([2], [3])


def test_leader_that_cannot_send_is_replaced() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.block_link(1, 2)
    cluster.block_link(1, 3)
    cluster.tick(40)
    assert cluster.leaders() in ([2], [3])

    cluster.heal()
    cluster.tick(3)
    assert len(cluster.leaders()) == 1
    assert cluster[1].role is Role.FOLLOWER


def test_crashed_leader_is_replaced_within_two_timeouts() -> None:
    cluster = CoreCluster(voters=5).elect(3)
    cluster.propose(3, b"x")
    cluster.crash(3)
    cluster.tick(2 * ELECTION_TICKS)
    assert len(cluster.leaders()) == 1
    assert all(peer.leader == cluster.leaders()[0] for peer in cluster.peers.values() if peer.is_up)


def test_unelectable_candidate_does_not_delay_election() -> None:
    """Only an append from the leader or a granted vote resets the timer (Raft paper §5.2), not a later term."""
    logs = {1: make_log(1, 1), 2: make_log(1, 1), 3: make_log(1)}
    cluster = CoreCluster(voters=3, logs=logs, pre_vote=False)
    cluster.tick(ELECTION_TICKS - 1, only=[1])
    # Node 1 is one tick from its timeout. Node 3 keeps raising the term, but its log is too short.
    for _ in range(5):
        cluster[3].campaign()
        cluster.settle()
        assert cluster[3].role is not Role.LEADER
    cluster.tick(1, only=[1])
    assert cluster.leaders() == [1]


@pytest.mark.parametrize(
    ("request_vote", "ticks_left"),
    [
        pytest.param(
            make_vote_request(term=2, last_log_index=1, last_log_term=1), ELECTION_TICKS, id="granted"
        ),
        pytest.param(make_vote_request(term=2, last_log_index=0, last_log_term=0), 1, id="denied"),
        pytest.param(
            make_vote_request(term=2, last_log_index=1, last_log_term=1, pre_vote=True),
            # A pre-vote postpones the campaign only for as long as an election takes.
            ELECTION_LASTS_TICKS,
            id="pre-vote",
        ),
    ],
)
def test_only_granted_vote_resets_election_timer(request_vote: RequestVote, ticks_left: int) -> None:
    """A candidate needs time to win, so its voters must not campaign against it immediately (Raft paper §5.2)."""
    peer = make_voter(log_terms=[1])
    peer.tick(ELECTION_TICKS - 1)
    peer.step(request_vote)
    ticks = 0
    while peer.role is Role.FOLLOWER:
        peer.tick()
        ticks += 1
    assert ticks == ticks_left


def test_stalled_leader_sends_heartbeats_on_next_tick() -> None:
    cluster = CoreCluster(voters=3, heartbeat_ticks=8, election_ticks=20).elect(1)
    leader, follower = cluster[1].detach(), cluster[2].detach()
    while not leader.tick():
        continue  # until it has sent heartbeats
    assert leader.tick() == []

    # The main loop calls this after a process stall, whatever the role of the node.
    leader.raw.send_heartbeats_soon()
    assert [message.receiver for message in leader.tick()] == [2, 3]
    follower.raw.send_heartbeats_soon()
    assert follower.tick() == []


def test_leader_with_quorum_always_ignores_vote_requests() -> None:
    """The leader checks the quorum only when it sends heartbeats, which can be later than an election timeout."""
    cluster = CoreCluster(voters=3, heartbeat_ticks=4, election_ticks=10).elect(1)
    for _ in range(40):
        cluster.tick(1)
        cluster[1].step(make_vote_request(cluster[1].term + 1, last_log_index=9, last_log_term=1))
        assert cluster.leaders() == [1]


def test_ready_reports_new_leader_without_role_change() -> None:
    peer = make_voter()
    assert not peer.raw.has_ready()
    peer.raw.step(make_append(sender=2, term=1))
    assert peer.take_ready().soft_state == SoftState(Role.FOLLOWER, 2)
    assert peer.take_ready().soft_state is None
