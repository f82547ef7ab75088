"""Minimal, put-only etcd client with negligible CPU overhead.

A grpcio client uses more CPU than all three etcd members together and would be the bottleneck. This one implements just
enough HTTP/2 (RFC 9113) for the Put RPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from typing import Self

# Frame types
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_WINDOW_UPDATE = 8

# Frame flags
_END_STREAM = 0x1
_ACK = 0x1
_END_HEADERS = 0x4

_FRAME_HEADER_BYTES = 9
_WINDOW_BYTES = 2**30

KEY = b"scripts/bench"


class PutError(Exception):
    """etcd rejected the put, or the connection was lost."""


class EtcdClient:
    """Connection to one etcd member. Create it with `connect`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._next_stream_id = 1
        self._pending: dict[int, asyncio.Future[None]] = {}
        self._succeeded: set[int] = set()  # streams that received a response message
        self._is_disconnected = False
        settings = struct.pack(">HI", 4, _WINDOW_BYTES)  # 4 is SETTINGS_INITIAL_WINDOW_SIZE
        window = struct.pack(">I", _WINDOW_BYTES)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        writer.write(_encode_frame(_SETTINGS, 0, 0, settings) + _encode_frame(_WINDOW_UPDATE, 0, 0, window))
        self._reader_task = asyncio.create_task(self._read_frames())

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to a member on the loopback address."""
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    def put(self, value: bytes) -> asyncio.Future[None]:
        """Send a put of at most 127 bytes. The future resolves on acknowledgement or fails with `PutError`."""
        stream_id = self._next_stream_id
        self._next_stream_id += 2  # client streams have odd ids
        future = asyncio.get_running_loop().create_future()
        if self._is_disconnected:
            future.set_exception(PutError("connection lost"))
            return future
        self._pending[stream_id] = future
        message = _KEY_FIELD + _encode_field(2, value)
        put = struct.pack(">BI", 0, len(message)) + message
        self._writer.write(
            _encode_frame(_HEADERS, _END_HEADERS, stream_id, _REQUEST)
            + _encode_frame(_DATA, _END_STREAM, stream_id, put)
        )
        return future

    async def close(self) -> None:
        """Close the connection."""
        self._writer.close()
        with contextlib.suppress(OSError):
            await self._writer.wait_closed()
        await self._reader_task

    async def _read_frames(self) -> None:
        try:
            while True:
                header = await self._reader.readexactly(_FRAME_HEADER_BYTES)
                body = await self._reader.readexactly(int.from_bytes(header[:3], "big"))
                self._handle_frame(header[3], header[4], int.from_bytes(header[5:], "big"), body)
        except (OSError, asyncio.IncompleteReadError):
            self._is_disconnected = True
            for future in self._pending.values():
                if not future.done():
                    future.set_exception(PutError("connection lost"))

    def _handle_frame(self, frame_type: int, flags: int, stream_id: int, body: bytes) -> None:
        if frame_type == _DATA:
            self._succeeded.add(stream_id)
        elif (frame_type == _HEADERS and flags & _END_STREAM) or frame_type == _RST_STREAM:
            future = self._pending.pop(stream_id)
            if future.cancelled():
                return
            if stream_id in self._succeeded:
                future.set_result(None)
            else:
                future.set_exception(PutError("etcd returned an error"))
            self._succeeded.discard(stream_id)
        elif frame_type in (_SETTINGS, _PING) and not flags & _ACK:
            self._writer.write(_encode_frame(frame_type, _ACK, 0, b"" if frame_type == _SETTINGS else body))


def _encode_frame(frame_type: int, flags: int, stream_id: int, body: bytes) -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", frame_type, flags, stream_id) + body


def _encode_header(name: bytes, value: bytes) -> bytes:
    """Encode a header without compression (RFC 7541, 6.2.2)."""
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value


def _encode_field(field_number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return bytes([field_number << 3 | 2, len(value)]) + value


_REQUEST = (
    b"\x83\x86"  # :method POST, :scheme http
    + _encode_header(b":path", b"/etcdserverpb.KV/Put")
    + _encode_header(b":authority", b"localhost")
    + _encode_header(b"content-type", b"application/grpc")
    + _encode_header(b"te", b"trailers")
)
_KEY_FIELD = _encode_field(1, KEY)
