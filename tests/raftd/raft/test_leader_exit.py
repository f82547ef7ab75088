"""Fast failover: followers that learn of the leader's process exit do not wait for the election timeout.

After `report_exited(leader)`, followers campaign in id order: the first immediately, the second after two ticks, the
third after three. A node that still considers the leader alive defers a pre-vote request. When it gets the report,
it replies to that request instead of campaigning.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on.
"""

from raftd.raft.election import ELECTION_LASTS_TICKS
from raftd.raft.messages import RequestVote, RequestVoteReply
from raftd.raft.types import NO_NODE, Configuration, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import make_vote_request, make_voter
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer


def test_deferred_pre_vote_is_granted_when_leader_exits() -> None:
    cluster = CoreCluster(voters=5).elect(1)
    cluster.crash(1)
    cluster[2].raw.report_exited(1)
    cluster.settle()
    # The other voters still consider the leader alive.
    assert cluster.leaders() == []

    for node in (3, 4):
        cluster[node].raw.report_exited(1)
    cluster.settle()
    assert cluster.leaders() == [2]


def test_late_exit_report_does_not_start_competing_campaign() -> None:
    cluster = CoreCluster(voters=5).elect(1)
    cluster.crash(1)
    for node in (3, 4):
        cluster[node].raw.report_exited(1)
    # Node 3 is second in line. It lacks a majority, because nodes 2 and 5 defer its pre-vote request.
    cluster.tick(2, only=[3])
    assert cluster[3].role is Role.PRE_CANDIDATE

    cluster[2].raw.report_exited(1)  # node 2 should have campaigned first, but gets this report too late
    assert cluster[2].role is Role.FOLLOWER
    cluster.settle()
    assert cluster.leaders() == [3]


def test_learner_stays_follower_when_only_voter_exits() -> None:
    learner = Peer(2, Configuration((1,), learners=(2,)), log=make_log(1))
    learner.step(make_append(sender=1, receiver=2, term=1, prev_index=1, prev_term=1, commit=1))
    learner.raw.report_exited(1)
    assert learner.role is Role.FOLLOWER
    assert learner.leader == NO_NODE


def test_heartbeat_discards_deferred_pre_vote() -> None:
    """Node 3 has probably heard from the leader too, so node 2 must campaign instead of granting the stale request."""
    cluster = CoreCluster(voters=5).elect(1)
    cluster[2].step(
        RequestVote(sender=3, receiver=2, term=2, last_log_index=1, last_log_term=1, pre_vote=True)
    )
    cluster.tick()
    cluster.crash(1)
    cluster[2].raw.report_exited(1)
    assert cluster[2].role is Role.PRE_CANDIDATE


def test_granting_pre_vote_postpones_own_campaign() -> None:
    """Otherwise two candidates could split the votes, and the next election would begin after a whole timeout."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(1)
    cluster[3].raw.report_exited(1)
    cluster.tick(only=[3])  # node 3 would campaign at the next tick
    cluster[3].step(
        RequestVote(sender=2, receiver=3, term=2, last_log_index=1, last_log_term=1, pre_vote=True)
    )
    cluster.tick(ELECTION_LASTS_TICKS - 1, only=[3])

    assert cluster[3].role is Role.FOLLOWER

    cluster.tick(only=[3])
    # Node 2 did not win in time.
    assert cluster[3].role is not Role.FOLLOWER


def test_next_follower_campaigns_if_first_is_behind() -> None:
    cluster = CoreCluster(voters=5).elect(1)
    cluster.isolate(2)
    cluster.propose(1, b"x")
    cluster.heal()
    cluster.crash(1)
    for node in (2, 3, 4, 5):
        cluster[node].raw.report_exited(1)
    # Node 2 campaigns first, but is missing x. Node 3 follows on the second tick.
    cluster.tick(2)

    assert cluster.leaders() == [3]


def test_follower_exit_does_not_trigger_election() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    for node in (1, 2):
        cluster[node].raw.report_exited(3)
        assert cluster[node].leader == 1
    cluster.tick()
    assert cluster.leaders() == [1]
    assert cluster[2].leader == 1


def test_ignored_vote_request_is_not_deferred() -> None:
    """Granting it later would record the vote in the wrong term."""
    peer = make_voter()
    peer.step(make_append(sender=3, term=1))
    peer.step(make_vote_request(term=2, last_log_index=0, last_log_term=0))
    peer.raw.report_exited(3)
    assert not any(isinstance(message, RequestVoteReply) for message in peer.process_ready())


def test_deferred_pre_vote_propagates_commit() -> None:
    peer = make_voter()
    peer.step(make_append(sender=3, term=1, entry_terms=[1]))
    peer.step(
        RequestVote(
            sender=2,
            receiver=1,
            term=2,
            last_log_index=1,
            last_log_term=1,
            pre_vote=True,
            commit=1,
            commit_term=1,
        )
    )
    assert peer.commit == 0
    peer.raw.report_exited(3)
    assert peer.commit == 1
