"""Tests for durability: messages wait for the disk, and a completed write acknowledges only its own data."""

from typing import Any

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import NO_NODE, Configuration, HardState, InvariantViolation, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer, assert_role

SINGLE_VOTER = Configuration((1,))
THREE_VOTERS = Configuration((1, 2, 3))
ELECTION_TICKS = 10  # the default election timeout, which also limits how long a write may stall


def make_slow_peer(node: int = 1, configuration: Configuration = THREE_VOTERS, **options: Any) -> Peer:
    """Return a peer whose writes complete only on request."""
    peer = Peer(node, configuration, **options)
    peer.auto_persist = False
    return peer


def test_vote_is_persisted_before_reply() -> None:
    peer = make_slow_peer()
    sent = peer.step(RequestVote(sender=2, receiver=1, term=4, last_log_index=0, last_log_term=0))
    assert sent == []
    assert peer.pending[0].hard_state == HardState(term=4, vote=2)
    assert peer.pending[0].must_sync

    peer.persist()
    assert peer.disk.hard_state == HardState(term=4, vote=2)
    assert peer.sent == [RequestVoteReply(sender=1, receiver=2, term=4, granted=True)]


def test_candidate_persists_own_vote_before_requesting_votes() -> None:
    peer = make_slow_peer(pre_vote=False)
    assert peer.campaign() == []
    peer.persist()
    assert {message.receiver for message in peer.process_ready()} == {2, 3}


def test_candidate_counts_own_vote_only_once_durable() -> None:
    peer = make_slow_peer(pre_vote=False)
    peer.campaign()
    peer.step(
        RequestVoteReply(sender=2, receiver=1, term=1, granted=True),
        RequestVoteReply(sender=3, receiver=1, term=1, granted=True),
    )
    assert peer.raw.status().role is Role.CANDIDATE
    peer.persist()
    assert peer.role is Role.LEADER


def test_own_vote_from_earlier_term_does_not_count() -> None:
    peer = make_slow_peer(configuration=SINGLE_VOTER, pre_vote=False)
    peer.campaign()
    peer.campaign()
    assert len(peer.pending) == 2

    peer.persist()
    assert peer.raw.status().role is Role.CANDIDATE

    while peer.pending:
        peer.persist()
    assert peer.role is Role.LEADER


def test_single_voter_commits_only_durable_entries() -> None:
    peer = make_slow_peer(configuration=SINGLE_VOTER)
    peer.campaign()
    peer.persist()
    peer.propose(b"x")
    assert peer.role is Role.LEADER
    assert peer.commit == 0

    peer.persist()
    peer.process_ready()
    assert peer.commit == 2
    assert [entry.data for entry in peer.applied] == [b"", b"x"]


def test_follower_acks_append_once_durable() -> None:
    peer = make_slow_peer()
    sent = peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    assert sent == []
    sent = peer.step(make_append(sender=2, term=1, prev_index=1, prev_term=1, entry_terms=[1]))
    assert sent == []
    assert len(peer.pending) == 2

    peer.persist()
    assert [message.match_index for message in peer.sent if isinstance(message, AppendEntriesReply)] == [1]
    peer.persist()
    replies = [message for message in peer.process_ready() if isinstance(message, AppendEntriesReply)]
    assert [reply.match_index for reply in replies] == [1, 2]


def test_duplicate_ack_waits_for_earlier_writes() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    sent = peer.step(make_append(sender=2, term=1))
    assert sent == []
    assert [len(ready.messages_after_persist) for ready in peer.pending] == [1, 1]


def test_leader_replicates_in_parallel_with_own_write() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    leader = cluster[1]
    leader.auto_persist = False
    cluster.crash(3)
    cluster.propose(1, b"x")

    assert cluster[2].terms == [1, 1]
    assert leader.commit == 1

    leader.persist()
    cluster.settle()
    assert leader.commit == 2


def test_leader_applies_committed_entry_only_once_durable() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    leader = cluster[1]
    leader.auto_persist = False
    cluster.propose(1, b"x")
    assert leader.commit == 2
    assert [entry.index for entry in leader.applied] == [1]

    leader.persist()
    cluster.settle()
    assert [entry.index for entry in leader.applied] == [1, 2]


def test_heartbeat_reply_skips_disk_unless_it_acks_pending_entries() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.persist()
    peer.process_ready()
    # This write does not complete yet.
    peer.step(make_append(sender=2, term=1, prev_index=1, prev_term=1, entry_terms=[1]))

    [reply] = peer.step(
        make_append(sender=2, term=1, prev_index=1, prev_term=1, commit=1, round=7, heartbeat=True)
    )
    assert reply == AppendEntriesReply(
        sender=1,
        receiver=2,
        term=1,
        success=True,
        match_index=1,
        hint_index=1,
        hint_term=1,
        round=7,
        heartbeat=True,
    )
    sent = peer.step(
        make_append(sender=2, term=1, prev_index=2, prev_term=1, commit=1, round=8, heartbeat=True)
    )
    assert sent == []


def test_heartbeat_reply_waits_for_durable_term() -> None:
    peer = make_slow_peer()
    sent = peer.step(make_append(sender=2, term=3, round=1, heartbeat=True))
    assert sent == []
    peer.persist()
    assert len(peer.process_ready()) == 1


def test_commit_only_write_needs_no_sync() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.persist()
    peer.process_ready()
    peer.step(make_append(sender=2, term=1, prev_index=1, prev_term=1, commit=1))

    [ready] = peer.pending
    assert ready.hard_state == HardState(term=1, commit=1)
    assert not ready.must_sync
    assert peer.applied[-1].index == 1


def test_stale_write_does_not_mark_overwritten_entries_durable() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1, 1]))
    peer.step(make_append(sender=3, term=2, prev_index=1, prev_term=1, entry_terms=[2, 2]))
    peer.persist()
    assert peer.raw.status().durable_index == 1

    peer.persist()
    assert peer.raw.status().durable_index == 3


def test_reappended_entry_needs_its_own_write() -> None:
    """Completing an old write must not make an equal, newer entry durable (the ABA problem).

    Node 2 leads in term 1 and sends entry 1. Node 3 leads in term 2 and replaces the entry. Node 2 leads again in
    term 3 and sends its old entry again. Only then does the first of the three writes complete.
    """
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.step(make_append(sender=3, term=2, entry_terms=[2]))
    peer.step(make_append(sender=2, term=3, entry_terms=[1]))
    assert len(peer.pending) == 3

    for durable in (0, 0, 1):
        peer.persist()
        assert peer.raw.status().durable_index == durable
    assert peer.disk.entries.terms() == [1]


def test_entries_overwritten_before_write_are_not_acked() -> None:
    peer = make_slow_peer()
    peer.raw.step(make_append(sender=2, term=1, entry_terms=[1, 1]))
    peer.raw.step(make_append(sender=3, term=2, prev_index=1, prev_term=1, entry_terms=[2]))
    peer.process_ready()
    peer.persist()

    assert peer.disk.entries.terms() == [1, 2]
    assert peer.sent == [AppendEntriesReply(sender=1, receiver=3, term=2, success=True, match_index=2)]


def test_restart_preserves_hard_state_and_log() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.propose(1, b"x", b"y")
    cluster.tick(1)
    cluster.crash(1, 2, 3)
    cluster.restart(1, 2, 3)

    peer = cluster[2]
    assert peer.term == 1
    assert peer.raw.state.vote == 1
    assert peer.terms == [1, 1, 1]

    cluster.tick(20)
    assert len(cluster.leaders()) == 1
    assert [entry.data for entry in cluster[2].applied][:3] == [b"", b"x", b"y"]


def test_crash_loses_unsynced_state() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=3, entry_terms=[3]))
    peer.crash()
    peer.start()
    assert peer.term == 0
    assert peer.terms == []


def test_node_is_electable_after_torn_hard_state_write() -> None:
    peer = Peer(1, SINGLE_VOTER, log=make_log(1, 5), hard_state=HardState(term=1, vote=1))
    assert peer.term == 5
    assert peer.raw.state.vote == NO_NODE

    peer.campaign()
    assert peer.role is Role.LEADER
    assert peer.term == 6
    assert peer.disk.hard_state.term == 6


def test_term_recovered_from_log_is_persisted_before_reply() -> None:
    peer = make_slow_peer(log=make_log(1, 5), hard_state=HardState(term=1, vote=1))
    sent = peer.step(RequestVote(sender=2, receiver=1, term=5, last_log_index=2, last_log_term=4))
    assert sent == []
    peer.persist()
    assert peer.process_ready() == [RequestVoteReply(sender=1, receiver=2, term=5, granted=False)]


def test_committed_entry_is_never_overwritten() -> None:
    peer = Peer(1, THREE_VOTERS)
    peer.step(make_append(sender=2, term=1, entry_terms=[1, 1], commit=2))
    with pytest.raises(InvariantViolation, match="committed"):
        peer.step(make_append(sender=3, term=2, prev_index=1, prev_term=1, entry_terms=[2]))
    assert peer.terms == [1, 1]


def test_leader_with_stalled_disk_steps_down() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[1].auto_persist = False
    cluster.propose(1, b"x")
    # The other nodes have committed the entry. Only the leader's own unfinished write shows that its disk has failed.
    assert cluster[1].commit == 2

    cluster.tick(ELECTION_TICKS, only=[1])
    assert cluster[1].role is Role.LEADER

    cluster.tick(1, only=[1])
    assert_role(cluster[1], Role.FOLLOWER, term=1)


def test_leader_steps_down_if_persisting_change_commit_stalls() -> None:
    """A leader tells the others that a change is committed only after writing this to disk.

    If the write never completes, another node must become the leader to complete the change.
    """
    cluster = CoreCluster(voters=3).elect(1)
    leader = cluster[1]
    leader.auto_persist = False
    leader.change("-1")
    cluster.settle()
    leader.persist()  # now the disk has the entry
    cluster.settle()

    [commit_write] = [ready for ready in leader.pending if ready.must_sync]
    assert commit_write.entries == ()

    cluster.tick(ELECTION_TICKS + 1)
    assert leader.role is Role.FOLLOWER
    cluster.tick(40, only=[2, 3])
    assert cluster.leaders() == [2]
    assert cluster[2].configuration == Configuration((2, 3))


def test_disk_stall_check_can_be_disabled() -> None:
    cluster = CoreCluster(voters=3, disk_stall_ticks=0).elect(1)
    cluster[1].auto_persist = False
    cluster.propose(1, b"x")
    cluster.tick(40)
    assert cluster[1].role is Role.LEADER


def test_persisting_unknown_ready_raises() -> None:
    peer = Peer(1, THREE_VOTERS)
    with pytest.raises(ValueError, match="unknown Ready"):
        peer.raw.persisted(1)


def test_applying_undelivered_entry_raises() -> None:
    with pytest.raises(InvariantViolation, match="exceeds delivered index"):
        Peer(1, THREE_VOTERS, log=make_log(1)).raw.applied(1)


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("configuration", [SINGLE_VOTER, THREE_VOTERS])
def test_node_with_stalled_disk_does_not_campaign(configuration: Configuration, pre_vote: bool) -> None:
    peer = make_slow_peer(configuration=configuration, pre_vote=pre_vote)
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    assert peer.tick(200) == []
    assert_role(peer, Role.FOLLOWER, term=1)

    # The election timer has expired, so the node campaigns as soon as the write completes.
    peer.persist()
    assert peer.process_ready() == [
        AppendEntriesReply(sender=1, receiver=2, term=1, success=True, match_index=1)
    ]
    peer.raw.tick()
    assert peer.role is not Role.FOLLOWER


def test_candidate_keeps_term_until_vote_is_durable() -> None:
    single = make_slow_peer(configuration=SINGLE_VOTER)
    single.tick(200)
    assert_role(single, Role.CANDIDATE, term=1)
    single.persist()
    assert single.role is Role.LEADER


def test_election_timeout_starts_once_vote_is_durable() -> None:
    peer = make_slow_peer(pre_vote=False)
    peer.tick(200)
    peer.persist()
    requests = peer.process_ready() + peer.tick(ELECTION_TICKS - 1)
    assert [(message.receiver, message.term) for message in requests] == [(2, 1), (3, 1)]

    peer.tick(1)
    assert peer.term == 2


def test_single_voter_is_reelected_after_disk_stall() -> None:
    peer = make_slow_peer(configuration=SINGLE_VOTER)
    peer.campaign()
    peer.persist()
    peer.process_ready()
    peer.tick(200)
    assert_role(peer, Role.FOLLOWER, term=1)

    peer.auto_persist = True
    peer.process_ready()
    peer.tick(1)
    assert_role(peer, Role.LEADER, term=2)


def test_node_with_slow_disk_accepts_transfer() -> None:
    peer = make_slow_peer(disk_stall_ticks=40)
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.tick(39)
    assert_role(peer, Role.FOLLOWER, term=1)
    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert_role(peer, Role.CANDIDATE, term=2)


def test_node_with_stalled_disk_ignores_transfer() -> None:
    peer = make_slow_peer()
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.tick(ELECTION_TICKS)
    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert_role(peer, Role.FOLLOWER, term=1)

    # The request is dropped, not deferred until the disk recovers.
    peer.persist()
    peer.process_ready()
    assert_role(peer, Role.FOLLOWER, term=1)

    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert_role(peer, Role.CANDIDATE, term=2)


def test_follower_replies_to_heartbeats_while_persisting_snapshot() -> None:
    """The leader needs the follower's replies for a quorum, even while the follower's disk is slow."""
    cluster = CoreCluster(voters=3, disk_stall_ticks=0).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b")
    cluster[1].take_snapshot()

    cluster[3].auto_persist = False
    cluster.heal()
    cluster.tick(2)
    assert cluster[3].pending

    cluster.crash(2)
    cluster.tick(30)
    assert cluster.leaders() == [1]


def test_stalled_follower_does_not_accumulate_replies() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[3].auto_persist = False
    cluster.propose(1, b"a")
    cluster.propose(1, b"b")
    cluster.tick(3)
    pending_count = len(cluster[3].pending)
    cluster.tick(200)

    assert len(cluster[3].pending) == pending_count

    # The same holds under a new leader.
    cluster[1].raw.transfer_leadership(2)
    cluster.tick(20)
    assert cluster.leaders() == [2]
    pending_count = len(cluster[3].pending)
    cluster.tick(200)
    assert len(cluster[3].pending) == pending_count

    cluster[3].auto_persist = True
    cluster.tick(2)
    assert cluster.logs_agree()


def test_retransmissions_to_stalled_follower_are_bounded() -> None:
    cluster = CoreCluster(voters=3, max_inflight_bytes=300).elect(1)
    cluster[3].auto_persist = False
    cluster.propose(1, b"a" * 200)
    cluster.tick(2)
    cluster[1].raw.report_unreachable(3)
    append_count = 0

    def count_appends(message: object) -> bool:
        nonlocal append_count
        if isinstance(message, AppendEntries) and message.receiver == 3 and message.entries:
            append_count += 1
        return False

    cluster.should_drop = count_appends
    cluster.tick(200)
    assert append_count < 5
