"""Tests for ReadIndex (thesis §6.4): when linearizable reads are confirmed, and how many messages that takes."""

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply
from raftd.raft.types import NotLeader, ReadContextInUse, Role
from tests.raftd.raft.cluster import CoreCluster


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
    new_leader = cluster.leaders()[-1]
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
        cluster[1].raw.read_index(context)
        cluster.oracle.on_read_requested(cluster[1], context)
    cluster[1].process_ready()
    assert len(cluster.network) == 2  # one heartbeat per follower
    cluster.settle()
    assert cluster[1].reads == dict.fromkeys(range(100), 1)


def test_non_urgent_read_piggybacks_on_heartbeat() -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    cluster[1].raw.read_index(b"r", urgent=False)
    cluster.oracle.on_read_requested(cluster[1], b"r")
    assert cluster[1].process_ready() == []
    assert cluster.network == []

    cluster[1].tick()
    assert [message.receiver for message in cluster.network] == [2, 3, 4]
    cluster.settle()
    assert cluster[1].reads == {b"r": 1}


def test_urgent_read_also_confirms_pending_reads() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster[1].raw.read_index(b"later", urgent=False)
    cluster.oracle.on_read_requested(cluster[1], b"later")
    cluster.read(1, b"now")
    assert cluster[1].reads == {b"later": 1, b"now": 1}


def test_reply_for_other_round_does_not_confirm_read() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.read(1, b"before")
    cluster.isolate(1)
    cluster[1].raw.read_index(b"after")
    cluster.oracle.on_read_requested(cluster[1], b"after")
    cluster[1].process_ready()

    for wrong_round in (1, 3, 99):
        cluster[1].step(
            AppendEntriesReply(
                sender=2, receiver=1, term=1, success=True, match_index=1, round=wrong_round, heartbeat=True
            )
        )
    assert b"after" not in cluster[1].reads

    cluster[1].step(
        AppendEntriesReply(sender=2, receiver=1, term=1, success=True, match_index=1, round=2, heartbeat=True)
    )
    assert b"after" in cluster[1].reads


def test_late_reply_confirms_only_its_own_round() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    for context in (b"before", b"after"):
        cluster[1].raw.read_index(context)
        cluster.oracle.on_read_requested(cluster[1], context)
        cluster[1].process_ready()
    cluster[1].step(
        AppendEntriesReply(sender=2, receiver=1, term=1, success=True, match_index=1, round=1, heartbeat=True)
    )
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
    cluster[1].raw.read_index(b"r")
    with pytest.raises(ReadContextInUse):
        cluster[1].raw.read_index(b"r")
    cluster.oracle.on_read_requested(cluster[1], b"r")
    cluster.settle()
    cluster.read(1, b"r")
