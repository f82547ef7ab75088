"""Sends Raft's messages and snapshots to other nodes.

Each peer has a bounded queue for messages and one connection (``connection``), which is opened again whenever it ends.
A snapshot is sent over gRPC, in chunks with checksums.

Messages that are sent together form one batch of at most 1 MiB. If the queue is full, the oldest messages are dropped
and the peer is reported as unreachable. Raft then sends again what is necessary.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias
from zlib import crc32

import grpc

from raftd.codec.peer import encode_announcement, encode_batch, message_bytes
from raftd.encryption import explain_refusal
from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.pb.scheduler_pb2 import ConnectRequest
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.types import NodeId
from raftd.transport.base import LocalNode, RemoteNode, call_metadata, open_channel
from raftd.transport.caller import CONNECT_TIMEOUT_S, Caller, CallFailed, call_failed, own_metadata
from raftd.transport.connection import END_S, Connection, connect, raise_reason
from raftd.transport.faults import FaultTable

log = logging.getLogger(__name__)

BATCH_BYTES = 1024 * 1024
QUEUE_BYTES = 32 * 1024 * 1024
BACKOFF_FIRST_S = 0.05
BACKOFF_MAX_S = 0.5

_TRANSIENT = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED})
"""After one of these statuses, a new connection may succeed. Others mean that the peer refuses this node."""

_CONNECTION_LOST = "connection lost"
"""Replaces gRPC's reason for a lost connection. A reason is logged only if it is new, and gRPC's text often changes."""


def peer_header(
    local: LocalNode, incarnation: int, remote: RemoteNode, known_start: int = 0
) -> pb.PeerHeader:
    """Return the header of a batch from this node to ``remote``, which has asked for the start ``known_start``."""
    return pb.PeerHeader(
        cluster_id=local.cluster_id,
        sender_store_id=local.store_id,
        sender_name=local.name,
        sender_incarnation=incarnation,
        receiver_store_id=remote.store_id,
        receiver_name=remote.name,
        sender_address=local.address,
        sender_start=local.start,
        incarnation_is_latest=True,
        shown_start=known_start if known_start in local.own_starts else 0,
    )


class PeerSender:
    """Sends Raft's messages to one peer, until ``close`` is called.

    Args:
        local: this node.
        incarnation: returns the latest incarnation of this node.
        remote: the peer. Create a new sender if its address changes.
        faults: the injected network faults.
        on_unreachable: called with the peer's store id when messages may have been lost.
        on_refused: called with the peer's store id and the reason when the peer refuses this node.
    """

    def __init__(
        self,
        local: LocalNode,
        incarnation: Callable[[], int],
        remote: RemoteNode,
        faults: FaultTable,
        on_unreachable: Callable[[int], None],
        on_refused: Callable[[NodeId, RaftdError], None],
    ) -> None:
        self._local = local
        self._remote = remote
        self._faults = faults
        self._on_unreachable = on_unreachable
        self._on_refused = on_refused
        self._incarnation = incarnation
        self._queue: deque[Message] = deque()
        self._queued_bytes = 0
        self._wake = asyncio.Event()
        self._probe_wanted = False
        self._connection: Connection | None = None
        self._sent_incarnation: int | None = None
        """The incarnation that this node last sent on this connection; None if it has sent none yet."""
        self._last_end: tuple[grpc.StatusCode, str] | None = None
        self._task = asyncio.create_task(self._run(), name=f"peer {remote.name}")

    @property
    def connected(self) -> bool:
        """Whether there is a connection to the peer."""
        return self._connection is not None

    @property
    def remote(self) -> RemoteNode:
        """The peer and its address."""
        return self._remote

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages together, or queue them until that is possible; never blocks."""
        if self._faults.drops_to(self._remote.name):
            return
        for message in messages:
            self._queue.append(message)
            self._queued_bytes += message_bytes(message)
        if self._queued_bytes > QUEUE_BYTES:
            while self._queued_bytes > QUEUE_BYTES // 2:
                self._queued_bytes -= message_bytes(self._queue.popleft())
            self._on_unreachable(self._remote.store_id)
        if self._connection is None:
            self._wake.set()
        else:
            self._write_to(self._connection)

    def probe(self) -> None:
        """Connect if necessary, and send an empty batch.

        The peer learns that this node is there, and can refuse it if it was removed.
        """
        if self._faults.drops_to(self._remote.name):
            return
        if self._connection is None:
            self._probe_wanted = True
            self._wake.set()
        elif not self._queue:
            self._write(self._connection, ())

    async def close(self) -> None:
        """Close the connection without sending the queue."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        backoff = BACKOFF_FIRST_S
        while True:
            await self._wake.wait()
            channel = open_channel(self._remote.address, self._local.encryption, self._remote.store_id)
            try:
                was_connected = await self._stream(channel)
            finally:
                await channel.close()
            backoff = BACKOFF_FIRST_S if was_connected else min(2 * backoff, BACKOFF_MAX_S)
            self._clear()
            self._on_unreachable(self._remote.store_id)
            await asyncio.sleep(backoff)

    async def _stream(self, channel: grpc.aio.Channel) -> bool:
        """Send until the connection ends. Return False if there was none, or if the peer has refused this node."""
        call = ConsensusStub(channel).Stream(
            ConnectRequest(), metadata=call_metadata(self._local, self._remote)
        )
        connection: Connection | None = None
        self._sent_incarnation = None
        try:
            connection = await connect(
                call, self._remote.address, lambda _: None, self._local.encryption, self._remote.store_id
            )
            self._use(connection)
            await connection.ended
            await raise_reason(call)
            end, reason = CallFailed(grpc.StatusCode.UNAVAILABLE, _CONNECTION_LOST), _CONNECTION_LOST
        except grpc.aio.AioRpcError as error:
            end = call_failed(error)
            if why := explain_refusal(end.details, self._local.encryption):
                end = CallFailed(end.code, f"{self._remote.name} {why[0]}")
            reason = _CONNECTION_LOST if end.code is grpc.StatusCode.UNAVAILABLE else end.details
        except PeerUnreachable as error:
            end, reason = CallFailed(grpc.StatusCode.UNAVAILABLE, error.message), error.message
        finally:
            self._connection = None
            if connection is not None:
                connection.close()
            call.cancel()
        # Do not log that a peer is unavailable if there was nothing to send: it has probably not started yet.
        if connection is not None or self._queue or reason != _CONNECTION_LOST:
            self._note_ended(end, reason)
        if end.trailing:
            self._on_refused(self._remote.store_id, end.error())
        return connection is not None and end.code in _TRANSIENT

    def _use(self, connection: Connection) -> None:
        """Send the queue and all further messages over this connection."""
        # After a refusal, the next connection is probably refused, too. Do not log "connected" before each refusal.
        if self._last_end is not None and self._last_end[0] in _TRANSIENT:
            log.info("connected to %s at %s", self._remote.name, self._remote.address)
            self._last_end = None
        self._connection = connection
        connection.on_room = partial(self._write_to, connection)
        if self._probe_wanted and not self._queue:
            self._write(connection, ())
        self._probe_wanted = False
        self._write_to(connection)

    def _write_to(self, connection: Connection) -> None:
        while self._queue and not connection.is_full:
            if batch := self._take():
                self._write(connection, batch)

    def _write(self, connection: Connection, messages: Sequence[Message]) -> None:
        """Send a batch of messages. Add a header if this node's incarnation has changed since the last batch."""
        # Always send the latest incarnation (the number of this start). If the receiver already knows a higher one, it
        # refuses this node as an old copy of the data directory.
        incarnation = self._incarnation()
        header = None
        if incarnation != self._sent_incarnation:
            self._sent_incarnation = incarnation
            header = peer_header(self._local, incarnation, self._remote, connection.known_start)
        connection.write(encode_batch(header, messages))

    def _take(self) -> list[Message]:
        """Take one or more messages from the queue, up to about 1 MiB. Drop them if a test has cut the network."""
        batch = [self._queue.popleft()]
        size = message_bytes(batch[0])
        while self._queue and size + (more := message_bytes(self._queue[0])) <= BATCH_BYTES:
            batch.append(self._queue.popleft())
            size += more
        self._queued_bytes -= size
        return [] if self._faults.drops_to(self._remote.name) else batch

    def _clear(self) -> None:
        self._queue.clear()
        self._queued_bytes = 0
        self._probe_wanted = False
        self._wake.clear()

    def _note_ended(self, end: CallFailed, reason: str) -> None:
        """Log why there is no connection, but only once for each reason."""
        if self._last_end != (end.code, reason):
            self._last_end = (end.code, reason)
            log.warning("no connection to %s at %s: %s", self._remote.name, self._remote.address, end)


WRITE_FAILED = "Internal error from Core"
"""gRPC's text for a failed write. The status code does not identify it: other nodes also use INTERNAL."""

SendingCall: TypeAlias = "grpc.aio.StreamUnaryCall[Any, Any]"


class StreamEnd:
    """Finds out with which status the other node ended a stream to which this node writes.

    If a write fails while the call ends, gRPC can replace the other node's status by one that only says that the write
    failed. So this class remembers the first status. Create it before the first write.

    Args:
        call: the call, just started.
    """

    def __init__(self, call: SendingCall) -> None:
        self._call = call
        self._first: CallFailed | None = None
        call.add_done_callback(self._note)

    async def status(self) -> CallFailed:
        """Wait for the end of the stream and return its status (which may be OK), with the other node's reason."""
        with suppress(grpc.aio.AioRpcError, TimeoutError):
            async with asyncio.timeout(END_S if self._call.done() else None):
                await self._call
        last = await _status(self._call)
        return self._first if self._first is not None and last.details == WRITE_FAILED else last

    def _note(self, _: object) -> None:
        """Remember the status with which the call ends, because gRPC may replace it later."""
        reading = _status(self._call)
        try:
            # The call has ended, so the coroutine returns at its first step. StopIteration contains its result.
            reading.send(None)
        except StopIteration as read:
            self._first = self._first or read.value
        finally:
            reading.close()


async def _status(call: SendingCall) -> CallFailed:
    return CallFailed(
        await call.code(), await call.details() or "", own_metadata(await call.trailing_metadata() or ())
    )


# --- snapshots -------------------------------------------------------------------------------------------------------


# The Raft core decides when a snapshot is sent, and what happens after a failure.

CHUNK_BYTES = 256 * 1024
"""The largest chunk. Neither end keeps more of a snapshot in memory than this and gRPC's own buffers."""

STALL_S = 10.0
"""If the receiver accepts no data for this long, the transfer fails. The Raft core may start another transfer."""

FINISH_S = 120.0
"""How long the receiver may take to sync and check the snapshot before it answers."""

SnapshotCall: TypeAlias = "grpc.aio.StreamUnaryCall[pb.SnapshotChunk, pb.SnapshotReceived]"


class SnapshotSender:
    """Sends snapshots (``raftd.node.snapshots.SnapshotTransport``).

    Args:
        caller: calls other nodes.
        incarnation: returns the latest incarnation of this node.
        remote: returns the node of a store id, or None if it is not known.
        stall_s: how long a receiver may accept no data.
        finish_s: how long a receiver may take to answer after the last chunk.
    """

    def __init__(
        self,
        caller: Caller,
        incarnation: Callable[[], int],
        remote: Callable[[NodeId], RemoteNode | None],
        stall_s: float = STALL_S,
        finish_s: float = FINISH_S,
    ) -> None:
        self._caller = caller
        self._incarnation = incarnation
        self._remote = remote
        self._stall_s = stall_s
        self._finish_s = finish_s

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        """Send one snapshot. Return when the receiver has it on disk and has passed it to its Raft core.

        Args:
            announcement: sent before the data.
            chunks: the snapshot's bytes.

        Raises:
            PeerUnreachable: the receiver cannot be reached, or stopped accepting data.
            RaftdError: the receiver refused the snapshot.
        """
        remote = self._remote(announcement.receiver)
        if remote is None:
            raise PeerUnreachable(f"the address of store {announcement.receiver:016x} is not known")
        async with self._caller.connection(remote, CONNECT_TIMEOUT_S) as channel:
            await self._send(channel, remote, announcement, chunks)

    async def _send(
        self,
        channel: grpc.aio.Channel,
        remote: RemoteNode,
        announcement: InstallSnapshot,
        chunks: AsyncIterator[bytes],
    ) -> None:
        call: SnapshotCall = ConsensusStub(channel).InstallSnapshot(metadata=self._caller.metadata(remote))
        ending = StreamEnd(call)
        try:
            await self._write_all(call, remote, announcement, chunks)
            async with asyncio.timeout(self._finish_s):
                await call
            self._caller.check(remote)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.BaseError):
            raise (await ending.status()).error() from None
        except TimeoutError:
            raise PeerUnreachable(f"{remote.name} stopped accepting a snapshot") from None
        finally:
            call.cancel()

    async def _write_all(
        self,
        call: SnapshotCall,
        remote: RemoteNode,
        announcement: InstallSnapshot,
        chunks: AsyncIterator[bytes],
    ) -> None:
        header = peer_header(self._caller.local, self._incarnation(), remote)
        await self._write(
            call, pb.SnapshotChunk(header=header, announcement=encode_announcement(announcement))
        )
        offset = 0
        async for data in chunks:
            self._caller.check(remote)
            for start in range(0, len(data), CHUNK_BYTES):
                piece = data[start : start + CHUNK_BYTES]
                await self._write(call, pb.SnapshotChunk(offset=offset, data=piece, crc32=crc32(piece)))
                offset += len(piece)
        await call.done_writing()

    async def _write(self, call: SnapshotCall, chunk: pb.SnapshotChunk) -> None:
        async with asyncio.timeout(self._stall_s):
            await call.write(chunk)
