"""Tests for on-disk blobs: verified reads and writes, pinning across restarts, and the cache size limit."""

from __future__ import annotations

import errno
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftd.base.durability import sync_fd
from raftd.blobs import disk
from raftd.blobs.disk import (
    DISK_FULL_HINT,
    EVICTION_GRACE_MS,
    HEADROOM_BYTES,
    BlobStat,
    DiskBlobs,
    Upload,
)
from raftd.blobs.ref import FRAME_BYTES, BadDigest, BlobCorrupt, ContentMismatch, compute_ref
from raftd.errors import (
    BlobNotFound,
    DiskFull,
    InvalidArguments,
    PayloadTooLarge,
    RaftdError,
    StorageError,
    Unavailable,
)

DEADLINE_S = 20
BIG = os.urandom(2 * FRAME_BYTES + 100)


class Clock:
    """A manually advanced millisecond clock."""

    def __init__(self) -> None:
        self.now_ms = 10**9

    def __call__(self) -> int:
        return self.now_ms


def store(path: Path, **options: Any) -> DiskBlobs:
    return DiskBlobs(path / "blobs", **options)


def files(path: Path) -> set[str]:
    return {str(file.relative_to(path / "blobs")) for file in (path / "blobs").rglob("*") if file.is_file()}


@pytest.mark.parametrize("data", [b"", b"x", BIG[:FRAME_BYTES], BIG])
def test_a_stored_blob_survives_a_restart(tmp_path: Path, data: bytes) -> None:
    ref = store(tmp_path).put(data)
    assert ref == compute_ref(data)
    again = store(tmp_path)
    assert b"".join(again.read(ref.digest)) == data
    assert again.path(ref.digest).read_bytes() == data
    stat = again.stat(ref.digest)
    assert stat is not None
    assert (stat.ref, stat.pinned) == (ref, True)
    assert again.list() == [stat]


def test_a_missing_blob_raises_blob_not_found(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    digest = compute_ref(b"never").digest
    assert blobs.stat(digest) is None
    assert not blobs.delete(digest)
    for look in (blobs.path, blobs.pin, blobs.unpin, lambda one: list(blobs.read(one))):
        with pytest.raises(BlobNotFound):
            look(digest)


@pytest.mark.parametrize("digest", ["", "../../etc/passwd", "A" * 64])
def test_an_invalid_digest_is_never_used_as_a_path(tmp_path: Path, digest: str) -> None:
    blobs = store(tmp_path)
    for look in (blobs.path, blobs.stat, blobs.delete, blobs.pin, lambda one: blobs.begin(digest=one)):
        with pytest.raises(BadDigest):
            look(digest)


def test_an_upload_with_other_bytes_than_announced_is_refused_and_removed(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = compute_ref(b"right")
    for digest, size_bytes, data in (
        (ref.digest, 5, b"wrong"),
        (ref.digest, 6, b"right"),
        (ref.digest, 4, b"right"),
        (None, 9, b"right"),
    ):
        upload = blobs.begin(digest=digest, size_bytes=size_bytes)
        with pytest.raises(ContentMismatch):
            _finish(upload, data)
        upload.abort()
    assert files(tmp_path) == set()
    assert blobs.list() == []


def _finish(upload: Upload, data: bytes) -> None:
    upload.write(data)
    upload.commit(pinned=True)


def test_a_blob_over_the_size_limit_is_refused(tmp_path: Path) -> None:
    blobs = store(tmp_path, max_blob_bytes=10)
    with pytest.raises(PayloadTooLarge):
        blobs.begin(size_bytes=11)
    with pytest.raises(InvalidArguments):
        blobs.begin(size_bytes=-1)
    upload = blobs.begin()
    upload.write(b"12345678")
    with pytest.raises(PayloadTooLarge):
        upload.write(b"90123")
    upload.abort()
    assert files(tmp_path) == set()


def test_uploads_leave_a_reserve_for_the_log_and_push_out_cached_copies(tmp_path: Path) -> None:
    def free_bytes(_: Path) -> int:
        return (
            HEADROOM_BYTES
            + 1_000_000
            - sum((tmp_path / "blobs" / name).stat().st_size for name in files(tmp_path))
        )

    store(tmp_path).put(bytes(500_000), pinned=False)
    blobs = store(tmp_path, free_bytes=free_bytes)
    with pytest.raises(DiskFull):
        blobs.begin(size_bytes=1_000_001)
    first, second = blobs.begin(size_bytes=1_000_000), blobs.begin()
    first.write(bytes(1_000_000))
    with pytest.raises(DiskFull):
        second.write(b"x")
    first.commit(pinned=True)
    second.abort()
    blobs.put(b"the environment of a task", pinned=False)
    blobs.put(b"x" * 1_000_000, pinned=False)  # an input extracted from a pack
    with pytest.raises(DiskFull):
        blobs.put(bytes(300_000))


def test_a_path_stays_valid_if_its_blob_is_pinned_or_stored_again(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    digest = blobs.put(b"input", pinned=False).digest
    path = blobs.path(digest)
    blobs.pin(digest)
    assert path.read_bytes() == b"input"
    blobs.unpin(digest)
    assert files(tmp_path) == {f"cache/{digest}"}
    blobs.put(b"input")
    assert path.read_bytes() == b"input"
    blobs.delete(digest)
    assert not files(tmp_path)


def test_unfinished_uploads_are_removed_at_startup(tmp_path: Path) -> None:
    upload = store(tmp_path).begin()
    upload.write(b"half")
    assert files(tmp_path) == {"temp/1"}
    blobs = store(tmp_path)
    assert files(tmp_path) == set()
    assert blobs.list() == []
    upload.abort()


def test_a_damaged_copy_is_quarantined_and_never_served(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(BIG)
    path = blobs.path(ref.digest)
    for position in (0, FRAME_BYTES, len(BIG) - 1):
        damaged = bytearray(BIG)
        damaged[position] ^= 1
        path.write_bytes(damaged)
        frames = blobs.read(ref.digest)
        with pytest.raises(BlobCorrupt):
            next(frames)
        assert blobs.stat(ref.digest) is None
        assert files(tmp_path) == {f"quarantine/{ref.digest}"}
        blobs.put(BIG)
    path.write_bytes(BIG[:-1])
    for look in (blobs.path, blobs.path):
        with pytest.raises(BlobNotFound):
            look(ref.digest)


def test_damage_during_a_read_is_detected_before_the_last_frame(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(BIG)
    download = blobs.open(ref.digest)
    assert download.read() == BIG[:FRAME_BYTES]
    with open(blobs.path(ref.digest), "r+b") as file:
        file.seek(len(BIG) - 1)
        file.write(bytes([BIG[-1] ^ 1]))
    assert len(download.read()) == FRAME_BYTES
    with pytest.raises(BlobCorrupt):
        download.read()
    download.close()
    assert blobs.stat(ref.digest) is None


def test_a_blob_whose_file_was_deleted_is_missing(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(b"data")
    blobs.path(ref.digest).unlink()
    with pytest.raises(BlobNotFound):
        blobs.path(ref.digest)
    assert blobs.stat(ref.digest) is None


def test_storing_a_blob_again_replaces_a_damaged_copy(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(b"data")
    blobs.path(ref.digest).write_bytes(b"rot!")
    blobs.put(b"data", pinned=False)
    assert b"".join(blobs.read(ref.digest)) == b"data"
    stat = blobs.stat(ref.digest)
    assert stat is not None
    assert stat.pinned, "storing it as a cached copy must not unpin it"


def test_many_threads_can_store_the_same_bytes(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    barrier = threading.Barrier(8)
    refs = []

    def put(pinned: bool) -> None:
        barrier.wait()
        refs.append(blobs.put(BIG, pinned=pinned))

    threads = [threading.Thread(target=put, args=(number % 2 == 0,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert refs == [compute_ref(BIG)] * 8
    assert files(tmp_path) - {f"cache/{refs[0].digest}"} == {f"pinned/{refs[0].digest}"}
    assert b"".join(blobs.read(refs[0].digest)) == BIG


def test_the_cache_evicts_the_least_recently_used_copy_and_never_a_replica(tmp_path: Path) -> None:
    clock = Clock()
    blobs = store(tmp_path, cache_limit_bytes=250, clock_ms=clock)
    pinned = blobs.put(b"p" * 100)
    refs = []
    for letter in (b"a", b"b"):
        refs.append(blobs.put(letter * 100, pinned=False))
        clock.now_ms += EVICTION_GRACE_MS
    blobs.path(refs[0].digest)
    clock.now_ms += EVICTION_GRACE_MS
    refs.append(blobs.put(b"c" * 100, pinned=False))
    assert {stat.ref for stat in blobs.list()} == {pinned, refs[0], refs[2]}
    assert blobs.cached_bytes == 200


def test_a_recently_used_copy_is_not_evicted(tmp_path: Path) -> None:
    clock = Clock()
    blobs = store(tmp_path, cache_limit_bytes=50, clock_ms=clock)
    first = blobs.put(b"a" * 100, pinned=False)
    second = blobs.put(b"b" * 100, pinned=False)
    assert blobs.path(first.digest).exists()
    clock.now_ms += EVICTION_GRACE_MS
    third = blobs.put(b"c" * 100, pinned=False)
    assert [stat.ref for stat in blobs.list()] == [third]
    assert blobs.stat(second.digest) is None


def test_pins_and_the_order_of_use_survive_a_restart(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    refs = [blobs.put(letter * 100, pinned=False) for letter in (b"a", b"b", b"c")]
    pinned = blobs.pin(refs[1].digest)
    for age, ref in enumerate((refs[2], refs[0])):
        os.utime(blobs.path(ref.digest), (1000 + age, 1000 + age))
    again = store(tmp_path, cache_limit_bytes=150)
    assert {(stat.ref, stat.pinned) for stat in again.list()} == {(pinned, True), (refs[0], False)}
    again.unpin(pinned.digest)
    stat = again.stat(pinned.digest)
    assert stat is None or not stat.pinned


def test_the_order_of_use_survives_a_clock_that_is_set_back(tmp_path: Path) -> None:
    old = store(tmp_path).put(b"a" * 100, pinned=False)
    later_s = time.time() + 7_200
    os.utime(tmp_path / "blobs" / "cache" / old.digest, (later_s, later_s))
    new = store(tmp_path).put(b"b" * 100, pinned=False)
    assert [stat.ref for stat in store(tmp_path, cache_limit_bytes=150).list()] == [new]


def test_after_a_crash_during_a_move_the_replica_remains(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(b"data")
    cache = tmp_path / "blobs" / "cache" / ref.digest
    cache.write_bytes(b"data")
    again = store(tmp_path)
    stat = again.stat(ref.digest)
    assert stat is not None
    assert stat.pinned
    assert files(tmp_path) == {f"pinned/{ref.digest}"}


def test_a_deleted_blob_is_removed_from_the_disk(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    ref = blobs.put(b"data")
    with blobs.open(ref.digest) as download:
        assert blobs.delete(ref.digest)
        assert download.read() == b"data", "an open blob must stay readable"
    assert files(tmp_path) == set()
    assert store(tmp_path).stat(ref.digest) is None


@pytest.mark.parametrize(
    ("code", "kind", "hint"),
    [
        (errno.EIO, StorageError, ""),
        (errno.ENOSPC, DiskFull, DISK_FULL_HINT),
        (errno.EDQUOT, DiskFull, DISK_FULL_HINT),
        (errno.EMFILE, Unavailable, "retry when fewer files and connections are open"),
    ],
)
def test_a_blob_that_could_not_be_synced_is_not_stored(
    tmp_path: Path, code: int, kind: type[RaftdError], hint: str
) -> None:
    fails = True

    def sync(fd: int) -> None:
        if fails:
            raise OSError(code, os.strerror(code))
        sync_fd(fd)

    blobs = store(tmp_path, sync=sync)
    with pytest.raises(kind) as raised:
        blobs.put(b"data")
    assert raised.value.hint == hint
    assert blobs.list() == []
    assert files(tmp_path) == set()
    fails = False
    blobs.put(b"data")


def test_stat_and_list_do_not_wait_for_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop makes these calls. If they waited for the disk, heartbeats would wait too."""
    blobs = store(tmp_path)
    ref = blobs.put(b"data", pinned=False)
    begun, ends = threading.Event(), threading.Event()

    def sync(path: Path) -> None:
        begun.set()
        assert ends.wait(DEADLINE_S)

    monkeypatch.setattr(disk, "sync_directory", sync)
    with ThreadPoolExecutor(2) as threads:
        putting = threads.submit(blobs.put, b"more")
        try:
            assert begun.wait(DEADLINE_S)
            assert threads.submit(blobs.stat, ref.digest).result(DEADLINE_S / 4) == BlobStat(ref, False)
            assert blobs.list() == [BlobStat(ref, False)]
            assert blobs.cached_bytes == ref.size_bytes
        finally:
            ends.set()
        putting.result(DEADLINE_S)


def test_the_size_of_the_cache_is_counted_correctly(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    first, second = blobs.put(b"12345", pinned=False), blobs.put(b"123", pinned=False)
    blobs.put(b"123", pinned=False)
    assert blobs.cached_bytes == 8
    blobs.pin(first.digest)
    assert blobs.cached_bytes == 3
    blobs.unpin(first.digest)
    blobs.delete(second.digest)
    assert blobs.cached_bytes == store(tmp_path).cached_bytes == 5
    blobs.path(first.digest).write_bytes(b"rot")
    with pytest.raises(BlobNotFound):
        blobs.path(first.digest)
    assert blobs.cached_bytes == 0


def test_files_without_a_digest_as_name_are_ignored(tmp_path: Path) -> None:
    store(tmp_path).put(b"data")
    (tmp_path / "blobs" / "pinned" / ".DS_Store").write_bytes(b"x")
    assert len(store(tmp_path).list()) == 1


def test_a_store_whose_path_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "blobs").write_bytes(b"x")
    with pytest.raises(StorageError):
        store(tmp_path)


def test_a_cached_copy_keeps_its_age_through_a_restart(tmp_path: Path) -> None:
    blobs = store(tmp_path)
    old, _ = blobs.put(b"old", pinned=False), blobs.put(b"new", pinned=False)
    earlier_s = time.time() - 7_200
    for ref in (old, blobs.put(b"pinned")):
        os.utime(blobs.path(ref.digest), (earlier_s, earlier_s))
    assert [digest for digest, _ in store(tmp_path).list_idle(3_600_000)] == [old.digest]
