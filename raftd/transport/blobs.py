"""Copies blobs between nodes: sends this node's copy to another node, or fetches the other node's copy.

Each stream copies one blob. ``raftd.blobs`` decides which node to ask and when to try another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Protocol, TypeAlias

import grpc

from raftd.errors import PeerUnreachable, RaftdError
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.model import BlobRecord, BlobRef
from raftd.transport.base import ACCEPTED_KEY, RemoteNode
from raftd.transport.caller import CONNECT_TIMEOUT_S, Caller, CallFailed, Purpose, call_failed

PUT = "/raftd.v1.Blobs/Put"
STAT = "/raftd.v1.Blobs/Stat"
RECORD = "/raftd.v1.Blobs/Record"
PUT_SMALL = "/raftd.v1.Blobs/PutSmall"
GET_SMALL = "/raftd.v1.Blobs/GetSmall"

SMALL_TIMEOUT_S = 30.0
"""The timeout of one message with small blobs. The callers usually give up earlier."""

PutCall: TypeAlias = "grpc.aio.StreamUnaryCall[pb.PutRequest, pb.PutResponse]"


class Frames(Protocol):
    """The bytes of a blob, in frames (``raftd.blobs.local.Frames``)."""

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the frames (pieces of the blob). This works only once."""

    async def aclose(self) -> None:
        """Stop reading."""


class BlobStat(Protocol):
    """What this node knows about a blob."""

    @property
    def ref(self) -> BlobRef:
        """The digest and the size of the blob."""


class LocalBlobs(Protocol):
    """This node's own blobs (``raftd.blobs.local.LocalBlobs``)."""

    async def open(self, digest: str) -> Frames:
        """Return the frames of a blob. Raises ``BlobNotFound`` if it is missing or damaged."""

    def stat(self, digest: str) -> BlobStat | None:
        """Return what is known about a blob, or None if this node does not have it."""


class GrpcPeerBlobs:
    """The blob stores of other nodes (``raftd.blobs.local.PeerBlobs``).

    Args:
        caller: calls other nodes.
        local: this node's blobs, for ``push``.
        remote: returns the node of a name, or None.
    """

    def __init__(self, caller: Caller, local: LocalBlobs, remote: Callable[[str], RemoteNode | None]) -> None:
        self._caller = caller
        self._local = local
        self._remote = remote

    async def push(self, node: str, digest: str) -> None:
        """Copy a blob of this node to another one. Return when that node has verified it and has it on disk.

        Raises:
            BlobNotFound: this node does not have the blob.
            PeerUnreachable: the other node cannot be reached, or disappeared during the transfer.
            RaftdError: the other node refused.
        """
        remote = self._known(node)
        channel = await self._caller.connect(remote, Purpose.BLOBS, CONNECT_TIMEOUT_S)
        # Open the blob before reading its size: a blob that can be opened is complete, so its size is final.
        async with aclosing(await self._local.open(digest)) as frames:
            stat = self._local.stat(digest)
            size_bytes = 0 if stat is None else stat.ref.size_bytes
            header = pb.PutHeader(digest=digest, size_bytes=size_bytes, replica_only=True)
            first = await anext(aiter(frames), b"")
            try:
                if len(first) == size_bytes:
                    await self._send_at_once(channel, remote, pb.PutRequest(header=header, data=first))
                else:
                    await self._send_frames(channel, remote, header, first, frames)
            except grpc.aio.AioRpcError as error:
                raise _failure(node, error) from None
            except grpc.aio.UsageError:
                raise PeerUnreachable(f"{node} was lost before it had blob {digest[:12]}") from None
        self._caller.check(remote)

    async def _send_at_once(
        self, channel: grpc.aio.Channel, remote: RemoteNode, request: pb.PutRequest
    ) -> None:
        """Send a blob of one frame in a single message.

        For the other node this is a stream that ends after its first message. It takes half the CPU time of a stream
        that is written step by step.
        """
        ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(PUT)
        await ask(request.SerializeToString(), metadata=self._caller.metadata(remote))

    async def _send_frames(
        self,
        channel: grpc.aio.Channel,
        remote: RemoteNode,
        header: pb.PutHeader,
        first: bytes,
        others: Frames,
    ) -> None:
        call: PutCall = BlobsStub(channel).Put(metadata=self._caller.metadata(remote))
        try:
            # A write fails if the other node has already answered, or if the connection has broken.
            with suppress(asyncio.InvalidStateError, grpc.aio.InternalError):
                await call.write(pb.PutRequest(header=header))
                if (await call.initial_metadata()).get(ACCEPTED_KEY) is not None:
                    await call.write(pb.PutRequest(data=first))
                    async for frame in others:
                        self._caller.check(remote)
                        await call.write(pb.PutRequest(data=frame))
                    await call.done_writing()
            await call
        finally:
            call.cancel()

    async def pull(self, node: str, digest: str) -> AsyncGenerator[bytes, None]:
        """Yield the frames of the other node's copy.

        Raises:
            BlobNotFound: the other node has no copy.
            PeerUnreachable: the other node cannot be reached, or disappeared during the transfer.
            RaftdError: the other node refused.
        """
        remote = self._known(node)
        channel = await self._caller.connect(remote, Purpose.BLOBS, CONNECT_TIMEOUT_S)
        request = pb.GetBlobRequest(digest=digest, local_only=True)
        call = BlobsStub(channel).Get(request, metadata=self._caller.metadata(remote))
        try:
            async for response in call:
                self._caller.check(remote)
                if response.data:
                    yield response.data
        except grpc.aio.AioRpcError as error:
            raise _failure(node, error) from None
        finally:
            call.cancel()

    async def push_small(self, node: str, blobs: Mapping[str, bytes]) -> None:
        """Store small blobs, given by digest, on another node. Return when that node has them on disk.

        Raises:
            RaftdError: the other node cannot be reached, or refused.
        """
        found = [pb.SmallBlob(digest=digest, data=data) for digest, data in blobs.items()]
        await self._ask(node, PUT_SMALL, pb.SmallBlobs(blobs=found).SerializeToString())

    async def pull_small(self, node: str, digests: Sequence[str]) -> dict[str, bytes]:
        """Return those of these small blobs that another node has, by digest.

        Raises:
            RaftdError: the other node cannot be reached, or refused.
        """
        request = pb.GetSmallRequest(digests=digests).SerializeToString()
        answer = pb.SmallBlobs.FromString(await self._ask(node, GET_SMALL, request))
        return {blob.digest: blob.data for blob in answer.blobs}

    async def _ask(self, node: str, method: str, request: bytes) -> bytes:
        try:
            return await self._caller.unary(
                self._known(node), method, request, SMALL_TIMEOUT_S, Purpose.BLOBS
            )
        except CallFailed as failed:
            raise failed.error() from None

    async def record(self, node: str, digest: str, timeout_s: float) -> BlobRecord:
        """Ask another node how large a blob is and which nodes hold it. The answer of a leader is up to date.

        Raises:
            BlobNotFound: the leader does not know the blob.
            RaftdError: the node cannot be reached, or neither leads nor knows the blob.
        """
        request = pb.StatBlobRequest(digest=digest).SerializeToString()
        try:
            answer = await self._caller.unary(self._known(node), STAT, request, timeout_s)
        except CallFailed as failed:
            raise failed.error() from None
        found = pb.StatBlobResponse.FromString(answer)
        return BlobRecord(BlobRef(found.blob.digest, found.blob.size_bytes), tuple(found.holders))

    async def enter(
        self, node: str, ref: BlobRef, holders: Sequence[str], task_id: int, timeout_s: float
    ) -> None:
        """Record in the cluster's state which nodes hold a blob, or which task will store it. Idempotent.

        ``node`` receives the request, and forwards it if it is not the leader.

        Raises:
            RaftdError: the node cannot be reached, or could not record it.
        """
        blob = scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)
        request = pb.RecordBlobRequest(blob=blob, holders=holders, task_id=task_id).SerializeToString()
        try:
            await self._caller.unary(self._known(node), RECORD, request, timeout_s)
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
