"""Compaction and snapshots (the paper, §7): when a follower is sent a snapshot, and what happens to its log."""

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
    Entry,
    EntryType,
    HardState,
    InvariantViolation,
    Role,
    Snapshot,
)
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE = Configuration((1, 2, 3))


def compacted_cluster(behind: int = 3, entries: int = 5) -> CoreCluster:
    """Return a cluster whose leader, node 1, has compacted entries that a partitioned node is missing."""
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(behind)
    for n in range(entries):
        cluster.propose(1, b"%d" % n)
    cluster[1].take_snapshot()
    return cluster


def progress_state(cluster: CoreCluster, node: int) -> ProgressState:
    return cluster[1].raw.state.tracker.progress[node].state


# --- a leader that sends snapshots ---


def test_a_follower_gets_one_snapshot_and_no_appends_until_it_answers() -> None:
    cluster = compacted_cluster()
    cluster.heal()
    sent: list[Message] = []

    def watch(message: Message) -> bool:
        if message.receiver == 3:
            sent.append(message)
        return False

    cluster.is_lost = watch
    cluster[1].raw.report_unreachable(3)
    streams = []
    for _ in range(4):
        for node in (1, 2, 3):
            cluster[node].raw.tick()
            cluster[node].work()
        cluster[1].propose(b"more")
        while cluster.network:
            cluster.deliver(0)
        streams.append([(m.receiver, m.snapshot.index) for m, _ in cluster.streams])
    assert streams[-1] == [(3, 6)]
    assert progress_state(cluster, 3) is ProgressState.SNAPSHOT
    later = sent[sent.index(next(m for m in sent if isinstance(m, AppendEntries))) + 3 :]
    assert all(isinstance(m, AppendEntries) and m.heartbeat for m in later)
    cluster.settle()
    cluster.tick(2)
    assert cluster.logs_agree()
    assert progress_state(cluster, 3) is ProgressState.REPLICATE


def test_a_follower_that_does_not_answer_gets_no_snapshot() -> None:
    cluster = compacted_cluster()
    cluster.crash(3)
    cluster.tick(25)  # enough time for the leader to notice that node 3 does not answer
    cluster[1].raw.report_unreachable(3)
    cluster[1].propose(b"more")
    assert cluster.streams == []
    assert progress_state(cluster, 3) is ProgressState.PROBE


def test_a_follower_catches_up_with_a_snapshot_while_the_others_continue() -> None:
    cluster = compacted_cluster()
    cluster.heal()
    cluster.tick(1)
    cluster.propose(1, b"x")
    cluster.tick(3)
    assert cluster.logs_agree()
    assert [entry.data for entry in cluster[3].applied] == [b"", b"0", b"1", b"2", b"3", b"4", b"x"]
    assert cluster[3].raw.status().snapshot_index == 6


def test_no_snapshot_is_sent_if_the_log_has_all_missing_entries() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c")
    cluster[1].take_snapshot(keep=3)
    cluster.heal()
    cluster.tick(3)
    assert cluster.logs_agree()
    assert cluster[3].raw.status().snapshot_index == 0


@pytest.mark.parametrize(("arrived", "next_index"), [(False, 2), (True, 7)])
def test_after_a_snapshot_the_follower_is_probed_when_it_has_answered(arrived: bool, next_index: int) -> None:
    leader = compacted_cluster()[1]
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(6)
    leader.detach().raw.report_snapshot(3, arrived)
    assert (progress.state, progress.match_index, progress.next_index) == (ProgressState.PROBE, 1, next_index)
    sent = leader.propose(b"x")
    assert [m for m in sent if m.receiver == 3] == []
    sent = leader.step(AppendEntriesReply(3, 1, 1, True, heartbeat=True))
    if arrived:
        [probe] = [m for m in sent if isinstance(m, AppendEntries) and m.receiver == 3]
        assert (probe.prev_log_index, len(probe.entries)) == (6, 1)
    else:
        assert [m.snapshot.index for m in sent if isinstance(m, InstallSnapshot)] == [6]


def test_an_answer_may_come_before_the_report() -> None:
    cluster = compacted_cluster()
    leader = cluster[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(6)
    leader.step(InstallSnapshotReply(3, 1, 1, True, match_index=6))
    assert (progress.state, progress.match_index, progress.next_index) == (ProgressState.REPLICATE, 6, 7)
    leader.raw.report_snapshot(3, True)
    leader.raw.report_snapshot(3, False)
    leader.raw.report_snapshot(9, True)
    assert progress.state is ProgressState.REPLICATE


def test_late_answers_do_not_end_the_wait_for_a_snapshot() -> None:
    cluster = compacted_cluster()
    leader = cluster[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(6)
    for late in (
        AppendEntriesReply(3, 1, 1, True, match_index=1),
        AppendEntriesReply(3, 1, 1, False, reject_index=6),
        AppendEntriesReply(3, 1, 1, True, heartbeat=True),
        InstallSnapshotReply(3, 1, 1, False),
        InstallSnapshotReply(3, 1, 1, True, match_index=99),
    ):
        assert [m for m in leader.step(late) if m.receiver == 3] == []
        assert progress.state is ProgressState.SNAPSHOT


def test_a_leader_sends_entries_instead_of_a_snapshot_if_its_log_has_all_that_the_follower_lacks() -> None:
    """The follower's acknowledgements were late, so the leader has begun to send a snapshot that is not needed."""
    cluster = CoreCluster(3).elect(1)
    late: list[Message] = []

    def holds_back(message: Message) -> bool:
        if isinstance(message, AppendEntriesReply) and message.sender == 3 and not message.heartbeat:
            late.append(message)
            return True
        return False

    cluster.is_lost = holds_back
    cluster.propose(1, b"a", b"b", b"c")
    cluster.propose(1, b"d", b"e")
    cluster[1].take_snapshot(keep=3)  # the log begins with entry 4
    leader = cluster[1].detach()
    leader.raw.report_unreachable(3)
    assert [m.snapshot.index for m in leader.work() if isinstance(m, InstallSnapshot)] == [6]
    assert progress_state(cluster, 3) is ProgressState.SNAPSHOT
    # Node 3 has the entries up to 4, and the leader's log still has 5 and 6. So the snapshot is not needed.
    [append] = leader.step(late[0])
    assert isinstance(append, AppendEntries)
    assert (append.prev_log_index, [entry.index for entry in append.entries]) == (4, [5, 6])
    leader.raw.report_snapshot(3, False)  # the snapshot fails later, which no longer matters
    assert progress_state(cluster, 3) is ProgressState.REPLICATE


def test_a_follower_whose_acknowledgements_were_lost_needs_no_snapshot() -> None:
    """The next answer to a heartbeat tells the leader that the follower has all entries."""
    cluster = CoreCluster(3).elect(1)
    cluster.is_lost = lambda message: (
        isinstance(message, AppendEntriesReply) and message.sender == 3 and not message.heartbeat
    )
    cluster.propose(1, b"a", b"b", b"c")
    cluster[1].take_snapshot()
    cluster[1].raw.report_unreachable(3)
    cluster[1].work()
    assert [message.receiver for message, _ in cluster.streams] == [3]
    assert progress_state(cluster, 3) is ProgressState.SNAPSHOT
    cluster.heal()
    cluster[1].tick()
    while cluster.network:
        cluster.deliver(0)
    assert cluster.streams, "the snapshot is still being sent"
    assert progress_state(cluster, 3) is ProgressState.REPLICATE
    cluster[1].propose(b"d")
    while cluster.network:
        cluster.deliver(0)
    cluster[1].tick()
    while cluster.network:
        cluster.deliver(0)
    assert cluster.logs_agree()


def test_a_broken_stream_is_tried_again() -> None:
    cluster = compacted_cluster()
    cluster.heal()
    broken = 0
    for _ in range(6):
        for node in (1, 2, 3):
            cluster[node].raw.tick()
            cluster[node].work()
        while cluster.network:
            cluster.deliver(0)
        if cluster.streams and broken < 2:
            cluster.end_stream(0, breaks=True)
            broken += 1
    cluster.settle()
    cluster.tick(2)
    assert broken == 2
    assert cluster.logs_agree()


def test_no_snapshot_is_sent_that_ends_before_the_log_begins() -> None:
    cluster = compacted_cluster()
    cluster.propose(1, b"x", b"y")
    for image in (cluster[1].disk.entries, cluster[1].visible):
        image.compact(8)
    cluster.heal()
    cluster.tick(3)
    assert cluster.streams == []
    assert cluster[3].commit == 1
    cluster.propose(1, b"z")
    cluster[1].take_snapshot()
    cluster.tick(3)
    assert cluster.logs_agree()


def test_a_snapshot_contains_only_applied_entries_and_the_newest_is_used() -> None:
    peer = CoreCluster(1).elect(1)[1]
    peer.propose(b"x")
    with pytest.raises(ValueError, match="exceeds applied index 2"):
        peer.raw.snapshot_taken(Snapshot(3, 1, Configuration((1,))))
    peer.raw.snapshot_taken(Snapshot(2, 1, Configuration((1,))))
    peer.raw.snapshot_taken(Snapshot(1, 1, Configuration((1,))))
    assert peer.raw.status().snapshot_index == 2


# --- a follower that receives snapshots ---


def behind(*terms: int, commit: int = 0, slow: bool = False) -> Peer:
    """Return node 1 with entries of these terms. If ``slow``, its writes complete only on `persist`."""
    peer = Peer(1, THREE, log=make_log(*terms), hard_state=HardState(9, 0, commit))
    peer.work()
    peer.write_through = not slow
    return peer


def install(
    peer: Peer, index: int, term: int, configuration: Configuration = THREE, leader: int = 2
) -> list[Message]:
    snapshot = Snapshot(index, term, configuration)
    peer.receive(InstallSnapshot(leader, 1, 9, snapshot), tuple(make_log(*[term] * index)))
    return peer.work()


@pytest.mark.parametrize("index", [2, 3])
def test_a_snapshot_of_committed_entries_changes_nothing(index: int) -> None:
    peer = behind(1, 1, 1, 1, commit=3)
    assert install(peer, index, 1) == [InstallSnapshotReply(1, 2, 9, True, match_index=3)]
    assert (peer.terms, peer.commit, peer.raw.status().snapshot_index) == ([1, 1, 1, 1], 3, 0)


def test_a_snapshot_that_matches_the_log_commits_entries_and_keeps_later_ones() -> None:
    peer = behind(1, 1, 2, 2, commit=1)
    assert install(peer, 3, 2) == [InstallSnapshotReply(1, 2, 9, True, match_index=3)]
    assert (peer.terms, peer.commit, len(peer.applied)) == ([1, 1, 2, 2], 3, 3)
    assert peer.disk.snapshot is None


@pytest.mark.parametrize("terms", [[1, 1, 1, 1, 1, 1], [1, 1], [], [1, 1, 1, 1, 3, 3, 3]])
def test_a_snapshot_replaces_a_log_that_conflicts_or_ends_before_it(
    terms: list[int],
) -> None:
    peer = behind(*terms, commit=min(len(terms), 1))
    assert install(peer, 5, 2) == [InstallSnapshotReply(1, 2, 9, True, match_index=5)]
    assert (peer.terms, peer.commit) == ([], 5)
    status = peer.raw.status()
    assert (status.first_index, status.last_index, status.durable_index, status.applied) == (6, 5, 5, 5)
    assert [entry.term for entry in peer.applied] == [2] * 5
    [reply] = peer.step(AppendEntries(2, 1, 9, 5, 2, (Entry(9, 6, EntryType.NORMAL, b"x"),), 6))
    assert reply == AppendEntriesReply(1, 2, 9, True, match_index=6)
    assert peer.applied[-1].data == b"x"


def test_a_snapshot_is_acknowledged_and_applied_only_when_it_is_durable() -> None:
    peer = behind(1, 1, commit=1, slow=True)
    assert install(peer, 5, 2) == []
    append = AppendEntries(2, 1, 9, 5, 2, (Entry(9, 6, EntryType.NORMAL, b"x"),), 6)
    assert peer.step(append) == []
    beat = AppendEntries(2, 1, 9, 5, 2, (), 5, round=3, heartbeat=True)
    assert peer.step(beat) == []
    assert (peer.raw.status().durable_index, len(peer.applied)) == (1, 1)
    peer.persist()
    assert peer.work() == [InstallSnapshotReply(1, 2, 9, True, match_index=5)]
    assert (peer.raw.status().durable_index, len(peer.applied)) == (5, 5)
    peer.persist()
    peer.work()
    assert peer.applied[-1].data == b"x"


def test_late_writes_of_entries_that_a_snapshot_replaced_do_not_count() -> None:
    peer = behind(slow=True)
    entries = tuple(Entry(3, i, EntryType.NORMAL, b"") for i in range(1, 9))
    peer.step(AppendEntries(2, 1, 9, 0, 0, entries, 0))
    install(peer, 5, 4)
    peer.persist()
    assert (peer.raw.status().durable_index, peer.raw.status().last_index) == (0, 5)
    peer.persist()
    assert peer.raw.status().durable_index == 5


def test_entries_that_were_replaced_before_they_were_written_are_not_acknowledged() -> None:
    peer = behind()
    entries = tuple(Entry(3, i, EntryType.NORMAL, b"") for i in range(1, 9))
    peer.raw.step(AppendEntries(2, 1, 9, 0, 0, entries, 0))
    assert install(peer, 5, 4) == [InstallSnapshotReply(1, 2, 9, True, match_index=5)]


def test_a_second_snapshot_can_arrive_before_the_first_is_durable() -> None:
    peer = behind(slow=True)
    install(peer, 3, 2)
    install(peer, 5, 2)
    peer.persist()
    assert (peer.raw.status().durable_index, peer.raw.status().first_index) == (3, 6)
    peer.persist()
    peer.work()
    assert (peer.raw.status().durable_index, len(peer.applied)) == (5, 5)


def test_the_configuration_of_a_snapshot_replaces_earlier_changes() -> None:
    new = Configuration((1, 4, 5))
    old_change = Entry(1, 2, EntryType.CONF_CHANGE, b"-3")
    peer = Peer(1, THREE, log=[*make_log(1), old_change], hard_state=HardState(9, 0, 2))
    peer.apply_through = False
    peer.write_through = False
    peer.work()  # the node gets the committed entry, but does not apply it
    install(peer, 5, 2, new)
    peer.persist()
    peer.work()
    assert peer.campaign() == []  # not allowed: the new configuration may not contain this node
    peer.apply(1)
    peer.apply(1)
    assert peer.configuration == Configuration((1, 2))
    peer.apply(1)
    assert peer.configuration == new
    assert peer.applied[-1].index == 5


def test_a_snapshot_decides_whether_a_node_can_campaign() -> None:
    for configuration, role in (
        (Configuration((1, 4)), Role.PRE_CANDIDATE),
        (Configuration((4, 5)), Role.FOLLOWER),
    ):
        peer = behind(1)
        install(peer, 5, 2, configuration)
        peer.tick(30)
        assert peer.role is role


def test_a_crash_keeps_either_the_old_log_or_the_whole_snapshot() -> None:
    peer = behind(1, 1, commit=1, slow=True)
    install(peer, 5, 2)
    peer.crash()
    peer.start()
    assert (peer.terms, peer.commit) == ([1, 1], 1)
    install(peer, 5, 2, Configuration((1, 2)))
    peer.persist()
    peer.crash()
    peer.start()
    assert (peer.terms, peer.commit, peer.configuration) == ([], 5, Configuration((1, 2)))
    assert (len(peer.applied), peer.raw.status().snapshot_index) == (5, 5)


def test_a_node_starts_after_a_crash_between_a_snapshot_and_its_hard_state() -> None:
    peer = behind(1, 1, commit=1)
    peer.disk.hard_state = HardState(1, 0, 1)
    peer.disk.snapshot, peer.disk.content = Snapshot(5, 2, THREE), tuple(make_log(*[2] * 5))
    peer.disk.entries.reset(5, 2)
    peer.crash()
    peer.start()
    assert (peer.commit, peer.term) == (5, 2)


def test_a_snapshot_of_an_old_term_is_answered_with_the_new_one() -> None:
    peer = behind(1)
    peer.receive(InstallSnapshot(2, 1, 4, Snapshot(5, 2, THREE)), ())
    assert peer.work() == [InstallSnapshotReply(1, 2, 9, success=False)]
    assert peer.commit == 0


@pytest.mark.parametrize(
    "snapshot",
    [
        Snapshot(0, 1, THREE),
        Snapshot(5, 0, THREE),
        Snapshot(5, 10, THREE),
        Snapshot(2**63, 1, THREE),
        Snapshot(5, 1, Configuration(())),
        Snapshot(5, 1, THREE, -1),
    ],
    ids=str,
)
def test_a_snapshot_that_no_leader_sends_changes_nothing(snapshot: Snapshot) -> None:
    peer = behind(1)
    peer.receive(InstallSnapshot(2, 1, 9, snapshot), ())
    assert (peer.work(), peer.commit, peer.leader) == ([], 0, 0)


def test_a_snapshot_never_removes_committed_entries() -> None:
    with pytest.raises(InvariantViolation, match="is not beyond commit index"):
        behind(1, 1, commit=2).raw.state.log.restore(Snapshot(2, 1, THREE))


def test_a_candidate_that_gets_a_snapshot_follows_its_sender() -> None:
    peer = behind(1)
    peer.campaign()
    install(peer, 5, 2)
    assert (peer.role, peer.leader) == (Role.FOLLOWER, 2)
    install(peer, 8, 2, leader=3)
    assert (peer.leader, peer.commit) == (2, 5)


def test_a_node_that_joins_can_get_its_first_state_as_a_snapshot() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"x", b"y")
    for node in (1, 2, 3):
        cluster[node].take_snapshot()
    cluster.add(4)
    cluster.change(1, "~4")
    cluster.tick(3)
    assert cluster.logs_agree()
    cluster.change(1, "+4")
    assert cluster[4].configuration == Configuration((1, 2, 3, 4))


def test_a_node_that_got_a_snapshot_can_lead_and_send_it() -> None:
    cluster = compacted_cluster()
    cluster.heal()
    cluster.tick(3)
    cluster[1].raw.transfer_leadership(3)
    cluster.settle()
    assert cluster.leaders() == [3]
    cluster.add(4)
    cluster.change(3, "~4")
    cluster.tick(3)
    assert cluster.logs_agree()
    assert cluster[4].raw.status().snapshot_index == 6


def test_a_heartbeat_reply_acknowledges_only_an_entry_in_the_leaders_log() -> None:
    cluster = CoreCluster(3, logs={node: make_log(1) for node in (1, 2, 3)})
    cluster.isolate(3)
    leader = cluster.elect(1)[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(leader.take_snapshot().index)
    leader.step(AppendEntriesReply(3, 1, 2, True, hint_index=2, hint_term=1, heartbeat=True))
    assert (progress.state, progress.match_index) == (ProgressState.SNAPSHOT, 0)
    leader.step(AppendEntriesReply(3, 1, 2, True, hint_index=2, hint_term=2, heartbeat=True))
    assert (progress.state, progress.match_index) == (ProgressState.REPLICATE, 2)


def test_a_heartbeat_reply_reports_only_durable_entries() -> None:
    peer = Peer(1, THREE, log=make_log(1))
    peer.write_through = False
    peer.step(AppendEntries(2, 1, 1, 1, 1, (Entry(1, 2, EntryType.NORMAL, b"a"),), 0))
    [reply] = peer.step(AppendEntries(2, 1, 1, 1, 1, (), 0, heartbeat=True))
    assert isinstance(reply, AppendEntriesReply)
    assert (peer.terms, reply.hint_index) == ([1, 1], 1)
