"""A caller that disappears or stops reading is routine, so the node logs no error for it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest

from raftd.errors import RaftdError, Unauthenticated, Unavailable
from raftd.rpc.authorization import Authorizer
from raftd.rpc.grpc_status import Context, abort_with
from raftd.rpc.handlers import MethodHandler, with_behaviour
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal
from raftd.rpc.server import server_options
from tests.support.waiting import eventually

METHOD = "/raftd.v2.Scheduler/Attach"
LARGE_MESSAGE = bytes(3 << 20)


@asynccontextmanager
async def connect_to(handler: MethodHandler) -> AsyncIterator[grpc.aio.Channel]:
    """Serve ``METHOD`` with a handler, and yield a channel whose flow control window is small."""
    _, service, name = METHOD.split("/")
    server = grpc.aio.server(options=server_options())
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {name: handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.http2.bdp_probe", 0)]) as channel:
            yield channel
    finally:
        await server.stop(0)


def list_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_revocation_while_an_abort_is_blocked(caplog: pytest.LogCaptureFixture) -> None:
    is_aborting, has_finished = asyncio.Event(), asyncio.Event()

    async def fill_window_and_abort(_: Any, context: Context) -> None:
        await context.send_initial_metadata(())
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await context.write(LARGE_MESSAGE)
        is_aborting.set()
        await abort_with(context, Unavailable("the session is closed"))

    def check_credentials() -> None:
        if is_aborting.is_set():
            raise Unauthenticated("revoked")

    handler: MethodHandler = grpc.stream_stream_rpc_method_handler(fill_window_and_abort)

    async def intercept(requests: Any, context: Context) -> None:
        try:
            await Authorizer(METHOD, Principal(AccessRole.MEMBER), check_credentials).run(
                handler, requests, context
            )
        except RaftdError as error:
            await abort_with(context, error)
        finally:
            has_finished.set()

    async with connect_to(with_behaviour(handler, intercept)) as channel:
        call: Any = channel.stream_stream(METHOD)()
        await eventually(has_finished.is_set, 30, "the handler to finish")
        call.cancel()

    assert list_errors(caplog) == []


async def test_cancellation_while_a_response_is_sent(caplog: pytest.LogCaptureFixture) -> None:
    responding: asyncio.Queue[None] = asyncio.Queue()

    async def respond(_: bytes, context: Context) -> bytes:
        responding.put_nowait(None)
        return LARGE_MESSAGE

    async with connect_to(grpc.unary_unary_rpc_method_handler(respond)) as channel:
        method: Any = channel.unary_stream(METHOD)
        # gRPC logs an error only if it sees the failed send before the cancellation.
        for _ in range(30):
            call = method(b"")
            await responding.get()
            call.cancel()

    assert list_errors(caplog) == []
