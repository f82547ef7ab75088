"""Tests for membership changes in running clusters (thesis §4).

In a change, "+4" makes node 4 a voter, "~4" makes it a learner, and "-4" removes it. A change that is proposed too
early is appended as a no-op, of type NORMAL. `peer.terms` lists the term of each log entry.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter. `make_cluster_with_spares` returns voters 1 to 3, led by node 1, plus running nodes that are
not members yet.
"""

import pytest

from raftd.raft.membership import LEAVE_JOINT, InvalidConfChange
from raftd.raft.messages import AppendEntries
from raftd.raft.types import (
    Configuration,
    EntryType,
    InvariantViolation,
    NotLeader,
    UncommittedLimit,
)
from tests.raftd.raft.builders import configurations, make_cluster_with_spares
from tests.raftd.raft.changes import parse_change
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def test_promoted_learner_counts_toward_quorum() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.propose(1, b"x")
    cluster.change(1, "~4")
    assert configurations(cluster) == {Configuration((1, 2, 3), learners=(4,))}
    assert cluster[4].terms == [1, 1, 1]

    cluster.change(1, "+4")
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}

    cluster.crash(2)
    cluster.propose(1, b"y")
    assert cluster[1].commit == 5  # the no-op, x, two changes and y
    cluster.crash(3)
    cluster.propose(1, b"z")
    assert cluster[1].commit == 5  # two of four nodes are not a majority


def test_cluster_grows_and_shrinks_without_election() -> None:
    cluster = CoreCluster(voters=1).elect(1)
    for node in (2, 3, 4, 5):
        cluster.add(node)
        cluster.change(1, f"~{node}")
        cluster.change(1, f"+{node}")
        cluster.propose(1, b"%d" % node)
    cluster.tick()
    assert configurations(cluster) == {Configuration((1, 2, 3, 4, 5))}
    assert cluster.logs_agree()

    for node in (5, 4, 3, 2):
        cluster.change(1, f"-{node}")
        cluster.crash(node)
        cluster.tick(30)
    assert cluster.leaders() == [1]
    assert cluster[1].configuration == Configuration((1,))
    assert cluster[1].term == 1


def test_change_takes_effect_only_when_applied() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.isolate(1)
    cluster.change(1, "+4")
    assert cluster[1].terms == [1, 1]
    assert cluster[1].configuration == THREE_VOTERS

    cluster.heal()
    cluster.tick(2)
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}


def test_second_change_becomes_no_op_while_first_is_uncommitted() -> None:
    cluster = make_cluster_with_spares(4, 5)
    first = cluster[1].change("+4")
    second = cluster[1].change("+5")
    cluster.settle()

    assert [(entry.type, entry.data) for entry in cluster[1].applied[-2:]] == [
        (EntryType.CONF_CHANGE, b"+4"),
        (EntryType.NORMAL, b""),
    ]
    assert first.index == 2
    assert second.index == 3

    cluster.change(1, "+5")
    assert configurations(cluster) == {Configuration((1, 2, 3, 4, 5))}


def test_second_change_becomes_no_op_while_first_is_unapplied() -> None:
    cluster = make_cluster_with_spares(4)
    cluster[1].auto_apply = False
    cluster.change(1, "+4")
    assert cluster[1].commit == 2
    assert cluster[1].configuration == THREE_VOTERS

    rejected = cluster.change(1, "+5")
    cluster[1].auto_apply = True
    cluster.settle()
    assert cluster[1].applied[rejected.index - 1].type is EntryType.NORMAL
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}


def test_change_requires_committed_entry_in_current_term() -> None:
    cluster = CoreCluster(voters=3)
    # The leader is elected, but cannot commit its no-op.
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(1)
    early = cluster.change(1, "-3")
    cluster.heal()
    cluster.tick(2)

    # The early change was replaced by a no-op.
    assert early.index == 2
    assert cluster[1].applied[early.index - 1].type == EntryType.NORMAL

    cluster.change(1, "-3")
    assert cluster[1].configuration == Configuration((1, 2))


def test_new_leader_waits_for_inherited_change() -> None:
    cluster = make_cluster_with_spares(4, 5)
    # The change reaches only node 2, and its ack is lost.
    cluster.should_drop = lambda message: not (isinstance(message, AppendEntries) and message.receiver == 2)
    cluster.change(1, "+4")

    cluster.heal()
    cluster.crash(1)
    cluster[2].auto_apply = False
    cluster.tick(30)
    assert cluster.leaders() == [2]
    assert cluster[2].commit == 3  # the inherited change is entry 2, and node 2's no-op is entry 3

    rejected = cluster.change(2, "+5")
    cluster[2].auto_apply = True
    cluster.settle()
    assert cluster[2].applied[rejected.index - 1].type is EntryType.NORMAL

    cluster.tick(2)
    # Node 5 was not added, so it still has the initial configuration.
    assert Configuration((1, 2, 3, 4)) in configurations(cluster)
    cluster.change(2, "+5")
    assert cluster[2].configuration == Configuration((1, 2, 3, 4, 5))


def test_invalid_change_is_not_appended() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    with pytest.raises(InvalidConfChange):
        cluster[1].change("-4")  # not a member
    with pytest.raises(NotLeader):
        cluster[2].change("-3")
    # An empty change and empty entry data are both reserved for leaving a joint configuration.
    with pytest.raises(ValueError, match="empty change"):
        cluster[1].raw.propose_conf_change(LEAVE_JOINT, b"x")
    with pytest.raises(ValueError, match="empty change"):
        cluster[1].raw.propose_conf_change(parse_change("-3"), b"")
    assert cluster[1].terms == [1]


def test_change_is_rejected_at_uncommitted_limit() -> None:
    cluster = CoreCluster(voters=3, max_uncommitted_bytes=1).elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"x")
    with pytest.raises(UncommittedLimit):
        cluster[1].change("-3")
    assert cluster[1].terms == [1, 1]


def test_applying_impossible_change_raises() -> None:
    with pytest.raises(InvariantViolation, match="not joint"):
        Peer(1, THREE_VOTERS).raw.apply_conf_change(LEAVE_JOINT)


def test_pending_read_is_confirmed_by_new_quorum() -> None:
    """Nodes 1 and 2 have confirmed the read. They are no quorum of four voters, but they are one of three."""
    cluster = CoreCluster(voters=4).elect(1)
    cluster.crash(3, 4)
    cluster.read(1, b"r")
    assert cluster[1].reads == {}

    cluster[1].raw.apply_conf_change(parse_change("-4"))  # apply the change without a log entry
    cluster[1].process_ready()
    assert cluster[1].reads == {b"r": 1}  # confirmed at commit index 1


def test_joining_node_learns_bootstrap_configuration() -> None:
    peer = Peer(4, Configuration(voters=()))
    peer.raw.apply_configuration(THREE_VOTERS)
    peer.raw.apply_conf_change(parse_change("~4"))
    assert peer.configuration == Configuration((1, 2, 3), learners=(4,))


def test_changes_are_reapplied_after_restart() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.change(1, "+4")
    cluster.change(1, "-3")
    cluster.propose(1, b"x")
    cluster.crash(2)
    cluster.restart(2)
    cluster.tick(3)

    assert cluster[2].configuration == Configuration((1, 2, 4))


def test_new_voter_gets_check_quorum_grace_period() -> None:
    cluster = CoreCluster(voters=1).elect(1)
    cluster.tick(9)  # one tick before the quorum check
    cluster.change(1, "+2")  # node 2 is not running
    cluster.tick(5)
    assert cluster.leaders() == [1]

    cluster.tick(20)
    assert cluster.leaders() == []  # one of two nodes is not a quorum


def test_change_keeps_replies_for_next_quorum_check() -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    cluster.tick(9)
    cluster[1].auto_apply = False
    cluster.change(1, "-4")
    cluster[1].apply()
    assert cluster[1].configuration.learners == ()
    cluster[1].tick()
    assert cluster.leaders() == [1]
