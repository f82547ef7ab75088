"""Tests for blobs that take minutes to verify or to use. A `SlowDisk` makes a few MiB take that long."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from io import FileIO
from pathlib import Path

import pytest

from raftd.base.filesystem import RealFileSystem
from raftd.blobs.disk import EVICTION_GRACE_MS, DiskBlobs
from raftd.blobs.local import Blob, LocalBlobs
from raftd.blobs.packs import PackStore
from raftd.blobs.ref import FRAME_BYTES
from raftd.spec.records import BlobRef

DATA = bytes(16 * FRAME_BYTES)

Operation = Callable[[LocalBlobs, BlobRef], Awaitable[object]]
OPERATIONS: dict[str, Operation] = {
    "path": lambda local, ref: local.path(ref.digest),
    "open": lambda local, ref: local.open(Blob(ref, None)),
    "pin": lambda local, ref: local.pin([Blob(ref, None)]),
    "scrub": lambda local, ref: local.is_intact(ref.digest),
}


class SlowDisk:
    """A store whose cache is always over its limit, and whose reads each take a quarter of the eviction grace."""

    def __init__(self, path: Path) -> None:
        self.now_ms = 0
        self.read_count = 0
        self.on_read: Callable[[], object] = lambda: None
        slow = self

        class File(FileIO):
            def read(self, size: int | None = -1, /) -> bytes:
                slow.now_ms += EVICTION_GRACE_MS // 4
                slow.read_count += 1
                slow.on_read()
                return super().read(size)

        disk = DiskBlobs(path, cache_limit_bytes=0, clock_ms=lambda: self.now_ms, open_file=File)
        self.local = LocalBlobs(disk, PackStore(RealFileSystem(), f"{path}/packs"))
        self.ref = disk.put(DATA, pinned=False)

    def cache_another_blob(self) -> None:
        self.local.disk.put(b"another input", pinned=False)


@pytest.fixture
def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SlowDisk:
    monkeypatch.setattr("raftd.blobs.download.VERIFY_STEP_BYTES", FRAME_BYTES)
    return SlowDisk(tmp_path)


@pytest.mark.parametrize("name", ["path", "pin"])
async def test_blob_is_not_evicted_while_it_is_verified(slow: SlowDisk, name: str) -> None:
    slow.on_read = slow.cache_another_blob
    await OPERATIONS[name](slow.local, slow.ref)
    assert slow.local.stat(slow.ref.digest) is not None


@pytest.mark.parametrize("name", OPERATIONS)
async def test_verification_shares_the_thread_pool_and_can_be_cancelled(slow: SlowDisk, name: str) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    verification = asyncio.ensure_future(OPERATIONS[name](slow.local, slow.ref))
    while not slow.read_count:
        await asyncio.to_thread(lambda: None)
    verification.cancel()
    await asyncio.wait([verification])
    await loop.shutdown_default_executor()  # as when the node stops
    assert slow.read_count < len(DATA) // FRAME_BYTES


async def test_held_blob_outlasts_the_eviction_grace(slow: SlowDisk) -> None:
    with slow.local.hold(slow.ref.digest):
        path = await slow.local.path(slow.ref.digest)
        slow.now_ms += EVICTION_GRACE_MS
        slow.cache_another_blob()
        assert path.exists()
    slow.cache_another_blob()
    assert not path.exists()


def test_held_blob_is_evicted_from_a_full_disk(tmp_path: Path) -> None:
    """A program works on a copy of its input, so the cached file must not keep other tasks from starting."""
    now_ms, capacity_bytes = 0, 150
    disk: DiskBlobs = DiskBlobs(
        tmp_path,
        headroom_bytes=0,
        clock_ms=lambda: now_ms,
        free_bytes=lambda _: capacity_bytes - disk.cached_bytes,
    )
    local = LocalBlobs(disk, PackStore(RealFileSystem(), f"{tmp_path}/packs"))
    with local.hold(disk.put(b"a" * 100, pinned=False).digest):
        now_ms += EVICTION_GRACE_MS
        newest = disk.put(b"b" * 100, pinned=False)
    assert [stat.ref for stat in disk.list()] == [newest]
