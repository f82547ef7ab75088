"""Joint consensus: changing several voters takes a majority of both the old and the new ones (thesis §4.3).

In a change, "+4" makes node 4 a voter, "~4" makes it a learner, and "-4" removes it. Changing several voters enters
a joint configuration, which the leader leaves with a second, empty change.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter. `make_cluster_with_spares` returns voters 1 to 3, led by node 1, plus running nodes that are
not members yet.
"""

import pytest

from raftd.raft.messages import AppendEntries, RequestVoteReply
from raftd.raft.types import (
    NO_NODE,
    Configuration,
    EntryType,
    Role,
)
from tests.raftd.raft.builders import configurations, make_cluster_with_spares
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer


def applied_changes(peer: Peer) -> list[bytes]:
    return [entry.data for entry in peer.applied if entry.type is EntryType.CONF_CHANGE]


def make_joint_cluster() -> CoreCluster:
    """Change {1, 2, 3} to {1, 4, 5}, but drop the entry that would leave the joint configuration."""
    cluster = make_cluster_with_spares(4, 5)
    cluster.propose(1, b"x")
    change_index = 3  # after the no-op and x
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntries)
        and any(not entry.data for entry in message.entries if entry.index > change_index)
    )
    cluster.change(1, "+4", "+5", "-2", "-3")
    assert cluster[1].configuration == Configuration((1, 4, 5), outgoing=(1, 2, 3))
    return cluster


def test_leader_leaves_joint_configuration_once() -> None:
    cluster = make_cluster_with_spares(4, 5)
    cluster.change(1, "+4", "+5", "-2", "-3")
    cluster.tick(20)
    assert {cluster[node].configuration for node in (1, 4, 5)} == {Configuration((1, 4, 5))}
    assert applied_changes(cluster[1]) == [b"+4 +5 -2 -3", b""]
    assert cluster.leaders() == [1]


@pytest.mark.parametrize(
    ("down", "commits"),
    [
        pytest.param((2, 4), True, id="both majorities"),
        pytest.param((2, 3), False, id="no old majority"),
        pytest.param((4, 5), False, id="no new majority"),
        pytest.param((2, 3, 4, 5), False, id="neither majority"),
    ],
)
def test_joint_commit_requires_both_majorities(down: tuple[int, ...], commits: bool) -> None:
    cluster = make_joint_cluster()
    cluster.tick(2)
    before = cluster[1].commit
    cluster.crash(*down)
    # Now the entry that leaves the joint configuration reaches the surviving nodes.
    cluster.heal()
    cluster.tick(2)

    assert (cluster[1].commit > before) is commits


def test_joint_election_requires_both_majorities() -> None:
    peer = Peer(1, Configuration((1, 4, 5), outgoing=(1, 2, 3)), pre_vote=False)
    peer.campaign()
    peer.step(*(RequestVoteReply(sender=node, receiver=1, term=1, granted=True) for node in (2, 3)))
    assert peer.leader == NO_NODE
    peer.step(RequestVoteReply(sender=4, receiver=1, term=1, granted=True))
    assert peer.leader == 1


def test_new_leader_completes_joint_change() -> None:
    cluster = make_joint_cluster()
    cluster.tick(2)  # now all nodes know that the change is committed
    cluster.crash(1)
    cluster.heal()
    cluster.tick(60)

    [leader] = cluster.leaders()
    assert leader in (4, 5)

    cluster.restart(1)
    cluster.tick(5)
    assert cluster[leader].configuration == cluster[1].configuration == Configuration((1, 4, 5))
    assert applied_changes(cluster[leader]) == [b"+4 +5 -2 -3", b""]


def test_outgoing_leader_steps_down_after_joint_change() -> None:
    cluster = make_cluster_with_spares(4, 5)
    cluster.change(1, "+4", "+5", "-1", "-3")
    assert cluster[1].role is Role.FOLLOWER

    cluster.tick(40)
    [leader] = cluster.leaders()
    assert leader in (2, 4, 5)
    assert cluster[leader].configuration == Configuration((2, 4, 5))
    assert cluster[leader].term == 2

    cluster.propose(leader, b"y")
    assert cluster[leader].applied[-1].data == b"y"


def test_demoted_voter_keeps_replicating() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.change(1, "+4", "~3")
    assert configurations(cluster) == {Configuration((1, 2, 4), learners=(3,))}

    cluster.propose(1, b"x")
    cluster.tick()
    assert cluster[3].applied[-1].data == b"x"

    cluster[3].tick(40)
    assert cluster[3].role is Role.FOLLOWER
