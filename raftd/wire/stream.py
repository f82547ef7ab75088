"""The two ends of a long gRPC stream: that of Raft, that of Attach, and that of a client which submits tasks.

A message over gRPC costs each side 0.1 to 0.2 ms of CPU time, almost whatever its size. So each stream has one task
that writes, and it sends everything that waited during the last write as one message. A write returns only when the
receiver has room for the message. So a slow receiver holds its sender back, and gRPC buffers little.

A node ends a stream with a status that says why, for example that the caller was removed from the cluster. The caller
acts on this reason, but gRPC for Python loses it if a write fails at the same time. This module keeps it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Generic, TypeVar, cast

import grpc
from grpc.aio import AioRpcError

Request = TypeVar("Request")
Response = TypeVar("Response")

MAX_MESSAGE_BYTES = 8 * 1024 * 1024
"""The gRPC message size limit. raftd's own messages are smaller: for example, 1 MiB of log entries."""

WRITE_FAILED = "Internal error from Core"
"""gRPC's text for a failed write. The status code does not identify it: other nodes also use INTERNAL."""

STATUS_POLL_DELAYS_S = (0.0, 0.001, 0.004, 0.02, 0.1, 0.9)
"""The pauses before each attempt to read the node's status, after a write has failed."""


class StatusTracker:
    """Finds out with which status a node has ended a call to which this process writes.

    After a failed write, gRPC sets a status of its own, before or after that of the node. It reports the first of the
    two to the callbacks of the call, and silently replaces it with the second. Create this object before the first
    write.
    """

    def __init__(self, call: grpc.aio.Call) -> None:
        self._call = call
        self._first: AioRpcError | None = None
        call.add_done_callback(self._record_first)

    async def status(self) -> AioRpcError:
        """Wait for the end of the call and return its status, which may be OK."""
        for delay_s in STATUS_POLL_DELAYS_S:
            await asyncio.sleep(delay_s)
            last = await self._read_status()
            for status in (self._first, last):
                if status is not None and status.details() != WRITE_FAILED:
                    return status
        none = grpc.aio.Metadata()
        return AioRpcError(grpc.StatusCode.UNAVAILABLE, none, none, "the connection was lost during a write")

    def _record_first(self, _: object) -> None:
        coroutine = self._read_status()
        try:
            # The call has ended, so the coroutine returns at its first step. StopIteration contains its result.
            coroutine.send(None)
        except StopIteration as stop:
            self._first = self._first or stop.value
        finally:
            coroutine.close()

    async def _read_status(self) -> AioRpcError:
        call = self._call
        return AioRpcError(
            await call.code(), grpc.aio.Metadata(), await call.trailing_metadata(), await call.details()
        )


class Stream(Generic[Request, Response]):
    """The caller's end of a stream. One task may read while another one writes.

    When the stream has ended, both get an ``AioRpcError`` with its status, even if that is OK. If a task is cancelled
    while it reads or writes, gRPC cancels the whole call.
    """

    def __init__(self, call: grpc.aio.StreamStreamCall[Request, Response]) -> None:
        self.call = call
        self._tracker = StatusTracker(call)

    async def write(self, message: Request) -> None:
        """Send a message. Wait while the node has no room for it."""
        try:
            with _preserve_cancellation():
                await self.call.write(message)
        except (AioRpcError, asyncio.InvalidStateError):
            raise await self._tracker.status() from None

    async def read(self) -> Response:
        """Return the next message of the node."""
        with suppress(AioRpcError), _preserve_cancellation():
            message = await self.call.read()
            if message is not grpc.aio.EOF:
                return cast("Response", message)
        raise await self._tracker.status()


async def upload(
    call: grpc.aio.StreamStreamCall[Request, Any],
    first: Request,
    rest: AsyncIterator[Request] | None,
    on_response: Callable[[], None],
) -> None:
    """Send a blob, and read the node's reports of progress meanwhile. Raises ``AioRpcError`` unless the status is OK.

    Args:
        others: the messages to send after an answer with ``accepted``. The node may not need them.
    """
    stream, accepted = Stream(call), asyncio.Event()

    async def read() -> None:
        while True:
            if (await stream.read()).accepted:
                accepted.set()
            on_response()

    async def write() -> None:
        await stream.write(first)
        if rest is not None:
            await accepted.wait()
            async for message in rest:
                await stream.write(message)
        with suppress(grpc.aio.InternalError):  # the call has ended, and ``read`` gets the reason
            await call.done_writing()

    tasks = asyncio.create_task(read()), asyncio.create_task(write())
    try:
        await asyncio.gather(*tasks)
    except AioRpcError as status:
        if status.code() is not grpc.StatusCode.OK:
            raise
        # The traceback and this frame refer to each other. Until the next garbage collection, they would keep the blob
        # in memory, and from Python 3.12 on also the variables of all callers, such as futures with their results.
        status.__traceback__ = None
    finally:
        call.cancel()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextmanager
def _preserve_cancellation() -> Iterator[None]:
    """Raise ``CancelledError`` if this task was cancelled within the block.

    gRPC drops a cancellation that arrives while the call starts. If the call has failed at the same time, it raises
    only that error. The caller would then open another stream, and a node that stops would wait for it forever.
    """
    task = asyncio.current_task()
    assert task is not None
    cancel_count = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > cancel_count:
            raise asyncio.CancelledError


async def respond(context: grpc.aio.ServicerContext[Any, Response], message: Response) -> None:
    """Send a message on the node's end of a stream. Wait while the caller has no room for it.

    Call ``context.send_initial_metadata`` first. Otherwise the first message contains the metadata, and if its write is
    cancelled, gRPC tries to send them again with the status, and fails.
    """
    # The write fails if the caller has gone. Then gRPC is about to cancel the handler, and nothing is wrong here.
    with suppress(grpc.aio.InternalError):
        await context.write(message)
