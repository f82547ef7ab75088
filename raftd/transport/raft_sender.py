"""Sends Raft messages to one peer over a long-lived gRPC stream (``Consensus.Stream``).

A closed stream is reopened on demand. Messages are held in a bounded queue while the stream is down, a write is in
progress, or too many batches are unacknowledged, and are then coalesced into batches of up to 1 MiB. On overflow, the
oldest messages are dropped and the peer is reported unreachable; Raft retransmits as needed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

import grpc

from raftd.base.background import BackgroundTasks
from raftd.base.backoff import ExponentialBackoff
from raftd.base.cancellation import cancel_and_wait
from raftd.codec.raft_messages import encode_message
from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.raft.messages import Message
from raftd.raft.types import NodeId
from raftd.security.tls import diagnose_tls_error
from raftd.transport.channels import LocalNode, RemoteNode, hex_id, open_channel, rpc_metadata
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import RpcFailed, wrap_rpc_error
from raftd.wire.stream import Stream

log = logging.getLogger(__name__)

BATCH_BYTES = 1024 * 1024
QUEUE_BYTES = 32 * 1024 * 1024
MESSAGE_OVERHEAD_BYTES = 512
"""The approximate memory overhead per queued message, beyond its encoded size."""

BATCHES_PER_RECEIPT = 4
"""Flow control window. The leader sends a receipt per this many follower batches; the follower blocks after one more.

gRPC's flow control counts bytes and admits thousands of small batches, but a node reads only one per event loop
iteration. Without receipts, follower replies would queue for seconds on a busy leader, and leases would expire.
"""

INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 0.5

_TRANSIENT = frozenset({grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED})
"""Statuses after which reconnecting may succeed. Any other status means that the peer rejects this node."""

_CONNECTION_LOST = "connection lost"
"""Stands in for gRPC's disconnect messages, which vary too much for log deduplication."""


def needs_receipt(messages: Iterable[pb.RaftMessage]) -> bool:
    """Return whether a batch is subject to flow control. Leader batches are exempt: heartbeats must never block."""
    return any(message.HasField("append_entries_reply") for message in messages)


def peer_header(local: LocalNode, incarnation: int, known_start_id: int = 0) -> pb.PeerHeader:
    """Build a batch header. Echo the peer's ``known_start_id`` if it is in this node's start history."""
    return pb.PeerHeader(
        address=local.address,
        incarnation=incarnation,
        start_id=local.start_id,
        echoed_start_id=known_start_id if known_start_id in local.start_history else 0,
    )


class RaftSender:
    """Sends Raft messages to one peer until closed.

    Args:
        incarnation: returns this node's current incarnation.
        on_unreachable: called with the peer's store id when messages may have been lost.
        on_rejected: called with the peer's store id and the error when it rejects this node.

    Attributes:
        remote: the peer. An address change requires a new sender.
        connected: whether a stream is open and accepted by the peer.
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
        """Pending (message, size) pairs."""
        self._queued_bytes = 0
        self._batch_due = asyncio.Event()
        self._last_status: tuple[grpc.StatusCode, str] | None = None
        self._task = BackgroundTasks().spawn(self._run(), f"peer {remote.name}")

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
                self._dequeue_batch()
            self._on_unreachable(self.remote.store_id)
        self._batch_due.set()

    def probe(self) -> None:
        """Force a batch, even an empty one, so that the peer learns of this node or rejects it as removed."""
        self.send(())

    async def close(self) -> None:
        """Close the stream without flushing the queue."""
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            await self._batch_due.wait()
            # Use a fresh channel each time. A reused one would add gRPC's own reconnect backoff, and would present the
            # old certificate after a renewal.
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
        """Open a stream, send batches until it closes, and return its final status."""
        keys = self._local.tls.keys
        stream = Stream(ConsensusStub(channel).Stream(metadata=rpc_metadata(self._local, self.remote)))
        # If the stream closes while idle, wake the loop below so that its write raises the status.
        stream.call.add_done_callback(lambda _: self._batch_due.set())
        try:
            known_start_id = (await stream.read()).known_start_id
            self._on_connected()
            unacked_count = 0
            while True:
                await self._batch_due.wait()
                self._local.tls.check_keys(*keys)
                messages = self._dequeue_batch()
                if not self._queue:
                    self._batch_due.clear()
                # Always send the current incarnation. A receiver that has seen a higher one rejects this node's data
                # directory as a stale copy.
                header = peer_header(self._local, self._incarnation(), known_start_id)
                await stream.write(pb.RaftBatch(header=header, messages=messages))
                if needs_receipt(messages):
                    unacked_count += 1
                if unacked_count > BATCHES_PER_RECEIPT:
                    await stream.read()
                    unacked_count -= BATCHES_PER_RECEIPT
        except grpc.aio.AioRpcError as error:
            return wrap_rpc_error(error)
        except (PeerUnreachable, grpc.aio.InternalError) as error:
            return RpcFailed(grpc.StatusCode.UNAVAILABLE, str(error))
        finally:
            stream.call.cancel()

    def _dequeue_batch(self) -> list[pb.RaftMessage]:
        """Dequeue up to ``BATCH_BYTES`` of messages. An oversized message forms its own batch."""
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
        # A rejection is likely to recur, so do not log "connected" before each one.
        if self._last_status is not None and self._last_status[0] in _TRANSIENT:
            log.info("connected to %s at %s", self.remote.name, self.remote.address)
            self._last_status = None

    def _on_stream_closed(self, status: RpcFailed, was_connected: bool) -> None:
        """Log the disconnect unless its reason is a repeat, and report any rejection to the node."""
        reason = _CONNECTION_LOST if status.code in _TRANSIENT else status.details
        # Stay quiet if there was nothing to send: the peer has probably not started yet.
        should_log = was_connected or self._queue or status.code not in _TRANSIENT
        if should_log and self._last_status != (status.code, reason):
            self._last_status = (status.code, reason)
            cause = diagnose_tls_error(status.details, self._local.tls)
            details = f"{self.remote.name} {cause[0]}" if cause else status.details or _CONNECTION_LOST
            if not was_connected and not cause:
                peer = f"{self.remote.name}={hex_id(self.remote.store_id)}@HOST:PORT"
                details += f". If both nodes have new addresses, restart this one with --peer {peer}"
            log.warning("no connection to %s at %s: %s", self.remote.name, self.remote.address, details)
        if status.trailing:
            self._on_rejected(self.remote.store_id, status.error())
