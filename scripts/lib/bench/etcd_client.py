"""Minimal, put-only etcd client with negligible CPU overhead.

A grpcio client uses more CPU than all three etcd members together and would be the bottleneck. This one implements just
enough HTTP/2 (RFC 9113) for the Put RPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from typing import Self

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_WINDOW_BYTES = 2**30

KEY = b"scripts/bench"


class Refused(Exception):
    """etcd rejected the put, or the connection was lost."""


class EtcdClient:
    """Connection to one etcd member. Create it with `connect`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._stream = 1
        self._waiting: dict[int, asyncio.Future[None]] = {}
        self._answered: set[int] = set()  # streams that received a response message
        self._lost = False
        settings = struct.pack(">HI", 4, _WINDOW_BYTES)  # 4 is SETTINGS_INITIAL_WINDOW_SIZE
        window = struct.pack(">I", _WINDOW_BYTES)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        writer.write(_frame(_SETTINGS, 0, 0, settings) + _frame(_WINDOW_UPDATE, 0, 0, window))
        self._reading = asyncio.create_task(self._read())

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to a member on the loopback address."""
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    def put(self, value: bytes) -> asyncio.Future[None]:
        """Send a put of at most 127 bytes. The future resolves on acknowledgement or fails with `PutError`."""
        stream, self._stream = self._stream, self._stream + 2
        future = asyncio.get_running_loop().create_future()
        if self._lost:
            future.set_exception(Refused("the connection is lost"))
            return future
        self._waiting[stream] = future
        message = _KEY_FIELD + _field(2, value)
        put = struct.pack(">BI", 0, len(message)) + message
        self._writer.write(
            _frame(_HEADERS, _END_HEADERS, stream, _REQUEST) + _frame(_DATA, _END_STREAM, stream, put)
        )
        return future

    async def close(self) -> None:
        """Close the connection."""
        self._writer.close()
        with contextlib.suppress(OSError):
            await self._writer.wait_closed()
        await self._reading

    async def _read(self) -> None:
        try:
            while True:
                head = await self._reader.readexactly(9)
                body = await self._reader.readexactly(int.from_bytes(head[:3], "big"))
                self._handle(head[3], head[4], int.from_bytes(head[5:], "big"), body)
        except (OSError, asyncio.IncompleteReadError):
            self._lost = True
            for future in self._waiting.values():
                if not future.done():
                    future.set_exception(Refused("the connection is lost"))

    def _handle(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == _DATA:
            self._answered.add(stream)
        elif (kind == _HEADERS and flags & _END_STREAM) or kind == _RST_STREAM:
            future = self._waiting.pop(stream)
            if future.cancelled():
                return
            if stream in self._answered:
                future.set_result(None)
            else:
                future.set_exception(Refused("etcd returned an error"))
            self._answered.discard(stream)
        elif kind in (_SETTINGS, _PING) and not flags & _ACK:
            self._writer.write(_frame(kind, _ACK, 0, b"" if kind == _SETTINGS else body))


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body


def _header(name: bytes, value: bytes) -> bytes:
    """Encode a header without compression (RFC 7541, 6.2.2)."""
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value


def _field(number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return bytes([number << 3 | 2, len(value)]) + value


_REQUEST = (
    b"\x83\x86"  # :method POST, :scheme http
    + _header(b":path", b"/etcdserverpb.KV/Put")
    + _header(b":authority", b"localhost")
    + _header(b"content-type", b"application/grpc")
    + _header(b"te", b"trailers")
)
_KEY_FIELD = _field(1, KEY)
