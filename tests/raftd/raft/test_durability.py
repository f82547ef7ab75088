"""Tests for durability: messages wait for the disk, and a completed write acknowledges only its own data."""

from typing import Any

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import Configuration, Entry, EntryType, HardState, InvariantViolation, Role
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

ONE = Configuration((1,))
THREE = Configuration((1, 2, 3))


def slow_peer(node: int = 1, configuration: Configuration = THREE, **kind: Any) -> Peer:
    """Return a peer whose writes complete only on request."""
    peer = Peer(node, configuration, **kind)
    peer.write_through = False
    return peer


def append(
    term: int, prev: int, prev_term: int, *terms: int, commit: int = 0, sender: int = 2
) -> AppendEntries:
    entries = tuple(Entry(t, prev + i, EntryType.NORMAL, b"%d" % t) for i, t in enumerate(terms, start=1))
    return AppendEntries(sender, 1, term, prev, prev_term, entries, commit)


def test_a_vote_is_sent_only_when_it_is_durable() -> None:
    peer = slow_peer()
    assert peer.step(RequestVote(2, 1, 4, 0, 0)) == []
    assert peer.pending[0].hard_state == HardState(4, 2, 0)
    assert peer.pending[0].must_sync
    peer.persist()
    assert peer.disk.hard_state == HardState(4, 2, 0)
    assert peer.sent == [RequestVoteReply(1, 2, 4, granted=True)]


def test_vote_requests_are_sent_only_when_the_own_vote_is_durable() -> None:
    peer = slow_peer(pre_vote=False)
    assert peer.campaign() == []
    peer.persist()
    assert {message.receiver for message in peer.work()} == {2, 3}


def test_a_candidate_counts_its_own_vote_only_when_it_is_durable() -> None:
    peer = slow_peer(pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 1, granted=True), RequestVoteReply(3, 1, 1, granted=True))
    assert peer.raw.status().role is Role.CANDIDATE
    peer.persist()
    assert peer.role is Role.LEADER


def test_an_own_vote_of_an_earlier_term_does_not_count() -> None:
    peer = slow_peer(configuration=ONE, pre_vote=False)
    peer.campaign()
    peer.campaign()
    assert len(peer.pending) == 2
    peer.persist()
    assert peer.raw.status().role is Role.CANDIDATE
    while peer.pending:
        peer.persist()
    assert peer.role is Role.LEADER


def test_a_single_voter_commits_only_entries_on_its_disk() -> None:
    peer = slow_peer(configuration=ONE)
    peer.campaign()
    peer.persist()
    peer.propose(b"x")
    assert (peer.role, peer.commit) == (Role.LEADER, 0)
    peer.persist()
    peer.work()
    assert peer.commit == 2
    assert [entry.data for entry in peer.applied] == [b"", b"x"]


def test_a_follower_acknowledges_an_append_when_all_entries_up_to_it_are_durable() -> None:
    peer = slow_peer()
    assert peer.step(append(1, 0, 0, 1)) == []
    assert peer.step(append(1, 1, 1, 1)) == []
    assert len(peer.pending) == 2
    peer.persist()
    assert [message.match_index for message in peer.sent if isinstance(message, AppendEntriesReply)] == [1]
    peer.persist()
    assert [message.match_index for message in peer.work() if isinstance(message, AppendEntriesReply)] == [
        1,
        2,
    ]


def test_a_repeated_acknowledgement_waits_for_the_writes_before_it() -> None:
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1))
    assert peer.step(append(1, 0, 0)) == []
    assert [len(ready.messages_after_persist) for ready in peer.pending] == [1, 1]


def test_a_leader_sends_entries_while_it_writes_them_but_counts_itself_only_afterwards() -> None:
    cluster = CoreCluster(3).elect(1)
    leader = cluster[1]
    leader.write_through = False
    cluster.crash(3)
    cluster.propose(1, b"x")
    assert cluster[2].terms == [1, 1]
    assert leader.commit == 1
    leader.persist()
    cluster.settle()
    assert leader.commit == 2


def test_entries_commit_without_the_leaders_disk_but_are_not_applied_there() -> None:
    cluster = CoreCluster(3).elect(1)
    leader = cluster[1]
    leader.write_through = False
    cluster.propose(1, b"x")
    assert leader.commit == 2
    assert [entry.index for entry in leader.applied] == [1]
    leader.persist()
    cluster.settle()
    assert [entry.index for entry in leader.applied] == [1, 2]


def test_a_heartbeat_is_answered_at_once_if_the_answer_confirms_nothing_new() -> None:
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1))
    peer.persist()
    peer.work()
    peer.step(append(1, 1, 1, 1))  # this write does not complete yet
    [reply] = peer.step(AppendEntries(2, 1, 1, 1, 1, (), 1, round=7, heartbeat=True))
    assert reply == AppendEntriesReply(
        1, 2, 1, True, match_index=1, hint_index=1, hint_term=1, round=7, heartbeat=True
    )
    assert peer.step(AppendEntries(2, 1, 1, 2, 1, (), 1, round=8, heartbeat=True)) == []


def test_a_heartbeat_in_a_term_that_is_not_durable_waits() -> None:
    peer = slow_peer()
    assert peer.step(AppendEntries(2, 1, 3, 0, 0, (), 0, round=1, heartbeat=True)) == []
    peer.persist()
    assert len(peer.work()) == 1


def test_a_commit_alone_needs_no_sync() -> None:
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1))
    peer.persist()
    peer.work()
    peer.step(append(1, 1, 1, commit=1))
    assert [(ready.hard_state, ready.must_sync) for ready in peer.pending] == [(HardState(1, 0, 1), False)]
    assert peer.applied[-1].index == 1


def test_a_late_write_does_not_make_replaced_entries_durable() -> None:
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1, 1))
    peer.step(append(2, 1, 1, 2, 2, sender=3))
    peer.persist()
    assert peer.raw.status().durable_index == 1
    peer.persist()
    assert peer.raw.status().durable_index == 3


def test_an_entry_that_was_replaced_and_appended_again_needs_its_own_write() -> None:
    """The end of an old write must not make an equal, newer entry durable (the ABA problem).

    Node 2 leads in term 1 and sends entry 1. Node 3 leads in term 2 and replaces the entry. Node 2 leads again in
    term 3 and sends its old entry again. Only then does the first of the three writes end.
    """
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1, sender=2))
    peer.step(append(2, 0, 0, 2, sender=3))
    peer.step(append(3, 0, 0, 1, sender=2))
    assert len(peer.pending) == 3
    for durable in (0, 0, 1):
        peer.persist()
        assert peer.raw.status().durable_index == durable
    assert peer.disk.entries.terms() == [1]


def test_entries_that_were_replaced_before_they_were_written_are_not_acknowledged() -> None:
    peer = slow_peer()
    peer.raw.step(append(1, 0, 0, 1, 1))
    peer.raw.step(append(2, 1, 1, 2, sender=3))
    peer.work()
    peer.persist()
    assert peer.disk.entries.terms() == [1, 2]
    assert peer.sent == [AppendEntriesReply(1, 3, 2, True, match_index=2)]


def test_a_restart_keeps_term_vote_commit_and_log() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"x", b"y")
    cluster.tick(1)
    cluster.crash(1, 2, 3)
    cluster.restart(1, 2, 3)
    peer = cluster[2]
    assert (peer.term, peer.raw.state.vote, peer.terms) == (1, 1, [1, 1, 1])
    cluster.tick(20)
    assert len(cluster.leaders()) == 1
    assert [entry.data for entry in cluster[2].applied][:3] == [b"", b"x", b"y"]


def test_unsynced_data_can_be_lost_because_it_was_not_promised() -> None:
    peer = slow_peer()
    peer.step(append(3, 0, 0, 3))
    peer.crash()
    peer.start()
    assert (peer.term, peer.terms) == (0, [])


def test_a_node_can_be_elected_after_a_write_was_torn_before_its_hard_state() -> None:
    peer = Peer(1, ONE, log=make_log(1, 5), hard_state=HardState(1, 1, 0))
    assert (peer.term, peer.raw.state.vote) == (5, 0)
    peer.campaign()
    assert (peer.role, peer.term, peer.disk.hard_state.term) == (Role.LEADER, 6, 6)
    peer = slow_peer(log=make_log(1, 5), hard_state=HardState(1, 1, 0))
    assert peer.step(RequestVote(2, 1, 5, 2, 4)) == []  # the node sends nothing before the term is durable
    peer.persist()
    assert peer.work() == [RequestVoteReply(1, 2, 5, granted=False)]


def test_a_log_that_lost_committed_entries_is_refused() -> None:
    with pytest.raises(InvariantViolation, match="committed"):
        Peer(1, THREE, log=make_log(1), hard_state=HardState(1, 0, 2))


def test_a_committed_entry_is_never_replaced() -> None:
    peer = Peer(1, THREE)
    peer.step(append(1, 0, 0, 1, 1, commit=2))
    with pytest.raises(InvariantViolation, match="committed"):
        peer.step(append(2, 1, 1, 2, sender=3))
    assert peer.terms == [1, 1]


def test_a_leader_whose_own_disk_stalls_steps_down_in_its_term() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster[1].write_through = False
    cluster.propose(1, b"x")
    # The other nodes have committed the entry. Only the leader's own unfinished write shows that its disk has failed.
    assert cluster[1].commit == 2
    cluster.tick(10, only=[1])
    assert cluster[1].role is Role.LEADER
    cluster.tick(1, only=[1])
    assert (cluster[1].role, cluster[1].term) == (Role.FOLLOWER, 1)


def test_a_leader_whose_disk_stalls_when_it_writes_that_a_change_is_committed_steps_down() -> None:
    """A leader tells the others that a change is committed only after writing this to disk.

    If the write never ends, another node must become the leader to complete the change.
    """
    cluster = CoreCluster(3).elect(1)
    leader = cluster[1]
    leader.write_through = False
    leader.change("-1")
    cluster.settle()
    leader.persist()  # now the disk has the entry
    cluster.settle()
    assert [ready.entries for ready in leader.pending if ready.must_sync] == [()]
    cluster.tick(11)
    assert leader.role is Role.FOLLOWER
    cluster.tick(40, only=[2, 3])
    assert cluster.leaders() == [2]
    assert cluster[2].configuration == Configuration((2, 3))


def test_the_check_for_a_stalled_disk_can_be_disabled() -> None:
    cluster = CoreCluster(3, disk_stall_ticks=0).elect(1)
    cluster[1].write_through = False
    cluster.propose(1, b"x")
    cluster.tick(40)
    assert cluster[1].role is Role.LEADER


def test_the_host_cannot_report_an_unknown_ready_as_durable() -> None:
    peer = Peer(1, THREE)
    with pytest.raises(ValueError, match="unknown Ready"):
        peer.raw.persisted(1)


def test_the_host_cannot_apply_entries_that_it_did_not_get() -> None:
    with pytest.raises(InvariantViolation, match="exceeds delivered index"):
        Peer(1, THREE, log=make_log(1)).raw.applied(1)


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("configuration", [ONE, THREE])
def test_a_node_with_a_stalled_disk_does_not_campaign_repeatedly(
    configuration: Configuration, pre_vote: bool
) -> None:
    peer = slow_peer(configuration=configuration, pre_vote=pre_vote)
    peer.step(append(1, 0, 0, 1, sender=2))
    assert peer.tick(200) == []
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1), "its disk has not written the append yet"
    peer.persist()
    assert peer.work() == [AppendEntriesReply(1, 2, 1, True, match_index=1)]
    peer.raw.tick()
    assert peer.role is not Role.FOLLOWER, (
        "its election timer has expired, so it campaigns as soon as its disk works again"
    )


def test_a_candidate_stays_in_its_term_until_its_vote_is_durable() -> None:
    single = slow_peer(configuration=ONE)
    single.tick(200)
    assert (single.role, single.term) == (Role.CANDIDATE, 1)
    single.persist()
    assert single.role is Role.LEADER

    peer = slow_peer(pre_vote=False)
    peer.tick(200)
    peer.persist()
    asked = peer.work() + peer.tick(9)
    assert [(message.receiver, message.term) for message in asked] == [(2, 1), (3, 1)], (
        "it sends no more requests while the others may still answer"
    )
    peer.tick(1)
    assert peer.term == 2


def test_a_single_voter_leads_again_after_its_disk_was_stalled() -> None:
    peer = slow_peer(configuration=ONE)
    peer.campaign()
    peer.persist()
    peer.work()
    peer.tick(200)
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1)
    peer.write_through = True
    peer.work()
    peer.tick(1)
    assert (peer.role, peer.term) == (Role.LEADER, 2)


def test_a_node_with_a_slow_disk_can_take_over_the_leadership() -> None:
    peer = slow_peer(disk_stall_ticks=40)
    peer.step(append(1, 0, 0, 1))
    peer.tick(39)
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1), "it does not campaign without a request"
    peer.step(TimeoutNow(2, 1, 1))
    assert (peer.role, peer.term) == (Role.CANDIDATE, 2)


def test_a_node_with_a_stalled_disk_does_not_take_over_the_leadership() -> None:
    peer = slow_peer()
    peer.step(append(1, 0, 0, 1))
    peer.tick(10)
    peer.step(TimeoutNow(2, 1, 1))
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1)
    peer.persist()
    peer.work()
    assert (peer.role, peer.term) == (Role.FOLLOWER, 1), (
        "the request is outdated, because the leader still leads"
    )
    peer.step(TimeoutNow(2, 1, 1))
    assert (peer.role, peer.term) == (Role.CANDIDATE, 2)


def test_a_follower_answers_heartbeats_while_it_writes_a_snapshot() -> None:
    """The leader needs the follower's answers for a quorum, even while the follower's disk is slow."""
    cluster = CoreCluster(3, disk_stall_ticks=0).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b")
    cluster[1].take_snapshot()
    cluster[3].write_through = False
    cluster.heal()
    cluster.tick(2)
    assert cluster[3].pending
    cluster.crash(2)
    cluster.tick(30)
    assert cluster.leaders() == [1]


def test_a_follower_with_a_stalled_disk_does_not_collect_answers() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster[3].write_through = False
    cluster.propose(1, b"a")
    cluster.propose(1, b"b")
    cluster.tick(3)
    waiting = len(cluster[3].pending)
    cluster.tick(200)
    assert len(cluster[3].pending) == waiting
    cluster[1].raw.transfer_leadership(2)
    cluster.tick(20)
    assert cluster.leaders() == [2]
    waiting = len(cluster[3].pending)
    cluster.tick(200)
    assert len(cluster[3].pending) == waiting, "the next leader does not add to them either"
    cluster[3].write_through = True
    cluster.tick(2)
    assert cluster.logs_agree()


def test_a_follower_with_a_stalled_disk_does_not_get_the_same_entries_for_ever() -> None:
    cluster = CoreCluster(3, max_inflight_bytes=300).elect(1)
    cluster[3].write_through = False
    cluster.propose(1, b"a" * 200)
    cluster.tick(2)
    cluster[1].raw.report_unreachable(3)
    sent = 0

    def count(message: object) -> bool:
        nonlocal sent
        sent += isinstance(message, AppendEntries) and message.receiver == 3 and bool(message.entries)
        return False

    cluster.is_lost = count
    cluster.tick(200)
    assert sent < 5
