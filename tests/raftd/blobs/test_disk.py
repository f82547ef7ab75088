"""Tests for on-disk blobs: verified reads and writes, and disk errors.

``put`` stores a pinned replica in ``pinned/``, or with ``pinned=False`` an evictable copy in ``cache/``. ``path``,
``open`` and ``read`` verify the file and count as a use. Calling ``open_store`` again simulates a restart.
"""

from __future__ import annotations

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from raftd.base.blob_files import HEADROOM_BYTES
from raftd.base.durability import sync_fd
from raftd.blobs import disk
from raftd.blobs.disk import (
    DISK_FULL_HINT,
    BlobStat,
    Upload,
)
from raftd.blobs.ref import FRAME_BYTES, BadDigest, BlobCorrupt, ContentMismatch, compute_ref
from raftd.errors import (
    BlobNotFound,
    DiskFull,
    RaftdError,
    StorageError,
    Unavailable,
)
from tests.raftd.blobs.disk_stores import list_files, open_store

DEADLINE_S = 20
LARGE_DATA = os.urandom(2 * FRAME_BYTES + 100)


def write_and_commit(upload: Upload, data: bytes) -> None:
    upload.write(data)
    upload.commit(pinned=True)


@pytest.mark.parametrize(
    "data",
    [b"", b"x", LARGE_DATA[:FRAME_BYTES], LARGE_DATA],
    ids=["empty", "one byte", "one frame", "several frames"],
)
def test_stored_blob_survives_restart(tmp_path: Path, data: bytes) -> None:
    ref = open_store(tmp_path).put(data)
    assert ref == compute_ref(data)

    reopened = open_store(tmp_path)
    assert b"".join(reopened.read(ref.digest)) == data
    assert reopened.path(ref.digest).read_bytes() == data
    stat = reopened.stat(ref.digest)
    assert stat is not None
    assert stat.ref == ref
    assert stat.pinned
    assert reopened.list() == [stat]


def test_missing_blob_raises_blob_not_found(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    digest = compute_ref(b"never").digest
    assert blobs.stat(digest) is None
    assert not blobs.delete(digest)
    for operation in (blobs.path, blobs.pin, blobs.unpin, lambda key: list(blobs.read(key))):
        with pytest.raises(BlobNotFound):
            operation(digest)


@pytest.mark.parametrize("digest", ["", "../../etc/passwd", "A" * 64])
def test_invalid_digest_is_rejected(tmp_path: Path, digest: str) -> None:
    blobs = open_store(tmp_path)
    for operation in (blobs.path, blobs.stat, blobs.delete, blobs.pin, lambda key: blobs.begin(digest=key)):
        with pytest.raises(BadDigest):
            operation(digest)


@pytest.mark.parametrize(
    ("digest", "size_bytes"),
    [
        pytest.param(compute_ref(b"other").digest, 5, id="wrong digest"),
        pytest.param(compute_ref(b"right").digest, 6, id="too short"),
        pytest.param(compute_ref(b"right").digest, 4, id="too long"),
        pytest.param(None, 9, id="too short without digest"),
    ],
)
def test_upload_with_wrong_digest_or_size_is_discarded(
    tmp_path: Path, digest: str | None, size_bytes: int
) -> None:
    blobs = open_store(tmp_path)
    upload = blobs.begin(digest=digest, size_bytes=size_bytes)
    with pytest.raises(ContentMismatch):
        write_and_commit(upload, b"right")

    upload.abort()
    assert list_files(tmp_path) == set()
    assert blobs.list() == []


def test_uploads_preserve_log_headroom_and_evict_cache(tmp_path: Path) -> None:
    """The disk has 1 MB for blobs, plus the headroom that is reserved for the Raft log."""

    def free_bytes(_: Path) -> int:
        used_bytes = sum((tmp_path / "blobs" / name).stat().st_size for name in list_files(tmp_path))
        return HEADROOM_BYTES + 1_000_000 - used_bytes

    # Cache a blob before a restart, which ends its eviction grace period.
    open_store(tmp_path).put(bytes(500_000), pinned=False)
    blobs = open_store(tmp_path, free_bytes=free_bytes)
    with pytest.raises(DiskFull):
        blobs.begin(size_bytes=1_000_001)

    # Evicting the cached blob makes room for exactly 1 MB.
    first = blobs.begin(size_bytes=1_000_000)
    second = blobs.begin()
    first.write(bytes(1_000_000))
    with pytest.raises(DiskFull):
        second.write(b"x")
    first.commit(pinned=True)
    second.abort()

    # Small cached blobs may use the headroom; replicas may not.
    blobs.put(b"the environment of a task", pinned=False)
    blobs.put(b"x" * 1_000_000, pinned=False)  # an input extracted from a pack
    with pytest.raises(DiskFull):
        blobs.put(bytes(300_000))


def test_unfinished_uploads_are_removed_at_startup(tmp_path: Path) -> None:
    upload = open_store(tmp_path).begin()
    upload.write(b"half")
    assert list_files(tmp_path) == {"temp/1"}
    blobs = open_store(tmp_path)
    assert list_files(tmp_path) == set()
    assert blobs.list() == []
    upload.abort()


def test_corrupt_replica_is_quarantined_and_never_served(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(LARGE_DATA)
    path = blobs.path(ref.digest)

    for position in (0, FRAME_BYTES, len(LARGE_DATA) - 1):
        corrupt = bytearray(LARGE_DATA)
        corrupt[position] ^= 1
        path.write_bytes(corrupt)
        frames = blobs.read(ref.digest)
        with pytest.raises(BlobCorrupt):
            next(frames)
        assert blobs.stat(ref.digest) is None
        assert list_files(tmp_path) == {f"quarantine/{ref.digest}"}
        blobs.put(LARGE_DATA)  # restore it for the next position


def test_truncated_replica_is_not_found(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(LARGE_DATA)
    blobs.path(ref.digest).write_bytes(LARGE_DATA[:-1])
    for _ in range(2):  # the first call quarantines the file; the second finds none
        with pytest.raises(BlobNotFound):
            blobs.path(ref.digest)


def test_corruption_during_read_is_detected_before_last_frame(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(LARGE_DATA)
    download = blobs.open(ref.digest)
    assert download.read() == LARGE_DATA[:FRAME_BYTES]

    with open(blobs.path(ref.digest), "r+b") as file:
        file.seek(len(LARGE_DATA) - 1)
        file.write(bytes([LARGE_DATA[-1] ^ 1]))
    assert len(download.read()) == FRAME_BYTES
    with pytest.raises(BlobCorrupt):
        download.read()
    download.close()
    assert blobs.stat(ref.digest) is None


def test_blob_with_deleted_file_is_not_found(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(b"data")
    blobs.path(ref.digest).unlink()
    with pytest.raises(BlobNotFound):
        blobs.path(ref.digest)
    assert blobs.stat(ref.digest) is None


def test_put_replaces_corrupt_replica(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(b"data")
    blobs.path(ref.digest).write_bytes(b"rot!")
    blobs.put(b"data", pinned=False)
    assert b"".join(blobs.read(ref.digest)) == b"data"

    stat = blobs.stat(ref.digest)
    assert stat is not None
    assert stat.pinned, "storing it as a cached copy must not unpin it"


def test_concurrent_puts_of_same_blob(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    barrier = threading.Barrier(8)
    refs = []

    def put(pinned: bool) -> None:
        barrier.wait()
        refs.append(blobs.put(LARGE_DATA, pinned=pinned))

    threads = [threading.Thread(target=put, args=(number % 2 == 0,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert refs == [compute_ref(LARGE_DATA)] * 8
    # If an unpinned put came first, pinning left a hard link in the cache.
    assert list_files(tmp_path) - {f"cache/{refs[0].digest}"} == {f"pinned/{refs[0].digest}"}
    assert b"".join(blobs.read(refs[0].digest)) == LARGE_DATA


def test_delete_removes_file_from_disk(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(b"data")
    with blobs.open(ref.digest) as download:
        assert blobs.delete(ref.digest)
        assert download.read() == b"data", "an open blob must stay readable"
    assert list_files(tmp_path) == set()
    assert open_store(tmp_path).stat(ref.digest) is None


@pytest.mark.parametrize(
    ("code", "error_type", "hint"),
    [
        (errno.EIO, StorageError, ""),
        (errno.ENOSPC, DiskFull, DISK_FULL_HINT),
        (errno.EDQUOT, DiskFull, DISK_FULL_HINT),
        (errno.EMFILE, Unavailable, "retry when fewer files and connections are open"),
    ],
)
def test_blob_is_not_stored_if_fsync_fails(
    tmp_path: Path, code: int, error_type: type[RaftdError], hint: str
) -> None:
    fails = True

    def sync(fd: int) -> None:
        if fails:
            raise OSError(code, os.strerror(code))
        sync_fd(fd)

    blobs = open_store(tmp_path, sync=sync)
    with pytest.raises(error_type) as exc_info:
        blobs.put(b"data")
    assert exc_info.value.hint == hint
    assert blobs.list() == []
    assert list_files(tmp_path) == set()

    fails = False
    blobs.put(b"data")


def test_stat_and_list_do_not_block_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop makes these calls. If they waited for the disk, heartbeats would wait too."""
    blobs = open_store(tmp_path)
    ref = blobs.put(b"data", pinned=False)
    sync_started = threading.Event()
    release_sync = threading.Event()

    def sync(path: Path) -> None:
        sync_started.set()
        assert release_sync.wait(DEADLINE_S)

    monkeypatch.setattr(disk, "sync_directory", sync)
    with ThreadPoolExecutor(2) as pool:
        # This put hangs in the directory fsync while it holds the store's lock.
        future = pool.submit(blobs.put, b"more")
        try:
            assert sync_started.wait(DEADLINE_S)
            assert pool.submit(blobs.stat, ref.digest).result(DEADLINE_S / 4) == BlobStat(ref, pinned=False)
            assert blobs.list() == [BlobStat(ref, pinned=False)]
            assert blobs.cached_bytes == ref.size_bytes
        finally:
            release_sync.set()
        future.result(DEADLINE_S)


def test_unrelated_files_are_ignored(tmp_path: Path) -> None:
    open_store(tmp_path).put(b"data")
    (tmp_path / "blobs" / "pinned" / ".DS_Store").write_bytes(b"x")
    assert len(open_store(tmp_path).list()) == 1


def test_open_fails_if_store_path_is_file(tmp_path: Path) -> None:
    (tmp_path / "blobs").write_bytes(b"x")
    with pytest.raises(StorageError):
        open_store(tmp_path)


def test_cached_copy_is_synced_only_if_it_becomes_or_replaces_a_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[object] = []
    blobs = open_store(tmp_path, sync=lambda fd: synced.append(os.fstat(fd).st_ino))
    monkeypatch.setattr(disk, "sync_directory", synced.append)

    blobs.delete(blobs.put(b"input", pinned=False).digest)
    digest = blobs.put(b"input", pinned=False).digest
    assert not synced

    for make_replica in (partial(blobs.pin, digest), partial(blobs.put, b"input", pinned=False)):
        synced.clear()
        make_replica()
        path = blobs.path(digest)
        assert synced[:2] == [path.stat().st_ino, path.parent]
