"""Receiving a snapshot (Raft paper §7): what happens to the follower's log, configuration and disk.

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term.

The state machine is the list `peer.applied`, so restoring a snapshot at index 5 makes it five entries long. On a
slow disk, each `persist` completes the oldest pending write.
"""

from collections.abc import Sequence

import pytest

from raftd.raft.messages import (
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
)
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
from tests.raftd.raft.builders import make_voter
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def make_follower(*, log_terms: Sequence[int] = (), commit: int = 0, slow: bool = False) -> Peer:
    """Return node 1 in term 9, with entries of these terms. If ``slow``, its writes complete only on `persist`."""
    peer = Peer(1, THREE_VOTERS, log=make_log(*log_terms), hard_state=HardState(term=9, commit=commit))
    peer.process_ready()
    peer.auto_persist = not slow
    return peer


def snapshot_ack(*, match_index: int) -> InstallSnapshotReply:
    return InstallSnapshotReply(sender=1, receiver=2, term=9, success=True, match_index=match_index)


def install_snapshot(
    peer: Peer, index: int, term: int, configuration: Configuration = THREE_VOTERS, leader: int = 2
) -> list[Message]:
    """Deliver a snapshot that ends with this entry, from the leader of term 9, and return the replies."""
    snapshot = Snapshot(index, term, configuration)
    peer.receive(
        InstallSnapshot(sender=leader, receiver=1, term=9, snapshot=snapshot),
        tuple(make_log(*[term] * index)),
    )
    return peer.process_ready()


@pytest.mark.parametrize("index", [2, 3])
def test_snapshot_of_committed_entries_is_ignored(index: int) -> None:
    peer = make_follower(log_terms=[1, 1, 1, 1], commit=3)
    sent = install_snapshot(peer, index, term=1)
    assert sent == [snapshot_ack(match_index=3)]
    assert peer.terms == [1, 1, 1, 1]
    assert peer.commit == 3
    assert peer.raw.status().snapshot_index == 0


def test_matching_snapshot_only_advances_commit() -> None:
    peer = make_follower(log_terms=[1, 1, 2, 2], commit=1)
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
    peer = make_follower(log_terms=terms, commit=1 if terms else 0)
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

    # The log continues after the snapshot.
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
    peer = make_follower(log_terms=[1, 1], commit=1, slow=True)
    sent = install_snapshot(peer, index=5, term=2)
    assert sent == []

    # Replies that build on the snapshot wait for it too.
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
    # This completes the write of the eight entries, which the snapshot has replaced.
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
    old_change = Entry(term=1, index=2, type=EntryType.CONF_CHANGE, data=b"-3")  # removes node 3
    peer = Peer(1, THREE_VOTERS, log=[*make_log(1), old_change], hard_state=HardState(term=9, commit=2))
    peer.auto_apply = False
    peer.auto_persist = False
    peer.process_ready()  # the node gets the committed entry, but does not apply it

    install_snapshot(peer, index=5, term=2, configuration=configuration)
    peer.persist()
    peer.process_ready()
    assert peer.campaign() == []  # not allowed: the new configuration may not contain this node

    peer.apply(count=2)  # entry 1 and the old change
    assert peer.configuration == Configuration((1, 2))
    peer.apply(count=1)  # the snapshot
    assert peer.configuration == configuration
    assert peer.applied[-1].index == 5


@pytest.mark.parametrize(("voters", "role"), [((1, 4), Role.PRE_CANDIDATE), ((4, 5), Role.FOLLOWER)])
def test_node_campaigns_only_if_voter_in_snapshot(voters: tuple[int, ...], role: Role) -> None:
    peer = make_follower(log_terms=[1])
    install_snapshot(peer, index=5, term=2, configuration=Configuration(voters))
    peer.tick(30)
    assert peer.role is role


def test_snapshot_install_is_atomic_across_crash() -> None:
    peer = make_follower(log_terms=[1, 1], commit=1, slow=True)
    # A crash before the write completes leaves the old log.
    install_snapshot(peer, index=5, term=2)
    peer.crash()
    peer.start()
    assert peer.terms == [1, 1]
    assert peer.commit == 1

    # A crash after it leaves only the snapshot.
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
    peer = make_follower(log_terms=[1, 1], commit=1)
    # The snapshot has replaced the log on disk, but the hard state is still the old one.
    peer.disk.hard_state = HardState(term=1, commit=1)
    peer.disk.snapshot = Snapshot(index=5, term=2, configuration=THREE_VOTERS)
    peer.disk.content = tuple(make_log(2, 2, 2, 2, 2))
    peer.disk.entries.reset(index=5, term=2)
    peer.crash()
    peer.start()

    assert peer.commit == 5
    assert peer.term == 2


def test_stale_term_snapshot_is_rejected() -> None:
    peer = make_follower(log_terms=[1])
    peer.receive(
        InstallSnapshot(
            sender=2, receiver=1, term=4, snapshot=Snapshot(index=5, term=2, configuration=THREE_VOTERS)
        ),
        content=(),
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
    peer = make_follower(log_terms=[1])
    peer.receive(InstallSnapshot(sender=2, receiver=1, term=9, snapshot=snapshot), content=())
    assert peer.process_ready() == []
    assert peer.commit == 0
    assert peer.leader == NO_NODE


def test_snapshot_never_discards_committed_entries() -> None:
    with pytest.raises(InvariantViolation, match="is not beyond commit index"):
        make_follower(log_terms=[1, 1], commit=2).raw.state.log.restore(
            Snapshot(index=2, term=1, configuration=THREE_VOTERS)
        )


def test_candidate_follows_snapshot_sender() -> None:
    peer = make_follower(log_terms=[1])
    peer.campaign()
    install_snapshot(peer, index=5, term=2)
    assert peer.role is Role.FOLLOWER
    assert peer.leader == 2

    # A second sender in the same term is ignored.
    install_snapshot(peer, index=8, term=2, leader=3)
    assert peer.leader == 2
    assert peer.commit == 5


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


def test_snapshot_drops_acks_from_first_uncommitted_entry() -> None:
    peer = make_voter()
    peer.raw.step(make_append(sender=2, term=1, entry_terms=[1], commit=1))
    peer.raw.step(make_append(sender=2, term=1, entry_terms=[1, 1], commit=1))
    snapshot = Snapshot(3, 2, THREE_VOTERS)
    peer.receive(InstallSnapshot(sender=3, receiver=1, term=2, snapshot=snapshot), tuple(make_log(1, 2, 2)))
    acks = [message for message in peer.process_ready() if isinstance(message, AppendEntriesReply)]
    assert [ack.match_index for ack in acks] == [1]


def test_unapplied_snapshot_of_one_more_entry_blocks_campaign() -> None:
    """That entry may have changed the membership."""
    peer = make_voter()
    peer.auto_apply = False
    snapshot = Snapshot(1, 1, THREE_VOTERS)
    peer.receive(InstallSnapshot(sender=2, receiver=1, term=1, snapshot=snapshot), tuple(make_log(1)))
    peer.process_ready()
    assert peer.campaign() == []
    peer.apply()
    assert peer.campaign()


def test_append_before_compacted_entry_is_acked_with_commit_index() -> None:
    peer = make_voter()
    peer.step(make_append(sender=2, term=1, entry_terms=[1, 1, 1], commit=3))
    peer.take_snapshot()
    [reply] = peer.step(make_append(sender=2, term=1, prev_index=2, prev_term=1))
    assert reply == AppendEntriesReply(sender=1, receiver=2, term=1, success=True, match_index=3)


def test_restart_recovers_commit_index_from_snapshot() -> None:
    peer = make_voter()
    peer.step(make_append(sender=2, term=1, entry_terms=[1, 1]))
    peer.step(make_append(sender=2, term=1, prev_index=2, prev_term=1, commit=2))
    peer.take_snapshot(keep=2)
    peer.crash()
    assert peer.disk.hard_state.commit == 0
    peer.start()
    assert peer.commit == 2
