"""Streams a snapshot to a peer in checksummed chunks.

Each transfer uses a dedicated connection, so that it cannot delay heartbeats. The Raft core decides when to send a
snapshot and whether to retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import TypeAlias
from zlib import crc32

import grpc

from raftd.codec.raft_messages import INSTALL_SNAPSHOT
from raftd.errors import PeerUnreachable
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.raft.messages import InstallSnapshot
from raftd.raft.types import NodeId
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, wrap_rpc_error
from raftd.transport.raft_sender import peer_header
from raftd.wire.stream import StatusTracker

CHUNK_BYTES = 256 * 1024
"""The maximum chunk size. Together with gRPC's buffers, it bounds memory use at both ends."""

STALL_TIMEOUT_S = 10.0
"""A transfer fails if the receiver accepts no data for this long."""

FINISH_TIMEOUT_S = 120.0
"""How long the receiver may take to fsync and verify the snapshot after the last chunk."""

SnapshotCall: TypeAlias = "grpc.aio.StreamUnaryCall[pb.SnapshotChunk, pb.SnapshotReceived]"


class SnapshotSender:
    """Implements ``raftd.node.snapshots.SnapshotTransport`` over gRPC.

    Args:
        incarnation: returns this node's current incarnation.
        resolve_node: resolves a store id to a node, or None if unknown.
        stall_timeout_s, finish_timeout_s: see ``STALL_TIMEOUT_S`` and ``FINISH_TIMEOUT_S``.
    """

    def __init__(
        self,
        client: PeerClient,
        incarnation: Callable[[], int],
        resolve_node: Callable[[NodeId], RemoteNode | None],
        stall_timeout_s: float = STALL_TIMEOUT_S,
        finish_timeout_s: float = FINISH_TIMEOUT_S,
    ) -> None:
        self._client = client
        self._incarnation = incarnation
        self._resolve_node = resolve_node
        self._stall_timeout_s = stall_timeout_s
        self._finish_timeout_s = finish_timeout_s

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        """Send one snapshot. Return once the receiver has persisted it and handed it to its Raft core.

        Raises:
            PeerUnreachable: the receiver is unreachable, or the transfer stalled.
            RaftdError: the receiver rejected the snapshot.
        """
        remote = self._resolve_node(announcement.receiver)
        if remote is None:
            raise PeerUnreachable(f"the address of store {announcement.receiver:016x} is not known")
        async with await self._client.open_connected(remote) as channel:
            call = ConsensusStub(channel).InstallSnapshot(metadata=self._client.metadata(remote))
            tracker = StatusTracker(call)
            try:
                await self._write_all(call, announcement, chunks)
                async with asyncio.timeout(self._finish_timeout_s):
                    await call
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.BaseError):
                raise wrap_rpc_error(await tracker.status()).error() from None
            except TimeoutError:
                raise PeerUnreachable(f"{remote.name} stopped accepting a snapshot") from None
            finally:
                call.cancel()

    async def _write_all(
        self, call: SnapshotCall, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]
    ) -> None:
        header = peer_header(self._client.local, self._incarnation())
        await self._write(
            call, pb.SnapshotChunk(header=header, announcement=INSTALL_SNAPSHOT.to_message(announcement))
        )
        offset = 0
        async for data in chunks:
            for start in range(0, len(data), CHUNK_BYTES):
                chunk = data[start : start + CHUNK_BYTES]
                await self._write(call, pb.SnapshotChunk(offset=offset, data=chunk, crc32=crc32(chunk)))
                offset += len(chunk)
        await call.done_writing()

    async def _write(self, call: SnapshotCall, chunk: pb.SnapshotChunk) -> None:
        async with asyncio.timeout(self._stall_timeout_s):
            await call.write(chunk)
