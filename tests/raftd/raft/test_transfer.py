"""Tests for leadership transfer (thesis §3.10) to up-to-date and lagging targets.

After ``elect(1)``, node 1 leads term 1 and has committed its no-op as entry 1. Proposals raise ``TransferUnderWay``
during a transfer, so an accepted proposal shows that none is pending. In membership changes, "+4" adds a voter,
"~4" adds a learner, and "-4" removes a node. ``make_log(1)`` is a log with one entry of term 1.
"""

import pytest

from raftd.raft.messages import AppendEntries, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import (
    NO_NODE,
    Configuration,
    Entry,
    EntryType,
    HardState,
    InvalidTransfer,
    NotLeader,
    Role,
    TransferUnderWay,
)
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer, assert_role

THREE_VOTERS = Configuration((1, 2, 3))
TRANSFER_TIMEOUT_TICKS = 10  # the default election timeout


def transfer(cluster: CoreCluster, to: int) -> None:
    """Start a transfer from node 1, and deliver all messages."""
    cluster[1].raw.transfer_leadership(to)
    cluster.settle()


def test_up_to_date_target_campaigns_immediately() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[1].raw.transfer_leadership(2)
    cluster[1].process_ready()
    assert cluster.network == [TimeoutNow(sender=1, receiver=2, term=1)]

    cluster.deliver(0)  # only the TimeoutNow
    requests = [message for message in cluster.network if isinstance(message, RequestVote)]
    assert [request.receiver for request in requests] == [1, 3]
    for request in requests:
        assert request.transfer
        assert not request.pre_vote
        assert request.term == 2

    cluster.settle()
    assert cluster.leaders() == [2]
    assert cluster.logs_agree()


def test_lagging_target_catches_up_before_campaigning() -> None:
    # With these limits, catching up takes one round trip per entry.
    cluster = CoreCluster(voters=3, max_message_bytes=1, max_inflight_messages=1).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c")
    cluster.heal()
    lengths: list[int] = []

    def record_log_length(message: object) -> bool:
        if isinstance(message, TimeoutNow):
            lengths.append(len(cluster[3].terms))
        return False  # observe only, drop nothing

    cluster.should_drop = record_log_length
    transfer(cluster, to=3)
    cluster.tick(3)  # heartbeats resume replication to node 3
    assert lengths == [4]  # the no-op and three proposals
    assert cluster.leaders() == [3]


def test_proposals_are_rejected_during_transfer() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.should_drop = lambda message: isinstance(message, TimeoutNow)
    transfer(cluster, to=2)

    with pytest.raises(TransferUnderWay) as exc_info:
        cluster.propose(1, b"x")
    assert exc_info.value.target == 2
    with pytest.raises(TransferUnderWay):
        cluster.change(1, "-3")
    assert cluster[1].raw.status().transfer_target == 2

    cluster.tick(TRANSFER_TIMEOUT_TICKS - 1)
    with pytest.raises(TransferUnderWay):
        cluster.propose(1, b"x")

    cluster.tick(1)
    cluster.propose(1, b"x")
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1
    assert cluster[1].commit == 2


def test_transfer_to_dead_node_times_out() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(2)
    cluster.propose(1, b"x")
    transfer(cluster, to=2)
    cluster.tick(TRANSFER_TIMEOUT_TICKS)
    cluster.propose(1, b"y")

    assert cluster[1].commit == 3


def test_repeated_transfer_does_not_extend_timeout() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(2)
    cluster.propose(1, b"x")  # the target lags behind
    transfer(cluster, to=2)
    cluster.tick(TRANSFER_TIMEOUT_TICKS - 1)

    transfer(cluster, to=2)
    cluster.tick(1)
    assert cluster[1].raw.status().transfer_target == NO_NODE


def test_new_target_replaces_pending_transfer() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(2)
    cluster.propose(1, b"x")  # the first target lags behind
    transfer(cluster, to=2)

    transfer(cluster, to=3)
    assert cluster.leaders() == [3]


@pytest.mark.parametrize("target", [pytest.param(4, id="learner"), pytest.param(9, id="unknown node")])
def test_transfer_requires_voting_target(target: int) -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    with pytest.raises(InvalidTransfer):
        transfer(cluster, to=target)


def test_follower_cannot_transfer_leadership() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    with pytest.raises(NotLeader):
        cluster[2].raw.transfer_leadership(1)


def test_transfer_to_self_is_noop() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    transfer(cluster, to=1)
    cluster.propose(1, b"x")
    assert cluster.leaders() == [1]


def test_removing_target_cancels_transfer() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[1].change("-3")
    # Node 3 never catches up, so the transfer is still pending when its removal commits.
    cluster.should_drop = lambda message: isinstance(message, AppendEntries) and message.receiver == 3
    cluster[1].raw.transfer_leadership(3)
    cluster.settle()

    assert cluster[1].configuration == Configuration((1, 2))
    cluster.propose(1, b"x")


def test_learner_ignores_timeout_now() -> None:
    learner = Peer(4, Configuration((1, 2, 3), learners=(4,)))
    sent = learner.step(TimeoutNow(sender=1, receiver=4, term=1))
    assert sent == []
    assert_role(learner, Role.FOLLOWER, term=1)


def test_timeout_now_with_wrong_sender_or_term_is_ignored() -> None:
    peer = Peer(1, THREE_VOTERS)
    peer.step(make_append(sender=2, term=1))
    sent = peer.step(TimeoutNow(sender=3, receiver=1, term=1))
    assert sent == []

    sent = peer.step(TimeoutNow(sender=2, receiver=1, term=0))
    assert sent == []
    assert peer.role is Role.FOLLOWER


def test_stale_timeout_now_is_ignored() -> None:
    """The sender transferred its leadership in term 1, but was elected again. It must stay leader."""
    peer = Peer(1, THREE_VOTERS, log=make_log(1))
    peer.step(make_append(sender=2, term=2, prev_index=1, prev_term=1))

    sent = peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert sent == []
    assert peer.role is Role.FOLLOWER
    assert peer.term == 2
    assert peer.leader == 2


def make_follower_with_unapplied_change() -> Peer:
    """Return node 1 with two committed but unapplied entries. The second adds node 4 as a voter."""
    change = Entry(term=1, index=2, type=EntryType.CONF_CHANGE, data=b"+4")
    peer = Peer(1, THREE_VOTERS, log=[*make_log(1), change], hard_state=HardState(term=1, commit=2))
    peer.auto_apply = False
    return peer


def test_deferred_timeout_now_expires_with_its_term() -> None:
    """A node applies a membership change before it campaigns. If a new term begins in between, it does not campaign."""
    peer = make_follower_with_unapplied_change()
    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    peer.step(make_append(sender=2, term=2, prev_index=2, prev_term=1, commit=2))
    peer.apply(count=2)

    assert peer.process_ready() == []
    assert_role(peer, Role.FOLLOWER, term=2)


def test_target_applies_pending_change_before_campaigning() -> None:
    peer = make_follower_with_unapplied_change()
    sent = peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert sent == []
    assert peer.role is Role.FOLLOWER

    peer.apply(count=2)
    requests = [message for message in peer.process_ready() if isinstance(message, RequestVote)]
    assert [request.receiver for request in requests] == [2, 3, 4]
    assert all(request.transfer for request in requests)


def test_removed_leader_transfers_leadership() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-1")
    assert len(cluster.leaders()) == 1
    assert cluster.leaders()[0] in (2, 3)


def test_leader_removed_by_joint_change_transfers_leadership() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.add(4)
    cluster.add(5)
    cluster.change(1, "+4", "+5", "-1", "-3")
    [leader] = cluster.leaders()
    assert cluster[leader].configuration == Configuration((2, 4, 5))


def test_deferred_timeout_now_expires_after_election_timeout() -> None:
    """The leader cancels the transfer after an election timeout, and stays leader."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.add(4)
    # Node 2 defers the TimeoutNow, because it has not applied the membership change.
    cluster[2].auto_apply = False
    cluster.change(1, "~4")
    transfer(cluster, to=2)
    cluster.tick(2 * TRANSFER_TIMEOUT_TICKS)

    assert cluster.leaders() == [1]

    cluster[2].auto_apply = True
    cluster.tick(1)
    assert cluster.leaders() == [1]
    assert cluster.terms()[2] == 1
    assert cluster[2].configuration.learners == (4,)


def test_transfer_to_self_cancels_pending_transfer() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(2)
    transfer(cluster, to=2)
    transfer(cluster, to=1)
    cluster.propose(1, b"x")
    assert cluster[1].commit == 2


def test_timeout_now_discards_collected_pre_votes() -> None:
    peer = Peer(1, Configuration((1, 2, 3, 4, 5)), log=make_log(1))
    peer.campaign()
    peer.step(RequestVoteReply(sender=3, receiver=1, term=2, granted=True, pre_vote=True))
    assert_role(peer, Role.PRE_CANDIDATE, term=1)
    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    # This is the second of three required votes. Node 3's pre-vote must not count as the third.
    peer.step(RequestVoteReply(sender=2, receiver=1, term=2, granted=True))
    assert_role(peer, Role.CANDIDATE, term=2)
    peer.step(RequestVoteReply(sender=4, receiver=1, term=2, granted=True))
    assert_role(peer, Role.LEADER, term=2)


def test_second_transfer_gets_full_timeout() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.crash(3)
    for _ in range(2):
        transfer(cluster, to=3)
        cluster.tick(9)
        assert cluster[1].raw.status().transfer_target == 3
        cluster.tick()
        assert cluster[1].raw.status().transfer_target == NO_NODE


def test_transfer_resends_lost_probe() -> None:
    cluster = CoreCluster(voters=3)
    cluster.isolate(3)
    cluster.elect(1)
    cluster.heal()
    transfer(cluster, to=3)
    assert cluster.leaders() == [3]
