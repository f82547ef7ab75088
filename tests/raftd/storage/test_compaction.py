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
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER, entry
from tests.raftd.storage.stores import BODY, VOTERS, Store, new_disk, open_store, reopen_store, write_snapshot
from tests.support import EFFORT
from tests.verification.sim.disk import Choose, SimulatedCrash, SimulatedDisk


def workload(store: Store) -> None:
    """Vote, append, truncate, change segments, compact, install a snapshot, and compact again."""
    store.append(HardState(2, 7, 1))
    store.append(None, *(entry(index, 2, b"a" * 900) for index in range(2, 6)))
    store.append(HardState(2, 7, 3), entry(6, 2, b"b" * 900), entry(7, 2, b"c" * 1500))
    store.append(HardState(3, 0, 3), entry(5, 3, b"d" * 900), entry(6, 3), entry(7, 3, b"e" * 1800))
    store.append(HardState(3, 0, 7), entry(8, 3, b"f" * 1500))
    store.take(7, 3)
    store.append(None, entry(9, 3, b"g" * 3000))
    store.take(8, 3)
    store.append(None, *(entry(index, 3, b"h" * 1200) for index in range(10, 14)))
    store.receive(20, 4, HardState(4, 9, 20), entry(21, 4, b"i" * 600))
    store.append(HardState(4, 9, 21), entry(22, 4, b"j" * 2500))
    store.append(None, entry(23, 4, b"k" * 2500))
    store.take(21, 4)
    store.append(HardState(5, 0, 23))


def full_workload(store: Store) -> None:
    """Fill several segments with uncommitted entries, replace them by a shorter tail, and install a snapshot."""
    store.append(HardState(2, 7, 1), entry(2, 2), entry(3, 2))
    store.append(None, *(entry(index, 2, b"a" * 900) for index in range(4, 7)))
    store.append(None, *(entry(index, 2, b"b" * 900) for index in range(7, 10)))
    store.append(None, *(entry(index, 2, b"c" * 900) for index in range(10, 13)))
    store.append(HardState(3, 0, 3), entry(8, 3, b"d" * 3000))
    store.append(None, entry(9, 3, b"e" * 3000))
    # The entry after this snapshot is larger than the preallocated segment.
    store.receive(20, 4, HardState(4, 9, 20), entry(21, 4, b"f" * 5000), full=True)
    store.append(HardState(5, 0, 21))


Workload = Callable[[Store], None]


def run_until_crash(step: int | None, work: Workload) -> tuple[SimulatedDisk, Store | None, int]:
    disk = new_disk()
    first = disk.step_count
    disk.crash_at = step
    store: Store | None = None
    try:
        store = Store(disk)
        work(store)
    except SimulatedCrash:
        assert step is not None
    return disk, store, first


@pytest.mark.ci
@pytest.mark.parametrize("work", [workload, full_workload])
def test_a_crash_at_any_step_keeps_everything_acknowledged(work: Workload) -> None:
    finished, _, first = run_until_crash(None, work)
    purged = 0
    for step in range(first, finished.step_count + 1):
        pending = run_until_crash(step, work)[0].pending_sectors()
        tries: list[tuple[Choose, Callable[[int], int]]] = [
            (choose, names)
            for choose in list(surviving_sectors(pending, step))[: 4 * EFFORT]
            for names in (lambda _: 0, lambda count: count // 2, lambda count: count)
        ]
        for choose, names in tries if EFFORT > 1 else tries[step % 2 :: 2]:
            disk, store, _ = run_until_crash(step, work)
            if store is None:
                continue
            trace = disk.trace[-3:]
            disk.power_off(choose, names)
            directory = open_despite_full_disk(disk)
            assert store.matching_model(directory), (step, trace, directory.recovered)
            purged += directory.recovered.base_index > 0
            assert_usable(disk, directory)
    assert purged > 100, "too few crashes happened after a compaction"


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
    found = directory.recovered
    more = entry(found.last_index + 1, 9, b"more")
    hard_state = HardState(9, 1, found.hard_state.commit)
    directory.log.append(hard_state, (more,), sync=True)
    disk.power_off()
    again = open_store(disk).recovered
    assert again.hard_state == hard_state
    assert again.entries == [*found.entries, more]
    assert (again.base_index, again.base_term) == (found.base_index, found.base_term)


def test_a_snapshot_keeps_its_content_and_configuration() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(2, 0, 1), entry(2, 2), entry(3, 2))
    store.take(3, 2)
    disk.power_off()
    snapshots = open_store(disk).snapshots
    assert snapshots.newest == Snapshot(3, 2, VOTERS, len(BODY))
    reader = snapshots.open(snapshots.newest)
    assert b"".join(iter(lambda: reader.read(700), b"")) == BODY
    assert reader.snapshot.configuration == VOTERS
    assert not reader.received


def test_an_open_snapshot_stays_readable_after_its_removal() -> None:
    store = Store(new_disk())
    store.append(HardState(2, 0, 1), entry(2, 2), entry(3, 2))
    store.take(2, 2)
    old = store.directory.snapshots.newest
    assert old is not None
    reader = store.directory.snapshots.open(old)
    store.take(3, 2)
    assert b"".join(iter(lambda: reader.read(4000), b"")) == BODY
    with pytest.raises(SnapshotGone):
        store.directory.snapshots.open(old)


def test_an_older_snapshot_cannot_replace_a_newer_one() -> None:
    store = Store(new_disk())
    store.append(HardState(2, 0, 1), entry(2, 2), entry(3, 2))
    late = write_snapshot(store.directory, 2, 2)
    store.take(3, 2)
    with pytest.raises(ValueError, match="older than snapshot 3"):
        store.directory.snapshots.publish(late)
    late.abort()
    late.abort()
    assert not [name for name in store.disk.listdir("/data/snapshots") if name.endswith(".tmp")]


def test_the_next_start_removes_an_unfinished_snapshot() -> None:
    disk = new_disk()
    store = Store(disk)
    store.directory.snapshots.begin(1, 1, VOTERS, received=True).write(b"half")
    disk.kill_process()
    assert open_store(disk).snapshots.newest is None
    assert disk.listdir("/data/snapshots") == []


def finished() -> SimulatedDisk:
    disk = new_disk()
    workload(Store(disk))
    disk.fsync_dir("/data/snapshots")
    disk.power_off()
    return disk


def snapshot_path(disk: SimulatedDisk) -> str:
    (name,) = disk.listdir("/data/snapshots")
    return f"/data/snapshots/{name}"


def test_every_flipped_bit_of_a_snapshot_is_damage() -> None:
    disk = finished()
    path = snapshot_path(disk)
    for bit in range(0, len(disk.read(path)) * 8, 101):
        disk.flip_bit(path, bit)
        with pytest.raises(CorruptStore) as raised:
            open_store(disk)
        assert raised.value.file == path
        disk.kill_process()
        disk.flip_bit(path, bit)
    assert open_store(disk).recovered.last_index == 23


def cuts(length: int) -> Iterator[int]:
    yield from range(90)
    yield from range(90, length, 977)
    yield length - 1


def test_a_snapshot_that_is_too_short_or_too_long_is_damage() -> None:
    disk = finished()
    path = snapshot_path(disk)
    whole = disk.read(path)
    for wrong in (*(whole[:length] for length in cuts(len(whole))), whole + b"\0"):
        disk.put(path, wrong)
        with pytest.raises(CorruptStore):
            open_store(disk)
        disk.kill_process()


def test_missing_entries_that_no_snapshot_covers_are_damage() -> None:
    disk = finished()
    disk.remove(snapshot_path(disk))
    with pytest.raises(CorruptStore, match="no snapshot covers that entry"):
        open_store(disk)


def test_a_log_that_ends_before_its_own_snapshot_is_damage() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(2, 0, 1), entry(2, 2))
    writer = write_snapshot(store.directory, 9, 2)
    store.directory.snapshots.publish(writer)
    disk.power_off()
    with pytest.raises(CorruptStore, match="which ends at 2"):
        open_store(disk)


def test_a_received_snapshot_replaces_a_different_log() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(3, 5, 1), entry(2, 2), entry(3, 2), entry(4, 2))
    store.directory.snapshots.publish(write_snapshot(store.directory, 3, 3, received=True))
    disk.power_off()
    directory = open_store(disk)
    assert (directory.recovered.base_index, directory.recovered.base_term) == (3, 3)
    assert directory.recovered.entries == []
    assert directory.recovered.hard_state == HardState(3, 5, 3)
    assert reopen_store(disk).recovered == replace(directory.recovered, torn_tail=None)


def test_a_store_that_will_join_starts_with_an_empty_log() -> None:
    disk = SimulatedDisk()
    init_directory("/data", Identity(CLUSTER, 6, "n6"), HardState(0, 0, 0), (), fs=disk)
    directory = open_store(disk)
    assert directory.recovered.entries == []
    assert directory.recovered.last_index == 0
    directory.log.append(HardState(2, 0, 0), (BOOTSTRAP, entry(2, 2)), sync=True)
    assert reopen_store(disk).recovered.last_index == 2


def test_the_current_segment_is_never_removed() -> None:
    store = Store(new_disk())
    store.append(HardState(2, 0, 1), *(entry(index, 2) for index in range(2, 9)))
    store.take(8, 2)
    assert len([name for name in store.disk.listdir("/data/log") if name.endswith(".wal")]) == 1
    assert reopen_store(store.disk).recovered.base_index == 0


def test_after_a_full_disk_the_same_call_can_be_repeated() -> None:
    store = Store(new_disk())
    store.append(HardState(2, 0, 1), entry(2, 2, b"x" * 1200))
    # A log that was just opened has no preallocated segment. So the next large entry needs free space on the disk.
    store.directory = reopen_store(store.disk)
    store.disk.free_bytes = 100
    large = entry(3, 2, b"y" * 3000)
    for _ in range(2):
        with pytest.raises(StorageFull):
            store.directory.log.append(None, (large,), sync=True)
        with pytest.raises(StorageFull):
            store.directory.log.preallocate()
        assert "next.tmp" not in store.disk.listdir("/data/log")
    store.next = store.acknowledged.after(HardState(3, 0, 1), ())
    store.directory.log.append(HardState(3, 0, 1), (), sync=True)
    store._done()
    store.disk.free_bytes = None
    store.directory.log.preallocate()
    store.append(None, large)
    assert store.acknowledged.matches(reopen_store(store.disk))


def test_a_snapshot_without_room_does_not_affect_the_log() -> None:
    store = Store(new_disk())
    store.disk.free_bytes = 500
    writer = store.directory.snapshots.begin(1, 1, VOTERS, received=False)
    with pytest.raises(StorageFull, match="no space for the snapshot of entry 1 in /data/snapshots"):
        writer.write(BODY)
    writer.abort()
    store.disk.fail_on = lambda what, _: errno.EIO if what == "write" else 0
    with pytest.raises(StorageFailed, match="Input/output"):
        store.directory.snapshots.begin(1, 1, VOTERS, received=False)
    store.disk.fail_on = None
    assert store.disk.listdir("/data/snapshots") == []
    store.directory.log.append(HardState(2, 0, 1), (), sync=True)


def test_the_in_memory_log_can_be_compacted_and_replaced() -> None:
    log = LogStore([entry(index, index) for index in range(1, 8)])
    log.compact(5)
    assert (log.first_index, log.last_index, log.term(5), log.term(6)) == (6, 7, 5, 6)
    with pytest.raises(IndexError):
        log.compact(5)
    log.restore(20, 9)
    assert (log.first_index, log.last_index, log.term(20)) == (21, 20, 9)
    log.append([entry(21, 9)])
    assert log.entry(21) == entry(21, 9)
