"""Tests for the Blobs service and replica transfers, with three real stores and servers."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import grpc
import pytest

from raftd import errors
from raftd.base.digests import digest_of
from raftd.base.frame_size import MAX_FRAME_BYTES
from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.local import Blob, Chunk, LocalBlobs
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.ref import FRAME_BYTES, PACKED_BLOB_BYTES, compute_ref
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.state.commands import Command, RecordBlob
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Recorded, Reply
from raftd.services.blobs import BlobsService
from raftd.services.forwarding import Forwarder
from raftd.services.member_service import ServingMember
from raftd.transport.channels import LocalNode, RemoteNode, rpc_metadata
from raftd.transport.peer_blobs import GrpcPeerBlobs
from raftd.transport.peer_client import PeerClient
from raftd.wire.stream import Stream
from tests.raftd.blobs.fakes import open_local_blobs, store_replica
from tests.raftd.services.servers import (
    Host,
    channel_to,
    make_host,
    node_channel,
    rpc_failure,
    rpc_status,
    serving,
)
from tests.support.waiting import eventually

Code = grpc.StatusCode
DATA = bytes(range(256)) * 4_500  # needs several messages and its own file
MEDIUM = DATA[:PACKED_BLOB_BYTES]  # needs several messages, but is held in memory
DIGEST = digest_of(DATA)
NAMES = ("n1", "n2", "n3")


@dataclass
class FakeLog:
    """A fake ``raftd.blobs.cluster.BlobDirectory``.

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
    store = path / f"blobs-{number}"
    parts: list[tuple[ClusterBlobs, GrpcPeerBlobs]] = []

    def service(
        local: LocalNode, forwarder: Forwarder, client: PeerClient, remotes: dict[int, RemoteNode]
    ) -> BlobsService:
        peers = GrpcPeerBlobs(
            client, lambda name: next((node for node in remotes.values() if node.name == name), None)
        )
        member = SimpleNamespace(local=local, node=log, state=State(), forwarder=forwarder)
        service = BlobsService(cast("ServingMember", member))
        member.blobs = ClusterBlobs(
            local.name,
            open_local_blobs(store),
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
    """Run three nodes; n1 is the leader."""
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
    if size_bytes is None:
        size_bytes = 0 if digest else len(data)
    header = pb.PutHeader(digest=digest, size_bytes=size_bytes)
    frames = [data[start : start + frame_bytes] for start in range(0, len(data), frame_bytes)]
    return [pb.PutRequest(header=header), *(pb.PutRequest(data=frame) for frame in frames)]


async def put(node: BlobNode, messages: Iterable[pb.PutRequest]) -> pb.PutResponse:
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


@pytest.mark.parametrize("node_index", [0, 1], ids=["leader", "follower"])
async def test_put_replicates_to_majority_and_records_locations(tmp_path: Path, node_index: int) -> None:
    async with blob_cluster(tmp_path) as nodes:
        response = await put(nodes[node_index], make_put_requests())
        assert response.blob.digest == DIGEST
        assert response.blob.size_bytes == len(DATA)
        assert len(response.locations) == 2
        assert nodes[node_index].host.local.name in response.locations
        for node in nodes:
            has_replica = node.host.local.name in response.locations
            assert node.files() == ([f"pinned/{DIGEST}"] if has_replica else [])
        assert tuple(response.locations) == nodes[0].log.committed[DIGEST].locations


@pytest.mark.parametrize("node_index", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("data", [DATA, b""], ids=["frames", "empty"])
async def test_task_file_is_replicated_and_recorded(tmp_path: Path, node_index: int, data: bytes) -> None:
    file = tmp_path / "output"
    file.write_bytes(data)
    async with blob_cluster(tmp_path) as nodes:
        ref = await nodes[node_index].cluster.put_file(file, task_id=1)
        assert ref.digest == digest_of(data)
        assert ref.size_bytes == len(data)
        locations = nodes[0].log.committed[ref.digest].locations
        assert len(locations) == 2
        for node in nodes:
            assert (node.blobs.stat(ref.digest) is not None) == (node.host.local.name in locations)
        # Repeating the request changes nothing.
        assert await nodes[node_index].cluster.put_file(file, task_id=1) == ref


@pytest.mark.parametrize("node_index", [0, 1], ids=["leader", "follower"])
async def test_leader_change_during_put_is_retryable(tmp_path: Path, node_index: int) -> None:
    async with blob_cluster(tmp_path) as nodes:
        nodes[0].log.error = errors.OutcomeUnknown("the leadership was lost")
        with pytest.raises(errors.RaftdError) as exc_info:
            await nodes[node_index].cluster.put(DATA, task_id=1)
        assert exc_info.value.retryable


async def test_put_file_requires_regular_file(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, *_):
        for path in (tmp_path, Path("/dev/zero")):
            with pytest.raises(OSError, match="not a regular file"):
                await n1.cluster.put_file(path, task_id=1)
        with pytest.raises(FileNotFoundError):
            await n1.cluster.put_file(tmp_path / "nothing", task_id=1)


async def test_any_node_serves_blob(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as nodes:
        response = await put(nodes[1], make_put_requests(digest=DIGEST, size_bytes=len(DATA)))
        for node in nodes:
            info = await stat(node)
            assert tuple(info.locations) == tuple(response.locations)
            assert info.local == (node.host.local.name in response.locations)
            assert await get(node) == (len(DATA), DATA)


@pytest.mark.parametrize("size", [0, 1, FRAME_BYTES, FRAME_BYTES + 1])
async def test_round_trip_at_frame_boundaries(tmp_path: Path, size: int) -> None:
    async with blob_cluster(tmp_path) as (n1, _, n3):
        data = b"x" * size
        response = await put(n1, make_put_requests(data, digest=digest_of(data)))
        assert response.blob.size_bytes == size
        assert len(response.locations) == 2
        announced, data = await get(n3, response.blob.digest)
        assert announced == size
        assert len(data) == size


@pytest.mark.parametrize("group", [[DATA], [b"small", bytes(FRAME_BYTES), b""]], ids=["large", "small"])
async def test_push_and_pull_do_not_change_directory(tmp_path: Path, group: list[bytes]) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        refs = [await store_replica(n1.blobs, data) for data in group]
        await n1.push("n2", *(ref.digest for ref in refs))
        assert len(n2.files()) == 1
        assert not n1.log.committed

        records = [BlobRecord(ref, ("n2",)) for ref in refs]
        streams = await n3.cluster.open_group(records)
        for frames, data in zip(streams, group, strict=True):
            assert b"".join([frame async for frame in frames]) == data


async def test_push_overwrites_only_corrupt_replica(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _):
        await store_replica(n1.blobs, DATA)
        await n1.push("n2", DIGEST)
        path = n2.path / "pinned" / DIGEST

        inode = path.stat().st_ino
        await n1.push("n2", DIGEST)
        assert path.stat().st_ino == inode

        path.write_bytes(b"rot")
        await n1.push("n2", DIGEST)
        assert path.read_bytes() == DATA


async def test_oversized_push_group_is_rejected(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, _, _):
        refs = [await store_replica(n1.blobs, bytes(FRAME_BYTES - number)) for number in range(12)]
        with pytest.raises(errors.InvalidRequest):
            await n1.push("n2", *(ref.digest for ref in refs))


async def test_rejected_push_reports_receivers_error(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _):
        ref = await store_replica(n1.blobs, DATA * 20)
        n2.blobs.disk.max_blob_bytes = len(DATA)
        with pytest.raises(errors.PayloadTooLarge):
            await n1.push("n2", ref.digest)


@pytest.mark.parametrize(
    ("messages", "error_code"),
    [
        pytest.param(make_put_requests(digest="0" * 64), "invalid_request", id="wrong digest"),
        pytest.param(make_put_requests(digest="not a digest"), "invalid_arguments", id="malformed digest"),
        pytest.param(make_put_requests(size_bytes=len(DATA) + 1), "invalid_request", id="too short"),
        pytest.param(make_put_requests(size_bytes=len(DATA) - 1), "invalid_request", id="too long"),
        pytest.param(make_put_requests(size_bytes=1 << 50), "payload_too_large", id="oversized blob"),
        pytest.param(
            make_put_requests(DATA * 4, frame_bytes=MAX_FRAME_BYTES + 1),
            "payload_too_large",
            id="oversized frame",
        ),
        pytest.param(make_put_requests()[1:], "invalid_request", id="no header"),
        pytest.param(make_put_requests() + make_put_requests(), "invalid_request", id="two headers"),
        pytest.param([], "invalid_request", id="no messages"),
        pytest.param(make_put_requests(size_bytes=0), "invalid_request", id="no size or digest"),
    ],
)
async def test_invalid_put_is_rejected(
    tmp_path: Path, messages: list[pb.PutRequest], error_code: str
) -> None:
    async with blob_cluster(tmp_path) as nodes:
        actual, trailing = await rpc_failure(put(nodes[0], messages))
        assert actual == Code.INVALID_ARGUMENT
        assert trailing["raftd-error"] == error_code
        assert not nodes[0].log.committed
        for node in nodes[1:]:
            assert node.files() == []


async def test_cancelled_put_leaves_no_files(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, _, _), channel_to(n1.host.address) as channel:
        call = BlobsStub(channel).Put()
        for message in make_put_requests()[:3]:
            await call.write(message)
        await eventually(n1.files, 10, "the upload to start")
        call.cancel()
        await eventually(lambda: not n1.files(), 10, "the upload to be deleted")
        assert not n1.log.committed


async def test_put_fails_without_majority(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, _, _):
        n1.host.faults.set_blocked([("n1", "n2"), ("n3", "n1")])
        code, trailing = await rpc_failure(put(n1, make_put_requests()))
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "unavailable"
        assert not n1.log.committed


async def test_lagging_follower_finds_new_blob(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        for follower in (n2, n3):
            follower.log.lags = True
        locations = (await put(n1, make_put_requests())).locations
        other = n3 if "n2" in locations else n2
        assert other.log.record(DIGEST) is None
        assert await get(other) == (len(DATA), DATA)
        assert tuple((await stat(other)).locations) == tuple(locations)
        assert not (await stat(other)).local


async def test_lagging_follower_does_not_report_deleted_blob(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _):
        await put(n1, make_put_requests())
        assert n2.log.record(DIGEST) is not None
        n2.log.lags = True
        del n1.log.committed[DIGEST]
        code, _ = await rpc_failure(stat(n2))
        assert code == Code.NOT_FOUND


@pytest.mark.parametrize("node_index", [0, 1], ids=["leader", "follower"])
async def test_unknown_or_malformed_digest_is_rejected(tmp_path: Path, node_index: int) -> None:
    async with blob_cluster(tmp_path) as nodes:
        for call in (get(nodes[node_index]), stat(nodes[node_index])):
            code, trailing = await rpc_failure(call)
            assert code == Code.NOT_FOUND
            assert trailing["raftd-error"] == "blob_not_found"
        for call in (get(nodes[node_index], "../../etc"), stat(nodes[node_index], "A" * 64)):
            code, trailing = await rpc_failure(call)
            assert code == Code.INVALID_ARGUMENT
            assert trailing["raftd-error"] == "invalid_arguments"


async def test_locations_can_be_recorded_through_follower(tmp_path: Path) -> None:
    async with (
        blob_cluster(tmp_path) as (n1, n2, n3),
        node_channel(n3.host.local, n2.host.address) as channel,
    ):
        record = partial(BlobsStub(channel).Record, metadata=rpc_metadata(n3.host.local, n2.host.remote))
        blob = scheduler_pb2.BlobRef(digest=DIGEST, size_bytes=len(DATA))
        await record(pb.RecordBlobRequest(blob=blob, locations=["n1"]))
        response = await record(pb.RecordBlobRequest(blob=blob, locations=["n3"]))
        assert list(response.locations) == ["n1", "n3"]
        assert n1.log.committed[DIGEST].locations == ("n1", "n3")


async def test_client_can_renew_blob_but_not_set_locations(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _), channel_to(n2.host.address) as channel:
        stored = await put(n1, make_put_requests())
        record = BlobsStub(channel).Record
        for request in (
            pb.RecordBlobRequest(blob=stored.blob, locations=["n3"]),
            pb.RecordBlobRequest(blob=stored.blob, task_id=1),
        ):
            assert await rpc_status(record(request)) == Code.INVALID_ARGUMENT
        response = await record(pb.RecordBlobRequest(blob=stored.blob))
        assert list(response.locations) == list(stored.locations)


async def test_get_falls_back_from_corrupt_replica(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as nodes:
        response = await put(nodes[0], make_put_requests())
        victim = next(node for node in nodes[1:] if node.host.local.name in response.locations)
        (victim.path / "pinned" / DIGEST).write_bytes(DATA[:-1] + b"?")
        assert await get(victim) == (len(DATA), DATA)


async def test_partition_blocks_push_and_pull(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _):
        await store_replica(n1.blobs, DATA)
        await n1.push("n2", DIGEST)

        for link in (("n1", "n2"), ("n2", "n1")):
            n1.host.faults.set_blocked([link])
            with pytest.raises(errors.PeerUnreachable):
                await n1.push("n2", DIGEST)
            with pytest.raises(errors.PeerUnreachable):
                await anext(n1.peers.pull("n2", [DIGEST]))

        # The receiver enforces partitions too.
        n1.host.faults.heal()
        n2.host.faults.set_blocked([("n2", "n1")])
        with pytest.raises(errors.PeerUnreachable):
            await anext(n1.peers.pull("n2", [DIGEST]))
        n2.host.faults.set_blocked([("n1", "n2")])
        with pytest.raises(errors.PeerUnreachable):
            await n1.push("n2", DIGEST)


async def test_unreachable_peer_fails_push_and_is_skipped_by_store(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        assert [chunk async for chunk in n1.peers.pull("n2", [DIGEST])] == []
        with pytest.raises(errors.PeerUnreachable, match="n7"):
            await n1.push("n7", DIGEST)

        await store_replica(n1.blobs, DATA)
        await n2.host.server.stop(grace_s=0)
        with pytest.raises(errors.PeerUnreachable, match="n2"):
            await n1.push("n2", DIGEST)
        _, locations = await n1.cluster.store([DATA])
        assert locations == ("n1", "n3")
        assert n3.files() == [f"pinned/{DIGEST}"]


async def test_oversized_pull_group_is_rejected(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, _):
        blobs = [MEDIUM[start:] for start in range(3)]
        for data in blobs:
            await store_replica(n2.blobs, data)
        async with aclosing(n1.peers.pull("n2", list(map(digest_of, blobs)))) as chunks:
            with pytest.raises(errors.InvalidRequest):
                await n1.blobs.receive_group(chunks)


async def test_cancelled_push_leaves_no_files_on_receiver(tmp_path: Path) -> None:
    frame = b"x" * FRAME_BYTES
    ref = compute_ref(64 * frame)

    async def unfinished() -> AsyncIterator[Chunk]:
        yield {ref: frame}
        await asyncio.Event().wait()

    async with blob_cluster(tmp_path) as (n1, n2, _):
        push = asyncio.create_task(n1.peers.push("n2", [ref], unfinished()))
        await eventually(n2.files, 10, "the upload to start")
        push.cancel()
        with pytest.raises(asyncio.CancelledError):
            await push
        await eventually(lambda: not n2.files(), 10, "the upload to be deleted")


@pytest.mark.parametrize("data", [DATA, MEDIUM, b"small"], ids=["large", "medium", "small"])
async def test_transfers_free_buffers_without_cyclic_gc(
    tmp_path: Path, request: pytest.FixtureRequest, data: bytes
) -> None:
    """The collector counts objects, so a node can move gigabytes between two collections."""

    def live_buffers() -> set[int]:
        kinds = (Blob, pb.Replicas, pb.GetBlobResponse, pb.PutRequest)
        return {id(obj) for obj in gc.get_referents(*gc.get_objects()) if type(obj) in kinds}

    async with blob_cluster(tmp_path) as nodes:
        gc.disable()
        request.addfinalizer(gc.enable)
        before = live_buffers()
        await nodes[0].cluster.put(data, task_id=1)
        for node in nodes:  # one of them must fetch it first
            assert await get(node, digest_of(data)) == (len(data), data)
        await eventually(lambda: live_buffers() <= before, 10, "all frames and small blobs to be freed")
