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
FOUNDING = Entry(1, 1, EntryType.CONFIGURATION, encode_bootstrap(BOOTSTRAP))
LATER = Configuration((1, 2, 4), (5,))


def open_directory(*entries: Entry) -> DataDirectory:
    disk = SimulatedDisk()
    term = entries[-1].term if entries else 0
    init_directory("/data", Identity(CLUSTER, STORE, "n1"), HardState(term, 0, 0), entries, fs=disk)
    return DataDirectory.open("/data", fs=disk)


def with_snapshot(*, index: int = 4, removed: frozenset[int] = frozenset()) -> InitialState:
    """Load a data directory. Its newest snapshot is named after ``index``, but contains the state after entry 4."""
    machine = StateMachine()
    machine.apply_bootstrap(1, BOOTSTRAP)
    for number in (2, 3, 4):
        machine.apply_noop(number)
    machine.state.removed_stores = removed
    entries = [FOUNDING, *(Entry(2, number, EntryType.NORMAL, b"") for number in range(2, 7))]
    directory = open_directory(*entries)
    writer = directory.snapshots.begin(index, 2, LATER, received=False)
    for piece in encode_snapshot(machine.state.freeze()):
        writer.write(piece)
    writer.finish()
    writer.publish()
    return load_initial_state(directory)


def test_a_founder_starts_from_the_genesis_entry() -> None:
    start = load_initial_state(open_directory(FOUNDING))
    assert (start.applied, start.snapshot) == ((0, 0), None)
    assert start.configuration == Configuration((1, 2, 3))
    assert [member.name for member in start.members] == ["n1", "n2", "n3"]


def test_the_latest_incarnations_are_known_before_the_log_is_applied() -> None:
    def registering(index: int, store_id: int, incarnation: int) -> Entry:
        command = RegisterNode("n", store_id, incarnation, NodeRole.VOTER, 1, (), (), "h:1")
        return Entry(1, index, EntryType.NORMAL, encode_batch(Batch(Header(0, 0), (command,))))

    log = (
        FOUNDING,
        registering(2, 1, 3),
        Entry(1, 3, EntryType.NORMAL, b""),
        registering(4, 2, 5),
        registering(5, 1, 2),
    )
    assert registered_incarnations(log) == {1: 3, 2: 5}


def test_a_newer_format_stops_the_start_and_an_undecodable_entry_is_left_to_the_applier() -> None:
    newer = encode_batch(Batch(Header(0, 0, FORMAT + 1), ()))
    with pytest.raises(IncompatibleVersion):
        registered_incarnations([FOUNDING, Entry(1, 2, EntryType.NORMAL, newer)])
    assert registered_incarnations([FOUNDING, Entry(1, 2, EntryType.NORMAL, b"\xff")]) == {}


def test_a_node_that_joins_starts_with_an_empty_state() -> None:
    start = load_initial_state(open_directory())
    assert (start.applied, start.configuration, start.members) == ((0, 0), Configuration(()), ())


def test_the_configuration_of_the_snapshot_replaces_that_of_the_founders() -> None:
    start = with_snapshot()
    assert start.configuration == LATER
    assert start.applied == (4, 2)
    assert start.state.applied_index == 4
    assert isinstance(start.snapshot, Snapshot)
    assert [member.store_id for member in start.members] == [1, 2, 3]


def test_a_snapshot_with_the_state_of_another_index_is_refused() -> None:
    with pytest.raises(StorageError, match="contains the state after entry 4"):
        with_snapshot(index=5)


def test_a_removed_store_can_start_because_others_may_not_know_it() -> None:
    assert with_snapshot(removed=frozenset({STORE})).state.removed_stores == {STORE}


def test_a_log_without_a_genesis_entry_is_refused() -> None:
    with pytest.raises(IncompatibleVersion):
        load_initial_state(open_directory(Entry(1, 1, EntryType.NORMAL, b"")))
