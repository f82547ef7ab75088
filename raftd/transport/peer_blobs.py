"""The calls about blobs that a node makes to other nodes. ``raftd.blobs`` decides which node to ask."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TypeAlias

import grpc

from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.state.model import BlobRecord, BlobRef
from raftd.transport.caller import CONNECT_TIMEOUT_S, Caller, CallFailed, Purpose, call_failed
from raftd.transport.channels import ACCEPTED_KEY, RemoteNode

PUT_COPIES = "/raftd.v1.Blobs/PutCopies"
STAT = "/raftd.v1.Blobs/Stat"
RECORD = "/raftd.v1.Blobs/Record"

PutCall: TypeAlias = "grpc.aio.StreamUnaryCall[pb.Copies, pb.PutCopiesResponse]"

Piece: TypeAlias = Mapping[BlobRef, bytes]
"""The content of one message: many small blobs, or the next frame of a large one."""


def encode_ref(ref: BlobRef) -> scheduler_pb2.BlobRef:
    """Return the message for a reference."""
    return scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)


def encode_piece(piece: Piece) -> pb.Copies:
    """Return the message for a piece."""
    return pb.Copies(copies=[pb.Copy(blob=encode_ref(ref), data=data) for ref, data in piece.items()])


def decode_piece(message: pb.Copies) -> Piece:
    """Return the piece in a message."""
    return {BlobRef(copy.blob.digest, copy.blob.size_bytes): copy.data for copy in message.copies}


def is_whole(piece: Piece) -> bool:
    """Return whether a piece is a whole group, so that no further message follows."""
    return all(len(data) == ref.size_bytes for ref, data in piece.items())


class GrpcPeerBlobs:
    """The blobs on other nodes (``raftd.blobs.cluster.PeerBlobs``).

    All methods raise ``PeerUnreachable`` if the other node cannot be reached or disappears, or the error with which it
    has refused the call.

    Args:
        remote: returns the node of a name, or None.
    """

    def __init__(self, caller: Caller, remote: Callable[[str], RemoteNode | None]) -> None:
        self._caller = caller
        self._remote = remote

    async def push(self, node: str, pieces: AsyncIterator[Piece]) -> None:
        """Send a group to a node. Return when that node has verified it and has it on disk."""
        remote = self._known(node)
        channel = await self._caller.connect(remote, Purpose.BLOBS, CONNECT_TIMEOUT_S)
        first = await anext(pieces)
        try:
            if is_whole(first):
                # For the other node this is a stream that ends after its first message. It takes half the CPU time of
                # a stream that is written step by step.
                ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(PUT_COPIES)
                await ask(encode_piece(first).SerializeToString(), metadata=self._caller.metadata(remote))
            else:
                await self._stream(channel, remote, first, pieces)
        except grpc.aio.AioRpcError as error:
            raise _failure(node, error) from None
        except grpc.aio.UsageError:
            raise PeerUnreachable(f"{node} was lost before it had the blobs") from None

    async def _stream(
        self, channel: grpc.aio.Channel, remote: RemoteNode, first: Piece, others: AsyncIterator[Piece]
    ) -> None:
        call: PutCall = BlobsStub(channel).PutCopies(metadata=self._caller.metadata(remote))
        try:
            # A write fails if the other node has already answered, or if the connection has broken.
            with suppress(asyncio.InvalidStateError, grpc.aio.InternalError):
                await call.write(encode_piece(first))
                # If the node refused the blob during a further write, gRPC would not report the reason.
                if (await call.initial_metadata()).get(ACCEPTED_KEY) is not None:
                    async for piece in others:
                        await call.write(encode_piece(piece))
                    await call.done_writing()
            await call
        finally:
            call.cancel()

    async def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Piece, None]:
        """Yield those blobs of a group that a node has."""
        remote = self._known(node)
        channel = await self._caller.connect(remote, Purpose.BLOBS, CONNECT_TIMEOUT_S)
        request = pb.GetCopiesRequest(digests=digests)
        try:
            call = BlobsStub(channel).GetCopies(request, metadata=self._caller.metadata(remote))
        except grpc.aio.UsageError:
            raise PeerUnreachable(f"the connection to {node} was closed") from None
        try:
            async for response in call:
                yield decode_piece(response)
        except grpc.aio.AioRpcError as error:
            raise _failure(node, error) from None
        finally:
            call.cancel()

    async def record(self, node: str, digest: str, timeout_s: float) -> BlobRecord:
        """Ask a node for the size and the holders of a blob. Raises ``BlobNotFound`` if the leader does not know it."""
        answer = await self._ask(node, STAT, pb.StatBlobRequest(digest=digest).SerializeToString(), timeout_s)
        found = pb.StatBlobResponse.FromString(answer)
        return BlobRecord(BlobRef(found.blob.digest, found.blob.size_bytes), tuple(found.holders))

    async def enter(
        self, node: str, ref: BlobRef, holders: Sequence[str], task_id: int, timeout_s: float
    ) -> None:
        """Let a node record in the log which nodes hold a blob, or which task will store it. Idempotent."""
        request = pb.RecordBlobRequest(blob=encode_ref(ref), holders=holders, task_id=task_id)
        await self._ask(node, RECORD, request.SerializeToString(), timeout_s)

    async def _ask(self, node: str, method: str, request: bytes, timeout_s: float) -> bytes:
        try:
            return await self._caller.unary(self._known(node), method, request, timeout_s)
        except CallFailed as failed:
            raise failed.error() from None

    def _known(self, node: str) -> RemoteNode:
        remote = self._remote(node)
        if remote is None:
            raise PeerUnreachable(f"the cluster has no other node {node}")
        return remote


def _failure(node: str, error: grpc.aio.AioRpcError) -> RaftdError:
    """Return the typed error. Add the node's name if the connection was lost: gRPC's text does not contain the name."""
    meant = call_failed(error).error()
    if isinstance(meant, PeerUnreachable) and node not in meant.message:
        return PeerUnreachable(f"{node} was lost: {meant.message}")
    return meant
