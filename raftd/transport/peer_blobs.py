"""gRPC client for node-to-node blob transfers. Peer selection is in ``raftd.blobs``."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TypeAlias

import grpc

from raftd.base.stall_detection import SharedProgress, record_progress
from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import CONNECT_TIMEOUT_S, PeerClient, Purpose, RpcFailed, wrap_rpc_error
from raftd.wire.stream import upload

PUT_REPLICAS = "/raftd.v2.Blobs/PutReplicas"
STAT = "/raftd.v2.Blobs/Stat"
RECORD = "/raftd.v2.Blobs/Record"
GET_REPLICAS = "/raftd.v2.Blobs/GetReplicas"
RENEW_REPLICAS = "/raftd.v2.Blobs/RenewReplicas"
PIN_REPLICAS = "/raftd.v2.Blobs/PinReplicas"

Chunk: TypeAlias = Mapping[BlobRef, bytes]
"""One message's payload: several small blobs, or the next frame of a large one."""


def encode_ref(ref: BlobRef) -> scheduler_pb2.BlobRef:
    """Convert a blob reference to protobuf."""
    return scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)


def decode_ref(message: scheduler_pb2.BlobRef) -> BlobRef:
    """Convert a blob reference from protobuf."""
    return BlobRef(message.digest, message.size_bytes)


def encode_chunk(chunk: Chunk, *, has_more: bool = False, is_partial: bool = False) -> pb.Replicas:
    """Convert a chunk to protobuf."""
    message = pb.Replicas(has_more=has_more, is_partial=is_partial)
    for ref, data in chunk.items():
        message.replicas.add(blob=encode_ref(ref), data=data)
    return message


def decode_chunk(message: pb.Replicas) -> Chunk:
    """Convert a chunk from protobuf."""
    return {decode_ref(replica.blob): replica.data for replica in message.replicas}


class GrpcPeerBlobs:
    """Implements ``raftd.blobs.protocols.PeerBlobs`` over gRPC.

    All methods raise ``PeerUnreachable`` if the peer is unreachable or disconnects, and ``Unavailable`` if it rejects
    this node. They propagate the peer's other errors.

    Args:
        resolve_node: resolves a node name, or returns None if it is unknown.
    """

    def __init__(self, client: PeerClient, resolve_node: Callable[[str], RemoteNode | None]) -> None:
        self._client = client
        self._resolve_node = resolve_node
        self._pushes = SharedProgress()
        self._pulls = SharedProgress()

    async def push(
        self, node: str, refs: Sequence[BlobRef], chunks: AsyncIterator[Chunk], *, is_partial: bool = False
    ) -> None:
        """Upload a group of blobs. Return once the peer has verified and persisted them."""
        with self._pushes.join(node) as progress:
            await self._push(node, refs, chunks, progress, is_partial)
            progress()

    async def _push(
        self,
        node: str,
        refs: Sequence[BlobRef],
        chunks: AsyncIterator[Chunk],
        progress: Callable[[], None],
        is_partial: bool,
    ) -> None:
        remote = self._resolve(node)
        channel = await self._client.connect(remote, Purpose.BLOBS, CONNECT_TIMEOUT_S)
        first = await anext(chunks)
        try:
            if all(ref in first and len(first[ref]) == ref.size_bytes for ref in refs):
                # The peer sees a unary RPC as a single-message stream, and it costs half the CPU of a streaming RPC.
                rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(PUT_REPLICAS)
                request = encode_chunk(first, is_partial=is_partial)
                await rpc(request.SerializeToString(), metadata=self._client.metadata(remote))
                await anext(chunks, None)  # the producer counts a chunk as sent when the next is requested
            else:
                call = BlobsStub(channel).PutReplicas(metadata=self._client.metadata(remote))
                rest = (encode_chunk(chunk) async for chunk in chunks)
                await upload(call, encode_chunk(first, has_more=True, is_partial=is_partial), rest, progress)
        except grpc.aio.AioRpcError as error:
            raise self._typed_error(node, wrap_rpc_error(error)) from None
        except grpc.aio.UsageError:
            raise PeerUnreachable(f"lost the connection to {node} during a blob transfer") from None

    async def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Chunk, None]:
        """Download a group of blobs, skipping those that the peer does not have."""
        request = pb.GetReplicasRequest(digests=digests).SerializeToString()
        async with aclosing(self._stream(node, GET_REPLICAS, request)) as responses:
            with self._pulls.join(node) as progress:
                async for data in responses:
                    progress()
                    yield decode_chunk(pb.Replicas.FromString(data))

    async def pin_replicas(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Have a member verify or fetch a group of blobs. Return the failure messages by digest."""
        blobs = [
            pb.PinnedBlob(blob=encode_ref(blob.ref), locations=blob.locations, unreadable=blob.unreadable)
            for blob in group
        ]
        request = pb.PinReplicasRequest(blobs=blobs)
        failures: dict[str, str] = {}
        async for data in self._stream(node, PIN_REPLICAS, request.SerializeToString()):
            record_progress()
            failures.update(pb.PinReplicasResponse.FromString(data).failures)
        return failures

    async def _stream(self, node: str, method: str, request: bytes) -> AsyncGenerator[bytes, None]:
        try:
            async with aclosing(
                self._client.stream(self._resolve(node), method, request, Purpose.BLOBS, None)
            ) as responses:
                async for data in responses:
                    yield data
        except RpcFailed as failure:
            raise self._typed_error(node, failure) from None
        except grpc.aio.UsageError:
            raise PeerUnreachable(f"the connection to {node} was closed") from None

    async def renew(self, node: str, refs: Sequence[BlobRef], timeout_s: float) -> None:
        """Extend the retention of a member's replicas. Raises ``BlobNotFound`` if any is missing."""
        request = pb.RenewReplicasRequest(blobs=map(encode_ref, refs))
        await self._unary(node, RENEW_REPLICAS, request.SerializeToString(), timeout_s)

    async def stat(self, node: str, digest: str, timeout_s: float) -> BlobRecord:
        """Look up a blob's size and locations through a peer. Raises ``BlobNotFound`` if the leader has no record."""
        data = await self._unary(node, STAT, pb.StatBlobRequest(digest=digest).SerializeToString(), timeout_s)
        response = pb.StatBlobResponse.FromString(data)
        return BlobRecord(decode_ref(response.blob), tuple(response.locations))

    async def record_locations(
        self, node: str, ref: BlobRef, locations: Sequence[str], task_id: int, timeout_s: float
    ) -> Sequence[str]:
        """Register a blob's locations, or the task about to upload it, through a peer. Return the next voters."""
        request = pb.RecordBlobRequest(blob=encode_ref(ref), locations=locations, task_id=task_id)
        data = await self._unary(node, RECORD, request.SerializeToString(), timeout_s)
        return tuple(pb.RecordBlobResponse.FromString(data).next_voters)

    async def _unary(self, node: str, method: str, request: bytes, timeout_s: float) -> bytes:
        try:
            return await self._client.unary(self._resolve(node), method, request, timeout_s)
        except RpcFailed as failure:
            raise failure.client_error(self._client.local.name, node) from None

    def _resolve(self, node: str) -> RemoteNode:
        remote = self._resolve_node(node)
        if remote is None:
            raise PeerUnreachable(f"peer {node} not found")
        return remote

    def _typed_error(self, node: str, failure: RpcFailed) -> RaftdError:
        """Return the typed error, adding the peer's name to connection errors because gRPC's message omits it."""
        error = failure.client_error(self._client.local.name, node)
        if isinstance(error, PeerUnreachable):
            return PeerUnreachable(f"{node} was lost: {error.message}")
        return error
