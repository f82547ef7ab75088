"""Tests for the async blob store: cancellation leaks neither files nor open uploads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftd.blobs.disk import DiskBlobs, Upload
from raftd.blobs.local import LocalBlobs
from raftd.blobs.packs import PackStore
from raftd.blobs.ref import FRAME_BYTES, PACKED_BLOB_BYTES, ContentMismatch, compute_ref, split_frames
from raftd.errors import BlobNotFound
from tests.raftd.blobs.fakes import FaultyFileSystem, local_blobs, stream
from tests.support.waiting import eventually

BIG = bytes(range(256)) * (PACKED_BLOB_BYTES // 200)


async def test_frames_can_be_stored_and_read(tmp_path: Path) -> None:
    local = local_blobs(tmp_path / "blobs")
    blob = await local.receive(stream([BIG, b"", BIG]), compute_ref(BIG + BIG).digest, 2 * len(BIG))
    ref = blob.ref
    assert blob.data is None, "a large blob is never in memory"
    async with aclosing(await local.open(blob)) as frames:
        got = [frame async for frame in frames]
    assert b"".join(got) == BIG + BIG
    assert max(map(len, got)) == FRAME_BYTES
    assert (await local.path(ref.digest)).read_bytes() == BIG + BIG
    await local.unpin(blob)
    assert [stat.pinned for stat in local.disk.list()] == [False]
    await local.pin([blob])
    assert [stat.pinned for stat in local.disk.list()] == [True]
    assert local.disk.delete(ref.digest)
    with pytest.raises(BlobNotFound):
        await local.open(blob)


async def test_a_blob_of_one_frame_needs_one_call_in_a_thread(tmp_path: Path) -> None:
    """Passing work to a thread takes more CPU time than the work on a small blob."""

    class CountingExecutor(ThreadPoolExecutor):
        calls = 0

        def submit(self, *args: Any, **kwargs: Any) -> Future[Any]:
            self.calls += 1
            return super().submit(*args, **kwargs)

    executor = CountingExecutor()
    asyncio.get_running_loop().set_default_executor(executor)
    local = local_blobs(tmp_path / "blobs")
    for data in (b"", b"tile", bytes(FRAME_BYTES)):
        ref = compute_ref(data)
        executor.calls = 0
        await local.write([await local.receive(stream([data[:2], data[2:]]), ref.digest, len(data))])
        assert executor.calls == 1
        assert await local.load([ref.digest]) == [(ref, data)]
        assert executor.calls == 2
    for wrong in (b"til", b"tiles", BIG):
        with pytest.raises(ContentMismatch):
            await local.receive(stream([wrong]), None, 4)
    assert len(local.packs.entries()) == 3


@pytest.mark.parametrize("size_bytes", [0, PACKED_BLOB_BYTES, PACKED_BLOB_BYTES + 1, len(BIG)])
async def test_the_size_of_a_blob_need_not_be_announced(tmp_path: Path, size_bytes: int) -> None:
    local, data = local_blobs(tmp_path / "blobs"), BIG[:size_bytes]
    blob = await local.receive(stream(split_frames(data)), compute_ref(data).digest, None)
    assert blob == (compute_ref(data), data if size_bytes <= PACKED_BLOB_BYTES else None)


async def test_a_broken_or_wrong_stream_leaves_no_files(tmp_path: Path) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield BIG
        raise ConnectionResetError

    local = local_blobs(tmp_path / "blobs")
    with pytest.raises(ConnectionResetError):
        await local.receive(broken(), None, None)
    with pytest.raises(ContentMismatch):
        await local.receive(stream([BIG]), compute_ref(b"right").digest, None)
    assert local.disk.list() == []
    assert not list((tmp_path / "blobs" / "temp").iterdir())


async def test_a_cancelled_put_leaves_no_files(tmp_path: Path) -> None:
    local = local_blobs(tmp_path / "blobs")
    begun = asyncio.Event()

    async def endless() -> AsyncIterator[bytes]:
        yield BIG
        begun.set()
        await asyncio.Event().wait()

    put = asyncio.create_task(local.receive(endless(), None, None))
    await begun.wait()
    put.cancel()
    with suppress(asyncio.CancelledError):
        await put
    await eventually(lambda: not list((tmp_path / "blobs" / "temp").iterdir()), 30, "the clean-up")
    assert local.disk.list() == []


async def test_a_put_cancelled_while_the_upload_is_created_leaves_no_files(tmp_path: Path) -> None:
    """The thread that creates the upload continues after the cancellation."""

    class SlowDisk(DiskBlobs):
        may_begin = threading.Event()

        def begin(self, **options: Any) -> Upload:
            upload = super().begin(**options)
            assert self.may_begin.wait(10)
            return upload

    temp = tmp_path / "blobs" / "temp"
    local = LocalBlobs(SlowDisk(tmp_path / "blobs"), PackStore(FaultyFileSystem(), f"{tmp_path}/blobs/packs"))
    put = asyncio.create_task(local.receive(stream([BIG]), None, None))
    await eventually(lambda: list(temp.iterdir()), 30, "the temporary file")
    put.cancel()
    with suppress(asyncio.CancelledError):
        await put
    SlowDisk.may_begin.set()
    await eventually(lambda: not list(temp.iterdir()), 30, "the clean-up")
