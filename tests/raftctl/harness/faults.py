"""Records client RPCs to a real node and injects hangs, errors and altered responses.

Methods are named as in ``protos/``, such as ``Cancel``. ``Blobs`` methods take a prefix, as in ``BlobGet``. Peer RPCs
use another port and are unaffected.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import copy
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import grpc

from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.authentication.token_auth import ClientInterceptor
from raftd.rpc.grpc_status import Context, LocalContext
from raftd.rpc.handlers import Continuation, MethodHandler, get_behaviour, with_behaviour, write_responses
from raftd.services.forwarding import was_forwarded
from raftd.services.member_service import ServingMember
from raftd.services.scheduler.submissions import SubmissionHandler
from raftd.transport.peer_client import ERROR_KEY, HINT_KEY, LEADER_KEY, RpcFailed

T = TypeVar("T")

ALL_METHODS = "*"
"""Wildcard method name for `Faults.hangs` and `Faults.persistent_failures`."""


@dataclass(frozen=True, slots=True)
class Failure:
    """An injected RPC failure: a gRPC status and its trailing metadata.

    Attributes:
        code: a raftd error code; empty for a transport failure.
        leader: the leader hint, as ``NAME=ADDRESS``.
        after_applying: fail after the handler has run and any stream has sent all its messages.
        after_messages: fail after a stream has sent this many messages.
    """

    code: str
    message: str = "scripted"
    status: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE
    hint: str = ""
    leader: str = ""
    after_applying: bool = False
    after_messages: int = 0

    def error(self) -> RpcFailed:
        """Return this failure as an exception."""
        pairs = ((ERROR_KEY, self.code), (HINT_KEY, self.hint), (LEADER_KEY, self.leader))
        return RpcFailed(self.status, self.message, tuple(pair for pair in pairs if pair[1]))


class Faults:
    """One node's injected faults and recorded RPCs. Every attribute is keyed by method name.

    Attributes:
        rpc_counts: number of RPCs received.
        requests: the request messages.
        open_rpcs: number of RPCs in flight.
        failures: one-shot failures, consumed in order.
        persistent_failures: the failure of every RPC.
        hangs: methods whose new RPCs never start and whose open ones stop sending.
        response_hooks: mutates each response before it is sent.
        delays_s: latency per stream message, in both directions.
    """

    def __init__(self) -> None:
        self.rpc_counts: Counter[str] = Counter()
        self.requests: dict[str, list[Any]] = defaultdict(list)
        self.open_rpcs: Counter[str] = Counter()
        self.failures: dict[str, list[Failure]] = defaultdict(list)
        self.persistent_failures: dict[str, Failure] = {}
        self.hangs: set[str] = set()
        self.response_hooks: dict[str, Callable[[Any], object]] = {}
        self.delays_s: dict[str, float] = {}

    def override_response(self, method: str, **fields: object) -> None:
        """Override these fields in every response of a method."""

        def replace(response: Any) -> None:
            for name in fields:
                response.ClearField(name)
            response.MergeFrom(type(response)(**fields))

        self.response_hooks[method] = replace

    async def dispatch(self, method: str, handle: Callable[[FaultyRpc], Awaitable[T]]) -> T:
        """Run an RPC handler subject to the injected faults. Raises ``RpcFailed``."""
        self.rpc_counts[method] += 1
        persistent_failure = self.persistent_failures.get(method, self.persistent_failures.get(ALL_METHODS))
        failure = self.failures[method].pop(0) if self.failures[method] else persistent_failure
        rpc = FaultyRpc(self, method, failure)
        self.open_rpcs[method] += 1
        try:
            await rpc.maybe_hang()
            if failure is not None and not failure.after_applying and not failure.after_messages:
                raise failure.error()
            response = await handle(rpc)
            if failure is not None:
                raise failure.error()
            return response
        finally:
            self.open_rpcs[method] -= 1


class FaultyRpc:
    """Applies faults to the messages of one RPC."""

    def __init__(self, faults: Faults, method: str, failure: Failure | None) -> None:
        self._faults = faults
        self._method = method
        self._failure = failure
        self._sent_count = 0

    async def maybe_hang(self) -> None:
        """Block forever if the method is set to hang."""
        if self._method in self._faults.hangs or ALL_METHODS in self._faults.hangs:
            await asyncio.Event().wait()

    async def intercept_requests(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Record, delay and yield the messages of a request stream."""
        async for request in requests:
            self._faults.requests[self._method].append(copy(request))
            await self._delay()
            yield request

    async def intercept_response(self, response: T) -> T:
        """Apply delays, hangs and hooks to a response."""
        await self._delay()
        await self.maybe_hang()
        if (hook := self._faults.response_hooks.get(self._method)) is not None:
            hook(response)
        return response

    async def write(self, context: Context, response: Any) -> None:
        """Send a stream message. Raises ``RpcFailed`` if a failure is due after it."""
        await context.write(await self.intercept_response(response))
        self._sent_count += 1
        if self._failure is not None and self._failure.after_messages == self._sent_count:
            raise self._failure.error()

    async def _delay(self) -> None:
        if delay_s := self._faults.delays_s.get(self._method):
            elapsed = asyncio.Event()
            asyncio.get_running_loop().call_later(delay_s, elapsed.set)
            await elapsed.wait()


class FaultyInterceptor(ClientInterceptor):
    """Authenticates clients as usual and injects faults into every RPC."""

    def __init__(self, faults: Faults, *args: Any) -> None:
        super().__init__(*args)
        self._faults = faults

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler:
        handler = await super().intercept_service(continuation, handler_call_details)
        service, _, name = handler_call_details.method.rpartition("/")
        method = f"Blob{name}" if service.endswith(".Blobs") else name
        if method == "Submit" and not handler.request_streaming:
            return handler  # see FaultySubmissions; the handler that rejects an invalid token is streaming

        async def serve(request: Any, context: Context) -> Any:
            async def handle(rpc: FaultyRpc) -> Any:
                requests = rpc.intercept_requests(request) if handler.request_streaming else request
                faulty = _FaultyContext(context, rpc)
                responses = get_behaviour(handler)(requests, faulty)
                if handler.response_streaming:
                    return await write_responses(responses, faulty.write)
                return await rpc.intercept_response(await responses)

            if not handler.request_streaming:
                self._faults.requests[method].append(copy(request))
            elif not handler.response_streaming:
                # Read the first message of an upload, as its handler does. Otherwise gRPC hides the status.
                request = _prepend(await anext(request), request)
            try:
                return await self._faults.dispatch(method, handle)
            except RpcFailed as error:
                await context.abort(error.code, error.details, error.trailing)

        return with_behaviour(handler, serve)


async def _prepend(first: Any, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    yield first
    async for request in rest:
        yield request


class _FaultyContext:
    """Wraps an RPC context to intercept handlers that call ``write`` instead of yielding."""

    def __init__(self, context: Context, rpc: FaultyRpc) -> None:
        self._context = context
        self._rpc = rpc

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, response: Any) -> None:
        await self._rpc.write(self._context, response)


class FaultySubmissions(SubmissionHandler):
    """Treats each submission batch as a ``Submit`` RPC, even if it arrived on the ``Run`` stream."""

    def __init__(self, faults: Faults, member: ServingMember) -> None:
        super().__init__(member)
        self._faults = faults

    async def submit(
        self, request: pb.SubmitRequest, context: Context, call_count: int = 1
    ) -> pb.SubmitResponse:
        submit = super().submit
        if was_forwarded(context):
            return await submit(request, context, call_count)

        async def handle(rpc: FaultyRpc) -> pb.SubmitResponse:
            return await rpc.intercept_response(await submit(request, context, call_count))

        self._faults.requests["Submit"].append(copy(request))
        try:
            return await self._faults.dispatch("Submit", handle)
        except RpcFailed as error:
            if isinstance(cast("object", context), LocalContext):  # as ``Forwarder`` does
                raise error.error() from None
            raise
