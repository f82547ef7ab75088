"""Tests for data directories: crash-safe creation, locking, and rejection of wrong or copied directories."""

from __future__ import annotations

import errno
import fcntl
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import pytest

from raftd.base.filesystem import Inode
from raftd.errors import IncompatibleVersion, WrongIdentity
from raftd.raft.types import HardState
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import (
    AlreadyInitialised,
    CopiedDirectory,
    CorruptStore,
    DataDirectoryLocked,
    NoFileLocks,
    NotInitialised,
    StorageFailed,
    StoreTombstoned,
)
from raftd.storage.identity import Identity
from raftd.storage.start_history import Start, StartHistory
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    BOOTSTRAP_CONTENT,
    BOOTSTRAP_HARD_STATE,
    CLUSTER_ID,
    SEGMENT_BYTES,
    STORE_ID,
    content,
    entry,
)
from tests.raftd.storage.memory import MemoryDirectory
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk

IDENTITY = Identity(CLUSTER_ID, STORE_ID, "n1")


def init(path: Path | str, fs: SimulatedDisk | None = None, identity: Identity = IDENTITY) -> None:
    init_directory(str(path), identity, BOOTSTRAP_HARD_STATE, [BOOTSTRAP], fs=fs, segment_bytes=SEGMENT_BYTES)


def open_directory(path: Path | str, fs: SimulatedDisk | None = None) -> DataDirectory:
    return DataDirectory.open(str(path), fs=fs, segment_bytes=SEGMENT_BYTES)


def even_sectors(sector: int) -> bool:
    return sector % 2 == 0


def test_store_content_survives_reopen(tmp_path: Path) -> None:
    path = tmp_path / "a" / "n1"
    init(path)
    first = DataDirectory.open(str(path), name="n1", cluster_id=CLUSTER_ID, segment_bytes=SEGMENT_BYTES)
    assert first.identity == IDENTITY
    assert first.incarnation == 1
    assert content(first.recovered) == BOOTSTRAP_CONTENT

    for index in range(2, 40):
        first.log.append(
            HardState(term=1, vote=0, commit=index), [entry(index, term=1, data=b"d" * 300)], sync=True
        )
        first.log.preallocate_step()
    assert first.next_incarnation() == 2
    first.log.close()
    first.close()

    second = open_directory(path)
    assert second.incarnation == 3
    assert [item.index for item in second.recovered.entries] == list(range(1, 40))
    assert second.recovered.hard_state.commit == 39
    assert second.log.segment_sequence > 3
    second.log.close()
    second.close()


def test_segments_are_private_and_not_sparse(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    (segment,) = (tmp_path / "n1" / "log").iterdir()
    stat = segment.stat()
    assert stat.st_size == SEGMENT_BYTES
    assert stat.st_blocks * 512 >= SEGMENT_BYTES, "the file is sparse"
    assert stat.st_mode & 0o077 == 0


def test_lock_error_reports_holder_pid(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    init(path)
    program = f"""
import sys
from raftd.storage.directory import DataDirectory

directory = DataDirectory.open({str(path)!r}, segment_bytes={SEGMENT_BYTES})
print("open", flush=True)
sys.stdin.read()
"""
    holder = subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )

    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "open\n"
        with pytest.raises(DataDirectoryLocked) as exc_info:
            open_directory(path)
        assert exc_info.value.pid == holder.pid
        assert str(holder.pid) in exc_info.value.message
        with pytest.raises(AlreadyInitialised):
            init(path)
    finally:
        holder.kill()
        holder.communicate()

    directory = open_directory(path)
    assert directory.incarnation == 2, "the killed process has used an incarnation but holds no lock"
    directory.log.close()
    directory.close()


def test_directory_cannot_be_opened_twice_in_one_process(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    first = open_directory(tmp_path / "n1")
    with pytest.raises(DataDirectoryLocked):
        open_directory(tmp_path / "n1")
    first.log.close()
    first.close()


def test_file_system_without_locks_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some network disks have no file locks. Without a lock, two processes could open one directory."""

    def fail_flock(_descriptor: int, _operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", fail_flock)
    with pytest.raises(NoFileLocks) as exc_info:
        init(tmp_path / "n1")
    assert str(tmp_path / "n1") in exc_info.value.message
    assert "--data-dir" in exc_info.value.hint


@pytest.mark.parametrize("exists", [False, True])
def test_uninitialised_directory_is_rejected(tmp_path: Path, exists: bool) -> None:
    if exists:
        (tmp_path / "n1").mkdir()
    with pytest.raises(NotInitialised) as exc_info:
        open_directory(tmp_path / "n1")
    assert "raftctl node replace" in exc_info.value.hint


def test_init_never_overwrites_files(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "thesis.tex").write_text("x")
    with pytest.raises(AlreadyInitialised, match=r"thesis\.tex"):
        init(tmp_path / "n1")


def test_init_rejects_existing_store(tmp_path: Path) -> None:
    init(tmp_path / "n2")
    with pytest.raises(AlreadyInitialised, match="node n1, store"):
        init(tmp_path / "n2")


def test_init_fails_if_path_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("x")
    with pytest.raises(StorageFailed):
        init(tmp_path / "thesis.tex")


def test_store_without_identity_is_not_opened_or_overwritten(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    (tmp_path / "n1" / "identity.json").unlink()
    with pytest.raises(NotInitialised, match=r"no identity\.json"):
        open_directory(tmp_path / "n1")
    with pytest.raises(AlreadyInitialised):
        init(tmp_path / "n1")


@pytest.mark.parametrize(
    ("name", "cluster_id"),
    [
        pytest.param("n2", None, id="other node"),
        pytest.param(None, 0xBAD, id="other cluster"),
        pytest.param("n2", CLUSTER_ID, id="other node of same cluster"),
    ],
)
def test_directory_of_other_node_or_cluster_is_rejected(
    tmp_path: Path, name: str | None, cluster_id: int | None
) -> None:
    init(tmp_path / "n1")
    with pytest.raises(WrongIdentity) as exc_info:
        DataDirectory.open(str(tmp_path / "n1"), name=name, cluster_id=cluster_id)
    assert "n1" in exc_info.value.message
    open_directory(tmp_path / "n1").close()


def copy_tree(path: Path) -> Path:
    """Copy the directory to another path."""
    shutil.copytree(path, path.with_name("copy"))
    return path.with_name("copy")


def copy_with_hard_links(path: Path) -> Path:
    """Copy the directory with hard links, like some backups."""
    shutil.copytree(path, path.with_name("copy"), copy_function=os.link)
    return path.with_name("copy")


def replace_with_copy(path: Path) -> Path:
    """Replace the original with a copy, which may reuse its inode numbers."""
    copy_tree(path)
    shutil.rmtree(path)
    shutil.copytree(path.with_name("copy"), path)
    return path


@pytest.mark.parametrize("copy", [copy_tree, copy_with_hard_links, replace_with_copy])
@pytest.mark.parametrize("stopped", [True, False])
def test_copied_directory_is_rejected(tmp_path: Path, copy: Callable[[Path], Path], stopped: bool) -> None:
    init(tmp_path / "n1")
    directory = open_directory(tmp_path / "n1")
    directory.log.close()
    if stopped:
        directory.mark_stopped()
    directory.close()

    path = copy(tmp_path / "n1")
    with pytest.raises(CopiedDirectory, match="is a copy of the data directory of node n1") as exc_info:
        open_directory(path)
    assert "raftctl node replace" in exc_info.value.hint


@pytest.mark.parametrize("stopped", [True, False])
def test_copy_restored_in_place_is_detected(tmp_path: Path, stopped: bool) -> None:
    """As with ``cp -a copy/. n1``. The directory and its identity file keep their inodes."""
    path = tmp_path / "n1"
    init(path)
    directory = open_directory(path)
    directory.log.close()
    if stopped:
        directory.mark_stopped()
    copy = copy_tree(path)
    # Pin the inode, so that a file system without inode generations cannot reuse its number.
    (tmp_path / "pinned").hardlink_to(path / "incarnation.json")
    directory.close()

    later = open_directory(path)
    later.log.close()
    later.close()

    shutil.copytree(copy, path, dirs_exist_ok=True)
    with pytest.raises(CopiedDirectory):
        open_directory(path)


def test_path_derived_inodes_are_not_mistaken_for_copy() -> None:
    class PathInodeDisk(SimulatedDisk):
        def inode(self, path: str) -> Inode:
            return Inode(number=crc32(path.encode()), version=0)

    disk = PathInodeDisk()
    init("/n1", disk)
    open_directory("/n1", disk).close()
    assert open_directory("/n1", disk).incarnation == 2


def test_renamed_directory_is_accepted(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    open_directory(tmp_path / "n1").close()
    open_directory((tmp_path / "n1").rename(tmp_path / "n2")).close()


@pytest.mark.parametrize("file", ["identity.json", "incarnation.json", "starts.json", "own-starts.json"])
def test_bit_flip_in_metadata_file_is_detected(file: str) -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    open_directory("/n1", disk).starts.record(store_id=2, start=Start(incarnation=5, start_id=77))

    for bit in range(len(disk.read(f"/n1/{file}")) * 8):
        if disk.read(f"/n1/{file}")[bit // 8] == ord("\n"):
            continue
        disk.flip_bit(f"/n1/{file}", bit)
        disk.kill_process()
        with pytest.raises(CorruptStore, match=file):
            open_directory("/n1", disk)
        disk.flip_bit(f"/n1/{file}", bit)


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


def test_unknown_format_is_rejected(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    path = tmp_path / "n1" / "identity.json"
    fields = json.loads(path.read_text())
    del fields["checksum"]
    fields.update(format=99, version="12.3.4")
    fields["checksum"] = f"{crc32(json.dumps(fields, sort_keys=True).encode()):08x}"
    path.write_text(json.dumps(fields))

    with pytest.raises(IncompatibleVersion, match=r"identity.json has format 99 of raftd 12\.3\.4; raftd \d"):
        open_directory(tmp_path / "n1")


@pytest.mark.parametrize(
    "surviving_names",
    [lambda _: 0, lambda count: count // 2, lambda count: count],
    ids=["none", "half", "all"],
)
def test_init_is_atomic_across_crashes(surviving_names: Callable[[int], int]) -> None:
    outcomes = set()
    finished = False
    step = 0
    while not finished:
        disk = SimulatedDisk()
        disk.crash_at = step
        try:
            init("/data/n1", disk)
            finished = True
        except SimulatedCrash:
            pass
        disk.power_off(even_sectors, surviving_names)

        try:
            directory = open_directory("/data/n1", disk)
        except NotInitialised:
            outcomes.add("none")
            assert not finished
            init("/data/n1", disk, Identity(CLUSTER_ID, STORE_ID + 1, "n1"))
            disk.power_off()
            assert open_directory("/data/n1", disk).identity.store_id == STORE_ID + 1
        else:
            outcomes.add("complete")
            assert directory.identity == IDENTITY
            assert content(directory.recovered) == BOOTSTRAP_CONTENT
            directory.close()
            with pytest.raises(AlreadyInitialised):
                init("/data/n1", disk)
        step += 1

    assert outcomes == {"none", "complete"}
    assert step > 15, "too few crash points were tested"


def test_incarnation_never_repeats_after_crash() -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    incarnations: list[int] = []
    for steps in range(90):
        disk.crash_at = disk.step_count + steps % 30
        try:
            directory = open_directory("/n1", disk)
            incarnations.append(directory.incarnation)
            incarnations.append(directory.next_incarnation())
        except SimulatedCrash:
            pass
        # Unsynced directory operations survive every second crash.
        if steps % 2:
            disk.power_off(choose=even_sectors, names=lambda count: count)
        else:
            disk.power_off(choose=even_sectors, names=lambda _: 0)

    assert len(incarnations) > 20
    assert incarnations == sorted(set(incarnations))


@pytest.mark.parametrize("surviving_names", [0, 1, 99], ids=["none", "one", "all"])
def test_announced_start_ids_survive_crash_during_startup(surviving_names: int) -> None:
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
    assert not StartHistory(disk, "/n1", incarnation=1).predates(
        Start(incarnation=0, start_id=later.start_id)
    )
    assert StartHistory(disk, "/n1", incarnation=0).predates(Start(incarnation=0, start_id=later.start_id))


def test_tombstone_persists_on_full_disk() -> None:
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


def test_lock_is_held_during_incarnation_write() -> None:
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


def test_memory_directory_matches_real_interface() -> None:
    directory = MemoryDirectory(IDENTITY, BOOTSTRAP_HARD_STATE, [BOOTSTRAP])
    assert directory.identity == IDENTITY
    assert directory.incarnation == 1
    assert content(directory.recovered) == BOOTSTRAP_CONTENT

    directory.log.append(HardState(term=2, vote=0, commit=1), [entry(2, term=2)], sync=True)
    directory.log.append(None, [entry(2, term=3), entry(3, term=3)], sync=True)
    assert content(directory.log.recovered()) == BOOTSTRAP_CONTENT.after(
        HardState(term=2, vote=0, commit=1), [entry(2, term=3), entry(3, term=3)]
    )
    assert directory.next_incarnation() == 2
    directory.log.close()
    directory.close()


def test_latest_start_of_each_peer_is_durable() -> None:
    disk = SimulatedDisk()
    init("/n1", disk)
    starts = StartHistory(disk, "/n1", incarnation=0)
    starts.record(store_id=2, start=Start(incarnation=5, start_id=77))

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


def test_root_of_a_fresh_volume_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir(mode=0)
    with pytest.raises(NotInitialised, match="is empty"):
        open_directory(tmp_path)
    init(tmp_path)
    open_directory(tmp_path).close()
    (tmp_path / "lost+found").rmdir()
