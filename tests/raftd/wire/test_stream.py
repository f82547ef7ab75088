"""Tests for the client side of a long-lived stream."""

import asyncio
import gc
import weakref
from typing import Any

import grpc
import pytest

from raftd.wire.stream import Stream


class CancelSwallowingCall:
    """An RPC that swallows cancellation and reports its own failure, as gRPC does while an RPC is starting."""

    def add_done_callback(self, _: object) -> None:
        """Never call back."""

    async def read(self, *_: object) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            metadata = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, metadata, metadata) from None

    write = read


@pytest.mark.parametrize("reads", [True, False])
async def test_cancellation_wins_over_concurrent_rpc_failure(reads: bool) -> None:
    call: Any = CancelSwallowingCall()
    stream: Stream[bytes, bytes] = Stream(call)
    task = asyncio.create_task(stream.read() if reads else stream.write(b""))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_cancelled_read_releases_rpc_without_cycle_collection() -> None:
    # gRPC keeps a closed channel's connection open for as long as one of its RPC objects exists.
    call: Any = CancelSwallowingCall()
    reference = weakref.ref(call)
    task = asyncio.create_task(Stream(call).read())
    await asyncio.sleep(0)
    gc.disable()
    try:
        task.cancel()
        await asyncio.wait([task])
        del call, task
        assert reference() is None
    finally:
        gc.enable()
