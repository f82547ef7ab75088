"""Helpers for both ends of the long-lived gRPC streams: Raft, Attach and task submission.

A gRPC message costs each side 0.1 to 0.2 ms of CPU, almost regardless of size. Each stream therefore has a single
writer task, which coalesces everything queued during the previous write into one message. Writes block on flow control,
so a slow receiver applies backpressure and gRPC buffers little.

A node closes a stream with a status that the client must act on, such as its removal from the cluster. gRPC Python
loses that status if a write fails at the same time; this module preserves it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar, cast

import grpc
from grpc.aio import AioRpcError

from raftd.base.cancellation import cancel_and_wait

Request = TypeVar("Request")
Response = TypeVar("Response")

MAX_MESSAGE_BYTES = 8 * 1024 * 1024
"""The gRPC message size limit. raftd's own messages are smaller: for example, 1 MiB of log entries."""

WRITE_FAILED = "Internal error from Core"
"""gRPC's status message for a failed write. The code alone is ambiguous, because nodes also return INTERNAL."""

STATUS_POLL_DELAYS_S = (0.0, 0.001, 0.004, 0.02, 0.1, 0.9)
"""The delay before each poll for the server's status after a failed write."""


class StatusTracker:
    """Recovers the server's final status for a client-streaming RPC.

    When a write fails, gRPC sets its own status, which races with the server's. Done callbacks see whichever comes
    first, and the second silently overwrites it. Create the tracker before the first write.
    """

    def __init__(self, call: grpc.aio.Call) -> None:
        self._call = call
        self._first_status: AioRpcError | None = None
        call.add_done_callback(self._record_first)

    async def status(self) -> AioRpcError:
        """Wait for the RPC to complete and return its status, which may be OK."""
        for delay_s in STATUS_POLL_DELAYS_S:
            await asyncio.sleep(delay_s)
            latest = await self._read_status()
            for status in (self._first_status, latest):
                if status is not None and status.details() != WRITE_FAILED:
                    return status
        none = grpc.aio.Metadata()
        return AioRpcError(grpc.StatusCode.UNAVAILABLE, none, none, "the connection was lost during a write")

    def _record_first(self, _: object) -> None:
        coroutine = self._read_status()
        try:
            # The RPC is done, so the coroutine completes without suspending and StopIteration carries its result.
            coroutine.send(None)
        except StopIteration as stop:
            self._first_status = self._first_status or stop.value
        finally:
            coroutine.close()

    async def _read_status(self) -> AioRpcError:
        call = self._call
        return AioRpcError(
            await call.code(), grpc.aio.Metadata(), await call.trailing_metadata(), await call.details()
        )


class Stream(Generic[Request, Response]):
    """The client end of a bidirectional stream. One task may read while another writes.

    Once the stream closes, both raise ``AioRpcError`` with the final status, even if it is OK. Cancelling a read or
    write cancels the whole RPC.
    """

    def __init__(self, call: grpc.aio.StreamStreamCall[Request, Response]) -> None:
        self.call = call
        self._tracker = StatusTracker(call)

    async def write(self, message: Request) -> None:
        """Send a message, subject to flow control."""
        with suppress(AioRpcError, asyncio.InvalidStateError), _CancellationGuard():
            await self.call.write(message)
            return
        # Raised outside a handler, because gRPC's own error as its context would keep the connection open.
        raise await self._tracker.status()

    async def read(self) -> Response:
        """Return the server's next message."""
        with suppress(AioRpcError), _CancellationGuard():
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
    """Upload a blob while consuming progress responses. Raises ``AioRpcError`` unless the final status is OK.

    Args:
        rest: the remaining messages, sent only after an ``accepted`` response because the server may not need them.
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
        with suppress(grpc.aio.InternalError):  # the RPC is already done; ``read`` raises its status
            await call.done_writing()

    tasks = asyncio.create_task(read()), asyncio.create_task(write())  # Awaited below.
    try:
        await asyncio.gather(*tasks)
    except AioRpcError as status:
        if status.code() is not grpc.StatusCode.OK:
            raise
        # Break the reference cycle between the traceback and this frame. Until the next GC run, it would pin the blob
        # and, since Python 3.12, every caller's locals, such as futures and their results.
        status.__traceback__ = None
    finally:
        call.cancel()
        await cancel_and_wait(*tasks)


class _CancellationGuard:
    """Raises ``CancelledError`` if the current task was cancelled inside the block.

    gRPC swallows a cancellation that arrives while an RPC is starting. If the RPC fails at the same time, only that
    error is raised, so the caller would reconnect and node shutdown would hang.

    A reference cycle through a traceback would keep the RPC alive until the next GC run, and with it the connection,
    even if the channel is closed. Since Python 3.12, a ``contextmanager`` that replaces an exception creates one.
    """

    def __enter__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._cancel_count = task.cancelling()

    def __exit__(self, *_: object) -> None:
        was_cancelled = self._task.cancelling() > self._cancel_count
        del self._task  # it stores the exception, whose traceback holds this frame
        if was_cancelled:
            raise asyncio.CancelledError


async def respond(context: grpc.aio.ServicerContext[Any, Response], message: Response) -> None:
    """Send a message from the server end of a stream, subject to flow control.

    Call ``context.send_initial_metadata`` first. Otherwise the metadata goes out with the first message, and if that
    write is cancelled, gRPC fails when it tries to resend the metadata with the status.
    """
    # The write fails if the client has disconnected. That is harmless: gRPC is about to cancel the handler.
    with suppress(grpc.aio.InternalError):
        await context.write(message)
