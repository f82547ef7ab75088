"""Tests for durability: messages wait for the disk, and a completed write acknowledges only its own data.

With `make_slow_peer` (node 1 of three voters) or `auto_persist = False`, writes queue in `peer.pending`. Each
`persist` completes the oldest one, and releases the messages that waited for it into `peer.sent`.

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on.
"""

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, RequestVote, RequestVoteReply
from raftd.raft.types import NO_NODE, Configuration, HardState, InvariantViolation, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import make_slow_peer, make_vote_request, make_voter
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

SINGLE_VOTER = Configuration((1,))
THREE_VOTERS = Configuration((1, 2, 3))


def test_vote_is_persisted_before_reply() -> None:
    peer = make_slow_peer()
    sent = peer.step(RequestVote(sender=2, receiver=1, term=4, last_log_index=0, last_log_term=0))
    assert sent == []
    assert peer.pending[0].hard_state == HardState(term=4, vote=2)
    assert peer.pending[0].must_sync

    peer.persist()
    assert peer.disk.hard_state == HardState(term=4, vote=2)
    assert peer.sent == [RequestVoteReply(sender=1, receiver=2, term=4, granted=True)]


def test_commit_from_new_term_is_applied_once_that_term_is_durable() -> None:
    """Otherwise a snapshot could reach the disk first, and a crash would leave that commit index with the old term."""
    peer = make_slow_peer(log=make_log(1, 1))
    peer.step(make_append(sender=2, term=3, prev_index=2, prev_term=1, commit=2))
    assert peer.commit == 2
    assert not peer.applied
    assert not peer.raw.has_ready()

    peer.persist()
    peer.process_ready()
    assert len(peer.applied) == 2
    assert not peer.pending  # the term's own write was enough


@pytest.mark.parametrize("kept_entries", [0, 5])
def test_crash_before_term_is_durable_does_not_revive_deposed_leader(kept_entries: int) -> None:
    logs = {node: make_log(1, 1) if node <= 2 else make_log(1) for node in range(1, 6)}
    cluster = CoreCluster(voters=5, logs=logs)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(5)  # in term 2; its own entry 2 reaches nobody
    cluster.should_drop = lambda message: not {2, 5}.isdisjoint((message.sender, message.receiver))
    cluster.elect(1)  # in term 3; it commits entry 2 of term 1
    cluster.tick(2, only=[1])

    # Node 2 learns the term and the commit from one message, but its disk stalls. It snapshots whatever it can.
    follower = cluster[2]
    follower.auto_persist = False
    cluster.heal()
    cluster.isolate(5)
    follower.campaign()
    cluster.settle()
    assert (follower.term, follower.commit, follower.disk.hard_state.term) == (3, 2, 2)
    if follower.can_snapshot():
        follower.take_snapshot(keep=kept_entries)
    follower.auto_persist = True
    cluster.crash(2)
    cluster.restart(2)

    cluster.heal()
    cluster.isolate(2, 5)
    cluster.tick(3, only=[5])  # the oracle checks every step
    assert follower.raw.lost_entries is None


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

    # This completes the vote of term 1, but the node is already campaigning in term 2.
    peer.persist()
    assert peer.raw.status().role is Role.CANDIDATE

    while peer.pending:
        peer.persist()
    assert peer.role is Role.LEADER


def test_single_voter_commits_only_durable_entries() -> None:
    peer = make_slow_peer(configuration=SINGLE_VOTER)
    peer.campaign()
    peer.persist()  # its own vote
    peer.propose(b"x")
    assert peer.role is Role.LEADER
    assert peer.commit == 0

    peer.persist()
    peer.process_ready()
    assert peer.commit == 2  # the no-op and x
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
    # An empty append writes nothing, but its ack queues behind the first one.
    sent = peer.step(make_append(sender=2, term=1))
    assert sent == []
    assert [len(ready.messages_after_persist) for ready in peer.pending] == [1, 1]


def test_leader_replicates_in_parallel_with_own_write() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    leader = cluster[1]
    leader.auto_persist = False
    # Without node 3, the quorum needs the leader's own disk.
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
    # Replying to this heartbeat would acknowledge entry 2, which is not durable.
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
    # The first write holds entries 1 and 2, but the second append has replaced entry 2.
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
    # Both appends arrive before the first write begins.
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
    """A crash left an entry of term 5 on disk, but lost the hard state of that term."""
    peer = Peer(1, SINGLE_VOTER, log=make_log(1, 5), hard_state=HardState(term=1, vote=1))
    assert peer.term == 5
    assert peer.raw.state.vote == NO_NODE

    peer.campaign()
    assert peer.role is Role.LEADER
    assert peer.term == 6
    assert peer.disk.hard_state.term == 6


def test_log_is_not_rewritten_before_leader_term_is_durable() -> None:
    """Had it been sent entry 2 of term 1, node 3 would restart in term 2 without its entry from that term."""
    cluster = CoreCluster(
        logs={1: make_log(1, 1), 2: make_log(1, 1), 3: make_log(1, 2)},
        hard_states=dict.fromkeys((1, 2, 3), HardState(term=2)),
        max_message_bytes=1,
    )
    follower = cluster[3]
    follower.auto_persist = False
    cluster.should_drop = lambda message: message.receiver == 3 and isinstance(message, RequestVote)
    cluster.elect(1)
    cluster.tick(3, only=[1])
    assert (follower.term, follower.disk.hard_state.term) == (3, 2)

    follower.disk.tear(follower.pending[0], follower.received)
    cluster.crash(3)
    cluster.restart(3)
    assert (follower.term, follower.terms) == (2, [1, 2])


def test_term_recovered_from_log_is_persisted_before_reply() -> None:
    peer = make_slow_peer(log=make_log(1, 5), hard_state=HardState(term=1, vote=1))
    # The candidate's log is older, so there is no vote to persist, only term 5.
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


def test_persisting_unknown_ready_raises() -> None:
    peer = Peer(1, THREE_VOTERS)
    with pytest.raises(ValueError, match="unknown Ready"):
        peer.raw.persisted(1)


def test_applying_undelivered_entry_raises() -> None:
    with pytest.raises(InvariantViolation, match="exceeds delivered index"):
        Peer(1, THREE_VOTERS, log=make_log(1)).raw.applied(1)


def test_vote_request_for_overwritten_entries_is_not_sent() -> None:
    peer = make_voter(log_terms=[1, 1])
    peer.raw.campaign()
    [reply] = peer.step(make_append(sender=2, term=2, entry_terms=[2]))
    assert isinstance(reply, AppendEntriesReply)


def test_vote_is_sent_although_entries_are_overwritten() -> None:
    peer = make_voter(log_terms=[1])
    sent = peer.step(
        make_vote_request(term=3, last_log_index=1, last_log_term=2),
        make_append(sender=2, term=3, entry_terms=[2, 3]),
    )
    assert [type(message) for message in sent] == [RequestVoteReply, AppendEntriesReply]
