"""Tests for the durability of incarnations, start ids and tombstones.

``init`` creates a store for node n1 (``IDENTITY``) that contains the bootstrap entry. Its *incarnation* is a durable
counter that starts at 0 and increases with every ``open_directory``. Each start also has a random *start id*; a
directory that lacks one that a peer has seen is stale. A *tombstone* permanently bans a store from starting.

On the simulated disk, a *step* is one write, sync or directory operation. ``kill_process`` releases locks and keeps
unsynced changes; ``power_off`` loses them by default. ``fail_on`` is called before each step, and returns an errno to
fail with, or 0.
"""

from __future__ import annotations

import errno
import itertools
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftd.storage.errors import (
    CorruptStore,
    DataDirectoryLocked,
    StorageFailed,
    StoreTombstoned,
)
from raftd.storage.identity import Identity
from raftd.storage.start_history import Start, StartHistory
from tests.raftd.storage.directories import init, open_directory
from tests.raftd.storage.logs import (
    CLUSTER_ID,
)
from tests.raftd.storage.survivors import (
    all_directory_changes,
    even_sectors,
    no_directory_changes,
)
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk


def test_incarnation_never_repeats_after_crash() -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    incarnations: list[int] = []
    for steps in list(range(30)) * 3:  # crash at each of the first 30 steps, three times over
        disk.crash_at = disk.step_count + steps
        try:
            directory = open_directory("/n1", disk)
            incarnations.append(directory.incarnation)
            incarnations.append(directory.next_incarnation())
        except SimulatedCrash:
            pass
        # Unsynced directory operations survive every second crash.
        if steps % 2:
            disk.power_off(choose=even_sectors, names=all_directory_changes)
        else:
            disk.power_off(choose=even_sectors, names=no_directory_changes)

    assert len(incarnations) > 20
    assert incarnations == sorted(set(incarnations))


def test_foreign_incarnation_file_is_corrupt(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    init(tmp_path / "n2", identity=Identity(CLUSTER_ID, store_id=0x99, name="n2"))
    counter = tmp_path / "n1" / "incarnation.json"
    counter.write_bytes((tmp_path / "n2" / "incarnation.json").read_bytes())
    with pytest.raises(CorruptStore, match="belongs to another store"):
        open_directory(tmp_path / "n1")


def test_missing_incarnation_file_is_corrupt(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    (tmp_path / "n1" / "incarnation.json").unlink()
    with pytest.raises(CorruptStore, match="missing"):
        open_directory(tmp_path / "n1")


def test_lock_is_held_during_incarnation_write() -> None:
    """If ``close`` released the lock during the write, the write could overwrite a successor's incarnation."""
    disk = SimulatedDisk()
    init("/n1", disk)
    old = open_directory("/n1", disk)

    def on_disk_operation(operation: str, path: str) -> int:
        if (operation, path) == ("rename", "/n1/incarnation.json"):
            old.close()
            with pytest.raises(DataDirectoryLocked):
                open_directory("/n1", disk)
        return 0

    disk.fail_on = on_disk_operation
    assert old.next_incarnation() == 2


def test_next_incarnation_fails_after_close() -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    old = open_directory("/n1", disk)
    old.close()
    assert open_directory("/n1", disk).incarnation == 2
    with pytest.raises(StorageFailed, match="the directory is closed"):
        old.next_incarnation()


@pytest.mark.parametrize("surviving_names", [0, 1, 99], ids=["none", "one", "all"])
def test_announced_start_ids_survive_crash_during_startup(surviving_names: int) -> None:
    """Crash one step later each time. Once an open has succeeded, its start id may have been sent to peers."""
    disk = SimulatedDisk()
    init("/n1", disk)
    sent: list[Start] = []
    for steps in itertools.count():
        disk.crash_at = disk.step_count + steps
        with suppress(SimulatedCrash):
            directory = open_directory("/n1", disk)
            sent.append(Start(directory.incarnation, directory.start_id))
            directory.mark_stopped()
            break
        disk.power_off(choose=even_sectors, names=lambda count: min(count, surviving_names))

        reopened = open_directory("/n1", disk)
        assert all(start.start_id in reopened.starts.own_start_ids for start in sent)
        sent.append(Start(reopened.incarnation, reopened.start_id))
        disk.power_off()
    assert steps > 15, "too few crash points were tested"


def test_start_history_newer_than_incarnation_is_ignored() -> None:
    """Restoring a copy that has no start history leaves the newer file in place."""
    disk = SimulatedDisk()
    init("/n1", disk)
    later = open_directory("/n1", disk)
    seen_by_peer = Start(incarnation=0, start_id=later.start_id)  # incarnation unknown, so only the id counts

    current = StartHistory(disk, "/n1", incarnation=later.incarnation)
    restored = StartHistory(disk, "/n1", incarnation=later.incarnation - 1)

    assert not current.predates(seen_by_peer)
    assert restored.predates(seen_by_peer)


def test_latest_start_of_each_peer_is_durable() -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    starts = StartHistory(disk, "/n1", incarnation=0)
    starts.record(store_id=2, start=Start(incarnation=5, start_id=77))

    # A failed write must not be remembered, or the retry would be skipped as unchanged.
    disk.free_bytes = 0
    with pytest.raises(StorageFailed):
        starts.record(store_id=3, start=Start(incarnation=1, start_id=88))
    disk.free_bytes = None
    starts.record(store_id=3, start=Start(incarnation=1, start_id=88))

    disk.power_off()
    reopened = StartHistory(disk, "/n1", incarnation=0)
    assert reopened.latest(store_id=2) == Start(incarnation=5, start_id=77)
    assert reopened.latest(store_id=3) == Start(incarnation=1, start_id=88)
    assert reopened.latest(store_id=4) == Start()


def test_tombstone_persists_on_full_disk() -> None:
    """Without space for a tombstone file, the ban deletes incarnation.json, which also prevents startup."""
    disk = SimulatedDisk()
    init("/n1", disk)
    directory = open_directory("/n1", disk)
    disk.free_bytes = 0
    directory.tombstone("two processes use this store")
    disk.free_bytes = 0  # the first call has deleted a file, and another program has used that space
    directory.tombstone("another peer reports the same")
    disk.free_bytes = None

    # An executor may have waited for free space until now. Its request for a new incarnation must be rejected.
    with pytest.raises(StoreTombstoned, match="two processes use this store"):
        directory.next_incarnation()

    for crash in (disk.kill_process, disk.power_off):
        crash()
        with pytest.raises(CorruptStore, match="to ban a rejected store") as exc_info:
            open_directory("/n1", disk)
        assert "with an empty data directory" in exc_info.value.hint


def test_incarnation_write_does_not_undo_concurrent_tombstone() -> None:
    """On a full disk, a ban deletes incarnation.json. A write that is in progress must not bring the file back."""
    disk = SimulatedDisk()
    init("/n1", disk)
    directory = open_directory("/n1", disk)
    tombstone_thread = threading.Thread(target=directory.tombstone, args=("two processes use this store",))

    def on_disk_operation(operation: str, path: str) -> int:
        if (operation, path) == ("rename", "/n1/incarnation.json"):
            tombstone_thread.start()
            # This times out, because `tombstone` waits for the lock that `next_incarnation` holds.
            tombstone_thread.join(timeout=0.2)
        return errno.ENOSPC if "tombstone" in path else 0

    disk.fail_on = on_disk_operation
    assert directory.next_incarnation() == 2
    tombstone_thread.join()
    disk.kill_process()
    with pytest.raises(CorruptStore, match="missing"):
        open_directory("/n1", disk)
