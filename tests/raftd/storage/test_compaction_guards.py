"""Tests for the guards that keep a compacted log readable: which segments may be deleted, and when startup fails."""

from __future__ import annotations

import copy
import errno
import itertools
import os
import sys
from pathlib import Path

import pytest

from raftd.base.filesystem import RealFileSystem
from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import CorruptStore, StorageFailed, StorageFull
from raftd.storage.identity import Identity
from raftd.storage.replay import Replay
from raftd.storage.segment import RecordKind, WalRecord
from raftd.storage.snapshot_files import SnapshotStore, open_snapshots
from raftd.storage.wal import Wal, open_log
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER, FIRST, SEGMENT_BYTES, STORE, entry, make_log, reopen
from tests.raftd.storage.stores import BODY, VOTERS, Store, new_disk, open_store, reopen_store, write_snapshot
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk

SNAPSHOT = Snapshot(20, 4, Configuration((1,)))


def full_segment(disk: SimulatedDisk) -> Wal:
    """Return a log whose second segment is nearly full and whose first one may be removed."""
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(HardState(2, 7, 1), [entry(2, 2, b"a" * 2400)], sync=True)
    wal.append(HardState(2, 7, 2), [entry(3, 2, b"b" * 2400)], sync=True)
    assert wal.segment_sequence == 2
    return wal


def test_compaction_keeps_the_segment_with_the_hard_state() -> None:
    """Begin two segments, and crash before the first record of each. So only an older segment contains the vote."""
    disk = SimulatedDisk()
    wal = full_segment(disk)
    for size in (2400, 9000):
        # The record does not fit, so the next segment is created. The machine stops before the record is written.
        disk.crash_at = disk.step_count + next_record(disk, wal, size)
        with pytest.raises(SimulatedCrash):
            wal.append(None, [entry(4, 2, b"c" * size)], sync=True)
        disk.power_off(names=lambda count: count)
        wal, _ = reopen(disk)
    assert wal.segment_sequence == 4
    wal.compact(3)
    disk.power_off()
    wal, recovered = reopen(disk)
    assert recovered.hard_state == HardState(2, 7, 2)
    # The first record of a segment repeats the hard state. After that, the older segments may be removed.
    wal.append(None, [entry(4, 2)], sync=True)
    wal.compact(3)
    disk.power_off()
    assert reopen(disk)[1].hard_state == HardState(2, 7, 2)
    assert len([name for name in disk.listdir("/log") if name.endswith(".wal")]) == 1


def test_replaced_segments_are_removed_only_after_the_new_record_is_durable() -> None:
    """Only the second last segment contains the vote. It must stay until ``install`` has written a new hard state."""
    done = False
    for number in itertools.count():
        disk = SimulatedDisk()
        wal = full_segment(disk)
        disk.crash_at = disk.step_count + next_record(disk, wal, 2400)
        with pytest.raises(SimulatedCrash):
            wal.append(None, [entry(4, 2, b"c" * 2400)], sync=True)
        disk.power_off(names=lambda count: count)
        wal, _ = reopen(disk)
        disk.crash_at = disk.step_count + number
        try:
            wal.install(SNAPSHOT, HardState(4, 0, 20), ())
            done = True
        except SimulatedCrash:
            pass  # the crash is expected
        disk.crash_at = None
        disk.power_off(names=lambda count: count)
        assert reopen(disk)[1].hard_state in (HardState(2, 7, 2), HardState(4, 0, 20))
        if done:
            return


def next_record(disk: SimulatedDisk, wal: Wal, size: int) -> int:
    """Return how many steps an append takes before it writes its record, measured on a copy of the disk."""
    trial_disk = copy.deepcopy(disk)
    trial_disk.power_off(names=lambda count: count)
    trial, _ = reopen(trial_disk)
    before = trial_disk.step_count
    trial.append(None, [entry(4, 2, b"c" * size)], sync=True)
    return trial_disk.step_count - before - 2


@pytest.mark.parametrize("index", [19, 20])
def test_no_entry_may_replace_one_that_a_snapshot_covers(index: int) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.install(SNAPSHOT, HardState(4, 0, 20), [entry(21, 4)])
    with pytest.raises(ValueError, match="after entry 20"):
        wal.append(None, [entry(index, 4)], sync=True)
    with pytest.raises(ValueError, match="after entry 30"):
        wal.install(Snapshot(30, 4, Configuration((1,))), None, [entry(index, 4)])
    wal.append(HardState(5, 0, 20), [entry(21, 5)], sync=True)
    disk.power_off()
    wal, recovered = reopen(disk)
    assert recovered.entries == [entry(21, 5)]
    with pytest.raises(ValueError, match="after entry 20"):
        wal.append(None, [entry(index, 4)], sync=True)


def test_a_snapshot_may_not_end_before_the_commit_index() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(HardState(1, 0, 2), [entry(2), entry(3)], sync=True)
    with pytest.raises(ValueError, match="commit is 2"):
        wal.install(Snapshot(1, 1, Configuration((1,))), None, ())
    disk.power_off()
    assert reopen(disk)[1].hard_state == HardState(1, 0, 2)


@pytest.mark.parametrize("received", [False, True])
def test_a_snapshot_that_contradicts_a_committed_entry_is_damage(received: bool) -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(3, 5, 4), entry(2, 2), entry(3, 2), entry(4, 2))
    store.directory.snapshots.publish(write_snapshot(store.directory, 3, 3, received=received))
    disk.power_off()
    for _ in range(2):
        with pytest.raises(CorruptStore):
            open_store(disk)
        disk.power_off()
    _, untouched = open_log(
        disk, "/data/log", cluster_id=CLUSTER, store_id=STORE, segment_bytes=SEGMENT_BYTES
    )
    assert untouched.entries == [BOOTSTRAP, entry(2, 2), entry(3, 2), entry(4, 2)]


def test_a_damaged_snapshot_stops_the_start_before_the_older_one_is_removed() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(2, 0, 1), entry(2, 2), entry(3, 2))
    store.take(2, 2)
    (older,) = disk.listdir("/data/snapshots")
    whole = disk.read(f"/data/snapshots/{older}")
    store.take(3, 2)
    (newer,) = disk.listdir("/data/snapshots")
    disk.power_off()
    disk.put(f"/data/snapshots/{older}", whole)
    disk.flip_bit(f"/data/snapshots/{newer}", 8000)
    with pytest.raises(CorruptStore, match=newer):
        open_store(disk)
    assert disk.listdir("/data/snapshots") == sorted([older, newer])
    disk.power_off()
    disk.flip_bit(f"/data/snapshots/{newer}", 8000)
    assert open_store(disk).snapshots.newest == Snapshot(3, 2, VOTERS, 10240)
    assert disk.listdir("/data/snapshots") == [newer]


def test_only_a_finished_snapshot_can_be_published() -> None:
    store = Store(new_disk())
    writer = store.directory.snapshots.begin(1, 1, VOTERS, received=False)
    writer.write(b"half")
    with pytest.raises(RuntimeError, match="not finished"):
        store.directory.snapshots.publish(writer)
    writer.finish()
    writer.abort()
    with pytest.raises(RuntimeError, match="not finished"):
        store.directory.snapshots.publish(writer)
    assert store.directory.snapshots.newest is None
    assert reopen_store(store.disk).snapshots.newest is None


def test_a_full_disk_is_not_fatal_until_a_received_snapshot_is_renamed() -> None:
    disk = new_disk()
    store = Store(disk)
    writer = write_snapshot(store.directory, 20, 4, received=True)
    disk.fail_at = {disk.step_count: errno.ENOSPC}
    with pytest.raises(StorageFull, match="no space for the snapshot of entry 20"):
        writer.publish()
    assert store.directory.snapshots.newest is None
    assert writer.publish().index == 20
    assert reopen_store(disk).snapshots.newest == writer.snapshot

    later = write_snapshot(store.directory, 30, 4, received=True)
    disk.fail_at = {disk.step_count + 1: errno.ENOSPC}
    with pytest.raises(StorageFailed):
        later.publish()


@pytest.mark.parametrize("what", ["create", "write", "sync", "rename"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_is_not_fatal_while_a_segment_is_prepared(what: str, code: int) -> None:
    disk = SimulatedDisk()
    wal = full_segment(disk)
    more = entry(4, 2, b"c" * 2400)
    steps = [step for step, _ in rollover_steps(more)]
    made = [number for number, step in enumerate(steps[: steps.index("rename") + 1]) if step == what]
    assert made
    for number in made:
        disk = SimulatedDisk()
        wal = full_segment(disk)
        disk.fail_at = {disk.step_count + number: code}
        with pytest.raises(StorageFull):
            wal.append(None, [more], sync=True)
        assert "next.tmp" not in disk.listdir("/log")
        wal.append(None, [more], sync=True)
        disk.power_off()
        assert reopen(disk)[1].entries[-1] == more


def test_a_full_disk_is_fatal_after_a_segment_was_renamed() -> None:
    more = entry(4, 2, b"c" * 2400)
    disk = SimulatedDisk()
    wal = full_segment(disk)
    number = [step for step, _ in rollover_steps(more)].index("fsync_dir")
    disk.fail_at = {disk.step_count + number: errno.ENOSPC}
    with pytest.raises(StorageFailed):
        wal.append(None, [more], sync=True)


def rollover_steps(more: Entry) -> list[tuple[str, str]]:
    """Return the disk operations of an append that rolls over to a new segment."""
    disk = SimulatedDisk()
    wal = full_segment(disk)
    before = len(disk.trace)
    wal.append(None, [more], sync=True)
    return disk.trace[before:]


def test_a_snapshot_of_another_cluster_or_with_another_name_is_damage() -> None:
    disk = new_disk()
    store = Store(disk)
    store.take(1, 1)
    (name,) = disk.listdir("/data/snapshots")
    path = f"/data/snapshots/{name}"
    with pytest.raises(CorruptStore, match="of cluster"):
        open_snapshots(disk, "/data/snapshots", CLUSTER + 1)
    whole = disk.read(path)
    other = SnapshotStore(disk, "/data/snapshots", CLUSTER).path_for(Snapshot(7, 1, VOTERS))
    disk.kill_process()
    disk.put(other, whole)
    with pytest.raises(CorruptStore, match="wrong file name") as raised:
        open_store(disk)
    assert raised.value.file == other


def test_a_start_without_room_to_install_a_snapshot_can_be_repeated() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(3, 5, 1), entry(2, 2))
    store.directory.snapshots.publish(write_snapshot(store.directory, 9, 3, received=True))
    disk.power_off()
    disk.free_bytes = 1000
    with pytest.raises(StorageFailed, match="No space left") as raised:
        open_store(disk)
    assert "restart the node" in raised.value.hint
    disk.free_bytes = None
    assert open_store(disk).recovered.base_index == 9


def test_a_snapshot_can_replace_a_log_that_fills_the_disk() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 10):
        store.append(HardState(2, 7, 1), entry(index, 2, b"d" * 1500))
    disk.free_bytes = 11_000  # this is enough for the snapshot's file
    snapshot = write_snapshot(store.directory, 20, 4, received=True).publish()
    # This entry does not fit into the preallocated segment.
    store.directory.log.install(snapshot, HardState(4, 0, 20), [entry(21, 4, b"e" * 5000)])
    assert len(log_files(disk)) == 1
    assert reopen_store(disk).recovered.entries == [entry(21, 4, b"e" * 5000)]


def test_a_start_compacts_the_log_that_fills_its_disk_and_keeps_the_tail() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 20):
        store.append(HardState(2, 7, index), entry(index, 2, b"d" * 1500))
    store.directory.snapshots.publish(write_snapshot(store.directory, 18, 2))
    before = len(log_files(disk))
    store.directory.log.close()
    disk.power_off()
    disk.free_bytes = 0
    with pytest.raises(StorageFailed, match="No space left"):
        open_store(disk)
    disk.kill_process()
    directory = open_store(disk, snapshot_catchup_entries=4)
    assert len(log_files(disk)) < before - 3
    directory.log.append(None, [entry(20, 2, b"d" * 3000)], sync=True)
    found = reopen_store(disk).recovered
    assert 10 < found.base_index <= 14
    assert (found.last_index, found.hard_state) == (20, HardState(2, 7, 19))


def test_the_next_compaction_removes_segments_that_had_to_stay() -> None:
    """A crash leaves a new segment without any record, and so without the hard state.

    Compaction must keep the previous segment, which has the hard state. When the new segment has a record, the next
    compaction removes the previous one.
    """
    disk = SimulatedDisk()
    wal = full_segment(disk)
    disk.crash_at = disk.step_count + next_record(disk, wal, 2400)
    with pytest.raises(SimulatedCrash):
        wal.append(None, [entry(4, 2, b"c" * 2400)], sync=True)
    disk.power_off(names=lambda count: count)
    wal, _ = reopen(disk)
    wal.compact(3)
    wal.append(None, [entry(4, 2)], sync=True)
    assert len(disk.listdir("/log")) == 3
    wal.compact(0)
    assert len(disk.listdir("/log")) == 1


def test_checking_for_room_uses_no_room() -> None:
    disk = SimulatedDisk()
    wal = full_segment(disk)
    disk.free_bytes = SEGMENT_BYTES - 1
    before = disk.step_count
    for _ in range(3):
        with pytest.raises(StorageFull):
            wal.preallocate()
        with pytest.raises(StorageFull):
            wal.append(None, [entry(4, 2, b"c" * 2400)], sync=True)
    assert disk.step_count == before, "checking for free space must not write anything"
    disk.free_bytes += 1
    wal.preallocate()
    assert disk.read("/log/next.tmp") == bytes(SEGMENT_BYTES)


def test_a_file_system_that_does_not_know_its_size_may_have_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs = RealFileSystem()
    assert 0 < fs.available_bytes(str(tmp_path)) < sys.maxsize
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 10))
    assert fs.available_bytes(str(tmp_path)) == sys.maxsize


def test_a_refused_start_closes_all_files(tmp_path: Path) -> None:
    path = str(tmp_path / "n1")
    init_directory(path, Identity(CLUSTER, STORE, "n1"), FIRST, [BOOTSTRAP], segment_bytes=SEGMENT_BYTES)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    directory.snapshots.publish(write_snapshot(directory, 9, 2))
    directory.log.close()
    directory.close()
    before = len(os.listdir("/dev/fd"))
    with pytest.raises(CorruptStore):
        DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert len(os.listdir("/dev/fd")) == before


def test_a_compacted_store_on_a_real_file_system(tmp_path: Path) -> None:
    path = str(tmp_path / "n1")
    init_directory(path, Identity(CLUSTER, STORE, "n1"), FIRST, [BOOTSTRAP], segment_bytes=SEGMENT_BYTES)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    for index in range(2, 30):
        directory.log.append(HardState(2, 7, index), [entry(index, 2, b"d" * 700)], sync=True)
    before = len(os.listdir(f"{path}/log"))
    snapshot = directory.snapshots.publish(write_snapshot(directory, 25, 2))
    directory.log.compact(20)
    assert len(os.listdir(f"{path}/log")) < before - 3
    reader = directory.snapshots.open(snapshot)
    assert directory.snapshots.publish(write_snapshot(directory, 26, 2)).index == 26
    assert b"".join(iter(lambda: reader.read(1000), b"")) == BODY
    reader.close()
    directory.log.close()
    directory.close()
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert 10 < directory.recovered.base_index <= 20
    assert directory.recovered.last_index == 29
    assert directory.recovered.hard_state == HardState(2, 7, 29)
    writer = write_snapshot(directory, 40, 3, received=True)
    directory.log.install(writer.publish(), HardState(3, 0, 40), [entry(41, 3)])
    assert len([name for name in os.listdir(f"{path}/log") if name.endswith(".wal")]) == 1
    directory.log.close()
    directory.close()
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert directory.recovered.entries == [entry(41, 3)]
    assert directory.snapshots.newest == Snapshot(40, 3, VOTERS, len(BODY))
    assert os.listdir(f"{path}/snapshots") == [f"{40:016x}-{3:016x}.snapshot"]
    directory.log.close()
    directory.close()


def log_files(disk: SimulatedDisk) -> list[str]:
    return [name for name in disk.listdir("/data/log") if name.endswith(".wal")]


def test_a_start_removes_segments_that_a_snapshot_replaced() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 8):
        store.append(HardState(2, 0, 1), entry(index, 2, b"d" * 1500))
    assert len(log_files(disk)) > 2
    disk.fail_on = lambda what, _: errno.EIO if what == "unlink" else 0
    snapshot = write_snapshot(store.directory, 20, 3, received=True).publish()
    with pytest.raises(StorageFailed):
        store.directory.log.install(snapshot, HardState(3, 0, 20), ())
    assert len(log_files(disk)) > 2
    disk.power_off()
    directory = open_store(disk)
    assert len(log_files(disk)) == 1
    assert (directory.recovered.base_index, directory.recovered.last_index) == (20, 20)


def test_a_disk_error_while_a_segment_is_prepared_is_fatal() -> None:
    disk = SimulatedDisk()
    wal = full_segment(disk)
    disk.fail_on = lambda what, _: errno.EIO if what == "create" else 0
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(4, 2, b"c" * 2400)], sync=True)


def test_the_term_of_the_base_survives_the_removal_of_its_segment() -> None:
    disk = new_disk()
    store = Store(disk)
    store.receive(20, 4, HardState(4, 0, 20))
    store.append(None, entry(21, 4, b"d" * 3600))
    assert len(log_files(disk)) == 2
    store.directory.log.compact(20)
    assert len(log_files(disk)) == 1
    found = reopen_store(disk).recovered
    assert (found.base_index, found.base_term, found.last_index) == (20, 4, 21)


def test_a_snapshot_found_at_startup_has_a_durable_name_before_the_log_relies_on_it() -> None:
    disk = new_disk()
    store = Store(disk)
    writer = write_snapshot(store.directory, 20, 4, received=True)
    disk.crash_at = disk.step_count + 1
    with pytest.raises(SimulatedCrash, match="fsync_dir"):
        writer.publish()
    disk.kill_process()
    assert open_store(disk).recovered.base_index == 20
    assert reopen_store(disk).recovered.base_index == 20


def test_a_snapshot_that_ends_before_the_log_begins_is_damage() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(2, 0, 1), entry(2, 2), entry(3, 2))
    store.take(2, 2)
    (older,) = disk.listdir("/data/snapshots")
    whole = disk.read(f"/data/snapshots/{older}")
    store.receive(20, 4, HardState(4, 0, 20))
    (newer,) = disk.listdir("/data/snapshots")
    disk.power_off()
    disk.put(f"/data/snapshots/{older}", whole)
    disk.remove(f"/data/snapshots/{newer}")
    with pytest.raises(CorruptStore, match="after entry 20"):
        open_store(disk)


def test_installing_a_snapshot_of_a_later_term_at_startup_clears_the_vote() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(3, 5, 1), entry(2, 2))
    store.directory.snapshots.publish(write_snapshot(store.directory, 9, 4, received=True))
    assert reopen_store(disk).recovered.hard_state == HardState(4, 0, 9)


def record(hard_state: HardState | None, *entries: Entry) -> WalRecord:
    return WalRecord(RecordKind.ITEMS, hard_state, list(entries), None, 0, 0)


def test_entries_that_replace_removed_ones_must_reach_the_base() -> None:
    replay = Replay(base=(9, 2))
    replay.apply(record(HardState(3, 0, 6), entry(7, 3), entry(8, 3)))
    assert replay.next_index() == 9
    with pytest.raises(ValueError, match="the log ends at 8, but entries up to 9 were compacted"):
        replay.finish()
    replay.apply(record(None, entry(9, 3), entry(10, 3)))
    replay.finish()
    assert (replay.base, replay.entries) == ((9, 3), [entry(10, 3)])
    replay.apply(record(None, entry(8, 3)))
    assert replay.entries == []
