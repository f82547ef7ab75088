"""Limits on unauthenticated RPCs (health checks and reflection), to protect a node against denial of service."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import grpc

from raftd.errors import DeadlineExceeded, Overloaded, PayloadTooLarge
from raftd.rpc.grpc_status import Context, abort_with
from raftd.rpc.handlers import MethodHandler, get_behaviour, write_responses

MAX_CONCURRENT_CHECKS = 4
"""Unauthenticated unary RPCs beyond this limit wait for their turn."""
MAX_OPEN_RPCS = 100
"""The limit on open unauthenticated RPCs, applied separately to unary RPCs and to streams such as health watches.

gRPC buffers up to 1 MiB per waiting RPC, and every watch must be notified when the leader changes.
"""
MAX_REQUEST_BYTES = 4096
"""Legitimate unauthenticated requests contain only a service name."""
REQUEST_TIMEOUT_S = 2.0
"""How long an unauthenticated client may take to send its request."""


class AnonymousLimits:
    """Enforces the limits on one port."""

    def __init__(self) -> None:
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)
        self._open_counts: Counter[str] = Counter()

    def wrap(self, handler: MethodHandler) -> MethodHandler:
        """Wrap a handler in the limits.

        The wrapper is a streaming handler, so the limits apply before the request arrives (see ``rejecting_handler``).
        """

        async def handle_unary(_: Any, context: Context) -> Any:
            async with self._admit("checks", context), self._semaphore:
                return await get_behaviour(handler)(await _first_request(handler, context), context)

        async def handle_stream(_: Any, context: Context) -> None:
            async with self._admit("streams", context):
                streams = handler.request_streaming
                request = (
                    _read_requests(handler, context) if streams else await _first_request(handler, context)
                )
                await write_responses(get_behaviour(handler)(request, context), context.write)

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(handle_stream, None, handler.response_serializer)
        return grpc.stream_unary_rpc_method_handler(handle_unary, None, handler.response_serializer)

    @asynccontextmanager
    async def _admit(self, kind: str, context: Context) -> AsyncIterator[None]:
        """Count an RPC while it is open, or reject it if its kind has reached ``MAX_OPEN_RPCS``."""
        if self._open_counts[kind] >= MAX_OPEN_RPCS:
            await abort_with(context, Overloaded(f"too many unauthenticated {kind} (limit: {MAX_OPEN_RPCS})"))
        self._open_counts[kind] += 1
        try:
            yield
        finally:
            self._open_counts[kind] -= 1


async def _read_requests(handler: MethodHandler, context: Context) -> AsyncGenerator[Any, None]:
    """Yield an RPC's requests, and abort it if one is too large."""
    # gRPC's own iterator would keep an oversized request alive until the next garbage collection.
    while (data := await context.read()) is not grpc.aio.EOF:
        if (size_bytes := len(data)) > MAX_REQUEST_BYTES:
            del data  # so that the traceback does not keep it alive
            await abort_with(context, PayloadTooLarge(f"request too large: {size_bytes} bytes"))
        yield handler.request_deserializer(data) if handler.request_deserializer is not None else data


async def _first_request(handler: MethodHandler, context: Context) -> Any:
    """Read the request of a unary RPC that is being handled as a stream."""
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S), aclosing(_read_requests(handler, context)) as requests:
            return await anext(requests)
    except (TimeoutError, StopAsyncIteration):
        return await abort_with(context, DeadlineExceeded("the request did not arrive in time"))
