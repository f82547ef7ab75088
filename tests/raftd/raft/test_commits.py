"""Tests for commit index propagation and the number of messages per commit.

Entry 1 is the leader's no-op, so the first proposal is entry 2. Methods of the cluster, such as ``propose``, deliver
all resulting messages; methods of one node, ``cluster[n]``, leave that to ``settle``. Every tick sends a heartbeat.
``auto_persist = False`` stalls a node's disk.
"""

from collections import Counter
from collections.abc import Callable

from raftd.raft.messages import Message
from tests.raftd.raft.cluster import CoreCluster

MESSAGES_PER_COMMIT = 4  # an append to each of two followers, and their replies


def count_messages(cluster: CoreCluster, work: Callable[[], None]) -> Counter[str]:
    """Count the messages delivered during ``work``, by type."""
    counts: Counter[str] = Counter()

    def count(message: Message) -> bool:
        counts[type(message).__name__] += 1
        return False

    cluster.should_drop = count  # sees every message, and drops none
    work()
    cluster.heal()
    return counts


def commit_indexes(cluster: CoreCluster) -> list[int]:
    """Return the commit indexes of nodes 1, 2, 3 and so on."""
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
    """``want_commit`` tells the leader that a read on that follower is waiting for the index."""
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(node=2, index=2)
    cluster.settle()
    assert commit_indexes(cluster) == [2, 2, 1]

    messages = count_messages(cluster, lambda: cluster.propose(1, b"y"))
    assert messages.total() == MESSAGES_PER_COMMIT


def test_slow_follower_with_pending_read_is_notified_after_write() -> None:
    cluster = make_idle_cluster()
    cluster[3].auto_persist = False
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(node=3, index=2)
    cluster.settle()
    cluster[3].auto_persist = True
    cluster.settle()

    assert commit_indexes(cluster) == [2, 1, 2]


def test_read_round_carries_commit_index() -> None:
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster.read(1, b"r")
    assert commit_indexes(cluster) == [2, 2, 2]
    messages = count_messages(cluster, lambda: cluster[1].raw.want_commit(node=2, index=2))
    assert messages.total() == 0


def test_watched_follower_is_notified_of_every_commit() -> None:
    """A node is watched while clients are subscribed to its changes."""
    cluster = make_idle_cluster()
    cluster.propose(1, b"x")
    cluster[2].raw.watch(watched=True)
    cluster.settle()
    assert commit_indexes(cluster) == [2, 2, 1]

    messages = count_messages(cluster, lambda: cluster.propose(1, b"y"))
    assert messages.total() == MESSAGES_PER_COMMIT + 2  # the notification and its reply
    assert commit_indexes(cluster) == [3, 3, 2]

    cluster[2].raw.watch(watched=False)
    cluster.tick()
    messages = count_messages(cluster, lambda: cluster.propose(1, b"z"))
    assert messages.total() == MESSAGES_PER_COMMIT
    assert commit_indexes(cluster) == [4, 3, 3]


def test_only_uninformative_heartbeat_replies_can_wait() -> None:
    """A reply can wait if the leader need not wake up to process it."""
    cluster = make_idle_cluster()
    leader = cluster[1]
    replies = [message for message in send_heartbeat(cluster) if message.receiver == 1]
    assert len(replies) == 2
    assert all(map(leader.raw.can_wait, replies))

    # A pending read needs the replies.
    leader.raw.read_index(b"r")
    assert not any(map(leader.raw.can_wait, replies))
    cluster.oracle.on_read_requested(leader, b"r")  # the safety checker must know of every read
    cluster.settle()

    # Node 2's reply carries news: it is now watched.
    cluster[2].raw.watch(watched=True)
    can_wait = {
        reply.sender: leader.raw.can_wait(reply) for reply in send_heartbeat(cluster) if reply.receiver == 1
    }
    assert can_wait == {2: False, 3: True}
    cluster.settle()

    leader.propose(b"x")
    # The followers may be missing the entry.
    assert not any(map(leader.raw.can_wait, replies))


def test_acks_of_committed_entry_can_wait() -> None:
    """On five nodes, two of the four replies commit the entry. The leader need not wake up for the other two."""
    cluster = CoreCluster(voters=5).elect(1)
    cluster.settle()
    leader = cluster[1]
    leader.propose(b"x")
    for append in cluster.take_messages():
        cluster[append.receiver].step(append)
    replies = cluster.take_messages()

    can_wait = []
    for reply in replies:
        can_wait.append(leader.raw.can_wait(reply))
        leader.step(reply)
    assert can_wait == [False, False, True, True]


def test_leader_awaits_disk_only_when_write_unblocks_progress() -> None:
    cluster = make_idle_cluster()
    leader = cluster[1]
    leader.auto_persist = False
    leader.propose(b"x")
    # No follower has the entry yet.
    assert not leader.raw.awaits_disk()

    append, *others = cluster.network
    cluster.network = [append]
    cluster.settle()
    # The local write would complete the quorum.
    assert leader.raw.awaits_disk()

    cluster.network = others
    cluster.settle()
    assert leader.commit == 2
    assert len(leader.applied) == 1
    # The committed entry must be durable before it is applied.
    assert leader.raw.awaits_disk()


def test_new_leader_learns_watched_followers() -> None:
    cluster = make_idle_cluster()
    cluster[3].raw.watch(watched=True)
    cluster.settle()
    cluster[1].raw.transfer_leadership(2)
    cluster.settle()
    cluster.propose(2, b"x")

    assert commit_indexes(cluster) == [2, 3, 3]  # entry 2 is the new leader's no-op


def test_committed_membership_change_is_broadcast_immediately() -> None:
    cluster = make_idle_cluster(voters=4)
    cluster.change(1, "-4")  # removes node 4
    assert commit_indexes(cluster) == [2, 2, 2, 2]


def test_follower_reports_watchers_once() -> None:
    follower = make_idle_cluster()[2].detach()
    message_counts = []
    for watched in (False, True, True, False):
        follower.raw.watch(watched)
        message_counts.append(len(follower.process_ready()))
    assert message_counts == [0, 1, 0, 0]


def test_follower_ignores_request_to_announce_commit() -> None:
    """A follower read may still be pending when its leader steps down."""
    follower = make_idle_cluster()[2].detach()
    follower.raw.want_commit(3, 1)
    assert follower.process_ready() == []
