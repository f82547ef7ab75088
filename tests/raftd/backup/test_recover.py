"""Tests for recovering a backup from the surviving data directories of three members."""

from __future__ import annotations

import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from raftd.app import bootstrap
from raftd.backup.recover import recover
from raftd.base.filesystem import RealFileSystem, RealReadableFile, SalvageFileSystem
from raftd.blobs.ref import compute_ref
from raftd.errors import ConfigError, Rejected, StorageError, WrongIdentity
from raftd.raft.types import Entry, EntryType, HardState
from raftd.scheduler.state.commands import (
    MembershipChange,
    MembershipChangeKind,
)
from raftd.storage.directory import DataDirectory
from raftd.storage.errors import DataDirectoryLocked, StateDiverged
from raftd.storage.identity import Identity
from raftd.storage.start_history import Start
from raftd.wire.backup_archive import check_backup
from tests.raftd.backup.killed_cluster import DATE_MS, LARGE, MEMBERS, SEGMENT_BYTES, SUBMITTED, KilledCluster


@pytest.fixture
def cluster(tmp_path: Path) -> KilledCluster:
    return KilledCluster(tmp_path)


def test_one_disk_of_three_is_enough(cluster: KilledCluster) -> None:
    found = cluster.recover(1)
    last = cluster.entries[-1].index
    assert (found.index, found.commit_index, found.last_wall_ms) == (last, last - 1, DATE_MS)
    assert (found.counts.pending, found.lost_nodes, found.tasks_without_files) == (
        SUBMITTED,
        ("n2", "n3"),
        (),
    )
    backup = check_backup(cluster.path / "a.backup")
    assert (backup, backup.blob_count, backup.missing_count) == (found.backup, 2, 0)
    assert f"complete up to entry {last}," in found.text()
    assert "Never start n2, n3 again" in found.text()


def test_another_file_is_not_replaced(cluster: KilledCluster) -> None:
    (cluster.path / "a.backup").write_text("my thesis")
    with pytest.raises(Rejected, match="is not a backup"):
        cluster.recover(1)
    assert (cluster.path / "a.backup").read_text() == "my thesis"


def test_a_dry_run_finds_the_same_and_writes_nothing(cluster: KilledCluster) -> None:
    found = recover([cluster.stores[2]], None)
    assert replace(cluster.recover(3), backup=None) == found
    assert found.tasks_without_files == ("t1", "t2")
    assert "missing inputs or results: t1, t2" in found.text()


def test_files_come_from_all_directories_and_damaged_copies_are_not_used(cluster: KilledCluster) -> None:
    large = cluster.stores[0] / "blobs" / "pinned" / compute_ref(LARGE).digest
    large.write_bytes(b"x" + LARGE[1:])
    cluster.corrupt(2, 3)  # so that there is no majority
    cluster.corrupt(3, 3)
    assert cluster.recover(1, 3).tasks_without_files == ("t2",)
    assert cluster.recover(1, 2, 3).tasks_without_files == ()


def test_a_normal_start_is_enough_if_a_majority_is_intact(cluster: KilledCluster) -> None:
    with pytest.raises(StorageError, match="n1, n3 are intact and form a quorum"):
        cluster.recover(1, 3)
    (cluster.stores[0] / "incarnation.json").unlink()  # the node would not start
    assert cluster.recover(1, 3).unusable.keys() == {"n1"}


def test_copies_of_stopped_members_need_recovery(cluster: KilledCluster) -> None:
    copies = [cluster.move(number) for number in (1, 2, 3)]
    assert recover(copies, None).unusable.keys() == {"n1", "n2", "n3"}


def test_force_overrules_an_intact_majority(cluster: KilledCluster) -> None:
    with pytest.raises(StorageError) as refused:
        recover(cluster.stores, None)
    assert "--force" in refused.value.hint
    assert recover(cluster.stores, None, force=True).counts.pending == SUBMITTED


def test_an_old_copy_does_not_count_for_the_majority(cluster: KilledCluster) -> None:
    with cluster.running(3) as directory:
        directory.starts.record(2, Start(1, 77))
    assert cluster.recover(2, 3).unusable.keys() == {"n2"}


def test_a_learner_does_not_count_for_the_majority(cluster: KilledCluster) -> None:
    added = MembershipChange(MembershipChangeKind.ADD_LEARNER, 4, "n4", "127.0.0.1:7004")
    cluster.change_members(1, added, committed=True)
    learners = [cluster.path / "n4"]
    bootstrap.create_joining_dir(learners[0], Identity(0xC1, 4, "n4"), SEGMENT_BYTES)
    assert recover([cluster.stores[0], *learners], None).lost_nodes == ("n2", "n3")


def test_only_a_committed_removal_changes_the_majority(tmp_path: Path) -> None:
    cluster = KilledCluster(tmp_path, members=MEMBERS[:2])
    removal = MembershipChange(MembershipChangeKind.REMOVE, 2, "n2", "127.0.0.1:7002")
    cluster.change_members(1, removal, committed=False)
    assert cluster.recover(1).lost_nodes == ("n2",)
    with cluster.running(1) as directory:
        directory.log.append(HardState(1, 0, directory.recovered.last_index), [], sync=True)
    with pytest.raises(StorageError, match="n1 are intact and form a quorum"):
        cluster.recover(1)


def test_another_end_of_the_log_is_named_unless_it_is_proven_wrong(cluster: KilledCluster) -> None:
    last = cluster.entries[-1].index
    with cluster.running(2) as directory:
        directory.log.append(HardState(2, 0, last - 1), [Entry(2, last, EntryType.NORMAL, b"")], sync=True)
    found = recover(cluster.stores[:2], None, force=True)
    assert (found.counts.pending, found.to_json()["other_logs"].keys()) == (SUBMITTED - 1, {"n1"})
    assert f"n1 alone gives {SUBMITTED} pending" in found.text()
    with cluster.running(1) as directory:
        directory.log.append(HardState(3, 0, last), [], sync=True)
    found = recover(cluster.stores[:2], None, force=True)
    assert (found.counts.pending, found.other_logs) == (SUBMITTED, {})


def test_copies_of_nodes_that_were_killed_are_no_majority(cluster: KilledCluster) -> None:
    """A node refuses such a copy, because votes may be missing in it. So only a recovery can help."""
    copies = [
        shutil.copytree(store, cluster.path / "replicas" / store.parent.name) for store in cluster.stores
    ]
    found = recover(copies, None)
    assert (found.counts.pending, found.lost_nodes) == (SUBMITTED, ())
    assert "n1 cannot start from this directory" in found.text()


def test_directories_must_be_stopped_members_of_one_cluster(cluster: KilledCluster) -> None:
    other = KilledCluster(cluster.path / "other", "c2")
    with pytest.raises(WrongIdentity, match="different clusters"):
        recover([cluster.stores[0], other.stores[1]], None)
    shutil.copytree(cluster.stores[0], cluster.path / "copy")
    with pytest.raises(WrongIdentity, match=r"copies of the same directory \(n1"):
        recover([cluster.stores[0], cluster.path / "copy"], None)
    bootstrap.create_worker_dir(cluster.path / "worker", "w1", 0xC1)
    with pytest.raises(ConfigError, match="workers have no log"):
        recover([cluster.path / "worker"], None)
    running = DataDirectory.open(str(cluster.stores[0]), segment_bytes=SEGMENT_BYTES)
    with pytest.raises(DataDirectoryLocked, match=f"process {os.getpid()}"):
        recover([cluster.stores[0]], None)
    running.log.close()
    running.close()


def test_what_is_lost_on_all_disks_must_be_accepted(cluster: KilledCluster) -> None:
    for number in (1, 2):
        cluster.corrupt(number, 3)
    with pytest.raises(StorageError, match=r"entry 10 ambiguous; entries 10 to 12 are lost"):
        cluster.recover(1, 2)
    assert not (cluster.path / "a.backup").exists()
    found = cluster.recover(1, 2, accept_loss=True)
    assert (found.index, found.end_index, found.counts.pending) == (9, 12, 5)
    assert "entries 10 to 12 are lost" in found.text()


def test_errors_name_the_file(cluster: KilledCluster) -> None:
    with pytest.raises(StorageError, match=r"cannot write .*missing/a\.backup: No such file"):
        recover([cluster.stores[0]], cluster.path / "missing" / "a.backup")


def test_a_damaged_end_must_be_accepted(cluster: KilledCluster) -> None:
    cluster.corrupt(1, 5)
    with pytest.raises(StorageError, match="the log tail of n1 is corrupt"):
        cluster.recover(1)
    assert cluster.recover(1, accept_loss=True).counts.pending == SUBMITTED - 1


def test_a_damaged_snapshot_is_replaced_by_the_log_of_another_node(cluster: KilledCluster) -> None:
    cluster.corrupt(2, 5)
    snapshot = cluster.take_snapshot(1, 7)
    whole = cluster.recover(1)
    assert whole.counts.pending == SUBMITTED
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    with pytest.raises(StorageError, match="cannot recover"):
        cluster.recover(1, accept_loss=True)
    assert cluster.recover(1, 2, accept_loss=True).counts == whole.counts


def test_a_snapshot_of_a_node_with_a_wrong_state_is_used_only_if_nothing_else_is_left(
    cluster: KilledCluster,
) -> None:
    cluster.take_snapshot(1, 7, missing=1)
    directory = DataDirectory.open(str(cluster.stores[0]), segment_bytes=SEGMENT_BYTES)
    directory.log.close()
    directory.tombstone("any words", StateDiverged.code)
    directory.close()
    assert cluster.recover(1, 3).counts.pending == SUBMITTED
    with pytest.raises(StorageError, match=r"only n1 has a snapshot, and its state has diverged"):
        cluster.recover(1)
    assert cluster.recover(1, accept_loss=True).counts.pending == SUBMITTED - 1


class BadBlock(RealReadableFile):
    """A file whose second block cannot be read."""

    def pread(self, length: int, offset: int) -> bytes:
        if offset <= 4096 < offset + length:
            raise OSError(errno.EIO, "Input/output error")
        return super().pread(length, offset)


def test_blocks_that_cannot_be_read_are_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").write_bytes(b"-" * 10_000)
    monkeypatch.setattr("raftd.base.filesystem.RealReadableFile", BadBlock)
    assert SalvageFileSystem().read(str(tmp_path / "file")) == b"-" * 4096 + b"\xff" * 4096 + b"-" * 1808


def test_files_that_cannot_be_opened_do_not_prevent_a_recovery(
    cluster: KilledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    damaged = str(cluster.stores[1])
    open_read, listdir = RealFileSystem.open_read, RealFileSystem.listdir

    def open_undamaged(fs: RealFileSystem, path: str) -> RealReadableFile:
        if path.startswith(f"{damaged}/log/"):
            raise OSError(errno.EIO, "Input/output error", path)
        return open_read(fs, path)

    def list_undamaged(fs: RealFileSystem, path: str) -> list[str]:
        if path == f"{damaged}/blobs/packs":
            raise OSError(errno.EIO, "Input/output error", path)
        return listdir(fs, path)

    monkeypatch.setattr(RealFileSystem, "open_read", open_undamaged)
    monkeypatch.setattr(RealFileSystem, "listdir", list_undamaged)
    found = recover([cluster.stores[1], cluster.stores[2]], None, accept_loss=True)
    assert (found.counts.pending, found.tasks_without_files) == (SUBMITTED, ("t1",))
