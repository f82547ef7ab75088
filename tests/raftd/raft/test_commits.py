"""Tests for commit index propagation and the number of messages per commit."""

from collections import Counter
from collections.abc import Callable

from raftd.raft.messages import Message
from tests.raftd.raft.cluster import CoreCluster


def count_messages(cluster: CoreCluster, work: Callable[[], None]) -> Counter[str]:
    """Count the messages delivered during ``work``, by type."""
    counts: Counter[str] = Counter()

    def count(message: Message) -> bool:
        counts[type(message).__name__] += 1
        return False

    cluster.is_lost = count
    work()
    cluster.heal()
    return counts


def commits(cluster: CoreCluster) -> list[int]:
    return [peer.commit for peer in cluster.peers.values()]


def idle_cluster(voters: int = 3) -> CoreCluster:
    """Return a cluster led by node 1 in which every node has commit index 1."""
    cluster = CoreCluster(voters).elect(1)
    cluster.tick()
    assert set(commits(cluster)) == {1}
    return cluster


def test_a_commit_on_three_nodes_takes_four_messages() -> None:
    cluster = idle_cluster()
    messages = count_messages(cluster, lambda: cluster.propose(1, b"x"))
    assert messages == {"AppendEntries": 2, "AppendEntriesReply": 2}
    assert commits(cluster) == [2, 1, 1]


def test_the_next_append_or_heartbeat_carries_the_commit() -> None:
    cluster = idle_cluster()
    cluster.propose(1, b"x")
    cluster.propose(1, b"y")
    assert commits(cluster) == [3, 2, 2]
    cluster.tick()
    assert commits(cluster) == [3, 3, 3]
    assert all(peer.applied[-1].data == b"y" for peer in cluster.peers.values())


def test_a_follower_with_a_waiting_read_learns_at_once_only_the_commit_that_it_needs() -> None:
    cluster = idle_cluster()
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(2, 2)
    cluster.settle()
    assert commits(cluster) == [2, 2, 1]
    messages = count_messages(cluster, lambda: cluster.propose(1, b"y"))
    assert messages.total() == 4


def test_a_slow_follower_with_a_waiting_read_learns_the_commit_when_it_has_the_entry() -> None:
    cluster = idle_cluster()
    cluster[3].write_through = False
    cluster.propose(1, b"x")
    cluster[1].raw.want_commit(3, 2)
    cluster.settle()
    cluster[3].write_through = True
    cluster.settle()
    assert commits(cluster) == [2, 1, 2]


def test_the_round_of_a_read_carries_the_commit() -> None:
    cluster = idle_cluster()
    cluster.propose(1, b"x")
    cluster.read(1, b"r")
    assert commits(cluster) == [2, 2, 2]
    assert count_messages(cluster, lambda: cluster[1].raw.want_commit(2, 2)).total() == 0


def test_a_watched_follower_learns_of_each_commit_at_once() -> None:
    cluster = idle_cluster()
    cluster.propose(1, b"x")
    cluster[2].raw.watch(True)
    cluster.settle()
    assert commits(cluster) == [2, 2, 1]
    assert count_messages(cluster, lambda: cluster.propose(1, b"y")).total() == 6
    assert commits(cluster) == [3, 3, 2]
    cluster[2].raw.watch(False)
    cluster.tick()
    assert count_messages(cluster, lambda: cluster.propose(1, b"z")).total() == 4
    assert commits(cluster) == [4, 3, 3]


def test_only_answers_to_heartbeats_that_bring_nothing_new_can_wait() -> None:
    cluster = idle_cluster()
    leader = cluster[1]
    answers = [message for message in send_heartbeat(cluster) if message.receiver == 1]
    assert len(answers) == 2
    assert all(map(leader.raw.can_wait, answers))
    leader.raw.read_index(b"r")
    assert not any(map(leader.raw.can_wait, answers))
    cluster.oracle.on_read_requested(leader, b"r")
    cluster.settle()
    cluster[2].raw.watch(True)
    can_wait = {
        answer.sender: leader.raw.can_wait(answer)
        for answer in send_heartbeat(cluster)
        if answer.receiver == 1
    }
    assert can_wait == {2: False, 3: True}
    cluster.settle()
    leader.propose(b"x")
    assert not any(map(leader.raw.can_wait, answers)), "the followers may lack the entry"


def test_acknowledgements_of_a_committed_entry_can_wait() -> None:
    """On five nodes, two of the four answers commit the entry. The leader need not wake up for the other two."""
    cluster = CoreCluster(5).elect(1)
    cluster.settle()
    leader = cluster[1]
    leader.propose(b"x")
    appends, cluster.network = cluster.network, []
    for append in appends:
        cluster[append.receiver].step(append)
    answers, cluster.network = cluster.network, []
    urgent_count = 0
    for answer in answers:
        urgent_count += not leader.raw.can_wait(answer)
        leader.step(answer)
    assert (len(answers), urgent_count) == (4, 2)


def test_a_leader_awaits_its_own_disk_only_if_that_can_commit_or_apply_something() -> None:
    cluster = idle_cluster()
    leader = cluster[1]
    leader.write_through = False
    leader.propose(b"x")
    assert not leader.raw.awaits_disk(), "no follower has the entry yet"
    append, *others = cluster.network
    cluster.network = [append]
    cluster.settle()
    assert leader.raw.awaits_disk(), "together with the first answer, the own disk is a majority"
    cluster.network = others
    cluster.settle()
    assert (leader.commit, len(leader.applied)) == (2, 1)
    assert leader.raw.awaits_disk(), "the entry is committed, and can be applied when it is on disk"


def send_heartbeat(cluster: CoreCluster) -> list[Message]:
    """Send a heartbeat from node 1 and return the replies without delivering them."""
    cluster[1].tick()
    heartbeats, cluster.network = cluster.network, []
    for heartbeat in heartbeats:
        cluster[heartbeat.receiver].step(heartbeat)
    answers, cluster.network = cluster.network, []
    return answers


def test_a_new_leader_learns_which_followers_are_watched() -> None:
    cluster = idle_cluster()
    cluster[3].raw.watch(True)
    cluster.settle()
    cluster[1].raw.transfer_leadership(2)
    cluster.settle()
    cluster.propose(2, b"x")
    assert commits(cluster) == [2, 3, 3]


def test_followers_learn_at_once_that_a_membership_change_is_committed() -> None:
    cluster = idle_cluster(4)
    cluster.change(1, "-4")
    assert commits(cluster) == [2, 2, 2, 2]
