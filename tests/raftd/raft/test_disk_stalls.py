"""A node with a stalled disk neither leads nor campaigns, and causes no unbounded work as a follower.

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

from raftd.raft.messages import AppendEntries, AppendEntriesReply, TimeoutNow
from raftd.raft.types import Configuration, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import make_slow_peer, record_deliveries
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import assert_role

SINGLE_VOTER = Configuration((1,))
THREE_VOTERS = Configuration((1, 2, 3))
ELECTION_TICKS = 10  # the default election timeout, which also limits how long a write may stall
LONG_STALL_TICKS = 20 * ELECTION_TICKS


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
    leader.change("-1")  # removes node 1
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


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("configuration", [SINGLE_VOTER, THREE_VOTERS])
def test_node_with_stalled_disk_does_not_campaign(configuration: Configuration, pre_vote: bool) -> None:
    peer = make_slow_peer(configuration=configuration, pre_vote=pre_vote)
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    assert peer.tick(LONG_STALL_TICKS) == []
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
    single.tick(LONG_STALL_TICKS)
    assert_role(single, Role.CANDIDATE, term=1)
    single.persist()
    assert single.role is Role.LEADER


def test_election_timeout_starts_once_vote_is_durable() -> None:
    peer = make_slow_peer(pre_vote=False)
    peer.tick(LONG_STALL_TICKS)
    peer.persist()
    requests = peer.process_ready() + peer.tick(ELECTION_TICKS - 1)
    assert [(message.receiver, message.term) for message in requests] == [(2, 1), (3, 1)]
    assert peer.term == 1

    peer.tick(1)
    assert peer.term == 2


def test_single_voter_is_reelected_after_disk_stall() -> None:
    peer = make_slow_peer(configuration=SINGLE_VOTER)
    peer.campaign()
    peer.persist()  # its own vote
    # The new leader begins to write its no-op, and this write stalls.
    peer.process_ready()
    peer.tick(LONG_STALL_TICKS)
    assert_role(peer, Role.FOLLOWER, term=1)

    peer.auto_persist = True
    peer.process_ready()
    peer.tick(1)
    assert_role(peer, Role.LEADER, term=2)


def test_node_with_slow_disk_accepts_transfer() -> None:
    peer = make_slow_peer(disk_stall_ticks=40)
    peer.step(make_append(sender=2, term=1, entry_terms=[1]))
    peer.tick(39)  # one tick short of a stall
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

    # Now the leader's quorum depends on node 3, which is still writing the snapshot.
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
    cluster.tick(LONG_STALL_TICKS)

    assert len(cluster[3].pending) == pending_count

    # The same holds under a new leader.
    cluster[1].raw.transfer_leadership(2)
    cluster.tick(20)
    assert cluster.leaders() == [2]
    pending_count = len(cluster[3].pending)
    cluster.tick(LONG_STALL_TICKS)
    assert len(cluster[3].pending) == pending_count

    cluster[3].auto_persist = True
    cluster.tick(2)
    assert cluster.logs_agree()


def test_retransmissions_to_stalled_follower_are_bounded() -> None:
    cluster = CoreCluster(voters=3, max_inflight_bytes=300).elect(1)
    cluster[3].auto_persist = False
    cluster.propose(1, b"a" * 200)
    cluster.tick(2)
    # The leader falls back to probing, and a probe carries the unacknowledged entry again.
    cluster[1].raw.report_unreachable(3)

    delivered = record_deliveries(cluster)
    cluster.tick(LONG_STALL_TICKS)
    appends = [message for message in delivered if isinstance(message, AppendEntries) and message.entries]
    assert len([append for append in appends if append.receiver == 3]) < 5  # not one per heartbeat
