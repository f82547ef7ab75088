"""The queue through which raftd dispatches attempts to a slot.

A slot dequeues the next attempt as soon as the previous one finishes. This saves a round trip between short tasks and
lets raftd process completions in batches.

The queue is a socket pair that carries one message per attempt. raftd also holds the read end, so it can retract
attempts by reading them itself. The kernel delivers each message to exactly one reader, so the slot never starts a
retracted attempt.
"""

from __future__ import annotations

import os
import socket
import struct

import msgspec

from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import (
    FetchRequest,
    LargeRequest,
    RunRequest,
)
from raftd.slot.system.stdio import ReservedFd
from raftd.slot.system.syscalls import LINUX

_MAX_MESSAGE_BYTES = 65_536
"""The OS limits the message size on a socket, so a larger ``RunRequest`` is queued as a ``LargeRequest``."""
_BUFFER_BYTES = 262_144
"""The requested socket buffer size, enough for about 300 small requests. The OS may grant less."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(RunRequest | LargeRequest)


class QueueWriter:
    """raftd's end of the attempt queue.

    Args:
        writer: the write end.
        reader: the read end, shared between the slot and ``drain_queue``.
    """

    def __init__(self, writer: socket.socket, reader: socket.socket) -> None:
        self._writer = writer
        self._reader = reader
        writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        if not LINUX:  # on macOS, a datagram must fit into the receiver's buffer, by default 4 KiB
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        writer.setblocking(False)
        reader.shutdown(socket.SHUT_WR)  # task processes hold this end and must not write to it

    def put(self, request: RunRequest) -> bool:
        """Enqueue an attempt. Return False if the queue is full."""
        data = _encoder.encode(request)
        if len(data) > _MAX_MESSAGE_BYTES:
            data = _encoder.encode(LargeRequest(request.token))
        try:
            self._writer.send(data)
        except OSError:
            return False
        return True

    def drain_queue(self) -> frozenset[str]:
        """Retract all queued attempts and return their tokens.

        This races with the slot, so the result can have gaps: with 4, 5 and 6 queued, we may retract 4 and 6 while the
        slot dequeues and runs 5.
        """
        tokens: set[str] = set()
        while True:
            try:
                data = self._reader.recv(_MAX_MESSAGE_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return frozenset(tokens)
            tokens.add(_decoder.decode(data).token)

    def close(self) -> None:
        """Close both ends."""
        self._writer.close()
        self._reader.close()


IDLE_TIMEOUT_S = 1
"""How long ``QueueReader.pop`` waits for an attempt."""


class QueueReader:
    """The slot's end of the attempt queue."""

    def __init__(self, fd: int) -> None:
        self._sock = socket.socket(fileno=ReservedFd(fd).fd)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", IDLE_TIMEOUT_S, 0))
        self._buffer = memoryview(bytearray(_MAX_MESSAGE_BYTES))

    def fileno(self) -> int:
        """The socket's descriptor, for ``poll``."""
        return self._sock.fileno()

    def detach(self) -> None:
        """Make ``pop`` return None in this process from now on, including a call that a signal just interrupted."""
        with open(os.devnull, "rb") as devnull:
            os.dup2(devnull.fileno(), self.fileno(), inheritable=False)

    def pop(self, *, wait: bool = True) -> RunRequest | LargeRequest | None:
        """Dequeue the next attempt, or return None if raftd has closed the queue.

        Args:
            wait: whether to block for up to ``IDLE_TIMEOUT_S``.

        Raises:
            BlockingIOError: the queue is empty.
        """
        try:
            size = self._sock.recv_into(self._buffer, 0, 0 if wait else socket.MSG_DONTWAIT)
        except BlockingIOError:
            raise
        except OSError:
            return None
        return _decoder.decode(self._buffer[:size]) if size else None


def dequeue_request(queue: QueueReader, channel: Channel, *, wait: bool = True) -> RunRequest | None:
    """Like ``QueueReader.pop``, but resolve a ``LargeRequest`` over ``channel``.

    Return None if raftd has closed the queue or the channel.
    """
    channel.clear()  # drop the previous attempt's stop requests and blob responses
    request = queue.pop(wait=wait)
    if isinstance(request, LargeRequest):
        channel.send(FetchRequest())
        return channel.wait_for(RunRequest)
    return request
