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
BOOTSTRAP = Bootstrap(CLUSTER, 1, tuple(Member(f"n{i}", i, f"h:{i}") for i in (1, 2, 3)))
BOOTSTRAP_ENTRY = Entry(1, 1, EntryType.CONFIGURATION, encode_bootstrap(BOOTSTRAP))
SNAPSHOT_CONFIGURATION = Configuration((1, 2, 4), (5,))


def open_directory(*entries: Entry) -> DataDirectory:
    disk = SimulatedDisk()
    term = entries[-1].term if entries else 0
    init_directory("/data", Identity(CLUSTER, STORE, "n1"), HardState(term, 0, 0), entries, fs=disk)
    return DataDirectory.open("/data", fs=disk)


def load_with_snapshot(*, index: int = 4, removed: frozenset[int] = frozenset()) -> InitialState:
    """Load a data directory. Its newest snapshot is named after ``index``, but contains the state after entry 4."""
    machine = StateMachine()
    machine.apply_bootstrap(1, BOOTSTRAP)
    for number in (2, 3, 4):
        machine.apply_noop(number)
    machine.state.removed_stores = removed
    entries = [BOOTSTRAP_ENTRY, *(Entry(2, number, EntryType.NORMAL, b"") for number in range(2, 7))]
    directory = open_directory(*entries)
    writer = directory.snapshots.begin(index, 2, SNAPSHOT_CONFIGURATION, received=False)
    for chunk in encode_snapshot(machine.state.freeze()):
        writer.write(chunk)
    writer.finish()
    writer.publish()
    return load_initial_state(directory)


def test_initial_member_starts_from_bootstrap_entry() -> None:
    initial = load_initial_state(open_directory(BOOTSTRAP_ENTRY))
    assert (initial.applied, initial.snapshot) == ((0, 0), None)
    assert initial.configuration == Configuration((1, 2, 3))
    assert [member.name for member in initial.members] == ["n1", "n2", "n3"]


def test_log_scan_finds_latest_incarnations() -> None:
    def make_registration(index: int, store_id: int, incarnation: int) -> Entry:
        command = RegisterNode("n", store_id, incarnation, NodeRole.VOTER, 1, (), (), "h:1")
        return Entry(1, index, EntryType.NORMAL, encode_batch(Batch(Header(0, 0), (command,))))

    log = (
        BOOTSTRAP_ENTRY,
        make_registration(2, 1, 3),
        Entry(1, 3, EntryType.NORMAL, b""),
        make_registration(4, 2, 5),
        make_registration(5, 1, 2),
    )
    assert registered_incarnations(log) == {1: 3, 2: 5}


def test_log_scan_rejects_newer_format() -> None:
    newer = encode_batch(Batch(Header(0, 0, FORMAT + 1), ()))
    with pytest.raises(IncompatibleVersion):
        registered_incarnations([BOOTSTRAP_ENTRY, Entry(1, 2, EntryType.NORMAL, newer)])


def test_log_scan_skips_undecodable_entry() -> None:
    assert registered_incarnations([BOOTSTRAP_ENTRY, Entry(1, 2, EntryType.NORMAL, b"\xff")]) == {}


def test_joining_node_starts_empty() -> None:
    initial = load_initial_state(open_directory())
    assert (initial.applied, initial.configuration, initial.members) == ((0, 0), Configuration(()), ())


def test_snapshot_configuration_overrides_bootstrap_entry() -> None:
    initial = load_with_snapshot()
    assert initial.configuration == SNAPSHOT_CONFIGURATION
    assert initial.applied == (4, 2)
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
        load_initial_state(open_directory(Entry(1, 1, EntryType.NORMAL, b"")))
