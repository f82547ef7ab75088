"""Compaction and snapshots (Raft paper §7): when a leader sends a snapshot, and how replication resumes.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter. `detach` disconnects a peer, so that the test can play the other nodes.

Snapshots in flight are in `cluster.streams`; `deliver_messages` leaves them there. `report_unreachable` makes the
leader resume after the follower's last ack, which takes a snapshot if those entries are compacted.
`progress.become_snapshot` marks a transfer as started without sending anything.
"""

import pytest

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
)
from raftd.raft.progress import ProgressState
from raftd.raft.types import (
    Configuration,
    Snapshot,
)
from tests.raftd.raft.builders import record_deliveries
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log

SNAPSHOT_INDEX = 6  # of `make_compacted_cluster`: the no-op and five proposals


def make_compacted_cluster() -> CoreCluster:
    """Return a cluster whose leader, node 1, has compacted its log. Node 3 is partitioned, and has only entry 1."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    for n in range(5):
        cluster.propose(1, b"%d" % n)
    cluster[1].take_snapshot()
    return cluster


def progress_state(cluster: CoreCluster, node: int) -> ProgressState:
    return cluster[1].raw.state.tracker.progress[node].state


def tick_without_delivery(cluster: CoreCluster) -> None:
    """Tick every node. `cluster.tick` would also complete the snapshot transfers."""
    for peer in cluster.peers.values():
        peer.tick()


def is_append_ack_from_node_3(message: Message) -> bool:
    return isinstance(message, AppendEntriesReply) and message.sender == 3 and not message.heartbeat


def test_pending_snapshot_pauses_appends() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    delivered = record_deliveries(cluster)
    cluster[1].raw.report_unreachable(3)
    for _ in range(4):
        tick_without_delivery(cluster)
        cluster[1].propose(b"more")
        cluster.deliver_messages()

    [(install, _)] = cluster.streams
    assert install.receiver == 3
    assert install.snapshot.index == SNAPSHOT_INDEX
    assert progress_state(cluster, node=3) is ProgressState.SNAPSHOT

    to_follower = [message for message in delivered if message.receiver == 3]
    assert to_follower
    assert all(isinstance(message, AppendEntries) and message.heartbeat for message in to_follower)

    cluster.settle()
    cluster.tick(2)
    assert cluster.logs_agree()
    assert progress_state(cluster, node=3) is ProgressState.REPLICATE


def test_unresponsive_follower_receives_no_snapshot() -> None:
    cluster = make_compacted_cluster()
    cluster.crash(3)
    cluster.tick(25)  # enough time for the leader to notice that node 3 is unresponsive
    cluster[1].raw.report_unreachable(3)
    cluster[1].propose(b"more")

    assert cluster.streams == []
    assert progress_state(cluster, node=3) is ProgressState.PROBE


def test_follower_catches_up_from_snapshot_during_writes() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    cluster.tick(1)
    cluster.propose(1, b"x")
    cluster.tick(3)

    assert cluster.logs_agree()
    assert [entry.data for entry in cluster[3].applied] == [b"", b"0", b"1", b"2", b"3", b"4", b"x"]
    assert cluster[3].raw.status().snapshot_index == SNAPSHOT_INDEX


def test_no_snapshot_is_sent_while_log_suffices() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c")
    cluster[1].take_snapshot(keep=3)
    cluster.heal()
    cluster.tick(3)

    assert cluster.logs_agree()
    assert cluster[3].raw.status().snapshot_index == 0


def report_snapshot_and_reply(*, ok: bool, expected_next_index: int) -> list[Message]:
    """End a transfer to node 3, check that the leader waits, and return what it sends after a heartbeat reply."""
    leader = make_compacted_cluster()[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(SNAPSHOT_INDEX)
    leader.raw.report_snapshot(node=3, ok=ok)

    assert progress.state is ProgressState.PROBE
    assert progress.match_index == 1
    assert progress.next_index == expected_next_index
    sent = leader.propose(b"x")
    assert [message for message in sent if message.receiver == 3] == []

    return leader.step(AppendEntriesReply(sender=3, receiver=1, term=1, success=True, heartbeat=True))


def test_probing_resumes_on_reply_after_snapshot_report() -> None:
    sent = report_snapshot_and_reply(ok=True, expected_next_index=SNAPSHOT_INDEX + 1)
    [probe] = [message for message in sent if isinstance(message, AppendEntries) and message.receiver == 3]
    assert probe.prev_log_index == SNAPSHOT_INDEX
    assert len(probe.entries) == 1


def test_snapshot_is_resent_on_reply_after_failure_report() -> None:
    sent = report_snapshot_and_reply(ok=False, expected_next_index=2)
    [install] = [message for message in sent if isinstance(message, InstallSnapshot)]
    assert install.snapshot.index == SNAPSHOT_INDEX


def test_snapshot_reply_may_precede_transport_report() -> None:
    cluster = make_compacted_cluster()
    leader = cluster[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(SNAPSHOT_INDEX)
    leader.step(InstallSnapshotReply(sender=3, receiver=1, term=1, success=True, match_index=SNAPSHOT_INDEX))

    assert (progress.state, progress.match_index) == (ProgressState.REPLICATE, SNAPSHOT_INDEX)
    assert progress.next_index == SNAPSHOT_INDEX + 1

    # Late reports, and one for an unknown node, change nothing.
    leader.raw.report_snapshot(node=3, ok=True)
    leader.raw.report_snapshot(node=3, ok=False)
    leader.raw.report_snapshot(node=9, ok=True)
    assert progress.state is ProgressState.REPLICATE


def test_stale_replies_keep_snapshot_pending() -> None:
    cluster = make_compacted_cluster()
    leader = cluster[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(SNAPSHOT_INDEX)
    for reply in (
        AppendEntriesReply(sender=3, receiver=1, term=1, success=True, match_index=1),
        AppendEntriesReply(sender=3, receiver=1, term=1, success=False, reject_index=6),
        AppendEntriesReply(sender=3, receiver=1, term=1, success=True, heartbeat=True),
        InstallSnapshotReply(sender=3, receiver=1, term=1, success=False),
        # Beyond the leader's log.
        InstallSnapshotReply(sender=3, receiver=1, term=1, success=True, match_index=99),
    ):
        assert [message for message in leader.step(reply) if message.receiver == 3] == []
        assert progress.state is ProgressState.SNAPSHOT


def test_late_ack_switches_from_snapshot_to_entries() -> None:
    """The follower's acknowledgements were late, so the leader has begun to send a snapshot that is not needed."""
    cluster = CoreCluster(voters=3).elect(1)
    delayed_acks: list[Message] = []

    def delay_acks(message: Message) -> bool:
        if is_append_ack_from_node_3(message):
            delayed_acks.append(message)
            return True
        return False

    cluster.should_drop = delay_acks
    cluster.propose(1, b"a", b"b", b"c")
    cluster.propose(1, b"d", b"e")
    cluster[1].take_snapshot(keep=3)  # the log begins with entry 4
    leader = cluster[1].detach()
    leader.raw.report_unreachable(3)

    sent = leader.process_ready()
    assert [message.snapshot.index for message in sent if isinstance(message, InstallSnapshot)] == [6]
    assert progress_state(cluster, node=3) is ProgressState.SNAPSHOT

    # Node 3 has the entries up to 4, and the leader's log still has 5 and 6. So the snapshot is not needed.
    [append] = leader.step(delayed_acks[0])
    assert isinstance(append, AppendEntries)
    assert append.prev_log_index == 4
    assert [entry.index for entry in append.entries] == [5, 6]
    leader.raw.report_snapshot(node=3, ok=False)  # the snapshot fails later, which no longer matters
    assert progress_state(cluster, node=3) is ProgressState.REPLICATE


def test_heartbeat_reply_cancels_snapshot_after_lost_acks() -> None:
    """Node 3 has every entry, but its acks were lost. Its heartbeat reply tells the leader where its log ends."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.should_drop = is_append_ack_from_node_3
    cluster.propose(1, b"a", b"b", b"c")
    cluster[1].take_snapshot()
    cluster[1].raw.report_unreachable(3)
    cluster[1].process_ready()

    assert [message.receiver for message, _ in cluster.streams] == [3]
    assert progress_state(cluster, node=3) is ProgressState.SNAPSHOT

    cluster.heal()
    cluster[1].tick()
    cluster.deliver_messages()
    # The snapshot is still being sent.
    assert cluster.streams
    assert progress_state(cluster, node=3) is ProgressState.REPLICATE

    cluster[1].propose(b"d")
    cluster.deliver_messages()
    cluster[1].tick()
    cluster.deliver_messages()
    assert cluster.logs_agree()


def test_failed_snapshot_transfer_is_retried() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    failure_count = 0
    for _ in range(6):
        tick_without_delivery(cluster)
        cluster.deliver_messages()
        if cluster.streams and failure_count < 2:
            cluster.finish_snapshot(position=0, fails=True)
            failure_count += 1

    cluster.settle()
    cluster.tick(2)
    assert failure_count == 2
    assert cluster.logs_agree()


def test_snapshot_older_than_log_start_is_not_sent() -> None:
    cluster = make_compacted_cluster()
    cluster.propose(1, b"x", b"y")
    # Compact x and y without a new snapshot, which leaves a gap between the snapshot and the log.
    for log in (cluster[1].disk.entries, cluster[1].log_reader):
        log.compact(SNAPSHOT_INDEX + 2)
    cluster.heal()
    cluster.tick(3)

    assert cluster.streams == []
    assert cluster[3].commit == 1

    cluster.propose(1, b"z")
    cluster[1].take_snapshot()
    cluster.tick(3)
    assert cluster.logs_agree()


def test_snapshot_taken_rejects_unapplied_index() -> None:
    peer = CoreCluster(voters=1).elect(1)[1]
    peer.propose(b"x")
    with pytest.raises(ValueError, match="exceeds applied index 2"):
        peer.raw.snapshot_taken(Snapshot(index=3, term=1, configuration=Configuration((1,))))


def test_snapshot_taken_keeps_newest() -> None:
    peer = CoreCluster(voters=1).elect(1)[1]
    peer.propose(b"x")
    peer.raw.snapshot_taken(Snapshot(index=2, term=1, configuration=Configuration((1,))))
    peer.raw.snapshot_taken(Snapshot(index=1, term=1, configuration=Configuration((1,))))
    assert peer.raw.status().snapshot_index == 2


def test_joining_node_starts_from_snapshot() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.propose(1, b"x", b"y")
    for node in (1, 2, 3):
        cluster[node].take_snapshot()
    cluster.add(4)
    cluster.change(1, "~4")  # adds node 4 as a learner
    cluster.tick(3)

    assert cluster.logs_agree()

    cluster.change(1, "+4")  # promotes it
    assert cluster[4].configuration == Configuration((1, 2, 3, 4))


def test_new_leader_forwards_received_snapshot() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    cluster.tick(3)
    cluster[1].raw.transfer_leadership(3)
    cluster.settle()
    assert cluster.leaders() == [3]

    cluster.add(4)
    cluster.change(3, "~4")  # adds node 4 as a learner
    cluster.tick(3)
    assert cluster.logs_agree()
    assert cluster[4].raw.status().snapshot_index == SNAPSHOT_INDEX


def test_heartbeat_hint_acks_only_entry_in_leader_log() -> None:
    cluster = CoreCluster(voters=3, logs={node: make_log(1) for node in (1, 2, 3)})
    cluster.isolate(3)
    leader = cluster.elect(1)[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(leader.take_snapshot().index)
    # The hint is the follower's last durable entry. The leader's entry 2 is its no-op, of term 2.
    leader.step(
        AppendEntriesReply(
            sender=3, receiver=1, term=2, success=True, hint_index=2, hint_term=1, heartbeat=True
        )
    )

    assert (progress.state, progress.match_index) == (ProgressState.SNAPSHOT, 0)

    leader.step(
        AppendEntriesReply(
            sender=3, receiver=1, term=2, success=True, hint_index=2, hint_term=2, heartbeat=True
        )
    )
    assert (progress.state, progress.match_index) == (ProgressState.REPLICATE, 2)


def test_transfer_target_campaigns_after_snapshot() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster[1].take_snapshot()
    cluster[1].raw.transfer_leadership(3)
    cluster.heal()
    cluster.tick()
    assert cluster[3].disk.snapshot is not None
    assert cluster.leaders() == [3]


@pytest.mark.parametrize(
    ("match_index", "expected"), [(2, ProgressState.SNAPSHOT), (3, ProgressState.REPLICATE)]
)
def test_ack_cancels_snapshot_only_from_last_compacted_entry(
    match_index: int, expected: ProgressState
) -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c", b"d")
    leader = cluster[1].detach()
    leader.take_snapshot(keep=2)  # the log keeps entries 4 and 5
    leader.raw.report_unreachable(3)
    leader.process_ready()
    assert progress_state(cluster, 3) is ProgressState.SNAPSHOT

    leader.raw.step(AppendEntriesReply(sender=3, receiver=1, term=1, success=True, match_index=match_index))
    assert progress_state(cluster, 3) is expected
