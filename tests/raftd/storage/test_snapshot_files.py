"""Tests for writing, publishing and validating snapshot files.

``new_disk`` holds a data directory in /data, with 4 KiB log segments and the committed bootstrap entry 1. ``Store``
opens it; ``open_store`` runs startup again, and ``reopen_store`` does so after a power failure. ``write_snapshot``
writes the 10 KiB ``BODY`` to a temporary file, which ``publish`` renames. ``Store.take_snapshot`` does both and
compacts the log.

On the simulated disk, a *step* is one write, sync or directory operation. ``kill_process`` releases locks and keeps
unsynced changes; ``power_off`` loses them by default. ``StorageFull`` is safe to retry, whereas ``StorageFailed`` is
fatal.
"""

from __future__ import annotations

import errno

import pytest

from raftd.raft.types import HardState, Snapshot
from raftd.storage.errors import CorruptStore, SnapshotGone, StorageFailed, StorageFull
from raftd.storage.snapshot_files import SnapshotStore, open_snapshots
from tests.raftd.storage.logs import (
    CLUSTER_ID,
    entry,
)
from tests.raftd.storage.stores import BODY, VOTERS, Store, new_disk, open_store, reopen_store, write_snapshot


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


def test_startup_removes_unfinished_snapshot() -> None:
    disk = new_disk()
    store = Store(disk)
    store.directory.snapshots.begin(index=1, term=1, configuration=VOTERS, received=True).write(b"half")
    disk.kill_process()
    assert open_store(disk).snapshots.newest is None
    assert disk.listdir("/data/snapshots") == []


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

    # Restore the older file, as if its deletion had been lost, and corrupt the newer one.
    disk.put(f"/data/snapshots/{older}", original)
    disk.flip_bit(f"/data/snapshots/{newer}", bit=8000)
    with pytest.raises(CorruptStore, match=newer):
        open_store(disk)
    assert disk.listdir("/data/snapshots") == sorted([older, newer])

    # Once the bit is flipped back, startup deletes the older file.
    disk.power_off()
    disk.flip_bit(f"/data/snapshots/{newer}", bit=8000)
    assert open_store(disk).snapshots.newest == Snapshot(
        index=3, term=2, configuration=VOTERS, size_bytes=len(BODY)
    )
    assert disk.listdir("/data/snapshots") == [newer]


def test_snapshot_of_other_cluster_is_corrupt() -> None:
    disk = new_disk()
    store = Store(disk)
    store.take_snapshot(index=1, term=1)
    with pytest.raises(CorruptStore, match="of cluster"):
        open_snapshots(disk, "/data/snapshots", CLUSTER_ID + 1)


def test_snapshot_with_wrong_filename_is_corrupt() -> None:
    disk = new_disk()
    Store(disk).take_snapshot(index=1, term=1)
    (name,) = disk.listdir("/data/snapshots")
    original = disk.read(f"/data/snapshots/{name}")
    other = SnapshotStore(disk, "/data/snapshots", CLUSTER_ID).path_for(
        Snapshot(index=7, term=1, configuration=VOTERS)
    )
    disk.kill_process()
    disk.put(other, original)
    with pytest.raises(CorruptStore, match="wrong file name") as exc_info:
        open_store(disk)
    assert exc_info.value.file == other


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
