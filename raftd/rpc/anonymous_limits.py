"""Limits the calls that need no token, so that strangers cannot slow down a node or fill its memory."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import grpc

from raftd.errors import DeadlinePassed, Overloaded, PayloadTooLarge
from raftd.rpc.grpc_status import Context, abort_with
from raftd.rpc.handlers import MethodHandler, behaviour_of, write_answers

CHECKS_AT_ONCE = 4
"""How many short calls without a token are handled at the same time. Further ones wait."""
OPEN_CALLS = 100
"""How many short calls without a token can be open, and how many streams, for example health watches.

gRPC receives up to 1 MiB for each call that waits, and each watch costs time when the leader changes.
"""
OPEN_REQUEST_BYTES = 4096
"""The largest request without a token. Those of the open services contain only the name of a service."""
REQUEST_TIMEOUT_S = 2.0
"""How long the request of a call without a token may take to arrive."""


class AnonymousLimits:
    """Counts the calls without a token on one port."""

    def __init__(self) -> None:
        self._checks = asyncio.Semaphore(CHECKS_AT_ONCE)
        self._open: Counter[str] = Counter()

    def limited(self, handler: MethodHandler) -> MethodHandler:
        """Return a handler that does the same within the limits.

        It has the type of a stream, so that the limits also apply while the request arrives (see ``refusing``).
        """

        async def check(_: Any, context: Context) -> Any:
            async with self._counted("checks", context), self._checks:
                return await behaviour_of(handler)(await _first_request(handler, context), context)

        async def watch(_: Any, context: Context) -> None:
            async with self._counted("streams", context):
                streams = handler.request_streaming
                request = _requests(handler, context) if streams else await _first_request(handler, context)
                await write_answers(behaviour_of(handler)(request, context), context.write)

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(watch, None, handler.response_serializer)
        return grpc.stream_unary_rpc_method_handler(check, None, handler.response_serializer)

    @asynccontextmanager
    async def _counted(self, kind: str, context: Context) -> AsyncIterator[None]:
        """Refuse a call if ``OPEN_CALLS`` of its kind are open."""
        if self._open[kind] >= OPEN_CALLS:
            await abort_with(context, Overloaded(f"{OPEN_CALLS} {kind} without a token are open already"))
        self._open[kind] += 1
        try:
            yield
        finally:
            self._open[kind] -= 1


async def _requests(handler: MethodHandler, context: Context) -> AsyncGenerator[Any, None]:
    """Yield the requests of a call without a token. Refuse large ones."""
    # Do not use gRPC's own iterator: it would keep a large request in memory until the next garbage collection.
    while (data := await context.read()) is not grpc.aio.EOF:
        if (size_bytes := len(data)) > OPEN_REQUEST_BYTES:
            del data  # otherwise the traceback of the next error would keep it, too
            await abort_with(context, PayloadTooLarge(f"the request has {size_bytes} bytes"))
        yield handler.request_deserializer(data) if handler.request_deserializer is not None else data


async def _first_request(handler: MethodHandler, context: Context) -> Any:
    """Return the request of a unary call that is handled as a stream."""
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S), aclosing(_requests(handler, context)) as requests:
            return await anext(requests)
    except (TimeoutError, StopAsyncIteration):
        return await abort_with(context, DeadlinePassed("the request did not arrive in time"))
