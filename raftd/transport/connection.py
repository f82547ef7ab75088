"""Connections: TCP connections for the messages of Raft, of executors, and of clients that submit tasks.

A message over gRPC costs each side 0.1 to 0.2 ms of CPU time and several switches between threads. Over a connection
without gRPC it costs about 0.02 ms, even if it is encrypted. gRPC only opens connections. The caller of
``Consensus.Stream``, ``Scheduler.Attach`` or ``Scheduler.Run`` gets a ticket: a port and a secret, which is valid once.
The caller connects to this port and sends the secret, and the node confirms it with an empty frame. The call stays open
as long as the connection. It identified the caller, it shows whether the other machine still responds, and its status
says why the node has ended it.

If the cluster is encrypted, so are the connections. Then the certificates of both ends are checked, and only the caller
that got a ticket can use it. Clients have no certificates.

A frame is its length in 4 bytes, and then the data.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias, cast

import grpc

from raftd.addresses import connection_port, split_address
from raftd.encryption import Encryption, names_of_caller
from raftd.errors import ConfigError, PeerUnreachable, PortUnreachable
from raftd.pb.scheduler_pb2 import Ticket
from raftd.transport.base import MAX_MESSAGE_BYTES
from raftd.transport.tls import Tls

log = logging.getLogger(__name__)

Receive: TypeAlias = Callable[[bytes], None]
"""Called with each frame that arrives."""

Call: TypeAlias = "grpc.aio.UnaryStreamCall[Any, Ticket]"
"""A call that opens a connection."""

SECRET_BYTES = 16

CONNECT_S = 1.5
"""The time to connect and to get the confirmation.

One lost packet is allowed: it is sent again after a second. Executors and clients wait for 2 s until they try something
else. This time is shorter, so that they can report which port they could not reach.
"""

END_S = 1.0
"""How long to wait for the status of a call after its connection has ended, or after a write has failed."""

UNCONFIRMED_MAX = 64
"""The maximum number of open connections whose client has not sent a valid secret yet.

Further ones are closed at once, so that other programs cannot use up the file descriptors of this process.
"""

ACCEPT_PAUSE_S = 1.0
"""How long to wait before the next connection is accepted if no file descriptor is free."""

SILENCE_MS = 5_000
"""A connection is closed if the other machine does not acknowledge data for this long."""

HIGH_WATER_BYTES = 1024 * 1024
"""With more unsent data than this, a connection is full."""


class Connection(asyncio.Protocol):
    """One end of a connection.

    Args:
        receive: receives the frames.
        limit_bytes: the size of the longest allowed frame. A longer one closes the connection.
        tls: encrypts the connection; None if it is not encrypted.

    Attributes:
        ended: done when the connection is closed.
        is_full: whether too much data waits to be sent. Then wait for ``drain`` or ``on_room`` before the next write.
        on_room: called when the connection is no longer full.
        known_start: at the end that connects, ``Ticket.known_start``.
    """

    def __init__(
        self, receive: Receive, limit_bytes: int = MAX_MESSAGE_BYTES, tls: Tls | None = None
    ) -> None:
        self.receive = receive
        self.limit_bytes = limit_bytes
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_full = False
        self.on_room: Callable[[], None] = lambda: None
        self.known_start = 0
        self._tls = tls
        self._secured: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the connection is encrypted, or open if it is not to be encrypted."""
        self._refusal: ssl.SSLError | None = None
        """Why the connection cannot be encrypted."""
        self._transport: asyncio.Transport | None = None
        self._room: asyncio.Future[None] | None = None
        """``drain`` waits for this while the connection is full."""
        self._rest = b""
        """The beginning of a frame whose end has not arrived yet."""

    @property
    def names(self) -> frozenset[str]:
        """The names in the certificate of the other end; none if it has no certificate."""
        return frozenset() if self._tls is None else self._tls.names

    async def secured(self) -> None:
        """Wait until frames can be sent, or until the connection has ended.

        Raises:
            ssl.SSLError: the connection cannot be encrypted.
        """
        await asyncio.wait((self._secured, self.ended), return_when=asyncio.FIRST_COMPLETED)
        if self._refusal is not None:
            raise self._refusal

    def write(self, frame: bytes) -> None:
        """Send a frame at once, or as soon as there is room. Nothing happens if the connection is closed."""
        # After an error, the transport is still there until the next round of the event loop, and logs each further
        # write.
        if self._transport is not None and not self._transport.is_closing():
            data = len(frame).to_bytes(4, "little") + frame
            if self._tls is not None:
                self._tls.encrypt(data)
                data = self._tls.take()
            self._transport.write(data)

    async def drain(self) -> None:
        """Wait until the connection has room for more data, or is closed."""
        while self.is_full and self._transport is not None:
            self._room = self._room or asyncio.get_running_loop().create_future()
            await asyncio.shield(self._room)

    def hold(self) -> None:
        """Pause receiving. Data then waits in the network, and after that on the other side. Idempotent."""
        if self._transport is not None:
            self._transport.pause_reading()

    def resume(self) -> None:
        """Receive again after ``hold``. Idempotent."""
        if self._transport is not None:
            self._transport.resume_reading()

    def close(self) -> None:
        """Close the connection at once. Unsent data is lost. Idempotent."""
        if self._transport is not None:
            self._transport.abort()

    # --- asyncio.Protocol ---------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See ``asyncio.Protocol``."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports have another base class
        self._transport.set_write_buffer_limits(HIGH_WATER_BYTES)
        connection = transport.get_extra_info("socket")
        # Without this, the kernel holds a message back until the other machine has acknowledged the previous one, which
        # can take 40 ms. asyncio sets this only for connections that it has opened itself.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if sys.platform.startswith("linux"):
            # Without this, the kernel would try to deliver data for a quarter of an hour before it closes the
            # connection.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_MS)
        if self._tls is None:
            self._secured.set_result(None)
        else:
            self._decrypt(self._tls, b"")  # begin the handshake

    def data_received(self, data: bytes) -> None:
        """See ``asyncio.Protocol``."""
        if self._tls is not None:
            data = self._decrypt(self._tls, data)
        data = self._rest + data
        start = 0
        while len(data) >= start + 4:
            size = int.from_bytes(data[start : start + 4], "little")
            if size > self.limit_bytes:
                self.close()
                return
            end = start + 4 + size
            if end > len(data):
                break
            self.receive(data[start + 4 : end])
            start = end
        self._rest = data[start:]

    def _decrypt(self, tls: Tls, data: bytes) -> bytes:
        """Return the content of encrypted data. Close the connection if the data is invalid."""
        try:
            data = tls.decrypt(data)
        except ssl.SSLError as error:
            self._refusal = error
            self.close()
            return b""
        if answer := tls.take():  # part of the handshake, or of an exchange of keys
            assert self._transport is not None, "data arrives only on an open connection"
            self._transport.write(answer)
        if tls.is_ready and not self._secured.done():
            self._secured.set_result(None)
        return data

    def pause_writing(self) -> None:
        """See ``asyncio.BaseProtocol``."""
        self.is_full = True

    def resume_writing(self) -> None:
        """See ``asyncio.BaseProtocol``."""
        self.is_full = False
        self._end_drain()
        self.on_room()

    def connection_lost(self, _: Exception | None) -> None:
        """See ``asyncio.BaseProtocol``."""
        self._transport = None
        self._end_drain()
        if not self.ended.done():
            self.ended.set_result(None)

    def _end_drain(self) -> None:
        if self._room is not None:
            self._room.set_result(None)
            self._room = None


# --- the end that connects -------------------------------------------------------------------------------------------


async def connect(
    call: Call, address: str, receive: Receive, encryption: Encryption | None = None, store_id: int = 0
) -> Connection:
    """Open the connection for a call. It is closed when the call ends, or when the caller closes it.

    gRPC may report the end of a call only after the event loop has stopped. So the caller must close the connection.

    Args:
        call: the call, just started. If this function fails, the caller must cancel it.
        address: ``host:port`` of the gRPC server that got the call.
        receive: receives the frames.
        encryption, store_id: those with which the channel of the call was opened (``raftd.encryption.open_channel``).

    Raises:
        AioRpcError: the node has refused the call.
        PortUnreachable: the port in the ticket cannot be reached.
        PeerUnreachable: the node has ended the call.
    """
    ticket = await call.read()
    if not isinstance(ticket, Ticket):
        raise PeerUnreachable(f"{address} has ended the call")
    loop = asyncio.get_running_loop()
    confirmed = loop.create_future()

    def confirm(_: bytes) -> None:
        connection.receive = receive
        confirmed.set_result(None)

    tls = None if encryption is None else Tls(encryption.connecting, encryption.name(store_id))
    connection = Connection(confirm, tls=tls)
    connection.known_start = ticket.known_start
    host = split_address(address)[0]
    why = "the connection is closed at once"
    try:
        async with asyncio.timeout(CONNECT_S):
            await loop.create_connection(lambda: connection, host, ticket.port)
            await connection.secured()
            connection.write(ticket.secret)
            await asyncio.wait((confirmed, connection.ended), return_when=asyncio.FIRST_COMPLETED)
    except TimeoutError:
        why = "no answer"
    except ssl.SSLError as error:
        why = str(error)
    except OSError as error:
        why = os.strerror(error.errno) if error.errno else str(error)
    except asyncio.CancelledError:
        connection.close()
        raise
    if not confirmed.done():
        connection.close()
        raise PortUnreachable(
            f"{address} answers, but its port {ticket.port} cannot be reached: {why}",
            try_=f"let the firewall allow connections to port {ticket.port} of {host}",
        )
    call.add_done_callback(lambda _: connection.close())
    return connection


async def raise_reason(call: Call) -> None:
    """Raise the error with which the node has ended a call whose connection has ended.

    Return if the node gives no reason, for example because only the connection was lost.

    Raises:
        AioRpcError: the status of the call.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(END_S):
            await call.read()


async def is_refused(address: str) -> bool:
    """Return whether the machine at ``host:port`` refuses a connection, because no process listens there."""
    loop = asyncio.get_running_loop()
    host, port = split_address(address)
    try:
        async with asyncio.timeout(CONNECT_S):
            try:
                # If the host is an IP address, this call is enough. asyncio looks up names in a thread, which takes
                # 10 ms on a busy machine.
                found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
            except socket.gaierror:
                found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for family, kind, protocol, _, target in found:
                with socket.socket(family, kind, protocol) as connection:
                    connection.setblocking(False)
                    with suppress(ConnectionRefusedError):
                        await loop.sock_connect(connection, target)
                        return False
    except (OSError, TimeoutError):
        return False
    return True


# --- the end that accepts --------------------------------------------------------------------------------------------


class ConnectionServer:
    """Accepts connections.

    Args:
        host: the address to listen on.
        port: the port to listen on; 0 chooses a free one.
        public_port: the port for clients, if a router forwards it to ``port``; 0 if both are the same.
        encryption: None if the cluster is not encrypted.
    """

    def __init__(
        self, host: str, port: int = 0, public_port: int = 0, encryption: Encryption | None = None
    ) -> None:
        self._host = host
        self._port = port
        self._public_port = public_port
        self._ticket_port = 0
        self._encryption = encryption
        self._listening: socket.socket | None = None
        self._expected: dict[bytes, tuple[asyncio.Future[Connection], frozenset[str]]] = {}
        """The secrets of tickets that were not used yet, and the names in the certificates of their owners."""
        self._unconfirmed: set[Connection] = set()
        self._opening: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start to listen. Raises ``ConfigError`` if that is impossible."""
        try:
            listening = _listen(self._host, self._port)
        except OSError as error:
            in_use = error.errno == errno.EADDRINUSE
            why = "another process listens there" if in_use else error.strerror
            raise ConfigError(
                f"cannot listen on port {self._port} of {self._host}: {why}; a node also needs the port that is "
                f"{connection_port(0)} higher than that of --listen",
                try_="choose another port for --listen, or stop that process" if in_use else "",
            ) from None
        listening.setblocking(False)
        self._ticket_port = self._public_port or listening.getsockname()[1]
        self._listening = listening
        self._wait_for_connections()

    def stop(self) -> None:
        """Accept no more connections. Those that are in use stay open until their calls end."""
        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening)
            self._listening.close()
            self._listening = None
        for opening in self._opening:
            opening.cancel()
        for connection in tuple(self._unconfirmed):
            connection.close()

    @asynccontextmanager
    async def accept(
        self, context: grpc.aio.ServicerContext[Any, Ticket], known_start: int = 0
    ) -> AsyncIterator[Connection]:
        """Give the caller a ticket, wait until it has connected, and close the connection at the end of the block.

        No frame arrives before the first ``await`` in the block. Set ``Connection.receive`` until then.
        ``known_start`` is sent in the ticket.
        """
        secret = os.urandom(SECRET_BYTES)
        arriving: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        names = frozenset() if self._encryption is None else names_of_caller(context)
        self._expected[secret] = arriving, names
        try:
            await context.write(Ticket(port=self._ticket_port, secret=secret, known_start=known_start))
            connection = await arriving
            connection.limit_bytes = MAX_MESSAGE_BYTES
            connection.write(b"")  # the client sends nothing before it gets this confirmation
            yield connection
        finally:
            self._expected.pop(secret, None)
            if arriving.done() and not arriving.cancelled():
                arriving.result().close()

    def _wait_for_connections(self) -> None:
        if self._listening is not None:
            asyncio.get_running_loop().add_reader(self._listening, self._accept)

    def _accept(self) -> None:
        """Accept one connection. asyncio's own server could not limit those that do not finish their TLS handshake."""
        assert self._listening is not None, "`stop` ends the calls of this method"
        try:
            accepted, _ = self._listening.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except OSError as error:
            log.error("cannot accept connections: %s", error.strerror)
            loop = asyncio.get_running_loop()
            loop.remove_reader(self._listening)
            loop.call_later(ACCEPT_PAUSE_S, self._wait_for_connections)
            return
        if len(self._unconfirmed) >= UNCONFIRMED_MAX:
            accepted.close()
            return
        accepted.setblocking(False)
        tls = None if self._encryption is None else Tls(self._encryption.accepting)
        connection = Connection(lambda secret: self._confirm(connection, secret), SECRET_BYTES, tls)
        self._unconfirmed.add(connection)
        connection.ended.add_done_callback(lambda _: self._unconfirmed.discard(connection))
        opening = asyncio.create_task(self._open(connection, accepted))
        self._opening.add(opening)
        opening.add_done_callback(self._opening.discard)

    async def _open(self, connection: Connection, accepted: socket.socket) -> None:
        # The client's secret can arrive together with the end of its TLS handshake, before this function returns.
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_S):
                await loop.connect_accepted_socket(lambda: connection, accepted)
                await connection.secured()
        except (OSError, TimeoutError) as error:  # also errors of `ssl`
            log.debug("a connection was not opened: %s", error)
            connection.close()
            self._unconfirmed.discard(connection)
        else:
            loop.call_later(CONNECT_S, self._close_unconfirmed, connection)

    def _confirm(self, connection: Connection, secret: bytes) -> None:
        arriving, names = self._expected.pop(secret, (None, frozenset()))
        if arriving is None or arriving.done() or connection.names != names:
            connection.close()
            return
        self._unconfirmed.discard(connection)
        arriving.set_result(connection)

    def _close_unconfirmed(self, connection: Connection) -> None:
        if connection in self._unconfirmed:
            connection.close()


def _listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Prefer IPv4 if a name has both kinds of addresses. ``::`` accepts both, as in gRPC."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, _, _, _, address = min(found, key=lambda one: one[0] is not socket.AF_INET)
    both = host == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(address, family=family, dualstack_ipv6=both)
