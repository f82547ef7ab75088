"""In-memory subset of ``grpc.aio`` for a fault-free cluster. Real gRPC uses threads, which are nondeterministic.

The nodes' interceptors and services are real, and all messages are serialized.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, ClassVar, Self

import grpc
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from raftd.rpc.handlers import get_behaviour, write_responses
from raftd.security.tls import TlsConfig
from tests.verification.budget.single_thread import replace

LATENCY_S = 0.0002

_servers: dict[str, _Server] = {}


def install() -> None:
    """Replace gRPC's servers and channels for the rest of this process."""
    channel = TlsConfig.channel_args

    def with_certificate(tls: TlsConfig, *args: Any) -> tuple[str, bytes]:
        return channel(tls, *args)[0], tls.identity

    replace(TlsConfig, channel_args=with_certificate)
    replace(grpc.aio, server=_Server, secure_channel=_Channel)


class Pipe:
    """One direction of an RPC.

    Attributes:
        sent_count: total messages sent through all pipes.
    """

    sent_count: ClassVar[int] = 0

    def __init__(self) -> None:
        self._messages: deque[bytes | None] = deque()
        self._arrived = asyncio.Event()

    async def write(self, message: bytes) -> None:
        Pipe.sent_count += 1
        await asyncio.sleep(LATENCY_S)
        self._messages.append(message)
        self._arrived.set()

    def close(self) -> None:
        self._messages.append(None)
        self._arrived.set()

    async def read(self, decode: Callable[[bytes], Any] | None) -> Any:
        while not self._messages:
            self._arrived.clear()
            await self._arrived.wait()
        if self._messages[0] is None:
            return grpc.aio.EOF
        message = self._messages.popleft()
        return message if decode is None or message is None else decode(message)


class _Endpoint:
    """Base class for both sides of an RPC."""

    def __init__(self, inbound: Pipe, outbound: Pipe, decode: Any, encode: Any) -> None:
        self._inbound = inbound
        self._outbound = outbound
        self._decode = decode
        self._encode = encode

    async def read(self) -> Any:
        return await self._inbound.read(self._decode)

    async def write(self, message: Any) -> None:
        await self._outbound.write(self._encode(message) if self._encode else message)

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not grpc.aio.EOF:
            yield message


class _Context(_Endpoint):
    """The server side of an RPC."""

    def __init__(self, call: _Call, handler: Any) -> None:
        super().__init__(
            call.requests, call.responses, handler.request_deserializer, handler.response_serializer
        )
        self._call = call

    def invocation_metadata(self) -> Any:
        return self._call.metadata

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._call.channel.auth_context

    def peer(self) -> str:
        return "memory"

    def time_remaining(self) -> float | None:
        return self._call.timeout_s

    def add_done_callback(self, callback: Any) -> None:
        self._call._server_task.add_done_callback(callback)

    async def send_initial_metadata(self, metadata: Any) -> None:
        self._call.first_metadata.set_result(grpc.aio.Metadata(*metadata))

    async def abort(self, code: grpc.StatusCode, details: str, trailing_metadata: Any = ()) -> None:
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing_metadata), details)


class _Call(_Endpoint):
    """The client side of an RPC."""

    def __init__(
        self, channel: _Channel, method: str, decode: Any, encode: Any, request: Any = None, **options: Any
    ) -> None:
        self.requests, self.responses = Pipe(), Pipe()
        super().__init__(self.responses, self.requests, decode, encode)
        self.channel = channel
        self.metadata = options.get("metadata")
        self.timeout_s = options.get("timeout")
        self.first_metadata = asyncio.get_running_loop().create_future()
        server = _servers[channel.address]
        self._server_task = asyncio.create_task(
            self._serve(server, method, request), context=server.context.copy()
        )
        self._server_task.add_done_callback(lambda _: self.responses.close())
        self.cancel = self._server_task.cancel
        self.done = self._server_task.done

    async def _serve(self, server: _Server, method: str, request: Any) -> None:
        handler = await server.handler(SimpleNamespace(method=method, invocation_metadata=self.metadata))
        context = _Context(self, handler)
        if request is not None:
            await self.write(request)
            await self.done_writing()
        argument = aiter(context) if handler.request_streaming else await context.read()
        response = get_behaviour(handler)(argument, context)
        if handler.response_streaming:
            await write_responses(response, context.write)
        else:
            await context.write(await response)

    async def read(self) -> Any:
        message = await super().read()
        if message is grpc.aio.EOF:
            self._server_task.result()
        return message

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self._server_task.add_done_callback(lambda _: callback(self))

    async def done_writing(self) -> None:
        self.requests.close()

    async def wait_for_connection(self) -> None:
        """Return immediately."""

    async def initial_metadata(self) -> Any:
        return await self.first_metadata

    async def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.CANCELLED if self._server_task.cancelled() else grpc.StatusCode.OK

    async def details(self) -> str:
        return ""

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        return grpc.aio.Metadata()


class _Channel:
    """A channel that is always ready.

    Attributes:
        auth_context: the client identity that TLS would present to the server.
    """

    def __init__(self, address: str, identity: bytes) -> None:
        self.address = address
        self.auth_context: dict[str, list[bytes]] = {}
        if identity:
            certificate = x509.load_pem_x509_certificate(identity)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            self.auth_context["x509_subject_alternative_name"] = [name.value.encode() for name in names]
            self.auth_context["x509_pem_cert"] = [certificate.public_bytes(Encoding.PEM)]

    def _method(
        self, name: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Callable[..., _Call]:
        return partial(_Call, self, name, response_deserializer, request_serializer)

    unary_unary = unary_stream = stream_unary = stream_stream = _method

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    async def close(self, *_: object) -> None:
        """Do nothing."""

    async def __aenter__(self) -> Self:
        return self

    __aexit__ = close


class _Server:
    """A server on one of a node's ports.

    Attributes:
        context: identifies the node that is charged for the handlers.
    """

    def __init__(self, interceptors: Sequence[Any], options: object) -> None:
        (self._interceptor,) = interceptors
        self._services: list[Any] = []
        self.add_generic_rpc_handlers = self._services.extend
        self.context = contextvars.copy_context()

    def add_registered_method_handlers(self, *_: object) -> None:
        """Do nothing: the generic handlers have the same methods."""

    def add_secure_port(self, address: str, credentials: object) -> None:
        _servers[address] = self

    async def start(self) -> None:
        """Do nothing."""

    async def handler(self, call: Any) -> Any:
        async def find(call: Any) -> Any:
            return next(filter(None, (service.service(call) for service in self._services)), None)

        return await self._interceptor.intercept_service(find, call)
