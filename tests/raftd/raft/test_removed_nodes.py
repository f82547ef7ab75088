"""A removed node leaves the quorum and cannot disrupt the cluster (thesis §4.2).

The change "-3" removes node 3, and "+3" adds it as a voter. `peer.terms` lists the term of each log entry.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter.
"""

from raftd.raft.messages import AppendEntries, RequestVote
from raftd.raft.types import Configuration, Role
from tests.raftd.raft.builders import configurations
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def test_removed_leader_steps_down_and_leaves_quorum() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-1")
    assert cluster[1].role is Role.FOLLOWER
    # Node 1 has told the others that its removal is committed.
    assert configurations(cluster) == {Configuration((2, 3))}

    cluster.tick(30)
    [leader] = cluster.leaders()
    assert leader in (2, 3)

    cluster.propose(leader, b"x")
    # Node 1 still runs, but cannot stand in for the crashed voter, so y stays uncommitted.
    cluster.crash(3 if leader == 2 else 2)
    cluster.propose(leader, b"y")
    assert cluster[leader].commit == len(cluster[leader].terms) - 1


def test_leader_stays_until_its_removal_commits() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    cluster.change(1, "-1")
    assert cluster[1].role is Role.LEADER
    assert cluster[1].commit == 1


def test_removed_node_does_not_disrupt_cluster() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-3")
    assert cluster[3].configuration == Configuration((1, 2))

    cluster.tick(100)
    assert cluster.leaders() == [1]
    assert cluster[3].role is Role.FOLLOWER
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}


def test_node_unaware_of_its_removal_cannot_win_election() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.change(1, "-3")
    cluster.heal()
    cluster.tick(100)

    assert cluster[3].configuration == THREE_VOTERS
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1


def test_removed_node_sends_nothing() -> None:
    peer = Peer(4, Configuration((1, 2, 3)))
    assert peer.tick(100) == []


def test_removed_node_can_be_readded() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-3")
    cluster.propose(1, b"x")
    cluster.change(1, "+3")
    assert cluster.logs_agree()
    assert configurations(cluster) == {THREE_VOTERS}


def test_removing_voter_commits_pending_entries() -> None:
    """Only nodes 1 and 2 have the last entry. Once node 4 is removed, they are a quorum."""
    # One entry per append, so that node 3 can receive the removal without x.
    cluster = CoreCluster(voters=4, max_message_bytes=1).elect(1)
    cluster.crash(4)
    removal = cluster[1].change("-4")
    cluster[1].propose(b"x")
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntries)
        and message.receiver == 3
        and any(entry.index > removal.index for entry in message.entries)
    )
    cluster.settle()

    assert cluster[1].commit == removal.index + 1
    assert cluster[1].applied[-1].data == b"x"


def test_node_with_live_leader_ignores_removed_candidate() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.change(1, "-3")
    sent = cluster[2].step(RequestVote(sender=3, receiver=2, term=9, last_log_index=1, last_log_term=1))
    assert sent == []
    assert cluster[2].term == 1
