"""Tests for leadership transfer (thesis §3.10) to up-to-date and lagging targets."""

import pytest

from raftd.raft.messages import AppendEntries, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import (
    Configuration,
    Entry,
    EntryType,
    HardState,
    InvalidTransfer,
    NotLeader,
    Role,
    TransferUnderWay,
)
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE = Configuration((1, 2, 3))


def transfer(cluster: CoreCluster, to: int, leader: int = 1) -> None:
    cluster[leader].raw.transfer_leadership(to)
    cluster.settle()


def test_a_target_with_the_whole_log_takes_over_at_once() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster[1].raw.transfer_leadership(2)
    cluster[1].work()
    assert cluster.network == [TimeoutNow(1, 2, 1)]
    cluster.deliver(0)
    asked = [m for m in cluster.network if isinstance(m, RequestVote)]
    assert [(m.receiver, m.pre_vote, m.transfer, m.term) for m in asked] == [
        (1, False, True, 2),
        (3, False, True, 2),
    ]
    cluster.settle()
    assert cluster.leaders() == [2]
    assert cluster.logs_agree()


def test_a_target_that_lacks_entries_takes_over_when_it_has_caught_up() -> None:
    cluster = CoreCluster(3, max_message_bytes=1, max_inflight_messages=1).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c")
    cluster.heal()
    lengths: list[int] = []

    def watch(message: object) -> bool:
        if isinstance(message, TimeoutNow):
            lengths.append(len(cluster[3].terms))
        return False

    cluster.is_lost = watch
    transfer(cluster, 3)
    cluster.tick(3)
    assert lengths == [4]
    assert cluster.leaders() == [3]


def test_proposals_are_refused_until_a_transfer_succeeds_or_fails() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.is_lost = lambda message: isinstance(message, TimeoutNow)
    transfer(cluster, 2)
    with pytest.raises(TransferUnderWay) as refused:
        cluster.propose(1, b"x")
    assert refused.value.target == 2
    with pytest.raises(TransferUnderWay):
        cluster.change(1, "-3")
    assert cluster[1].raw.status().transfer_target == 2
    cluster.tick(9)
    with pytest.raises(TransferUnderWay):
        cluster.propose(1, b"x")
    cluster.tick(1)
    cluster.propose(1, b"x")
    assert (cluster.leaders(), cluster[1].term, cluster[1].commit) == ([1], 1, 2)


def test_a_transfer_to_a_dead_node_ends_after_one_timeout() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.crash(2)
    cluster.propose(1, b"x")
    transfer(cluster, 2)
    cluster.tick(10)
    cluster.propose(1, b"y")
    assert cluster[1].commit == 3


def test_a_transfer_to_another_target_replaces_the_first_one() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.crash(2)
    cluster.propose(1, b"x")
    transfer(cluster, 2)
    cluster.tick(9)
    transfer(cluster, 2)
    cluster.tick(1)
    assert cluster[1].raw.status().transfer_target == 0
    transfer(cluster, 2)
    transfer(cluster, 3)
    assert cluster.leaders() == [3]


def test_only_a_leader_can_transfer_and_only_to_a_voter() -> None:
    cluster = CoreCluster(3, learners=[4]).elect(1)
    for nobody in (4, 9):
        with pytest.raises(InvalidTransfer):
            transfer(cluster, nobody)
    with pytest.raises(NotLeader):
        transfer(cluster, 1, leader=2)
    transfer(cluster, 1)  # node 1 leads already, so this does nothing, and the next proposal is accepted
    cluster.propose(1, b"x")
    assert cluster.leaders() == [1]


def test_a_transfer_is_cancelled_when_its_target_is_removed() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster[1].change("-3")
    cluster.is_lost = lambda message: isinstance(message, AppendEntries) and message.receiver == 3
    cluster[1].raw.transfer_leadership(3)
    cluster.settle()
    assert cluster[1].configuration == Configuration((1, 2))
    cluster.propose(1, b"x")


def test_a_request_to_campaign_is_ignored_by_learners_and_in_later_terms() -> None:
    learner = Peer(4, Configuration((1, 2, 3), (4,)))
    assert learner.step(TimeoutNow(1, 4, 1)) == []
    assert (learner.role, learner.term) == (Role.FOLLOWER, 1)
    peer = Peer(1, THREE)
    peer.step(AppendEntries(2, 1, 1, 0, 0, (), 0))
    assert peer.step(TimeoutNow(3, 1, 1)) == []
    assert peer.step(TimeoutNow(2, 1, 0)) == []
    assert peer.role is Role.FOLLOWER


def test_a_timeout_now_of_an_earlier_term_is_ignored() -> None:
    """The sender transferred its leadership in term 1, but was elected again. It must stay leader."""
    peer = Peer(1, THREE, log=make_log(1))
    peer.step(AppendEntries(2, 1, 2, 1, 1, (), 0))
    assert peer.step(TimeoutNow(2, 1, 1)) == []
    assert (peer.role, peer.term, peer.leader) == (Role.FOLLOWER, 2, 2)


def test_a_delayed_timeout_now_counts_only_in_its_term() -> None:
    """A node applies a membership change before it campaigns. If a new term begins in between, it does not campaign."""
    change = Entry(1, 2, EntryType.CONF_CHANGE, b"+4")
    peer = Peer(1, THREE, log=[*make_log(1), change], hard_state=HardState(1, 0, 2))
    peer.apply_through = False
    peer.step(TimeoutNow(2, 1, 1))
    peer.step(AppendEntries(2, 1, 2, 2, 1, (), 2))
    peer.apply(2)
    assert peer.work() == []
    assert (peer.role, peer.term) == (Role.FOLLOWER, 2)


def test_a_target_with_an_unapplied_change_campaigns_after_applying_it() -> None:
    change = Entry(1, 2, EntryType.CONF_CHANGE, b"+4")
    peer = Peer(1, THREE, log=[*make_log(1), change], hard_state=HardState(1, 0, 2))
    peer.apply_through = False
    assert peer.step(TimeoutNow(2, 1, 1)) == []
    assert peer.role is Role.FOLLOWER
    peer.apply(2)
    asked = [message for message in peer.work() if isinstance(message, RequestVote)]
    assert [(message.receiver, message.transfer) for message in asked] == [(2, True), (3, True), (4, True)]


def test_a_removed_leader_transfers_the_leadership_when_it_steps_down() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.change(1, "-1")
    assert len(cluster.leaders()) == 1
    assert cluster.leaders()[0] in (2, 3)


def test_a_replaced_leader_transfers_the_leadership_when_it_steps_down() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.add(4)
    cluster.add(5)
    cluster.change(1, "+4", "+5", "-1", "-3")
    [leader] = cluster.leaders()
    assert cluster[leader].configuration == Configuration((2, 4, 5))


def test_a_target_that_could_not_campaign_in_time_does_not_campaign_later() -> None:
    """The leader cancels the transfer after an election timeout, and stays leader."""
    cluster = CoreCluster(3).elect(1)
    cluster.add(4)
    cluster[2].apply_through = False
    cluster.change(1, "~4")
    transfer(cluster, 2)
    cluster.tick(20)
    assert cluster.leaders() == [1]
    cluster[2].apply_through = True
    cluster.tick(1)
    assert (cluster.leaders(), cluster.terms()[2]) == ([1], 1)
    assert cluster[2].configuration.learners == (4,)


def test_a_transfer_to_the_leader_itself_cancels_another_one() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.crash(2)
    transfer(cluster, 2)
    transfer(cluster, 1)
    cluster.propose(1, b"x")
    assert cluster[1].commit == 2


def test_a_pre_candidate_obeys_timeout_now_and_discards_its_pre_votes() -> None:
    peer = Peer(1, Configuration((1, 2, 3, 4, 5)), log=make_log(1))
    peer.campaign()
    peer.step(RequestVoteReply(3, 1, 2, granted=True, pre_vote=True))
    assert (peer.role, peer.term) == (Role.PRE_CANDIDATE, 1)
    peer.step(TimeoutNow(2, 1, 1))
    peer.step(RequestVoteReply(2, 1, 2, granted=True))
    assert (peer.role, peer.term) == (Role.CANDIDATE, 2)
    peer.step(RequestVoteReply(4, 1, 2, granted=True))
    assert (peer.role, peer.term) == (Role.LEADER, 2)
