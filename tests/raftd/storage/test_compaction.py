"""Tests for log compaction and snapshot installation, with a crash between any two steps."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

import pytest

from raftd.raft.types import HardState, Snapshot
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import CorruptStore, SnapshotGone, StorageFailed, StorageFull
from raftd.storage.identity import Identity
from raftd.storage.writer_thread import LogStore
from tests.raftd.storage.crashes import surviving_sectors
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER_ID, entry
from tests.raftd.storage.stores import BODY, VOTERS, Store, new_disk, open_store, reopen_store, write_snapshot
from tests.support import EFFORT
from tests.verification.sim.disk import Choose, SimulatedCrash, SimulatedDisk


def compaction_workload(store: Store) -> None:
    """Vote, append, truncate, change segments, compact, install a snapshot, and compact again."""
    store.append(HardState(term=2, vote=7, commit=1))
    store.append(None, *(entry(index, term=2, data=b"a" * 900) for index in range(2, 6)))
    store.append(
        HardState(term=2, vote=7, commit=3),
        entry(6, term=2, data=b"b" * 900),
        entry(7, term=2, data=b"c" * 1500),
    )
    store.append(
        HardState(term=3, vote=0, commit=3),
        entry(5, term=3, data=b"d" * 900),
        entry(6, term=3),
        entry(7, term=3, data=b"e" * 1800),
    )
    store.append(HardState(term=3, vote=0, commit=7), entry(8, term=3, data=b"f" * 1500))
    store.take_snapshot(index=7, term=3)
    store.append(None, entry(9, term=3, data=b"g" * 3000))
    store.take_snapshot(index=8, term=3)
    store.append(None, *(entry(index, term=3, data=b"h" * 1200) for index in range(10, 14)))
    store.receive_snapshot(20, 4, HardState(term=4, vote=9, commit=20), entry(21, term=4, data=b"i" * 600))
    store.append(HardState(term=4, vote=9, commit=21), entry(22, term=4, data=b"j" * 2500))
    store.append(None, entry(23, term=4, data=b"k" * 2500))
    store.take_snapshot(index=21, term=4)
    store.append(HardState(term=5, vote=0, commit=23))


def full_disk_workload(store: Store) -> None:
    """Fill several segments with uncommitted entries, replace them by a shorter tail, and install a snapshot."""
    store.append(HardState(term=2, vote=7, commit=1), entry(2, term=2), entry(3, term=2))
    store.append(None, *(entry(index, term=2, data=b"a" * 900) for index in range(4, 7)))
    store.append(None, *(entry(index, term=2, data=b"b" * 900) for index in range(7, 10)))
    store.append(None, *(entry(index, term=2, data=b"c" * 900) for index in range(10, 13)))
    store.append(HardState(term=3, vote=0, commit=3), entry(8, term=3, data=b"d" * 3000))
    store.append(None, entry(9, term=3, data=b"e" * 3000))
    # The entry after this snapshot is larger than the preallocated segment.
    store.receive_snapshot(
        20, 4, HardState(term=4, vote=9, commit=20), entry(21, term=4, data=b"f" * 5000), full=True
    )
    store.append(HardState(term=5, vote=0, commit=21))


Workload = Callable[[Store], None]


def run_until_crash(step: int | None, workload: Workload) -> tuple[SimulatedDisk, Store | None, int]:
    """Return the disk, the store if it was opened, and the number of the workload's first disk operation."""
    disk = new_disk()
    first_step = disk.step_count
    disk.crash_at = step
    store: Store | None = None
    try:
        store = Store(disk)
        workload(store)
    except SimulatedCrash:
        assert step is not None
    return disk, store, first_step


@pytest.mark.ci
@pytest.mark.parametrize("workload", [compaction_workload, full_disk_workload])
def test_crash_at_any_step_preserves_acknowledged_data(workload: Workload) -> None:
    final_disk, _, first_step = run_until_crash(None, workload)
    compacted_count = 0
    for step in range(first_step, final_disk.step_count + 1):
        crashed_disk, _, _ = run_until_crash(step, workload)
        pending = crashed_disk.pending_sectors()
        # Combine the surviving sectors with none, half or all of the unsynced directory changes.
        outcomes: list[tuple[Choose, Callable[[int], int]]] = [
            (keep_sector, keep_names)
            for keep_sector in list(surviving_sectors(pending, step))[: 4 * EFFORT]
            for keep_names in (lambda _: 0, lambda count: count // 2, lambda count: count)
        ]
        if EFFORT == 1:
            outcomes = outcomes[step % 2 :: 2]  # only nightly runs try every outcome

        for keep_sector, keep_names in outcomes:
            disk, store, _ = run_until_crash(step, workload)
            if store is None:
                continue
            trace = disk.trace[-3:]
            disk.power_off(keep_sector, keep_names)
            directory = open_despite_full_disk(disk)
            assert store.matching_model(directory), (step, trace, directory.recovered)
            if directory.recovered.base_index > 0:
                compacted_count += 1
            assert_usable(disk, directory)
    assert compacted_count > 100, "too few crashes happened after a compaction"


def open_despite_full_disk(disk: SimulatedDisk) -> DataDirectory:
    """Open the store, allowing startup to fail only because the disk is full."""
    if disk.free_bytes is not None:
        with suppress(StorageFailed):
            open_store(disk).log.close()
        disk.kill_process()
        disk.free_bytes = None
    return open_store(disk)


def assert_usable(disk: SimulatedDisk, directory: DataDirectory) -> None:
    """Assert that the store can be appended to and reopened."""
    recovered = directory.recovered
    new_entry = entry(recovered.last_index + 1, term=9, data=b"more")
    hard_state = HardState(term=9, vote=1, commit=recovered.hard_state.commit)
    directory.log.append(hard_state, (new_entry,), sync=True)
    disk.power_off()
    reopened = open_store(disk).recovered
    assert reopened.hard_state == hard_state
    assert reopened.entries == [*recovered.entries, new_entry]
    assert reopened.base_index == recovered.base_index
    assert reopened.base_term == recovered.base_term


def test_snapshot_round_trips_content_and_configuration() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2), entry(3, term=2))
    store.take_snapshot(index=3, term=2)
    disk.power_off()

    snapshots = open_store(disk).snapshots
    assert snapshots.newest == Snapshot(index=3, term=2, configuration=VOTERS, size_bytes=len(BODY))
    reader = snapshots.open(snapshots.newest)
    assert b"".join(iter(lambda: reader.read(700), b"")) == BODY
    assert reader.snapshot.configuration == VOTERS
    assert not reader.received


def test_open_snapshot_stays_readable_after_removal() -> None:
    store = Store(new_disk())
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2), entry(3, term=2))
    store.take_snapshot(index=2, term=2)
    old = store.directory.snapshots.newest
    assert old is not None
    reader = store.directory.snapshots.open(old)

    store.take_snapshot(index=3, term=2)
    assert b"".join(iter(lambda: reader.read(4000), b"")) == BODY
    with pytest.raises(SnapshotGone):
        store.directory.snapshots.open(old)


def test_older_snapshot_cannot_replace_newer() -> None:
    store = Store(new_disk())
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2), entry(3, term=2))
    stale_writer = write_snapshot(store.directory, index=2, term=2)
    store.take_snapshot(index=3, term=2)

    with pytest.raises(ValueError, match="older than snapshot 3"):
        store.directory.snapshots.publish(stale_writer)

    stale_writer.abort()
    stale_writer.abort()  # idempotent
    assert not [name for name in store.disk.listdir("/data/snapshots") if name.endswith(".tmp")]


def test_startup_removes_unfinished_snapshot() -> None:
    disk = new_disk()
    store = Store(disk)
    store.directory.snapshots.begin(index=1, term=1, configuration=VOTERS, received=True).write(b"half")
    disk.kill_process()
    assert open_store(disk).snapshots.newest is None
    assert disk.listdir("/data/snapshots") == []


def make_compacted_disk() -> SimulatedDisk:
    disk = new_disk()
    compaction_workload(Store(disk))
    disk.fsync_dir("/data/snapshots")
    disk.power_off()
    return disk


def snapshot_path(disk: SimulatedDisk) -> str:
    (name,) = disk.listdir("/data/snapshots")
    return f"/data/snapshots/{name}"


def test_bit_flip_in_snapshot_is_detected() -> None:
    disk = make_compacted_disk()
    path = snapshot_path(disk)
    for bit in range(0, len(disk.read(path)) * 8, 101):  # an odd step reaches every bit position
        disk.flip_bit(path, bit)
        with pytest.raises(CorruptStore) as exc_info:
            open_store(disk)
        assert exc_info.value.file == path
        disk.kill_process()
        disk.flip_bit(path, bit)
    assert open_store(disk).recovered.last_index == 23  # the workload's last entry


def truncated_lengths(length: int) -> Iterator[int]:
    yield from range(90)
    yield from range(90, length, 977)
    yield length - 1


def test_truncated_or_padded_snapshot_is_corrupt() -> None:
    disk = make_compacted_disk()
    path = snapshot_path(disk)
    original = disk.read(path)
    for resized in (*(original[:length] for length in truncated_lengths(len(original))), original + b"\0"):
        disk.put(path, resized)
        with pytest.raises(CorruptStore):
            open_store(disk)
        disk.kill_process()


def test_compacted_log_without_snapshot_is_corrupt() -> None:
    disk = make_compacted_disk()
    disk.remove(snapshot_path(disk))
    with pytest.raises(CorruptStore, match="no snapshot covers that entry"):
        open_store(disk)


def test_log_ending_before_local_snapshot_is_corrupt() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2))
    writer = write_snapshot(store.directory, index=9, term=2)
    store.directory.snapshots.publish(writer)
    disk.power_off()
    with pytest.raises(CorruptStore, match="which ends at 2"):
        open_store(disk)


def test_received_snapshot_replaces_conflicting_log() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=1), entry(2, term=2), entry(3, term=2), entry(4, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=3, term=3, received=True))
    disk.power_off()

    directory = open_store(disk)
    assert directory.recovered.base_index == 3
    assert directory.recovered.base_term == 3
    assert directory.recovered.entries == []
    assert directory.recovered.hard_state == HardState(term=3, vote=5, commit=3)
    assert reopen_store(disk).recovered == replace(directory.recovered, torn_tail=None)


def test_joining_store_starts_with_empty_log() -> None:
    disk = SimulatedDisk()
    init_directory(
        "/data", Identity(CLUSTER_ID, store_id=6, name="n6"), HardState(term=0, vote=0, commit=0), (), fs=disk
    )
    directory = open_store(disk)
    assert directory.recovered.entries == []
    assert directory.recovered.last_index == 0
    directory.log.append(HardState(term=2, vote=0, commit=0), (BOOTSTRAP, entry(2, term=2)), sync=True)
    assert reopen_store(disk).recovered.last_index == 2


def test_current_segment_is_never_removed() -> None:
    store = Store(new_disk())
    store.append(HardState(term=2, vote=0, commit=1), *(entry(index, term=2) for index in range(2, 9)))
    store.take_snapshot(index=8, term=2)
    assert len([name for name in store.disk.listdir("/data/log") if name.endswith(".wal")]) == 1
    assert reopen_store(store.disk).recovered.base_index == 0


def test_append_can_be_retried_after_full_disk() -> None:
    store = Store(new_disk())
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2, data=b"x" * 1200))

    # A freshly opened log has no preallocated segment, so the next large entry needs free space.
    store.directory = reopen_store(store.disk)
    store.disk.free_bytes = 100
    large = entry(3, term=2, data=b"y" * 3000)
    for _ in range(2):
        with pytest.raises(StorageFull):
            store.directory.log.append(None, (large,), sync=True)
        with pytest.raises(StorageFull):
            store.directory.log.preallocate()
        assert "next.tmp" not in store.disk.listdir("/data/log")

    # A small record still fits into the current segment.
    store.next = store.acknowledged.after(HardState(term=3, vote=0, commit=1), ())
    store.directory.log.append(HardState(term=3, vote=0, commit=1), (), sync=True)
    store._acknowledge()

    store.disk.free_bytes = None
    store.directory.log.preallocate()
    store.append(None, large)
    assert store.acknowledged.matches(reopen_store(store.disk))


def test_failed_snapshot_write_does_not_affect_log() -> None:
    store = Store(new_disk())
    store.disk.free_bytes = 500
    writer = store.directory.snapshots.begin(index=1, term=1, configuration=VOTERS, received=False)
    with pytest.raises(StorageFull, match="no space for the snapshot of entry 1 in /data/snapshots"):
        writer.write(BODY)
    writer.abort()

    store.disk.fail_on = lambda operation, _: errno.EIO if operation == "write" else 0
    with pytest.raises(StorageFailed, match="Input/output"):
        store.directory.snapshots.begin(index=1, term=1, configuration=VOTERS, received=False)

    store.disk.fail_on = None
    assert store.disk.listdir("/data/snapshots") == []
    store.directory.log.append(HardState(term=2, vote=0, commit=1), (), sync=True)


def test_log_store_compaction_keeps_term_of_last_removed_entry() -> None:
    log = LogStore([entry(index, term=index) for index in range(1, 8)])
    log.compact(5)
    assert log.first_index == 6
    assert log.last_index == 7
    assert log.term(5) == 5
    assert log.term(6) == 6
    with pytest.raises(IndexError):
        log.compact(5)


def test_log_store_continues_after_restored_snapshot() -> None:
    log = LogStore([entry(index, term=index) for index in range(1, 8)])
    log.compact(5)

    log.restore(index=20, term=9)
    assert log.first_index == 21
    assert log.last_index == 20
    assert log.term(20) == 9

    log.append([entry(21, term=9)])
    assert log.entry(21) == entry(21, term=9)
