"""Tests for commit index propagation and the number of messages per commit."""

from collections import Counter
from collections.abc import Callable

from raftd.raft.messages import Message
from tests.raftd.raft.cluster import CoreCluster


def count_messages(cluster: CoreCluster, work: Callable[[], None]) -> Counter[str]:
    """Count the messages delivered during ``process_ready``, by type."""
    counts: Counter[str] = Counter()

    def count(message: Message) -> bool:
        counts[type(message).__name__] += 1
        return False

    cluster.should_drop = count
    work()
    cluster.heal()
    return counts


def commit_indexes(cluster: CoreCluster) -> list[int]:
    return [peer.commit for peer in cluster.peers.values()]


def make_idle_cluster(voters: int = 3) -> CoreCluster:
    """Return a cluster led by node 1 in which every node has commit index 1."""
    cluster = CoreCluster(voters).elect(1)
    cluster.tick()
    assert set(commit_indexes(cluster)) == {1}
    return cluster


def send_heartbeat(cluster: CoreCluster) -> list[Message]:
    """Send a heartbeat from node 1 and return the replies without delivering them."""
    cluster[1].tick()
    for heartbeat in cluster.take_messages():
        cluster[heartbeat.receiver].step(heartbeat)
    return cluster.take_messages()


def test_three_node_commit_takes_four_messages() -> None:
    cluster = make_idle_cluster()
    messages = count_messages(cluster, lambda: cluster.propose(1, b"x"))
    assert messages == {"AppendEntries": 2, "AppendEntriesReply": 2}
    assert commit_indexes(cluster) == [2, 1, 1]


def test_commit_index_piggybacks_on_next_append_or_heartbeat() -> None:
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster.propose(1, b"y")
    assert commit_indexes(cluster) == [3, 2, 2]
    cluster.tick()
    assert commit_indexes(cluster) == [3, 3, 3]
    assert all(peer.applied[-1].data == b"y" for peer in cluster.peers.values())


def test_follower_with_pending_read_is_notified_once() -> None:
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(2, 2)
    cluster.settle()
    assert commit_indexes(cluster) == [2, 2, 1]
    messages = count_messages(cluster, lambda: cluster.propose(1, b"y"))
    assert messages.total() == 4


def test_slow_follower_with_pending_read_is_notified_after_write() -> None:
    cluster = make_idle_cluster()
    cluster[3].auto_persist = False
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(3, 2)
    cluster.settle()
    cluster[3].auto_persist = True
    cluster.settle()
    assert commit_indexes(cluster) == [2, 1, 2]


def test_read_round_carries_commit_index() -> None:
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster.read(1, b"r")
    assert commit_indexes(cluster) == [2, 2, 2]
    assert count_messages(cluster, lambda: cluster[1].raw.want_commit(2, 2)).total() == 0


def test_watched_follower_is_notified_of_every_commit() -> None:
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster[2].raw.watch(True)
    cluster.settle()
    assert commit_indexes(cluster) == [2, 2, 1]
    assert count_messages(cluster, lambda: cluster.propose(1, b"y")).total() == 6
    assert commit_indexes(cluster) == [3, 3, 2]

    cluster[2].raw.watch(False)
    cluster.tick()
    assert count_messages(cluster, lambda: cluster.propose(1, b"z")).total() == 4
    assert commit_indexes(cluster) == [4, 3, 3]


def test_only_uninformative_heartbeat_replies_can_wait() -> None:
    cluster = make_idle_cluster()
    leader = cluster[1]
    replies = [message for message in send_heartbeat(cluster) if message.receiver == 1]
    assert len(replies) == 2
    assert all(map(leader.raw.can_wait, replies))

    leader.raw.read_index(b"r")
    assert not any(map(leader.raw.can_wait, replies))
    cluster.oracle.on_read_requested(leader, b"r")
    cluster.settle()

    cluster[2].raw.watch(True)
    can_wait = {
        reply.sender: leader.raw.can_wait(reply) for reply in send_heartbeat(cluster) if reply.receiver == 1
    }
    assert can_wait == {2: False, 3: True}
    cluster.settle()

    leader.propose(b"x")
    assert not any(map(leader.raw.can_wait, replies)), "the followers may be missing the entry"


def test_acks_of_committed_entry_can_wait() -> None:
    """On five nodes, two of the four replies commit the entry. The leader need not wake up for the other two."""
    cluster = CoreCluster(5).elect(1)
    cluster.settle()
    leader = cluster[1]
    leader.propose(b"x")
    for append in cluster.take_messages():
        cluster[append.receiver].step(append)
    replies = cluster.take_messages()

    urgent_count = 0
    for reply in replies:
        if not leader.raw.can_wait(reply):
            urgent_count += 1
        leader.step(reply)
    assert (len(replies), urgent_count) == (4, 2)


def test_leader_awaits_disk_only_when_write_unblocks_progress() -> None:
    cluster = make_idle_cluster()
    leader = cluster[1]
    leader.auto_persist = False
    leader.propose(b"x")
    assert not leader.raw.awaits_disk(), "no follower has the entry yet"

    append, *others = cluster.network
    cluster.network = [append]
    cluster.settle()
    assert leader.raw.awaits_disk(), "the local write would complete the quorum"

    cluster.network = others
    cluster.settle()
    assert (leader.commit, len(leader.applied)) == (2, 1)
    assert leader.raw.awaits_disk(), "the committed entry must be durable before it is applied"


def test_new_leader_learns_watched_followers() -> None:
    cluster = make_idle_cluster()
    cluster[3].raw.watch(True)
    cluster.settle()
    cluster[1].raw.transfer_leadership(2)
    cluster.settle()
    cluster.propose(2, b"x")
    assert commit_indexes(cluster) == [2, 3, 3]


def test_committed_membership_change_is_broadcast_immediately() -> None:
    cluster = make_idle_cluster(4)
    cluster.change(1, "-4")
    assert commit_indexes(cluster) == [2, 2, 2, 2]
