"""Compaction and snapshots (Raft paper §7): when a follower is sent a snapshot, and what happens to its log."""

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
    NO_NODE,
    Configuration,
    Entry,
    EntryType,
    HardState,
    InvariantViolation,
    Role,
    Snapshot,
)
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))
SNAPSHOT_INDEX = 6  # of `make_compacted_cluster`: the no-op and five proposals


def make_compacted_cluster(lagging_node: int = 3, entries: int = 5) -> CoreCluster:
    """Return a cluster whose leader, node 1, has compacted entries that a partitioned node is missing."""
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(lagging_node)
    for n in range(entries):
        cluster.propose(1, b"%d" % n)
    cluster[1].take_snapshot()
    return cluster


def progress_state(cluster: CoreCluster, node: int) -> ProgressState:
    return cluster[1].raw.state.tracker.progress[node].state


# Sending snapshots.


def test_pending_snapshot_pauses_appends() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    sent: list[Message] = []

    def record(message: Message) -> bool:
        if message.receiver == 3:
            sent.append(message)
        return False

    cluster.should_drop = record
    cluster[1].raw.report_unreachable(3)
    for _ in range(4):
        for node in (1, 2, 3):
            cluster[node].raw.tick()
            cluster[node].process_ready()
        cluster[1].propose(b"more")
        cluster.deliver_messages()

    [(install, _)] = cluster.streams
    assert install.receiver == 3
    assert install.snapshot.index == SNAPSHOT_INDEX
    assert progress_state(cluster, node=3) is ProgressState.SNAPSHOT

    # The first few messages are the probes that precede the snapshot.
    first_append = next(message for message in sent if isinstance(message, AppendEntries))
    later = sent[sent.index(first_append) + 3 :]
    assert all(isinstance(message, AppendEntries) and message.heartbeat for message in later)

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


@pytest.mark.parametrize(
    ("arrived", "next_index"),
    [pytest.param(False, 2, id="failed"), pytest.param(True, SNAPSHOT_INDEX + 1, id="arrived")],
)
def test_probing_resumes_on_reply_after_snapshot_report(arrived: bool, next_index: int) -> None:
    leader = make_compacted_cluster()[1]
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(SNAPSHOT_INDEX)
    leader.detach().raw.report_snapshot(node=3, ok=arrived)

    assert progress.state is ProgressState.PROBE
    assert progress.match_index == 1
    assert progress.next_index == next_index

    sent = leader.propose(b"x")
    assert [message for message in sent if message.receiver == 3] == []
    sent = leader.step(AppendEntriesReply(sender=3, receiver=1, term=1, success=True, heartbeat=True))
    if arrived:
        [probe] = [
            message for message in sent if isinstance(message, AppendEntries) and message.receiver == 3
        ]
        assert probe.prev_log_index == SNAPSHOT_INDEX
        assert len(probe.entries) == 1
    else:
        assert [message.snapshot.index for message in sent if isinstance(message, InstallSnapshot)] == [6]


def test_snapshot_reply_may_precede_transport_report() -> None:
    cluster = make_compacted_cluster()
    leader = cluster[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(SNAPSHOT_INDEX)
    leader.step(InstallSnapshotReply(sender=3, receiver=1, term=1, success=True, match_index=6))

    assert (progress.state, progress.match_index) == (ProgressState.REPLICATE, SNAPSHOT_INDEX)
    assert progress.next_index == SNAPSHOT_INDEX + 1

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
        InstallSnapshotReply(sender=3, receiver=1, term=1, success=True, match_index=99),
    ):
        assert [message for message in leader.step(reply) if message.receiver == 3] == []
        assert progress.state is ProgressState.SNAPSHOT


def test_late_ack_switches_from_snapshot_to_entries() -> None:
    """The follower's acknowledgements were late, so the leader has begun to send a snapshot that is not needed."""
    cluster = CoreCluster(voters=3).elect(1)
    delayed_acks: list[Message] = []

    def delay_acks(message: Message) -> bool:
        if isinstance(message, AppendEntriesReply) and message.sender == 3 and not message.heartbeat:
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
    cluster = CoreCluster(voters=3).elect(1)
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntriesReply) and message.sender == 3 and not message.heartbeat
    )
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
        for node in (1, 2, 3):
            cluster[node].raw.tick()
            cluster[node].process_ready()
        cluster.deliver_messages()
        if cluster.streams and failure_count < 2:
            cluster.finish_snapshot(0, fails=True)
            failure_count += 1

    cluster.settle()
    cluster.tick(2)
    assert failure_count == 2
    assert cluster.logs_agree()


def test_snapshot_older_than_log_start_is_not_sent() -> None:
    cluster = make_compacted_cluster()
    cluster.propose(1, b"x", b"y")
    for log in (cluster[1].disk.entries, cluster[1].log_reader):
        log.compact(8)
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


# Receiving snapshots.


def make_follower(*terms: int, commit: int = 0, slow: bool = False) -> Peer:
    """Return node 1 in term 9, with entries of these terms. If ``slow``, its writes complete only on `persist`."""
    peer = Peer(1, THREE_VOTERS, log=make_log(*terms), hard_state=HardState(term=9, commit=commit))
    peer.process_ready()
    peer.auto_persist = not slow
    return peer


def snapshot_ack(*, match_index: int) -> InstallSnapshotReply:
    return InstallSnapshotReply(sender=1, receiver=2, term=9, success=True, match_index=match_index)


def install_snapshot(
    peer: Peer, index: int, term: int, configuration: Configuration = THREE_VOTERS, leader: int = 2
) -> list[Message]:
    snapshot = Snapshot(index, term, configuration)
    peer.receive(
        InstallSnapshot(sender=leader, receiver=1, term=9, snapshot=snapshot),
        tuple(make_log(*[term] * index)),
    )
    return peer.process_ready()


@pytest.mark.parametrize("index", [2, 3])
def test_snapshot_of_committed_entries_is_ignored(index: int) -> None:
    peer = make_follower(1, 1, 1, 1, commit=3)
    sent = install_snapshot(peer, index, term=1)
    assert sent == [snapshot_ack(match_index=3)]
    assert peer.terms == [1, 1, 1, 1]
    assert peer.commit == 3
    assert peer.raw.status().snapshot_index == 0


def test_matching_snapshot_only_advances_commit() -> None:
    peer = make_follower(1, 1, 2, 2, commit=1)
    sent = install_snapshot(peer, index=3, term=2)
    assert sent == [snapshot_ack(match_index=3)]
    assert peer.terms == [1, 1, 2, 2]
    assert peer.commit == 3
    assert len(peer.applied) == 3
    assert peer.disk.snapshot is None


@pytest.mark.parametrize(
    "terms",
    [
        pytest.param([1, 1, 1, 1, 1, 1], id="earlier term"),
        pytest.param([1, 1], id="shorter"),
        pytest.param([], id="empty"),
        pytest.param([1, 1, 1, 1, 3, 3, 3], id="later term"),
    ],
)
def test_snapshot_replaces_conflicting_or_shorter_log(
    terms: list[int],
) -> None:
    peer = make_follower(*terms, commit=min(len(terms), 1))
    sent = install_snapshot(peer, index=5, term=2)
    assert sent == [snapshot_ack(match_index=5)]
    assert peer.terms == []
    assert peer.commit == 5

    status = peer.raw.status()
    assert status.first_index == 6
    assert status.last_index == 5
    assert status.durable_index == 5
    assert status.applied == 5
    assert [entry.term for entry in peer.applied] == [2] * 5

    [reply] = peer.step(
        make_append(
            sender=2,
            term=9,
            prev_index=5,
            prev_term=2,
            entries=(Entry(term=9, index=6, type=EntryType.NORMAL, data=b"x"),),
            commit=6,
        )
    )
    assert reply == AppendEntriesReply(sender=1, receiver=2, term=9, success=True, match_index=6)
    assert peer.applied[-1].data == b"x"


def test_snapshot_is_acked_and_applied_once_durable() -> None:
    peer = make_follower(1, 1, commit=1, slow=True)
    sent = install_snapshot(peer, index=5, term=2)
    assert sent == []

    append = make_append(
        sender=2,
        term=9,
        prev_index=5,
        prev_term=2,
        entries=(Entry(term=9, index=6, type=EntryType.NORMAL, data=b"x"),),
        commit=6,
    )
    sent = peer.step(append)
    assert sent == []

    heartbeat = make_append(sender=2, term=9, prev_index=5, prev_term=2, commit=5, round=3, heartbeat=True)
    sent = peer.step(heartbeat)
    assert sent == []
    assert peer.raw.status().durable_index == 1
    assert len(peer.applied) == 1

    peer.persist()
    assert peer.process_ready() == [snapshot_ack(match_index=5)]
    assert peer.raw.status().durable_index == 5
    assert len(peer.applied) == 5

    peer.persist()
    peer.process_ready()
    assert peer.applied[-1].data == b"x"


def test_stale_write_after_snapshot_does_not_advance_durable_index() -> None:
    peer = make_follower(slow=True)
    entries = tuple(Entry(term=3, index=i, type=EntryType.NORMAL, data=b"") for i in range(1, 9))
    peer.step(make_append(sender=2, term=9, entries=entries))
    install_snapshot(peer, index=5, term=4)
    peer.persist()

    assert peer.raw.status().durable_index == 0
    assert peer.raw.status().last_index == 5

    peer.persist()
    assert peer.raw.status().durable_index == 5


def test_unwritten_entries_replaced_by_snapshot_are_not_acked() -> None:
    peer = make_follower()
    entries = tuple(Entry(term=3, index=i, type=EntryType.NORMAL, data=b"") for i in range(1, 9))
    peer.raw.step(make_append(sender=2, term=9, entries=entries))
    sent = install_snapshot(peer, index=5, term=4)
    assert sent == [snapshot_ack(match_index=5)]


def test_second_snapshot_may_arrive_before_first_is_durable() -> None:
    peer = make_follower(slow=True)
    install_snapshot(peer, index=3, term=2)
    install_snapshot(peer, index=5, term=2)
    peer.persist()
    assert peer.raw.status().durable_index == 3
    assert peer.raw.status().first_index == 6

    peer.persist()
    peer.process_ready()
    assert peer.raw.status().durable_index == 5
    assert len(peer.applied) == 5


def test_snapshot_configuration_overrides_earlier_changes() -> None:
    configuration = Configuration((1, 4, 5))
    old_change = Entry(term=1, index=2, type=EntryType.CONF_CHANGE, data=b"-3")
    peer = Peer(1, THREE_VOTERS, log=[*make_log(1), old_change], hard_state=HardState(term=9, commit=2))
    peer.auto_apply = False
    peer.auto_persist = False
    peer.process_ready()  # the node gets the committed entry, but does not apply it

    install_snapshot(peer, index=5, term=2, configuration=configuration)
    peer.persist()
    peer.process_ready()
    assert peer.campaign() == []  # not allowed: the new configuration may not contain this node

    peer.apply(1)
    peer.apply(1)
    assert peer.configuration == Configuration((1, 2))
    peer.apply(1)
    assert peer.configuration == configuration
    assert peer.applied[-1].index == 5


@pytest.mark.parametrize(("voters", "role"), [((1, 4), Role.PRE_CANDIDATE), ((4, 5), Role.FOLLOWER)])
def test_node_campaigns_only_if_voter_in_snapshot(voters: tuple[int, ...], role: Role) -> None:
    peer = make_follower(1)
    install_snapshot(peer, index=5, term=2, configuration=Configuration(voters))
    peer.tick(30)
    assert peer.role is role


def test_snapshot_install_is_atomic_across_crash() -> None:
    peer = make_follower(1, 1, commit=1, slow=True)
    install_snapshot(peer, index=5, term=2)
    peer.crash()
    peer.start()
    assert peer.terms == [1, 1]
    assert peer.commit == 1

    install_snapshot(peer, index=5, term=2, configuration=Configuration((1, 2)))
    peer.persist()
    peer.crash()
    peer.start()

    assert peer.terms == []
    assert peer.commit == 5
    assert peer.configuration == Configuration((1, 2))
    assert len(peer.applied) == 5
    assert peer.raw.status().snapshot_index == 5


def test_node_recovers_from_crash_between_snapshot_and_hard_state() -> None:
    peer = make_follower(1, 1, commit=1)
    peer.disk.hard_state = HardState(term=1, commit=1)
    peer.disk.snapshot = Snapshot(index=5, term=2, configuration=THREE_VOTERS)
    peer.disk.content = tuple(make_log(2, 2, 2, 2, 2))
    peer.disk.entries.reset(5, 2)
    peer.crash()
    peer.start()

    assert peer.commit == 5
    assert peer.term == 2


def test_stale_term_snapshot_is_rejected() -> None:
    peer = make_follower(1)
    peer.receive(
        InstallSnapshot(
            sender=2, receiver=1, term=4, snapshot=Snapshot(index=5, term=2, configuration=THREE_VOTERS)
        ),
        (),
    )
    assert peer.process_ready() == [InstallSnapshotReply(sender=1, receiver=2, term=9, success=False)]
    assert peer.commit == 0


@pytest.mark.parametrize(
    "snapshot",
    [
        pytest.param(Snapshot(index=0, term=1, configuration=THREE_VOTERS), id="index 0"),
        pytest.param(Snapshot(index=5, term=0, configuration=THREE_VOTERS), id="term 0"),
        pytest.param(Snapshot(index=5, term=10, configuration=THREE_VOTERS), id="future term"),
        pytest.param(Snapshot(index=2**63, term=1, configuration=THREE_VOTERS), id="index too large"),
        pytest.param(Snapshot(index=5, term=1, configuration=Configuration(voters=())), id="no voters"),
        pytest.param(
            Snapshot(index=5, term=1, configuration=THREE_VOTERS, size_bytes=-1), id="negative size"
        ),
    ],
)
def test_invalid_snapshot_is_ignored(snapshot: Snapshot) -> None:
    peer = make_follower(1)
    peer.receive(InstallSnapshot(sender=2, receiver=1, term=9, snapshot=snapshot), ())
    assert peer.process_ready() == []
    assert peer.commit == 0
    assert peer.leader == NO_NODE


def test_snapshot_never_discards_committed_entries() -> None:
    with pytest.raises(InvariantViolation, match="is not beyond commit index"):
        make_follower(1, 1, commit=2).raw.state.log.restore(
            Snapshot(index=2, term=1, configuration=THREE_VOTERS)
        )


def test_candidate_follows_snapshot_sender() -> None:
    peer = make_follower(1)
    peer.campaign()
    install_snapshot(peer, index=5, term=2)
    assert peer.role is Role.FOLLOWER
    assert peer.leader == 2

    # A second sender in the same term is ignored.
    install_snapshot(peer, index=8, term=2, leader=3)
    assert peer.leader == 2
    assert peer.commit == 5


def test_joining_node_starts_from_snapshot() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.propose(1, b"x", b"y")
    for node in (1, 2, 3):
        cluster[node].take_snapshot()
    cluster.add(4)
    cluster.change(1, "~4")
    cluster.tick(3)

    assert cluster.logs_agree()

    cluster.change(1, "+4")
    assert cluster[4].configuration == Configuration((1, 2, 3, 4))


def test_new_leader_forwards_received_snapshot() -> None:
    cluster = make_compacted_cluster()
    cluster.heal()
    cluster.tick(3)
    cluster[1].raw.transfer_leadership(3)
    cluster.settle()
    assert cluster.leaders() == [3]

    cluster.add(4)
    cluster.change(3, "~4")
    cluster.tick(3)
    assert cluster.logs_agree()
    assert cluster[4].raw.status().snapshot_index == SNAPSHOT_INDEX


def test_heartbeat_hint_acks_only_entry_in_leader_log() -> None:
    cluster = CoreCluster(voters=3, logs={node: make_log(1) for node in (1, 2, 3)})
    cluster.isolate(3)
    leader = cluster.elect(1)[1].detach()
    progress = leader.raw.state.tracker.progress[3]
    progress.become_snapshot(leader.take_snapshot().index)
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


def test_heartbeat_reply_reports_only_durable_entries() -> None:
    peer = Peer(1, THREE_VOTERS, log=make_log(1))
    peer.auto_persist = False
    peer.step(
        make_append(
            sender=2,
            term=1,
            prev_index=1,
            prev_term=1,
            entries=(Entry(term=1, index=2, type=EntryType.NORMAL, data=b"a"),),
        )
    )

    [reply] = peer.step(make_append(sender=2, term=1, prev_index=1, prev_term=1, heartbeat=True))
    assert isinstance(reply, AppendEntriesReply)
    assert peer.terms == [1, 1]
    assert reply.hint_index == 1
