"""How the WAL handles I/O errors, a full disk and a lack of file descriptors.

`make_log` creates a log that contains entry 1 and has 4096-byte segments.
"""

from __future__ import annotations

import errno

import pytest

from raftd.storage.errors import StorageFailed, StorageFull
from tests.raftd.storage.logs import (
    BOOTSTRAP_CONTENT,
    content,
    entry,
    make_log,
    reopen,
    run_workload,
)
from tests.verification.sim.disk import SimulatedDisk


def fail_operation(disk: SimulatedDisk, operation: str, code: int) -> None:
    """Make every such operation fail with this errno, until the simulated process is killed."""
    disk.fail_on = lambda attempted, _path: code if attempted == operation else 0


@pytest.mark.parametrize(
    ("operation", "code"), [("write", errno.EIO), ("sync", errno.EIO), ("write", errno.ENOSPC)]
)
def test_disk_error_stops_all_further_writes(operation: str, code: int) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    fail_operation(disk, operation, code)
    with pytest.raises(StorageFailed) as exc_info:
        wal.append(None, [entry(2)], sync=True)
    assert exc_info.value.errno == code

    steps = disk.step_count
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(3)], sync=True)
    with pytest.raises(StorageFailed):
        wal.preallocate_step()
    wal.close()
    assert disk.step_count == steps, "the log must not touch the disk again"


def test_record_is_rewritten_on_startup_after_failed_fsync() -> None:
    """After a failed fsync, the kernel treats the pages as written. They can be read, but a crash loses them."""
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    fail_operation(disk, "sync", errno.EIO)
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(2)], sync=True)

    disk.kill_process()  # the page cache survives
    _, recovered = reopen(disk)
    assert recovered.entries[-1] == entry(2)

    disk.power_off()  # only synced data survives
    _, recovered = reopen(disk)
    assert recovered.entries[-1] == entry(2)


def test_full_disk_during_preallocation_is_reported() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.free_bytes = 1000  # too little for a second segment
    acknowledged = [BOOTSTRAP_CONTENT]  # `run_workload` adds the content after each successful write
    with pytest.raises(StorageFull) as exc_info:
        run_workload(wal, acknowledged)
    assert "space" in exc_info.value.hint
    _, recovered = reopen(disk)
    assert content(recovered) == acknowledged[-1], "the log must not have changed"


def test_rollover_needs_no_new_file_descriptor() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    opened_next_segment = wal.preallocate_step()
    assert opened_next_segment
    fail_operation(disk, "create", errno.EMFILE)

    # The second of these entries does not fit into the first segment.
    for index in (2, 3):
        wal.append(None, [entry(index, data=bytes(1500))], sync=True)
    assert wal.segment_sequence == 2
    _, recovered = reopen(disk)
    assert len(recovered.entries) == 3


@pytest.mark.parametrize("operation", ["write", "sync", "fsync_dir"])
def test_io_error_on_startup_is_not_corruption(operation: str) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    run_workload(wal, acknowledged=[BOOTSTRAP_CONTENT])
    wal.close()
    disk.power_off()

    fail_operation(disk, operation, errno.EIO)
    with pytest.raises(StorageFailed):
        reopen(disk)
