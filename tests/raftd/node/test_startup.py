"""Tests for loading a node's initial state: from a snapshot, from the bootstrap entry, or empty."""

from __future__ import annotations

import pytest

from raftd.base.formats import FORMAT
from raftd.codec.entries import encode_batch, encode_bootstrap
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import IncompatibleVersion, StorageError
from raftd.node.snapshots import InitialState, load_initial_state, registered_incarnations
from raftd.raft.types import Configuration, Entry, EntryType, HardState, Snapshot
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Header, RegisterNode
from raftd.scheduler.state.members import Bootstrap, Member
from raftd.scheduler.state.model import NodeRole
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.identity import Identity
from tests.verification.sim.disk import SimulatedDisk

CLUSTER = 0xC1
STORE = 1
BOOTSTRAP = Bootstrap(CLUSTER, epoch=1, members=tuple(Member(f"n{i}", i, f"h:{i}") for i in (1, 2, 3)))
BOOTSTRAP_ENTRY = Entry(term=1, index=1, type=EntryType.CONFIGURATION, data=encode_bootstrap(BOOTSTRAP))
SNAPSHOT_CONFIGURATION = Configuration(voters=(1, 2, 4), learners=(5,))


def open_directory(*entries: Entry) -> DataDirectory:
    disk = SimulatedDisk()
    term = entries[-1].term if entries else 0
    init_directory(
        "/data", Identity(CLUSTER, STORE, "n1"), HardState(term, vote=0, commit=0), entries, fs=disk
    )
    return DataDirectory.open("/data", fs=disk)


def load_with_snapshot(*, index: int = 4, removed: frozenset[int] = frozenset()) -> InitialState:
    """Load a data directory. Its newest snapshot is named after ``index``, but contains the state after entry 4."""
    machine = StateMachine()
    machine.apply_bootstrap(index=1, bootstrap=BOOTSTRAP)
    for number in (2, 3, 4):
        machine.apply_noop(number)
    machine.state.removed_stores = removed

    entries = [
        BOOTSTRAP_ENTRY,
        *(Entry(term=2, index=number, type=EntryType.NORMAL, data=b"") for number in range(2, 7)),
    ]
    directory = open_directory(*entries)

    writer = directory.snapshots.begin(index, 2, SNAPSHOT_CONFIGURATION, received=False)
    for chunk in encode_snapshot(machine.state.freeze()):
        writer.write(chunk)
    writer.finish()
    writer.publish()
    return load_initial_state(directory)


def test_initial_member_starts_from_bootstrap_entry() -> None:
    initial = load_initial_state(open_directory(BOOTSTRAP_ENTRY))
    assert initial.applied == (0, 0)  # index and term
    assert initial.snapshot is None
    assert initial.configuration == Configuration(voters=(1, 2, 3))
    assert [member.name for member in initial.members] == ["n1", "n2", "n3"]


def test_log_scan_finds_latest_incarnations() -> None:
    def make_registration(index: int, store_id: int, incarnation: int) -> Entry:
        command = RegisterNode(
            name="n",
            store_id=store_id,
            incarnation=incarnation,
            role=NodeRole.VOTER,
            slots=1,
            labels=(),
            kinds=(),
            address="h:1",
        )
        return Entry(
            term=1,
            index=index,
            type=EntryType.NORMAL,
            data=encode_batch(Batch(Header(cluster_time_ms=0, random_u64=0), (command,))),
        )

    log = (
        BOOTSTRAP_ENTRY,
        make_registration(index=2, store_id=1, incarnation=3),
        Entry(term=1, index=3, type=EntryType.NORMAL, data=b""),
        make_registration(index=4, store_id=2, incarnation=5),
        make_registration(index=5, store_id=1, incarnation=2),
    )
    assert registered_incarnations(log) == {1: 3, 2: 5}  # by store id


def test_log_scan_rejects_newer_format() -> None:
    newer = encode_batch(Batch(Header(cluster_time_ms=0, random_u64=0, format=FORMAT + 1), ()))
    with pytest.raises(IncompatibleVersion):
        registered_incarnations([BOOTSTRAP_ENTRY, Entry(term=1, index=2, type=EntryType.NORMAL, data=newer)])


def test_log_scan_skips_undecodable_entry() -> None:
    undecodable = Entry(term=1, index=2, type=EntryType.NORMAL, data=b"\xff")
    assert registered_incarnations([BOOTSTRAP_ENTRY, undecodable]) == {}


def test_joining_node_starts_empty() -> None:
    initial = load_initial_state(open_directory())
    assert initial.applied == (0, 0)  # index and term
    assert initial.configuration == Configuration(voters=())
    assert initial.members == ()


def test_snapshot_configuration_overrides_bootstrap_entry() -> None:
    initial = load_with_snapshot()
    assert initial.configuration == SNAPSHOT_CONFIGURATION
    assert initial.applied == (4, 2)  # index and term
    assert initial.state.applied_index == 4
    assert isinstance(initial.snapshot, Snapshot)
    assert [member.store_id for member in initial.members] == [1, 2, 3]


def test_snapshot_with_mismatched_index_is_rejected() -> None:
    with pytest.raises(StorageError, match="contains the state after entry 4"):
        load_with_snapshot(index=5)


def test_removed_store_can_still_start() -> None:
    """The other members may need it to learn about the removal."""
    assert load_with_snapshot(removed=frozenset({STORE})).state.removed_stores == {STORE}


def test_log_without_bootstrap_entry_is_rejected() -> None:
    with pytest.raises(IncompatibleVersion):
        load_initial_state(open_directory(Entry(term=1, index=1, type=EntryType.NORMAL, data=b"")))
