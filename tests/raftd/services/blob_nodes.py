"""Three nodes with real blob stores and servers around a fake Raft log, and a client for their Blobs service."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import grpc

from raftctl.cluster.backend import STREAM_BLOBS_VARIABLE
from raftd import errors
from raftd.base.digests import digest_of
from raftd.base.frame_size import MAX_FRAME_BYTES
from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.local import LocalBlobs
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.ref import FRAME_BYTES, PACKED_BLOB_BYTES
from raftd.pb import blobs_pb2 as pb
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.state.commands import Command, RecordBlob
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Recorded, Reply
from raftd.services.blobs import BlobsService
from raftd.services.forwarding import Forwarder
from raftd.services.member_service import ServingMember
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.peer_blobs import GrpcPeerBlobs
from raftd.transport.peer_client import PeerClient
from raftd.wire.stream import Stream
from tests.raftd.blobs.fakes import open_local_blobs
from tests.raftd.services.servers import (
    Host,
    channel_to,
    make_host,
    serving,
)

DATA = bytes(range(256)) * 4_500  # needs several messages and its own file
MEDIUM = DATA[:PACKED_BLOB_BYTES]  # needs several messages, but is held in memory
DIGEST = digest_of(DATA)
NAMES = ("n1", "n2", "n3")


@dataclass
class FakeLog:
    """A fake ``raftd.blobs.protocols.BlobDirectory``.

    Attributes:
        committed: the latest committed version.
        applied: the version that this node has applied.
        lags: whether `record` may return a stale version.
        error: the error that `propose` raises, if any.
    """

    committed: dict[str, BlobRecord]
    applied: dict[str, BlobRecord] = field(default_factory=dict)
    lags: bool = False
    error: errors.RaftdError | None = None

    def catch_up(self) -> None:
        """Apply all committed commands."""
        self.applied = dict(self.committed)

    async def propose(
        self, commands: Sequence[Command], *, timeout: float, size_bytes: int = 0
    ) -> tuple[Reply, ...]:
        if self.error is not None:
            raise self.error
        (command,) = commands
        assert isinstance(command, RecordBlob)
        existing = self.committed.get(command.ref.digest)
        locations = tuple(sorted({*command.locations, *(existing.locations if existing else ())}))
        self.committed[command.ref.digest] = BlobRecord(command.ref, locations)
        self.catch_up()
        return (Recorded(command.ref.digest, locations),)

    async def read_barrier(self, *, timeout: float) -> int:
        self.catch_up()
        return 1

    def record(self, digest: str) -> BlobRecord | None:
        if not self.lags:
            self.catch_up()
        return self.applied.get(digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        self.catch_up()
        return self.applied.get(digest)

    def voters(self) -> Sequence[str]:
        return NAMES

    next_voters = members = voters

    def is_up(self, node: str) -> bool:
        return True


@dataclass
class BlobNode:
    """A test node with its server, blob store and log."""

    host: Host
    path: Path
    log: FakeLog
    cluster: ClusterBlobs
    peers: GrpcPeerBlobs

    @property
    def blobs(self) -> LocalBlobs:
        return self.cluster.local

    async def push(self, node: str, *digests: str) -> None:
        """Send a group of blobs to another node."""
        group = await self.blobs.load(digests)
        async with aclosing(self.blobs.send(group, node)) as chunks:
            await self.peers.push(node, [blob.ref for blob in group], chunks)

    def files(self) -> list[str]:
        """Return all files on its disk."""
        return sorted(
            file.relative_to(self.path).as_posix() for file in self.path.rglob("*") if file.is_file()
        )


def make_blob_node(path: Path, number: int, committed: dict[str, BlobRecord]) -> BlobNode:
    log = FakeLog(committed)
    store = path / f"n{number}/data/blobs"
    cluster_dir = None if os.environ.get(STREAM_BLOBS_VARIABLE) else path
    # `make_host` calls `service` once the transport exists; this list receives what the callback builds.
    parts: list[tuple[ClusterBlobs, GrpcPeerBlobs]] = []

    def service(
        local: LocalNode, forwarder: Forwarder, client: PeerClient, remotes: dict[int, RemoteNode]
    ) -> BlobsService:
        peers = GrpcPeerBlobs(
            client, lambda name: next((node for node in remotes.values() if node.name == name), None)
        )
        member = SimpleNamespace(local=local, node=log, state=State(), forwarder=forwarder)
        service = BlobsService(cast("ServingMember", member))
        member.blobs = ClusterBlobs.create(
            local.name,
            open_local_blobs(store, cluster_dir=cluster_dir),
            peers,
            log,
            service.record_locations,
            service.report_replicas,
            TransferTimeouts(hedge_delay_s=60, stall_s=60, timeout_s=60, renew_interval_s=60),
        )
        parts.append((member.blobs, peers))
        return service

    host = make_host(path, number, blobs=service)
    return BlobNode(host, store, log, *parts[0])


@asynccontextmanager
async def blob_cluster(path: Path) -> AsyncIterator[tuple[BlobNode, BlobNode, BlobNode]]:
    """Run three nodes; n1 is the leader. They pass files unless the ``passes_files`` fixture turns that off."""
    committed: dict[str, BlobRecord] = {}
    n1, n2, n3 = (make_blob_node(path, number, committed) for number in (1, 2, 3))
    async with serving(n1.host, n2.host, n3.host):
        n1.host.node.set_leader(1, is_self=True)
        for follower in (n2, n3):
            follower.host.node.set_leader(1)
        yield n1, n2, n3


def make_put_requests(
    data: bytes = DATA,
    *,
    digest: str = "",
    size_bytes: int | None = None,
    frame_bytes: int = FRAME_BYTES,
) -> list[pb.PutRequest]:
    """Return the header and frames of an upload. By default, the header declares the size only if it has no digest."""
    if size_bytes is None:
        size_bytes = 0 if digest else len(data)
    header = pb.PutHeader(digest=digest, size_bytes=size_bytes)
    frames = [data[start : start + frame_bytes] for start in range(0, len(data), frame_bytes)]
    return [pb.PutRequest(header=header), *(pb.PutRequest(data=frame) for frame in frames)]


async def put(node: BlobNode, messages: Iterable[pb.PutRequest]) -> pb.PutResponse:
    """Upload a blob as a client, and return the final response."""
    async with channel_to(node.host.address) as channel:
        call = Stream(BlobsStub(channel).Put(timeout=60))

        async def write() -> None:
            with suppress(grpc.aio.AioRpcError):  # ``read`` gets the same status
                for message in messages:
                    await call.write(message)
                await call.call.done_writing()

        writing = asyncio.create_task(write())
        try:
            while True:
                response = await call.read()
                if response.HasField("blob"):
                    return response
        finally:
            await asyncio.gather(writing, return_exceptions=True)


async def get(node: BlobNode, digest: str = DIGEST) -> tuple[int, bytes]:
    """Read a blob. Return the size that the node announced, and the bytes."""
    async with channel_to(node.host.address) as channel:
        request = pb.GetBlobRequest(digest=digest)
        responses = [response async for response in BlobsStub(channel).Get(request, timeout=30)]
    assert all(len(response.data) <= MAX_FRAME_BYTES for response in responses)
    size_bytes = sum(response.size_bytes for response in responses)
    return size_bytes, b"".join(response.data for response in responses)


async def stat(node: BlobNode, digest: str = DIGEST) -> pb.StatBlobResponse:
    async with channel_to(node.host.address) as channel:
        return await BlobsStub(channel).Stat(pb.StatBlobRequest(digest=digest), timeout=30)
