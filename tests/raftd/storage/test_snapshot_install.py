"""Tests for installing snapshots, and for how startup reconciles the log with the newest snapshot.

A snapshot received from the leader is installed in two steps: publish its file, then replace the log. Tests that only
publish it simulate a crash in between, after which startup must complete the installation. The log's *base* is the
entry just before its first one.

``new_disk`` holds a data directory in /data, with 4 KiB log segments and the committed bootstrap entry 1. ``Store``
opens it; ``open_store`` runs startup again, and ``reopen_store`` does so after a power failure. ``write_snapshot``
writes the 10 KiB ``BODY`` to a temporary file, which ``publish`` renames. ``Store.take_snapshot`` does both and
compacts the log.

On the simulated disk, a *step* is one write, sync or directory operation. ``kill_process`` releases locks and keeps
unsynced changes; ``power_off`` loses them by default.
"""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

from raftd.raft.types import HardState
from raftd.storage.directory import init_directory
from raftd.storage.errors import CorruptStore, StorageFailed
from raftd.storage.identity import Identity
from raftd.storage.wal import open_log
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    CLUSTER_ID,
    SEGMENT_BYTES,
    STORE_ID,
    entry,
)
from tests.raftd.storage.stores import Store, new_disk, open_store, reopen_store, write_snapshot
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk


def log_files(disk: SimulatedDisk) -> list[str]:
    return [name for name in disk.listdir("/data/log") if name.endswith(".wal")]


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


def test_received_snapshot_replaces_conflicting_log() -> None:
    """Power fails after the snapshot is published. Startup completes the installation."""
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


def test_startup_install_of_higher_term_clears_vote() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=1), entry(2, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=9, term=4, received=True))
    assert reopen_store(disk).recovered.hard_state == HardState(term=4, vote=0, commit=9)


def test_startup_syncs_snapshot_directory_before_install() -> None:
    """The process dies between the rename and its sync.

    If startup replaced the log without syncing the rename, the next power failure would lose the snapshot too.
    """
    disk = new_disk()
    store = Store(disk)
    writer = write_snapshot(store.directory, index=20, term=4, received=True)
    disk.crash_at = disk.step_count + 1
    with pytest.raises(SimulatedCrash, match="fsync_dir"):
        writer.publish()
    disk.kill_process()
    assert open_store(disk).recovered.base_index == 20
    assert reopen_store(disk).recovered.base_index == 20


def test_startup_removes_segments_replaced_by_snapshot() -> None:
    disk = new_disk()
    store = Store(disk)
    for index in range(2, 8):
        store.append(HardState(term=2, vote=0, commit=1), entry(index, term=2, data=b"d" * 1500))
    assert len(log_files(disk)) > 2

    # The installation fails just before it deletes the old segments.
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


def test_base_term_survives_segment_removal() -> None:
    disk = new_disk()
    store = Store(disk)
    store.receive_snapshot(index=20, term=4, hard_state=HardState(term=4, vote=0, commit=20))
    store.append(None, entry(21, term=4, data=b"d" * 3600))  # rolls over to a second segment
    assert len(log_files(disk)) == 2

    store.directory.log.compact(20)
    assert len(log_files(disk)) == 1
    recovered = reopen_store(disk).recovered
    assert recovered.base_index == 20
    assert recovered.base_term == 4
    assert recovered.last_index == 21


@pytest.mark.parametrize("received", [False, True])
def test_snapshot_conflicting_with_committed_entry_is_corrupt(received: bool) -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=4), entry(2, term=2), entry(3, term=2), entry(4, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=3, term=3, received=received))
    disk.power_off()

    for _ in range(2):  # the first failure must not discard the conflicting log
        with pytest.raises(CorruptStore):
            open_store(disk)
        disk.power_off()

    _, untouched = open_log(
        disk, "/data/log", cluster_id=CLUSTER_ID, store_id=STORE_ID, segment_bytes=SEGMENT_BYTES
    )
    assert untouched.entries == [BOOTSTRAP, entry(2, term=2), entry(3, term=2), entry(4, term=2)]


def test_log_ending_before_local_snapshot_is_corrupt() -> None:
    """A node takes snapshots only of entries in its log, so this log must have lost entries 3 to 9."""
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=2, vote=0, commit=1), entry(2, term=2))
    writer = write_snapshot(store.directory, index=9, term=2)
    store.directory.snapshots.publish(writer)
    disk.power_off()
    with pytest.raises(CorruptStore, match="which ends at 2"):
        open_store(disk)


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

    # Swap the snapshot at 20 for the one at 2, so that nothing covers entries 3 to 20.
    disk.put(f"/data/snapshots/{older}", original)
    disk.remove(f"/data/snapshots/{newer}")
    with pytest.raises(CorruptStore, match="after entry 20"):
        open_store(disk)


def test_startup_install_can_be_retried_after_full_disk() -> None:
    disk = new_disk()
    store = Store(disk)
    store.append(HardState(term=3, vote=5, commit=1), entry(2, term=2))
    store.directory.snapshots.publish(write_snapshot(store.directory, index=9, term=3, received=True))
    disk.power_off()

    disk.free_bytes = 1000  # too little for the new segment that an installation starts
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

    # Without `snapshot_catchup_entries`, startup does not compact, and has no space for its own writes.
    disk.free_bytes = 0
    with pytest.raises(StorageFailed, match="No space left"):
        open_store(disk)

    disk.kill_process()
    directory = open_store(disk, snapshot_catchup_entries=4)
    assert len(log_files(disk)) < before - 3

    directory.log.append(None, [entry(20, term=2, data=b"d" * 3000)], sync=True)
    recovered = reopen_store(disk).recovered
    # Four entries up to the snapshot at 18 are retained, or a few more, because only whole segments are deleted.
    assert 10 < recovered.base_index <= 18 - 4
    assert recovered.last_index == 20
    assert recovered.hard_state == HardState(term=2, vote=7, commit=19)
