"""When timers restart and expire, and which ticks a host may skip.

Node 1's election timeout is 10 ticks. A `Peer`'s `tick` and `step` return the messages that it sent.
"""

from collections.abc import Callable

import pytest

from raftd.raft.messages import InstallSnapshot, RequestVoteReply
from raftd.raft.types import NO_NODE, Role, Snapshot
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import THREE_VOTERS, make_slow_peer, make_vote_request, make_voter
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer, assert_role


def make_follower() -> Peer:
    peer = make_voter(heartbeat_ticks=4)
    peer.step(make_append(sender=2, term=1))
    return peer


def make_leader() -> Peer:
    return CoreCluster(voters=3, heartbeat_ticks=4, disk_stall_ticks=5).elect(1)[1].detach()


def make_stalled_leader() -> Peer:
    peer = make_leader()
    peer.tick(4)
    peer.auto_persist = False
    peer.propose(b"x")
    return peer


def make_transferring_leader() -> Peer:
    peer = make_leader()
    peer.raw.transfer_leadership(2)
    peer.process_ready()
    return peer


def ticks_until_message(peer: Peer) -> int:
    return next(count for count in range(1, 100) if peer.tick())


@pytest.mark.parametrize(
    "make_peer", [make_follower, make_leader, make_stalled_leader, make_transferring_leader]
)
def test_skipping_quiet_ticks_changes_nothing(make_peer: Callable[[], Peer]) -> None:
    ticking, skipping = make_peer(), make_peer()
    assert skipping.tick() == ticking.tick()
    for _ in range(20):
        count = skipping.raw.quiet_ticks()
        skipping.raw.skip_ticks(count)
        assert ticking.tick(count) == []
        assert skipping.raw.status() == ticking.raw.status()
        assert skipping.raw.state.ticks == ticking.raw.state.ticks
        assert skipping.tick() == ticking.tick()


def test_idle_node_sleeps_for_a_heartbeat_interval() -> None:
    assert make_leader().raw.quiet_ticks() == 3  # the fourth tick sends heartbeats
    assert make_follower().raw.quiet_ticks() == 4


def test_heartbeats_follow_their_interval() -> None:
    peer = make_leader()
    assert [ticks_until_message(peer) for _ in range(3)] == [4, 4, 4]


def test_disk_stall_limit_counts_from_start_of_write() -> None:
    peer = make_stalled_leader()
    peer.tick(5)
    assert_role(peer, Role.LEADER, term=1)
    peer.tick()
    assert_role(peer, Role.FOLLOWER, term=1)
    assert peer.leader == NO_NODE


def test_recent_write_does_not_block_campaign() -> None:
    peer = make_slow_peer()
    peer.tick(9)
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.campaign()
    assert_role(peer, Role.PRE_CANDIDATE, term=1)


def test_snapshot_restarts_election_timer() -> None:
    peer = make_follower()
    peer.step(make_append(sender=2, term=1, entry_terms=[1], commit=1))
    peer.tick(9)
    peer.step(InstallSnapshot(sender=2, receiver=1, term=1, snapshot=Snapshot(1, 1, THREE_VOTERS)))
    assert ticks_until_message(peer) == 10


def test_election_gets_full_timeout_after_slow_pre_vote() -> None:
    peer = make_voter()
    peer.campaign()
    peer.tick(9)
    peer.step(RequestVoteReply(sender=2, receiver=1, term=1, granted=True, pre_vote=True))
    assert ticks_until_message(peer) == 10


def test_quorum_check_gets_full_timeout_after_slow_election() -> None:
    peer = make_voter(pre_vote=False)
    peer.campaign()
    peer.tick(9)
    peer.step(RequestVoteReply(sender=2, receiver=1, term=1, granted=True))
    peer.tick(9)
    assert_role(peer, Role.LEADER, term=1)
    peer.tick()
    assert_role(peer, Role.FOLLOWER, term=1)


def test_deposed_leader_waits_full_timeout() -> None:
    peer = make_leader()
    peer.tick(9)
    peer.step(RequestVoteReply(sender=2, receiver=1, term=2, granted=False))
    assert ticks_until_message(peer) == 10


def test_denied_pre_vote_does_not_postpone_campaign() -> None:
    peer = make_voter(log_terms=[1])
    peer.tick(9)
    peer.step(make_vote_request(term=2, last_log_index=0, last_log_term=0, pre_vote=True))
    assert ticks_until_message(peer) == 1


def test_campaigns_are_staggered_from_leader_exit() -> None:
    peer = Peer(3, THREE_VOTERS)
    peer.step(make_append(sender=1, receiver=3, term=1))
    peer.tick(5)
    peer.raw.report_exited(1)
    assert ticks_until_message(peer) == 2  # node 2 goes first
