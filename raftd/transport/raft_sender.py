"""Sends Raft's messages to one peer, over one long gRPC stream (``Consensus.Stream``).

The stream is opened again whenever it has ended and there is something to send. Messages wait in a bounded queue while
the stream is not open, a write is in progress, or the peer has too many batches to read. The next write sends them as
one batch of at most 1 MiB. If the queue is full, the oldest messages are dropped and the peer is reported as
unreachable. Raft then sends again what is necessary.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

import grpc

from raftd.base.backoff import ExponentialBackoff
from raftd.codec.raft_messages import encode_message
from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.raft.messages import Message
from raftd.raft.types import NodeId
from raftd.security.tls import diagnose_tls_error
from raftd.transport.channels import LocalNode, RemoteNode, open_channel, rpc_metadata
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import RpcFailed, wrap_rpc_error
from raftd.wire.stream import Stream

log = logging.getLogger(__name__)

BATCH_BYTES = 1024 * 1024
QUEUE_BYTES = 32 * 1024 * 1024
MESSAGE_OVERHEAD_BYTES = 512
"""The approximate memory that a queued message needs in addition to its encoded size."""

BATCHES_PER_RECEIPT = 4
"""A leader sends a receipt after this many batches of a follower. The follower waits for it after one more.

gRPC's own limit counts bytes, and allows thousands of small batches. A node reads only one of them in a turn of its
event loop. So without receipts, the replies of followers would wait for seconds on a busy leader, and leases would end.
"""

INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 0.5

_TRANSIENT = frozenset({grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED})
"""After one of these statuses, a new stream may succeed. Others mean that the peer refuses this node."""

_CONNECTION_LOST = "connection lost"
"""Replaces gRPC's reason for a lost connection. A reason is logged only if it is new, and gRPC's text often changes."""


def needs_receipt(messages: Iterable[pb.RaftMessage]) -> bool:
    """Return whether a batch counts for ``BATCHES_PER_RECEIPT``. A leader's do not: its heartbeats must never wait."""
    return any(message.HasField("append_entries_reply") for message in messages)


def peer_header(local: LocalNode, incarnation: int, known_start: int = 0) -> pb.PeerHeader:
    """Return the header of a batch from this node to a peer that has asked for the start ``known_start``."""
    return pb.PeerHeader(
        address=local.address,
        incarnation=incarnation,
        start=local.start,
        shown_start=known_start if known_start in local.own_starts else 0,
    )


class RaftSender:
    """Sends Raft's messages to one peer, until ``close`` is called.

    Args:
        incarnation: returns the latest incarnation of this node.
        on_unreachable: called with the peer's store id when messages may have been lost.
        on_rejected: called with the peer's store id and the reason when the peer refuses this node.

    Attributes:
        remote: the peer. Create a new sender if its address changes.
        connected: whether the peer has accepted a stream that is still open.
    """

    def __init__(
        self,
        local: LocalNode,
        incarnation: Callable[[], int],
        remote: RemoteNode,
        faults: FaultTable,
        on_unreachable: Callable[[int], None],
        on_rejected: Callable[[NodeId, RaftdError], None],
    ) -> None:
        self.remote = remote
        self.connected = False
        self._local = local
        self._faults = faults
        self._on_unreachable = on_unreachable
        self._on_rejected = on_rejected
        self._incarnation = incarnation
        self._queue: deque[tuple[pb.RaftMessage, int]] = deque()
        """The messages that wait, each with its size."""
        self._queued_bytes = 0
        self._batch_due = asyncio.Event()
        self._last_status: tuple[grpc.StatusCode, str] | None = None
        self._task = asyncio.create_task(self._run(), name=f"peer {remote.name}")

    def send(self, messages: Iterable[Message]) -> None:
        """Queue messages for the next batch; never blocks."""
        if self._faults.drops_to(self.remote.name):
            return
        for message in map(encode_message, messages):
            size_bytes = message.ByteSize() + MESSAGE_OVERHEAD_BYTES
            self._queue.append((message, size_bytes))
            self._queued_bytes += size_bytes
        if self._queued_bytes > QUEUE_BYTES:
            while self._queued_bytes > QUEUE_BYTES // 2:
                self._take_batch()
            self._on_unreachable(self.remote.store_id)
        self._batch_due.set()

    def probe(self) -> None:
        """Send a batch, even if it is empty. The peer learns of this node, or refuses it if it was removed."""
        self.send(())

    async def close(self) -> None:
        """Close the stream without sending the queue."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            await self._batch_due.wait()
            # Use a new channel for each attempt. An old one would wait for gRPC's own pause before it connects again,
            # and would show the old certificate after a renewal.
            async with open_channel(self.remote.address, self._local.tls, self.remote.store_id) as channel:
                status = await self._run_stream(channel)
                was_connected, self.connected = self.connected, False
            self._on_stream_closed(status, was_connected)
            if was_connected and status.code in _TRANSIENT:
                backoff.reset()
            self._queue.clear()
            self._queued_bytes = 0
            self._batch_due.clear()
            self._on_unreachable(self.remote.store_id)
            await asyncio.sleep(backoff.next_delay())

    async def _run_stream(self, channel: grpc.aio.Channel) -> RpcFailed:
        """Open a stream and send batches. Return the status with which the stream has ended."""
        keys = self._local.tls.keys
        stream = Stream(ConsensusStub(channel).Stream(metadata=rpc_metadata(self._local, self.remote)))
        # If the stream ends while there is nothing to send, wake the loop below. Its write then raises the status.
        stream.call.add_done_callback(lambda _: self._batch_due.set())
        try:
            known_start = (await stream.read()).known_start
            self._on_connected()
            unacked_count = 0
            while True:
                await self._batch_due.wait()
                self._local.tls.check_keys(*keys)
                messages = self._take_batch()
                if not self._queue:
                    self._batch_due.clear()
                # Always send the latest incarnation. If the receiver already knows a higher one, it refuses this node
                # as an old copy of the data directory.
                header = peer_header(self._local, self._incarnation(), known_start)
                await stream.write(pb.RaftBatch(header=header, messages=messages))
                unacked_count += needs_receipt(messages)
                if unacked_count > BATCHES_PER_RECEIPT:
                    await stream.read()
                    unacked_count -= BATCHES_PER_RECEIPT
        except grpc.aio.AioRpcError as error:
            return wrap_rpc_error(error)
        except PeerUnreachable as error:
            return RpcFailed(grpc.StatusCode.UNAVAILABLE, error.message)
        finally:
            stream.call.cancel()

    def _take_batch(self) -> list[pb.RaftMessage]:
        """Remove the oldest messages from the queue, up to ``BATCH_BYTES``. A larger message is taken alone."""
        messages: list[pb.RaftMessage] = []
        batch_bytes = 0
        while self._queue and (not messages or batch_bytes + self._queue[0][1] <= BATCH_BYTES):
            message, size_bytes = self._queue.popleft()
            messages.append(message)
            batch_bytes += size_bytes
        self._queued_bytes -= batch_bytes
        return messages

    def _on_connected(self) -> None:
        self.connected = True
        # After a refusal, the next stream is probably refused, too. Do not log "connected" before each refusal.
        if self._last_status is not None and self._last_status[0] in _TRANSIENT:
            log.info("connected to %s at %s", self.remote.name, self.remote.address)
            self._last_status = None

    def _on_stream_closed(self, status: RpcFailed, was_connected: bool) -> None:
        """Log why there is no stream, but only once for each reason. Pass a refusal on to the node."""
        reason = _CONNECTION_LOST if status.code in _TRANSIENT else status.details
        # Do not log that a peer is unavailable if there was nothing to send: it has probably not started yet.
        should_log = was_connected or self._queue or reason != _CONNECTION_LOST
        if should_log and self._last_status != (status.code, reason):
            self._last_status = (status.code, reason)
            cause = diagnose_tls_error(status.details, self._local.tls)
            details = f"{self.remote.name} {cause[0]}" if cause else status.details or _CONNECTION_LOST
            log.warning("no connection to %s at %s: %s", self.remote.name, self.remote.address, details)
        if status.trailing:
            self._on_rejected(self.remote.store_id, status.error())
