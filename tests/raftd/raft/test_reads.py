"""Tests for ReadIndex (thesis §6.4): when linearizable reads are confirmed, and how many messages that takes.

A read is identified by an arbitrary context, such as ``b"r"``. ``cluster[n].reads`` maps each confirmed context to its
read index, which is 1, the leader's no-op, unless a proposal has committed. The leader confirms reads in heartbeat
rounds, numbered from 1. Every tick sends a heartbeat, and the election timeout is 10 to 20 ticks.
"""

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply
from raftd.raft.types import NotLeader, ReadContext, ReadContextInUse, Role
from tests.raftd.raft.cluster import CoreCluster


def start_read(cluster: CoreCluster, context: ReadContext, *, urgent: bool = True) -> None:
    """Request a read on node 1. Unlike ``cluster.read``, this sends and delivers no messages."""
    cluster[1].raw.read_index(context, urgent=urgent)
    cluster.oracle.on_read_requested(cluster[1], context)  # the safety checker must know of every read


def heartbeat_reply(read_round: int) -> AppendEntriesReply:
    return AppendEntriesReply(
        sender=2, receiver=1, term=1, success=True, match_index=1, round=read_round, heartbeat=True
    )


def test_read_is_confirmed_at_commit_index() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.propose(1, b"x")
    cluster.read(1, b"r")
    assert cluster[1].reads == {b"r": 2}


def test_read_on_new_leader_waits_for_no_op() -> None:
    cluster = CoreCluster(voters=3)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(1)
    cluster.read(1, context=1)
    assert cluster[1].reads == {}

    cluster.heal()
    cluster.tick(2)
    assert cluster[1].reads == {1: 1}


def test_isolated_leader_drops_read_on_step_down() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    cluster.read(1, b"stale")
    cluster.tick(40)

    assert cluster[1].reads == {}
    assert cluster[1].reads_dropped == [b"stale"]
    assert cluster[1].role is not Role.LEADER
    assert cluster.leaders() in ([2], [3])


def test_deposed_leader_confirms_no_reads() -> None:
    cluster = CoreCluster(voters=3, check_quorum=False).elect(1)
    cluster.isolate(1)
    cluster.tick(30, only=[2, 3])
    new_leader = cluster.leaders()[-1]  # the one with the highest term
    cluster.propose(new_leader, b"news")
    assert cluster[1].role is Role.LEADER

    cluster.read(1, b"r")
    cluster.heal()
    cluster.tick(3)
    assert cluster[1].reads == {}
    assert cluster[1].reads_dropped == [b"r"]


def test_reads_in_one_ready_share_round() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    for context in range(100):
        start_read(cluster, context)
    cluster[1].process_ready()
    assert len(cluster.network) == 2  # one heartbeat per follower
    cluster.settle()
    assert cluster[1].reads == dict.fromkeys(range(100), 1)


def test_non_urgent_read_piggybacks_on_heartbeat() -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    start_read(cluster, b"r", urgent=False)
    assert cluster[1].process_ready() == []
    assert cluster.network == []

    cluster[1].tick()
    assert [message.receiver for message in cluster.network] == [2, 3, 4]
    cluster.settle()
    assert cluster[1].reads == {b"r": 1}


def test_urgent_read_also_confirms_pending_reads() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    start_read(cluster, b"later", urgent=False)
    cluster.read(1, b"now")
    assert cluster[1].reads == {b"later": 1, b"now": 1}


def test_reply_for_other_round_does_not_confirm_read() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.read(1, b"before")
    cluster.isolate(1)
    start_read(cluster, b"after")
    cluster[1].process_ready()

    # "before" used round 1, so "after" is waiting for round 2.
    for wrong_round in (1, 3, 99):
        cluster[1].step(heartbeat_reply(read_round=wrong_round))
    assert b"after" not in cluster[1].reads

    cluster[1].step(heartbeat_reply(read_round=2))
    assert b"after" in cluster[1].reads


def test_late_reply_confirms_only_its_own_round() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    for context in (b"before", b"after"):
        start_read(cluster, context)
        cluster[1].process_ready()  # starts a round
    cluster[1].step(heartbeat_reply(read_round=1))
    assert cluster[1].reads == {b"before": 1}


def test_heartbeat_retries_lost_round() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.should_drop = lambda message: True
    cluster.read(1, b"r")
    cluster.heal()
    assert cluster[1].reads == {}

    cluster.tick(1)
    assert cluster[1].reads == {b"r": 1}


def test_slow_follower_disks_do_not_delay_read() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[2].auto_persist = cluster[3].auto_persist = False
    cluster.propose(1, b"x")
    cluster.read(1, b"r")
    assert cluster[1].reads == {b"r": 1}


def test_learner_cannot_confirm_read() -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    cluster.crash(2, 3)
    cluster.read(1, b"r")
    cluster.tick(1)
    assert cluster[1].reads == {}


def test_single_voter_confirms_read_immediately() -> None:
    cluster = CoreCluster(voters=1).elect(1)
    cluster.read(1, b"r")
    assert cluster[1].reads == {b"r": 1}


def test_follower_rejects_read() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    with pytest.raises(NotLeader) as exc_info:
        cluster[2].raw.read_index(b"r")
    assert exc_info.value.leader == 1


def test_pending_read_context_cannot_be_reused() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    start_read(cluster, b"r")
    with pytest.raises(ReadContextInUse):
        cluster[1].raw.read_index(b"r")

    # The context is free again once the read is confirmed.
    cluster.settle()
    cluster.read(1, b"r")


def test_step_down_drops_each_read_once() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    cluster.read(1, b"in a round")
    start_read(cluster, b"waiting", urgent=False)
    cluster.heal()

    for successor in (2, 1, 2):
        [leader] = cluster.leaders()
        cluster[leader].raw.transfer_leadership(successor)
        cluster.settle()
        assert cluster.leaders() == [successor]
        assert cluster[1].reads_dropped == [b"in a round", b"waiting"]
    assert cluster[1].reads == {}


def test_urgency_ends_with_its_round() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.read(1, b"urgent")
    start_read(cluster, b"later", urgent=False)
    cluster.settle()
    assert list(cluster[1].reads) == [b"urgent"]


def test_promoted_learner_confirms_read_without_waiting_for_heartbeat() -> None:
    cluster = CoreCluster(voters=1, learners=[2]).elect(1)
    cluster.change(1, "+2")
    cluster.read(1, b"r")
    assert b"r" in cluster[1].reads
