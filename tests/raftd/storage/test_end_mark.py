"""Tests for the end mark, a file that records how much of the log a node has acknowledged.

Startup rejects a log that has lost acknowledged data, and accepts all others.

Each small record occupies one sector, so losing N sectors loses the last N records. In ``disk.power_off``, ``choose``
selects the unsynced sectors that survive, and ``names`` says how many unsynced directory operations do.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from raftd.raft.types import HardState, LostEntries
from raftd.storage.replay import scan_log
from raftd.storage.wal import Wal
from tests.raftd.storage.logs import (
    BOOTSTRAP_CONTENT,
    CLUSTER_ID,
    STORE_ID,
    WORKLOAD,
    content,
    entry,
    make_log,
    reopen,
    run_workload,
)
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk

SECTOR_BYTES = 512
MARK_PATH = "/log-end"


def make_log_with(*indices: int) -> tuple[SimulatedDisk, Wal]:
    """Create a log with entry 1, and append each of these entries in its own record, without acknowledging it."""
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    for index in indices:
        wal.append(None, [entry(index)], sync=True)
    return disk, wal


def lose_sectors(disk: SimulatedDisk, count: int) -> None:
    """Overwrite the last written sectors of the last segment with zeros."""
    path = f"/log/{disk.listdir('/log')[-1]}"
    used = math.ceil(len(disk.read(path).rstrip(b"\0")) / SECTOR_BYTES)
    disk.overwrite(path, bytes(count * SECTOR_BYTES), (used - count) * SECTOR_BYTES)


@pytest.mark.parametrize("count", [1, 3])
def test_lost_acknowledged_records_fail_every_startup(count: int) -> None:
    disk, wal = make_log_with(2, 3, 4, 5)
    wal.acknowledge()
    disk.kill_process()
    lose_sectors(disk, count)

    for _ in range(2):
        with pytest.raises(LostEntries) as exc_info:
            reopen(disk)
        assert f"it ended at entry 5, and now ends at entry {5 - count}" in exc_info.value.message
        assert "raftctl node replace" in exc_info.value.hint


def test_lost_vote_is_detected() -> None:
    disk, wal = make_log_with(2)
    wal.append(HardState(term=7, vote=3, commit=0), (), sync=True)
    wal.acknowledge()
    disk.kill_process()
    lose_sectors(disk, count=1)
    with pytest.raises(LostEntries):
        reopen(disk)


def test_commit_advances_mark() -> None:
    disk, wal = make_log_with(2, 3, 4, 5)
    wal.append(HardState(term=1, vote=0, commit=4), (), sync=False)
    disk.kill_process()
    lose_sectors(disk, count=1)
    _, recovered = reopen(disk)
    assert recovered.last_index == 4, "entry 5 was neither committed nor acknowledged"

    lose_sectors(disk, count=1)
    with pytest.raises(LostEntries):
        reopen(disk)


def test_log_shortened_by_overwrite_is_accepted() -> None:
    disk, wal = make_log_with(2, 3, 4, 5)
    wal.acknowledge()
    wal.append(HardState(term=3, vote=0, commit=1), [entry(2, term=3)], sync=True)
    disk.kill_process()  # the new entry 2 is not acknowledged yet
    _, recovered = reopen(disk)
    assert recovered.last_index == 2


def delete_mark(disk: SimulatedDisk) -> None:
    disk.remove(MARK_PATH)


def tear_mark(disk: SimulatedDisk) -> None:
    """Keep the start of the mark and replace the rest with zeros."""
    disk.put(MARK_PATH, disk.read(MARK_PATH)[:20] + bytes(16))


def empty_mark(disk: SimulatedDisk) -> None:
    disk.put(MARK_PATH, b"")


@pytest.mark.parametrize("invalidate", [delete_mark, tear_mark, empty_mark])
def test_invalid_mark_is_ignored_and_rewritten(invalidate: Callable[[SimulatedDisk], None]) -> None:
    disk, wal = make_log_with(2, 3)
    wal.acknowledge()
    disk.kill_process()
    invalidate(disk)

    # Without a valid mark, the loss of entry 3 goes unnoticed.
    lose_sectors(disk, count=1)
    wal, recovered = reopen(disk)
    assert recovered.last_index == 2

    # The next acknowledgement rewrites the mark, so the same loss is detected.
    wal.append(None, [entry(3)], sync=True)
    wal.acknowledge()
    disk.kill_process()
    lose_sectors(disk, count=1)
    with pytest.raises(LostEntries):
        reopen(disk)


def test_lost_last_record_is_detected_at_every_workload_step() -> None:
    for steps in range(1, len(WORKLOAD) + 1):
        disk = SimulatedDisk()
        make_log(disk)
        wal, _ = reopen(disk)
        run_workload(wal, [BOOTSTRAP_CONTENT], WORKLOAD[:steps])
        disk.kill_process()

        tail = scan_log(disk, "/log", cluster_id=CLUSTER_ID, store_id=STORE_ID).tail
        disk.overwrite(tail.file, bytes(len(tail.last_record)), tail.offset - len(tail.last_record))
        with pytest.raises(LostEntries):
            reopen(disk)


def test_crash_between_log_and_mark_writes_is_safe() -> None:
    disk, wal = make_log_with(2)
    wal.append(None, [entry(3)], sync=True)
    disk.crash_at = disk.step_count  # before the next disk operation
    with pytest.raises(SimulatedCrash):
        wal.acknowledge()
    disk.power_off(choose=lambda _: True, names=lambda count: count)
    _, recovered = reopen(disk)
    assert [item.index for item in content(recovered).entries] == [1, 2, 3]


def test_preallocated_mark_is_writable_on_full_disk() -> None:
    disk, _ = make_log_with(2)
    # The mark's file survives without its contents.
    disk.power_off(choose=lambda _: False, names=lambda count: count)
    wal, _ = reopen(disk)
    wal.allocate_mark()

    disk.free_bytes = 0
    wal.append(None, [entry(3)], sync=True)
    wal.acknowledge()  # writes the mark, and must not raise
