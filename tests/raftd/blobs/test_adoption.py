"""Tests for turning an existing file into a replica."""

import errno
import os
from pathlib import Path

import pytest

from raftd.base.blob_files import HEADROOM_BYTES, OwnedFile
from raftd.base.stall_detection import MonitoredTask
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.ref import ContentMismatch, compute_ref
from raftd.errors import DiskFull, StorageError, Unavailable

DATA = b"a result"
REF = compute_ref(DATA)


@pytest.fixture
def source(tmp_path: Path) -> OwnedFile:
    (path := tmp_path / "result").write_bytes(DATA)
    return OwnedFile(path, path.open("rb"), len(DATA))


def test_file_is_synced_before_it_becomes_the_replica(tmp_path: Path, source: OwnedFile) -> None:
    replica, inode = tmp_path / "pinned" / REF.digest, source.path.stat().st_ino
    syncs: list[tuple[int, bool]] = []
    disk = DiskBlobs(tmp_path, sync=lambda fd: syncs.append((os.fstat(fd).st_ino, replica.exists())))
    assert disk.adopt(source) == REF
    assert syncs == [(inode, False)]
    status = replica.stat()
    assert (status.st_ino, status.st_nlink, status.st_mode & 0o777) == (inode, 1, 0o600)


async def test_adoption_reports_progress(tmp_path: Path, source: OwnedFile) -> None:
    async def adopt() -> None:
        DiskBlobs(tmp_path).adopt(source)

    monitor = MonitoredTask(adopt())
    started_s = monitor.last_progress_s
    await monitor.task
    assert monitor.last_progress_s > started_s


def test_wrong_contents_are_rejected(tmp_path: Path, source: OwnedFile) -> None:
    source.digest = "0" * 64
    with pytest.raises(ContentMismatch):
        DiskBlobs(tmp_path).adopt(source)
    assert not list(tmp_path.glob("*/*"))


def test_two_stores_never_share_an_inode(tmp_path: Path, source: OwnedFile) -> None:
    first, second = DiskBlobs(tmp_path / "n1"), DiskBlobs(tmp_path / "n2")
    assert first.adopt(source) == second.adopt(source) == REF
    assert not first.path(REF.digest).samefile(second.path(REF.digest))


def test_hard_link_is_copied(tmp_path: Path, source: OwnedFile) -> None:
    (link := tmp_path / "link").hardlink_to(source.path)
    disk = DiskBlobs(tmp_path)
    assert not disk.path(disk.adopt(source).digest).samefile(link)


def test_symlink_is_rejected(tmp_path: Path, source: OwnedFile) -> None:
    source.path.symlink_to(source.path.rename(tmp_path / "target"))
    with pytest.raises(StorageError):
        DiskBlobs(tmp_path).adopt(source)
    assert (tmp_path / "target").read_bytes() == DATA


def test_space_is_checked_before_the_rename(tmp_path: Path, source: OwnedFile) -> None:
    with pytest.raises(DiskFull):
        DiskBlobs(tmp_path, free_bytes=lambda _: HEADROOM_BYTES - 1).adopt(source)
    assert source.path.exists()


def test_retry_survives_transient_error_and_garbage_collection(tmp_path: Path, source: OwnedFile) -> None:
    errors = [OSError(errno.EMFILE, "too many open files")]

    def sync(_: int) -> None:
        if errors:
            raise errors.pop()

    disk = DiskBlobs(tmp_path, sync=sync)
    with pytest.raises(Unavailable):
        disk.adopt(source)
    assert disk.adopt(source) == REF
    assert disk.delete(REF.digest)
    assert disk.path(disk.adopt(source).digest).read_bytes() == DATA


def test_retry_does_not_store_corrupted_contents(tmp_path: Path, source: OwnedFile) -> None:
    disk = DiskBlobs(tmp_path)
    disk.path(disk.adopt(source).digest).write_bytes(DATA.upper())
    with pytest.raises(ContentMismatch):
        disk.adopt(source)
