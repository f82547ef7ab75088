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
from raftd.storage.replay import RecoveredLog, Replay
from raftd.storage.segment import RecordKind, WalRecord
from raftd.storage.snapshot_files import SnapshotStore, open_snapshots
from raftd.storage.wal import Wal, open_log
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    BOOTSTRAP_HARD_STATE,
    CLUSTER_ID,
    SEGMENT_BYTES,
    STORE_ID,
    entry,
    make_log,
    reopen,
)
from tests.raftd.storage.stores import BODY, VOTERS, Store, new_disk, open_store, reopen_store, write_snapshot
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk

SNAPSHOT = Snapshot(index=20, term=4, configuration=Configuration(voters=(1,)))
LARGE_BYTES = 2400  # two entries of this size do not fit into one segment


def recover(disk: SimulatedDisk) -> RecoveredLog:
    _, recovered = reopen(disk)
    return recovered


def make_nearly_full_log(disk: SimulatedDisk) -> Wal:
    """Return a log whose second segment is nearly full and whose first one may be removed."""
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(HardState(term=2, vote=7, commit=1), [entry(2, term=2, data=b"a" * LARGE_BYTES)], sync=True)
    wal.append(HardState(term=2, vote=7, commit=2), [entry(3, term=2, data=b"b" * LARGE_BYTES)], sync=True)
    assert wal.segment_sequence == 2
    return wal


def crash_during_rollover(disk: SimulatedDisk, wal: Wal, size: int = LARGE_BYTES) -> Wal:
    """Crash after a new segment is created but before its first record is written. Return the reopened log."""
    disk.crash_at = disk.step_count + count_steps_before_record(disk, size)
    with pytest.raises(SimulatedCrash):
        wal.append(None, [entry(4, term=2, data=b"c" * size)], sync=True)
    disk.power_off(names=lambda count: count)
    wal, _ = reopen(disk)
    return wal


def test_compaction_keeps_segment_with_hard_state() -> None:
    """Two crashes leave two empty segments, so only an older one contains the vote."""
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    for size in (LARGE_BYTES, 9000):
        wal = crash_during_rollover(disk, wal, size)
    assert wal.segment_sequence == 4

    wal.compact(3)
    disk.power_off()
    wal, recovered = reopen(disk)
    assert recovered.hard_state == HardState(term=2, vote=7, commit=2)

    # The first record of a segment repeats the hard state. After that, the older segments may be removed.
    wal.append(None, [entry(4, term=2)], sync=True)
    wal.compact(3)
    disk.power_off()
    assert recover(disk).hard_state == HardState(term=2, vote=7, commit=2)
    assert len([name for name in disk.listdir("/log") if name.endswith(".wal")]) == 1


def test_install_is_durable_before_old_segments_are_removed() -> None:
    """Only the second-to-last segment has the vote, so it must outlive the write of the new hard state."""
    done = False
    for number in itertools.count():
        disk = SimulatedDisk()
        wal = crash_during_rollover(disk, make_nearly_full_log(disk))
        disk.crash_at = disk.step_count + number
        try:
            wal.install(SNAPSHOT, HardState(term=4, vote=0, commit=20), ())
            done = True
        except SimulatedCrash:
            pass  # the crash is expected

        disk.crash_at = None
        disk.power_off(names=lambda count: count)
        assert recover(disk).hard_state in (
            HardState(term=2, vote=7, commit=2),
            HardState(term=4, vote=0, commit=20),
        )
        if done:
            return


def count_steps_before_record(disk: SimulatedDisk, size: int) -> int:
    """Return how many steps an append takes before it writes its record, measured on a copy of the disk."""
    trial_disk = copy.deepcopy(disk)
    trial_disk.power_off(names=lambda count: count)
    trial, _ = reopen(trial_disk)
    before = trial_disk.step_count
    trial.append(None, [entry(4, term=2, data=b"c" * size)], sync=True)
    return trial_disk.step_count - before - 2  # excludes the record's write and sync


@pytest.mark.parametrize("index", [19, 20])
def test_entry_covered_by_snapshot_cannot_be_overwritten(index: int) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.install(SNAPSHOT, HardState(term=4, vote=0, commit=20), [entry(21, term=4)])
    with pytest.raises(ValueError, match="after entry 20"):
        wal.append(None, [entry(index, term=4)], sync=True)
    with pytest.raises(ValueError, match="after entry 30"):
        wal.install(
            Snapshot(index=30, term=4, configuration=Configuration(voters=(1,))), None, [entry(index, term=4)]
        )

    wal.append(HardState(term=5, vote=0, commit=20), [entry(21, term=5)], sync=True)
    disk.power_off()
    wal, recovered = reopen(disk)
    assert recovered.entries == [entry(21, term=5)]
    with pytest.raises(ValueError, match="after entry 20"):
        wal.append(None, [entry(index, term=4)], sync=True)


def test_snapshot_behind_commit_index_is_rejected() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(HardState(term=1, vote=0, commit=2), [entry(2), entry(3)], sync=True)
    with pytest.raises(ValueError, match="commit is 2"):
        wal.install(Snapshot(index=1, term=1, configuration=Configuration(voters=(1,))), None, ())
    disk.power_off()
    assert recover(disk).hard_state == HardState(term=1, vote=0, commit=2)


@pytest.mark.parametrize("received", [False, True])
def test_snapshot_conflicting_with_committed_entry_is_corrupt(received: bool) -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=4), entry(2, term=2), entry(3, term=2), entry(4, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=3, term=3, received=received))
    disk.power_off()

    for _ in range(2):
        with pytest.raises(CorruptStore):
            open_store(disk)
        disk.power_off()

    _, untouched = open_log(
        disk, "/data/log", cluster_id=CLUSTER_ID, store_id=STORE_ID, segment_bytes=SEGMENT_BYTES
    )
    assert untouched.entries == [BOOTSTRAP, entry(2, term=2), entry(3, term=2), entry(4, term=2)]


def test_older_snapshot_is_kept_if_newer_is_corrupt() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2), entry(3, term=2))
    store.take_snapshot(index=2, term=2)
    (older,) = disk.listdir("/data/snapshots")
    original = disk.read(f"/data/snapshots/{older}")
    store.take_snapshot(index=3, term=2)
    (newer,) = disk.listdir("/data/snapshots")
    disk.power_off()

    disk.put(f"/data/snapshots/{older}", original)
    disk.flip_bit(f"/data/snapshots/{newer}", bit=8000)
    with pytest.raises(CorruptStore, match=newer):
        open_store(disk)
    assert disk.listdir("/data/snapshots") == sorted([older, newer])

    disk.power_off()
    disk.flip_bit(f"/data/snapshots/{newer}", bit=8000)
    assert open_store(disk).snapshots.newest == Snapshot(
        index=3, term=2, configuration=VOTERS, size_bytes=len(BODY)
    )
    assert disk.listdir("/data/snapshots") == [newer]


def test_unfinished_snapshot_cannot_be_published() -> None:
    store = Store(new_disk())
    writer = store.directory.snapshots.begin(index=1, term=1, configuration=VOTERS, received=False)
    writer.write(b"half")
    with pytest.raises(RuntimeError, match="not finished"):
        store.directory.snapshots.publish(writer)

    writer.finish()
    writer.abort()
    with pytest.raises(RuntimeError, match="not finished"):
        store.directory.snapshots.publish(writer)
    assert store.directory.snapshots.newest is None
    assert reopen_store(store.disk).snapshots.newest is None


def test_full_disk_is_fatal_only_after_snapshot_rename() -> None:
    disk = new_disk()
    store = Store(disk)
    writer = write_snapshot(store.directory, index=20, term=4, received=True)
    disk.fail_at = {disk.step_count: errno.ENOSPC}  # the rename
    with pytest.raises(StorageFull, match="no space for the snapshot of entry 20"):
        writer.publish()
    assert store.directory.snapshots.newest is None
    assert writer.publish().index == 20
    assert reopen_store(disk).snapshots.newest == writer.snapshot

    later = write_snapshot(store.directory, index=30, term=4, received=True)
    disk.fail_at = {disk.step_count + 1: errno.ENOSPC}  # the directory sync after the rename
    with pytest.raises(StorageFailed):
        later.publish()


@pytest.mark.parametrize("operation", ["create", "write", "sync", "rename"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_full_disk_is_not_fatal_before_segment_rename(operation: str, code: int) -> None:
    large_entry = entry(4, term=2, data=b"c" * LARGE_BYTES)
    steps = [step for step, _ in rollover_steps(large_entry)]
    matching_steps = [
        number for number, step in enumerate(steps[: steps.index("rename") + 1]) if step == operation
    ]
    assert matching_steps

    for number in matching_steps:
        disk = SimulatedDisk()
        wal = make_nearly_full_log(disk)
        disk.fail_at = {disk.step_count + number: code}
        with pytest.raises(StorageFull):
            wal.append(None, [large_entry], sync=True)
        assert "next.tmp" not in disk.listdir("/log")
        wal.append(None, [large_entry], sync=True)
        disk.power_off()
        assert recover(disk).entries[-1] == large_entry


def test_full_disk_is_fatal_after_segment_rename() -> None:
    large_entry = entry(4, term=2, data=b"c" * LARGE_BYTES)
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    number = [step for step, _ in rollover_steps(large_entry)].index("fsync_dir")
    disk.fail_at = {disk.step_count + number: errno.ENOSPC}
    with pytest.raises(StorageFailed):
        wal.append(None, [large_entry], sync=True)


def rollover_steps(large_entry: Entry) -> list[tuple[str, str]]:
    """Return the disk operations of an append that rolls over to a new segment."""
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    before = len(disk.trace)
    wal.append(None, [large_entry], sync=True)
    return disk.trace[before:]


def test_snapshot_with_wrong_cluster_or_filename_is_corrupt() -> None:
    disk = new_disk()
    store = Store(disk)
    store.take_snapshot(index=1, term=1)
    (name,) = disk.listdir("/data/snapshots")
    path = f"/data/snapshots/{name}"
    with pytest.raises(CorruptStore, match="of cluster"):
        open_snapshots(disk, "/data/snapshots", CLUSTER_ID + 1)

    original = disk.read(path)
    other = SnapshotStore(disk, "/data/snapshots", CLUSTER_ID).path_for(
        Snapshot(index=7, term=1, configuration=VOTERS)
    )
    disk.kill_process()
    disk.put(other, original)
    with pytest.raises(CorruptStore, match="wrong file name") as exc_info:
        open_store(disk)
    assert exc_info.value.file == other


def test_startup_install_can_be_retried_after_full_disk() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=1), entry(2, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=9, term=3, received=True))
    disk.power_off()

    disk.free_bytes = 1000
    with pytest.raises(StorageFailed, match="No space left") as exc_info:
        open_store(disk)
    assert "restart the node" in exc_info.value.hint

    disk.free_bytes = None
    assert open_store(disk).recovered.base_index == 9


def test_snapshot_can_replace_log_that_fills_disk() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 10):
        store.append(HardState(term=2, vote=7, commit=1), entry(index, term=2, data=b"d" * 1500))
    disk.free_bytes = 11_000  # this is enough for the snapshot's file
    snapshot = write_snapshot(store.directory, index=20, term=4, received=True).publish()
    # This entry does not fit into the preallocated segment.
    store.directory.log.install(
        snapshot, HardState(term=4, vote=0, commit=20), [entry(21, term=4, data=b"e" * 5000)]
    )
    assert len(log_files(disk)) == 1
    assert reopen_store(disk).recovered.entries == [entry(21, term=4, data=b"e" * 5000)]


def test_startup_compacts_log_on_full_disk() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 20):
        store.append(HardState(term=2, vote=7, commit=index), entry(index, term=2, data=b"d" * 1500))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=18, term=2))
    before = len(log_files(disk))
    store.directory.log.close()
    disk.power_off()

    disk.free_bytes = 0
    with pytest.raises(StorageFailed, match="No space left"):
        open_store(disk)

    disk.kill_process()
    directory = open_store(disk, snapshot_catchup_entries=4)
    assert len(log_files(disk)) < before - 3

    directory.log.append(None, [entry(20, term=2, data=b"d" * 3000)], sync=True)
    recovered = reopen_store(disk).recovered
    assert 10 < recovered.base_index <= 14
    assert recovered.last_index == 20
    assert recovered.hard_state == HardState(term=2, vote=7, commit=19)


def test_retained_segment_is_removed_by_next_compaction() -> None:
    """A crash leaves a new segment without any record, and so without the hard state.

    Compaction must keep the previous segment, which has the hard state. When the new segment has a record, the next
    compaction removes the previous one.
    """
    disk = SimulatedDisk()
    wal = crash_during_rollover(disk, make_nearly_full_log(disk))
    wal.compact(3)
    wal.append(None, [entry(4, term=2)], sync=True)
    assert len(disk.listdir("/log")) == 3
    wal.compact(0)
    assert len(disk.listdir("/log")) == 1


def test_free_space_check_writes_nothing() -> None:
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    disk.free_bytes = SEGMENT_BYTES - 1
    before = disk.step_count
    for _ in range(3):
        with pytest.raises(StorageFull):
            wal.preallocate()
        with pytest.raises(StorageFull):
            wal.append(None, [entry(4, term=2, data=b"c" * LARGE_BYTES)], sync=True)
    assert disk.step_count == before, "checking for free space must not write anything"

    disk.free_bytes += 1
    wal.preallocate()
    assert disk.read("/log/next.tmp") == bytes(SEGMENT_BYTES)


def test_unknown_file_system_size_counts_as_unlimited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs = RealFileSystem()
    assert 0 < fs.available_bytes(str(tmp_path)) < sys.maxsize
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 10))
    assert fs.available_bytes(str(tmp_path)) == sys.maxsize


def init_real_directory(tmp_path: Path) -> str:
    path = str(tmp_path / "n1")
    identity = Identity(CLUSTER_ID, STORE_ID, "n1")
    init_directory(path, identity, BOOTSTRAP_HARD_STATE, [BOOTSTRAP], segment_bytes=SEGMENT_BYTES)
    return path


def test_failed_startup_closes_all_files(tmp_path: Path) -> None:
    path = init_real_directory(tmp_path)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    directory.snapshots.publish(write_snapshot(directory, index=9, term=2))
    directory.log.close()
    directory.close()

    before = len(os.listdir("/dev/fd"))
    with pytest.raises(CorruptStore):
        DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert len(os.listdir("/dev/fd")) == before


def test_compaction_and_install_on_real_file_system(tmp_path: Path) -> None:
    path = init_real_directory(tmp_path)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    for index in range(2, 30):
        directory.log.append(
            HardState(term=2, vote=7, commit=index), [entry(index, term=2, data=b"d" * 700)], sync=True
        )

    # Compaction deletes segments.
    before = len(os.listdir(f"{path}/log"))
    snapshot = directory.snapshots.publish(write_snapshot(directory, index=25, term=2))
    directory.log.compact(20)
    assert len(os.listdir(f"{path}/log")) < before - 3

    # An open snapshot stays readable after it is replaced.
    reader = directory.snapshots.open(snapshot)
    assert directory.snapshots.publish(write_snapshot(directory, index=26, term=2)).index == 26
    assert b"".join(iter(lambda: reader.read(1000), b"")) == BODY
    reader.close()
    directory.log.close()
    directory.close()

    # The compacted log survives a restart.
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert 10 < directory.recovered.base_index <= 20
    assert directory.recovered.last_index == 29
    assert directory.recovered.hard_state == HardState(term=2, vote=7, commit=29)

    # A received snapshot replaces the whole log.
    writer = write_snapshot(directory, index=40, term=3, received=True)
    directory.log.install(writer.publish(), HardState(term=3, vote=0, commit=40), [entry(41, term=3)])
    assert len([name for name in os.listdir(f"{path}/log") if name.endswith(".wal")]) == 1
    directory.log.close()
    directory.close()

    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert directory.recovered.entries == [entry(41, term=3)]
    assert directory.snapshots.newest == Snapshot(
        index=40, term=3, configuration=VOTERS, size_bytes=len(BODY)
    )
    assert os.listdir(f"{path}/snapshots") == [f"{40:016x}-{3:016x}.snapshot"]
    directory.log.close()
    directory.close()


def log_files(disk: SimulatedDisk) -> list[str]:
    return [name for name in disk.listdir("/data/log") if name.endswith(".wal")]


def test_startup_removes_segments_replaced_by_snapshot() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 8):
        store.append(HardState(term=2, vote=0, commit=1), entry(index, term=2, data=b"d" * 1500))
    assert len(log_files(disk)) > 2

    disk.fail_on = lambda operation, _: errno.EIO if operation == "unlink" else 0
    snapshot = write_snapshot(store.directory, index=20, term=3, received=True).publish()
    with pytest.raises(StorageFailed):
        store.directory.log.install(snapshot, HardState(term=3, vote=0, commit=20), ())
    assert len(log_files(disk)) > 2

    disk.power_off()
    directory = open_store(disk)
    assert len(log_files(disk)) == 1
    assert directory.recovered.base_index == 20
    assert directory.recovered.last_index == 20


def test_io_error_during_segment_creation_is_fatal() -> None:
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    disk.fail_on = lambda operation, _: errno.EIO if operation == "create" else 0
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(4, term=2, data=b"c" * LARGE_BYTES)], sync=True)


def test_base_term_survives_segment_removal() -> None:
    disk = new_disk()
    store = Store(disk)
    store.receive_snapshot(index=20, term=4, hard_state=HardState(term=4, vote=0, commit=20))
    store.append(None, entry(21, term=4, data=b"d" * 3600))
    assert len(log_files(disk)) == 2

    store.directory.log.compact(20)
    assert len(log_files(disk)) == 1
    recovered = reopen_store(disk).recovered
    assert recovered.base_index == 20
    assert recovered.base_term == 4
    assert recovered.last_index == 21


def test_startup_syncs_snapshot_directory_before_install() -> None:
    disk = new_disk()
    store = Store(disk)
    writer = write_snapshot(store.directory, index=20, term=4, received=True)
    disk.crash_at = disk.step_count + 1
    with pytest.raises(SimulatedCrash, match="fsync_dir"):
        writer.publish()
    disk.kill_process()
    assert open_store(disk).recovered.base_index == 20
    assert reopen_store(disk).recovered.base_index == 20


def test_gap_between_snapshot_and_log_is_corrupt() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2), entry(3, term=2))
    store.take_snapshot(index=2, term=2)
    (older,) = disk.listdir("/data/snapshots")
    original = disk.read(f"/data/snapshots/{older}")
    store.receive_snapshot(index=20, term=4, hard_state=HardState(term=4, vote=0, commit=20))
    (newer,) = disk.listdir("/data/snapshots")
    disk.power_off()

    disk.put(f"/data/snapshots/{older}", original)
    disk.remove(f"/data/snapshots/{newer}")
    with pytest.raises(CorruptStore, match="after entry 20"):
        open_store(disk)


def test_startup_install_of_higher_term_clears_vote() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=1), entry(2, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=9, term=4, received=True))
    assert reopen_store(disk).recovered.hard_state == HardState(term=4, vote=0, commit=9)


def make_record(hard_state: HardState | None, *entries: Entry) -> WalRecord:
    return WalRecord(RecordKind.ITEMS, hard_state, list(entries), base=None, end=0, chain=0)


def test_replay_overwriting_compacted_entries_must_reach_base() -> None:
    replay = Replay(base=(9, 2))
    replay.apply(make_record(HardState(term=3, vote=0, commit=6), entry(7, term=3), entry(8, term=3)))
    assert replay.next_index() == 9
    with pytest.raises(ValueError, match="the log ends at 8, but entries up to 9 were compacted"):
        replay.finish()

    replay.apply(make_record(None, entry(9, term=3), entry(10, term=3)))
    replay.finish()
    assert replay.base == (9, 3)
    assert replay.entries == [entry(10, term=3)]
    replay.apply(make_record(None, entry(8, term=3)))
    assert replay.entries == []
