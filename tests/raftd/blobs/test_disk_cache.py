"""Tests for pinning and LRU eviction of on-disk blobs.

``put`` stores a pinned replica in ``pinned/``, or with ``pinned=False`` an evictable copy in ``cache/``. ``path``,
``open`` and ``read`` verify the file and count as a use. Calling ``open_store`` again simulates a restart.

A cached blob cannot be evicted for ``EVICTION_GRACE_MS`` after a use. A restart ends this grace period, and restores
the LRU order from the files' mtimes.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from raftd.blobs.disk import (
    EVICTION_GRACE_MS,
)
from raftd.errors import (
    BlobNotFound,
)
from tests.raftd.blobs.disk_stores import list_files, open_store

HOUR_S = 3600


class FakeClock:
    """A manually advanced millisecond clock."""

    def __init__(self) -> None:
        self.now_ms = 10**9

    def __call__(self) -> int:
        return self.now_ms


def test_path_stays_valid_after_pin_or_second_put(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    digest = blobs.put(b"input", pinned=False).digest
    path = blobs.path(digest)
    blobs.pin(digest)
    assert path.read_bytes() == b"input"

    blobs.unpin(digest)
    assert list_files(tmp_path) == {f"cache/{digest}"}

    blobs.put(b"input")
    assert path.read_bytes() == b"input"

    blobs.delete(digest)
    assert not list_files(tmp_path)


def test_cache_evicts_least_recently_used_unpinned_blob(tmp_path: Path) -> None:
    clock = FakeClock()
    blobs = open_store(tmp_path, cache_limit_bytes=250, clock_ms=clock)
    pinned = blobs.put(b"p" * 100)
    reused = blobs.put(b"a" * 100, pinned=False)
    clock.now_ms += EVICTION_GRACE_MS
    blobs.put(b"b" * 100, pinned=False)
    clock.now_ms += EVICTION_GRACE_MS

    blobs.path(reused.digest)  # now "b" is the least recently used
    clock.now_ms += EVICTION_GRACE_MS
    newest = blobs.put(b"c" * 100, pinned=False)

    assert {stat.ref for stat in blobs.list()} == {pinned, reused, newest}
    assert blobs.cached_bytes == 200


def test_recently_used_blob_is_not_evicted(tmp_path: Path) -> None:
    clock = FakeClock()
    blobs = open_store(tmp_path, cache_limit_bytes=50, clock_ms=clock)
    first = blobs.put(b"a" * 100, pinned=False)
    second = blobs.put(b"b" * 100, pinned=False)
    assert blobs.path(first.digest).exists()

    clock.now_ms += EVICTION_GRACE_MS
    third = blobs.put(b"c" * 100, pinned=False)
    assert [stat.ref for stat in blobs.list()] == [third]
    assert blobs.stat(second.digest) is None


def test_pins_and_lru_order_survive_restart(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    newer = blobs.put(b"a" * 100, pinned=False)
    pinned = blobs.pin(blobs.put(b"b" * 100, pinned=False).digest)
    older = blobs.put(b"c" * 100, pinned=False)
    os.utime(blobs.path(older.digest), times=(1000, 1000))
    os.utime(blobs.path(newer.digest), times=(1001, 1001))

    reopened = open_store(tmp_path, cache_limit_bytes=150)
    assert {(stat.ref, stat.pinned) for stat in reopened.list()} == {(pinned, True), (newer, False)}

    # Unpinning exceeds the cache limit, so the blob may be evicted immediately.
    reopened.unpin(pinned.digest)
    stat = reopened.stat(pinned.digest)
    assert stat is None or not stat.pinned


def test_lru_order_survives_backward_clock_jump(tmp_path: Path) -> None:
    old = open_store(tmp_path).put(b"a" * 100, pinned=False)
    later_s = time.time() + 2 * HOUR_S
    os.utime(tmp_path / "blobs" / "cache" / old.digest, (later_s, later_s))
    new = open_store(tmp_path).put(b"b" * 100, pinned=False)
    assert [stat.ref for stat in open_store(tmp_path, cache_limit_bytes=150).list()] == [new]


def test_replica_stays_pinned_after_crash_during_move(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    ref = blobs.put(b"data")
    cache = tmp_path / "blobs" / "cache" / ref.digest
    # A crash while pinning leaves the file in both directories.
    cache.write_bytes(b"data")
    reopened = open_store(tmp_path)
    stat = reopened.stat(ref.digest)
    assert stat is not None
    assert stat.pinned
    assert list_files(tmp_path) == {f"pinned/{ref.digest}"}


def test_cached_bytes_accounting(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    first = blobs.put(b"12345", pinned=False)
    second = blobs.put(b"123", pinned=False)
    blobs.put(b"123", pinned=False)  # a duplicate counts once
    assert blobs.cached_bytes == first.size_bytes + second.size_bytes

    blobs.pin(first.digest)
    assert blobs.cached_bytes == second.size_bytes

    blobs.unpin(first.digest)
    blobs.delete(second.digest)
    assert blobs.cached_bytes == open_store(tmp_path).cached_bytes == first.size_bytes

    blobs.path(first.digest).write_bytes(b"rot")
    with pytest.raises(BlobNotFound):
        blobs.path(first.digest)
    assert blobs.cached_bytes == 0


def test_idle_time_survives_restart(tmp_path: Path) -> None:
    blobs = open_store(tmp_path)
    old = blobs.put(b"old", pinned=False)
    blobs.put(b"new", pinned=False)
    earlier_s = time.time() - 2 * HOUR_S
    pinned = blobs.put(b"pinned")  # its mtime is ignored, so it does not become idle
    for ref in (old, pinned):
        os.utime(blobs.path(ref.digest), (earlier_s, earlier_s))
    assert [digest for digest, _ in open_store(tmp_path).list_idle(min_idle_ms=HOUR_S * 1000)] == [old.digest]


def test_refused_task_frees_its_own_download(tmp_path: Path) -> None:
    blobs = open_store(tmp_path, clock_ms=FakeClock())
    blobs.put(b"just downloaded", pinned=False)
    assert blobs.shrink_cache(2**62) == 0


def test_staging_does_not_evict_the_inputs_of_running_tasks(tmp_path: Path) -> None:
    clock = FakeClock()
    blobs = open_store(tmp_path, clock_ms=clock)
    held = blobs.put(b"held", pinned=False).digest
    blobs.put(b"idle", pinned=False)
    blobs.holds[held] += 1
    clock.now_ms += EVICTION_GRACE_MS

    blobs.shrink_cache(2**62)

    assert list_files(tmp_path) == {f"cache/{held}"}
