"""Helpers that let interceptors wrap a gRPC method handler or reject an RPC."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, TypeAlias

import grpc

from raftd import __version__
from raftd.errors import IncompatibleVersion, RaftdError
from raftd.rpc.grpc_status import Context, abort_with
from raftd.transport.channels import VERSION_KEY

MethodHandler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
Continuation: TypeAlias = "Callable[[grpc.HandlerCallDetails], Awaitable[MethodHandler | None]]"


def get_behaviour(handler: MethodHandler) -> Callable[..., Any]:
    """Return the function that implements a handler (gRPC calls it the behaviour)."""
    behaviour = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    assert behaviour is not None, "the handler has no unary or streaming function"
    return behaviour


def with_behaviour(handler: MethodHandler, behaviour: Callable[..., Any]) -> MethodHandler:
    """Return a handler with the same cardinality and serializers that calls ``behaviour``."""
    factory: Callable[..., MethodHandler] = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, False): grpc.stream_unary_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }[handler.request_streaming, handler.response_streaming]
    return factory(behaviour, handler.request_deserializer, handler.response_serializer)


def rejecting_handler(error: RaftdError, *extra: tuple[str, str]) -> MethodHandler:
    """Return a handler that rejects an RPC without reading its request.

    gRPC invokes a streaming handler immediately, but a unary one only after it has received and parsed the request.
    With a unary handler, a flood of rejected RPCs could exhaust the node's memory.
    """

    async def reject(_: Any, context: Context) -> None:
        await abort_with(context, error, extra=extra)

    return grpc.stream_stream_rpc_method_handler(reject)


def unknown_method_handler(call: grpc.HandlerCallDetails) -> MethodHandler:
    """Reject an unknown method with an error that, unlike gRPC's own, names both versions."""
    version = str(dict(call.invocation_metadata).get(VERSION_KEY, "(unknown)"))
    return rejecting_handler(
        IncompatibleVersion(
            f"this node runs raftd {__version__}, which does not support RPC "
            f"{call.method.rpartition('/')[2]} of version {version}",
            hint=f"use version {__version__} with this cluster",
        )
    )


async def write_responses(responses: Any, write: Callable[[Any], Awaitable[None]]) -> None:
    """Drive a streaming handler: either a generator of responses, or a coroutine that writes them itself."""
    if not inspect.isasyncgen(responses):
        await responses
        return
    async with aclosing(responses):
        async for response in responses:
            await write(response)
            del response  # see ``raftd.rpc.stream_limits``
