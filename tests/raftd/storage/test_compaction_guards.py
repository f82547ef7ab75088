"""Tests for the guards that keep a log readable when segments are added and deleted.

``make_log`` creates a log in /log with 4 KiB segments and the committed bootstrap entry 1. When a record does not fit,
the log *rolls over*: it preallocates ``next.tmp``, renames it, and writes the record there together with the hard
state. Compaction deletes only whole segments. ``StorageFull`` is safe to retry, whereas ``StorageFailed`` is fatal.

On the simulated disk, a *step* is one write, sync or directory operation. ``kill_process`` releases locks and keeps
unsynced changes; ``power_off`` loses them by default.
"""

from __future__ import annotations

import copy
import errno
import itertools

import pytest

from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from raftd.storage.errors import StorageFailed, StorageFull
from raftd.storage.replay import RecoveredLog, Replay
from raftd.storage.segment import RecordKind, WalRecord
from raftd.storage.wal import Wal
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    SEGMENT_BYTES,
    entry,
    make_log,
    reopen,
)
from tests.raftd.storage.stores import Store, new_disk, reopen_store
from tests.raftd.storage.survivors import (
    all_directory_changes,
)
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk

SNAPSHOT = Snapshot(index=20, term=4, configuration=Configuration(voters=(1,)))
VOTED = HardState(term=2, vote=7, commit=2)
LARGE_BYTES = 2400  # two entries of this size do not fit into one segment


def recover(disk: SimulatedDisk) -> RecoveredLog:
    _, recovered = reopen(disk)
    return recovered


def make_nearly_full_log(disk: SimulatedDisk) -> Wal:
    """Return a log with entries 1 and 2 in its first segment, and entry 3 in the nearly full second one.

    Its hard state is ``VOTED``.
    """
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(HardState(term=2, vote=7, commit=1), [entry(2, term=2, data=b"a" * LARGE_BYTES)], sync=True)
    wal.append(VOTED, [entry(3, term=2, data=b"b" * LARGE_BYTES)], sync=True)
    assert wal.segment_sequence == 2
    return wal


def count_steps_before_record(disk: SimulatedDisk, size: int) -> int:
    """Return how many steps an append takes before it writes its record, measured on a copy of the disk."""
    trial_disk = copy.deepcopy(disk)
    trial_disk.power_off(names=all_directory_changes)
    trial, _ = reopen(trial_disk)
    before = trial_disk.step_count
    trial.append(None, [entry(4, term=2, data=b"c" * size)], sync=True)
    return trial_disk.step_count - before - 2  # excludes the record's write and sync


def crash_during_rollover(disk: SimulatedDisk, wal: Wal, size: int = LARGE_BYTES) -> Wal:
    """Crash after a new segment is created but before its first record is written. Return the reopened log."""
    disk.crash_at = disk.step_count + count_steps_before_record(disk, size)
    with pytest.raises(SimulatedCrash):
        wal.append(None, [entry(4, term=2, data=b"c" * size)], sync=True)
    disk.power_off(names=all_directory_changes)
    wal, _ = reopen(disk)
    return wal


def test_compaction_keeps_segment_with_hard_state() -> None:
    """Two crashes leave two empty segments, so only an older one contains the vote."""
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    wal = crash_during_rollover(disk, wal)
    wal = crash_during_rollover(disk, wal, size=9000)  # too large even for the empty segment
    assert wal.segment_sequence == 4

    wal.compact(3)
    disk.power_off()
    wal, recovered = reopen(disk)
    assert recovered.hard_state == VOTED

    # The first record of a segment repeats the hard state. After that, the older segments may be removed.
    wal.append(None, [entry(4, term=2)], sync=True)
    wal.compact(3)
    disk.power_off()
    assert recover(disk).hard_state == VOTED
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
        disk.power_off(names=all_directory_changes)
        assert recover(disk).hard_state in (
            VOTED,
            HardState(term=4, vote=0, commit=20),
        )
        if done:
            return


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

    # The entry after the snapshot can be overwritten, and the guard survives a restart.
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


def rollover_steps(large_entry: Entry) -> list[tuple[str, str]]:
    """Return the disk operations of an append that rolls over to a new segment."""
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    before = len(disk.trace)
    wal.append(None, [large_entry], sync=True)
    return disk.trace[before:]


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


def test_retained_segment_is_removed_by_next_compaction() -> None:
    """A crash leaves a new segment without any record, and so without the hard state.

    Compaction must keep the two older segments, which have the hard state. When the new segment has a record, the next
    compaction removes them.
    """
    disk = SimulatedDisk()
    wal = crash_during_rollover(disk, make_nearly_full_log(disk))
    wal.compact(3)
    wal.append(None, [entry(4, term=2)], sync=True)
    assert len(disk.listdir("/log")) == 3
    wal.compact(0)  # the log remembers index 3 from the earlier call
    assert len(disk.listdir("/log")) == 1


def test_append_can_be_retried_after_full_disk() -> None:
    store = Store(new_disk())
    small = entry(2, term=2, data=b"x" * 1200)
    store.append(HardState(term=2, vote=0, commit=1), small)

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
    hard_state = HardState(term=3, vote=0, commit=1)
    store.directory.log.append(hard_state, (), sync=True)

    store.disk.free_bytes = None
    store.directory.log.preallocate()
    store.append(None, large)
    recovered = reopen_store(store.disk).recovered
    assert recovered.hard_state == hard_state
    assert recovered.entries == [BOOTSTRAP, small, large]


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


def test_io_error_during_segment_creation_is_fatal() -> None:
    disk = SimulatedDisk()
    wal = make_nearly_full_log(disk)
    disk.fail_on = lambda operation, _: errno.EIO if operation == "create" else 0
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(4, term=2, data=b"c" * LARGE_BYTES)], sync=True)


def make_record(hard_state: HardState | None, *entries: Entry) -> WalRecord:
    return WalRecord(RecordKind.ITEMS, hard_state, list(entries), base=None, end=0, chain=0)


def test_replay_overwriting_compacted_entries_must_reach_base() -> None:
    """A deleted segment ended with entry 9 of term 2. The next one shows that a new leader overwrote entries from 7.

    Replay skips the replacements up to entry 9, which the snapshot covers, and takes the new term for the base.
    """
    replay = Replay(base=(9, 2))
    replay.apply(make_record(HardState(term=3, vote=0, commit=6), entry(7, term=3), entry(8, term=3)))
    assert replay.next_index() == 9
    with pytest.raises(ValueError, match="the log ends at 8, but entries up to 9 were compacted"):
        replay.finish()

    replay.apply(make_record(None, entry(9, term=3), entry(10, term=3)))
    replay.finish()
    assert replay.base == (9, 3)
    assert replay.entries == [entry(10, term=3)]

    # Another overwrite below the base truncates everything after it.
    replay.apply(make_record(None, entry(8, term=3)))
    assert replay.entries == []
