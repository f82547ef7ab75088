"""The Blobs service and the streams between nodes: three real stores with three real servers."""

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
from tests.raftd.blobs.fakes import local_blobs, store_replica
from tests.raftd.services.servers import Host, channel_to, make_host, node_channel, rpc_failure, serving
from tests.support.waiting import eventually

Code = grpc.StatusCode
DATA = bytes(range(256)) * 4_500  # needs several messages and its own file
MEDIUM = DATA[:PACKED_BLOB_BYTES]  # needs several messages, but is held in memory
DIGEST = digest_of(DATA)
NAMES = ("n1", "n2", "n3")


@dataclass
class Log:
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
        known = self.committed.get(command.ref.digest)
        locations = tuple(sorted({*command.locations, *(known.locations if known else ())}))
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
    log: Log
    cluster: ClusterBlobs
    peers: GrpcPeerBlobs

    @property
    def blobs(self) -> LocalBlobs:
        return self.cluster.local

    async def push(self, node: str, *digests: str) -> None:
        """Send a group of blobs to another node."""
        group = await self.blobs.load(digests)
        async with aclosing(self.blobs.send(group, node)) as pieces:
            await self.peers.push(node, [blob.ref for blob in group], pieces)

    def files(self) -> list[str]:
        """Return all files on its disk."""
        return sorted(
            file.relative_to(self.path).as_posix() for file in self.path.rglob("*") if file.is_file()
        )


def blob_node(path: Path, number: int, committed: dict[str, BlobRecord]) -> BlobNode:
    log = Log(committed)
    store = path / f"blobs-{number}"
    parts: list[tuple[ClusterBlobs, GrpcPeerBlobs]] = []

    def service(
        local: LocalNode, forwarder: Forwarder, caller: PeerClient, others: dict[int, RemoteNode]
    ) -> BlobsService:
        peers = GrpcPeerBlobs(
            caller, lambda name: next((node for node in others.values() if node.name == name), None)
        )
        member = SimpleNamespace(local=local, node=log, state=State(), forwarder=forwarder)
        service = BlobsService(cast("ServingMember", member))
        member.blobs = ClusterBlobs(
            local.name,
            local_blobs(store),
            peers,
            log,
            service.record_locations,
            service.report_replicas,
            TransferTimeouts(60, 60, 60, 60),
        )
        parts.append((member.blobs, peers))
        return service

    host = make_host(path, number, blobs=service)
    return BlobNode(host, store, log, *parts[0])


@asynccontextmanager
async def three_nodes(path: Path) -> AsyncIterator[tuple[BlobNode, BlobNode, BlobNode]]:
    """Run three nodes; n1 is the leader."""
    committed: dict[str, BlobRecord] = {}
    n1, n2, n3 = (blob_node(path, number, committed) for number in (1, 2, 3))
    async with serving(n1.host, n2.host, n3.host):
        n1.host.node.follow(1, leads=True)
        for follower in (n2, n3):
            follower.host.node.follow(1)
        yield n1, n2, n3


def requests(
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
            while not (answer := await call.read()).HasField("blob"):
                continue
            return answer
        finally:
            await asyncio.gather(writing, return_exceptions=True)


async def get(node: BlobNode, digest: str = DIGEST) -> tuple[int, bytes]:
    """Read a blob. Return the size that the node announced, and the bytes."""
    async with channel_to(node.host.address) as channel:
        request = pb.GetBlobRequest(digest=digest)
        responses = [response async for response in BlobsStub(channel).Get(request, timeout=30)]
    assert all(len(response.data) <= MAX_FRAME_BYTES for response in responses)
    return sum(response.size_bytes for response in responses), b"".join(
        response.data for response in responses
    )


async def stat(node: BlobNode, digest: str = DIGEST) -> pb.StatBlobResponse:
    async with channel_to(node.host.address) as channel:
        return await BlobsStub(channel).Stat(pb.StatBlobRequest(digest=digest), timeout=30)


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "follower"])
async def test_a_put_is_on_a_majority_and_in_the_directory(tmp_path: Path, asked: int) -> None:
    async with three_nodes(tmp_path) as nodes:
        answer = await put(nodes[asked], requests())
        assert (answer.blob.digest, answer.blob.size_bytes) == (DIGEST, len(DATA))
        assert len(answer.locations) == 2
        assert nodes[asked].host.local.name in answer.locations
        for node in nodes:
            holds = node.host.local.name in answer.locations
            assert node.files() == ([f"pinned/{DIGEST}"] if holds else [])
        assert tuple(answer.locations) == nodes[0].log.committed[DIGEST].locations


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("data", [DATA, b""], ids=["frames", "nothing"])
async def test_a_blob_of_a_task_is_on_a_majority_and_in_the_directory(
    tmp_path: Path, asked: int, data: bytes
) -> None:
    file = tmp_path / "made"
    file.write_bytes(data)
    async with three_nodes(tmp_path) as nodes:
        ref = await nodes[asked].cluster.put_file(file, 1)
        assert (ref.digest, ref.size_bytes) == (digest_of(data), len(data))
        locations = nodes[0].log.committed[ref.digest].locations
        assert len(locations) == 2
        for node in nodes:
            assert (node.blobs.stat(ref.digest) is not None) == (node.host.local.name in locations)
        assert await nodes[asked].cluster.put_file(file, 1) == ref, "repeating the request changes nothing"


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "follower"])
async def test_a_task_can_store_its_blob_again_if_the_leader_changes(tmp_path: Path, asked: int) -> None:
    async with three_nodes(tmp_path) as nodes:
        nodes[0].log.error = errors.OutcomeUnknown("the leadership was lost")
        with pytest.raises(errors.RaftdError) as raised:
            await nodes[asked].cluster.put(DATA, 1)
        assert raised.value.retryable


async def test_a_task_can_store_only_regular_files(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, *_):
        for path in (tmp_path, Path("/dev/zero")):
            with pytest.raises(OSError, match="not a regular file"):
                await n1.cluster.put_file(path, 1)
        with pytest.raises(FileNotFoundError):
            await n1.cluster.put_file(tmp_path / "nothing", 1)


async def test_any_node_returns_a_blob(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as nodes:
        answer = await put(nodes[1], requests(digest=DIGEST, size_bytes=len(DATA)))
        for node in nodes:
            told = await stat(node)
            assert tuple(told.locations) == tuple(answer.locations)
            assert told.local == (node.host.local.name in answer.locations)
            assert await get(node) == (len(DATA), DATA)


@pytest.mark.parametrize("size", [0, 1, FRAME_BYTES, FRAME_BYTES + 1])
async def test_empty_and_large_blobs_can_be_stored(tmp_path: Path, size: int) -> None:
    async with three_nodes(tmp_path) as (n1, _, n3):
        data = b"x" * size
        answer = await put(n1, requests(data, digest=digest_of(data)))
        assert (answer.blob.size_bytes, len(answer.locations)) == (size, 2)
        announced, data = await get(n3, answer.blob.digest)
        assert (announced, len(data)) == (size, size)


@pytest.mark.parametrize("group", [[DATA], [b"small", bytes(FRAME_BYTES), b""]], ids=["large", "small"])
async def test_copies_travel_between_nodes_without_a_change_of_the_directory(
    tmp_path: Path, group: list[bytes]
) -> None:
    async with three_nodes(tmp_path) as (n1, n2, n3):
        refs = [await store_replica(n1.blobs, data) for data in group]
        await n1.push("n2", *(ref.digest for ref in refs))
        assert len(n2.files()) == 1
        assert not n1.log.committed
        records = [BlobRecord(ref, ("n2",)) for ref in refs]
        opened = await n3.cluster.open_group(records)
        assert [b"".join([frame async for frame in frames]) for frames in opened] == group


async def test_a_large_copy_is_sent_again_only_if_it_is_damaged(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _):
        await store_replica(n1.blobs, DATA)
        await n1.push("n2", DIGEST)
        path = n2.path / "pinned" / DIGEST
        inode = path.stat().st_ino
        await n1.push("n2", DIGEST)
        assert path.stat().st_ino == inode
        path.write_bytes(b"rot")
        await n1.push("n2", DIGEST)
        assert path.read_bytes() == DATA


async def test_small_blobs_without_an_end_do_not_fill_the_memory(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, _, _):
        refs = [await store_replica(n1.blobs, bytes(FRAME_BYTES - number)) for number in range(12)]
        with pytest.raises(errors.InvalidRequest):
            await n1.push("n2", *(ref.digest for ref in refs))


async def test_the_sender_of_a_large_copy_gets_the_reason_of_a_refusal(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _):
        ref = await store_replica(n1.blobs, DATA * 20)
        n2.blobs.disk.max_blob_bytes = len(DATA)
        with pytest.raises(errors.PayloadTooLarge):
            await n1.push("n2", ref.digest)


@pytest.mark.parametrize(
    ("messages", "code", "word"),
    [
        (requests(digest="0" * 64), Code.INVALID_ARGUMENT, "invalid_request"),
        (requests(digest="not a digest"), Code.INVALID_ARGUMENT, "invalid_arguments"),
        (requests(size_bytes=len(DATA) + 1), Code.INVALID_ARGUMENT, "invalid_request"),
        (requests(size_bytes=len(DATA) - 1), Code.INVALID_ARGUMENT, "invalid_request"),
        (requests(size_bytes=1 << 50), Code.INVALID_ARGUMENT, "payload_too_large"),
        (requests(DATA * 4, frame_bytes=MAX_FRAME_BYTES + 1), Code.INVALID_ARGUMENT, "payload_too_large"),
        (requests()[1:], Code.INVALID_ARGUMENT, "invalid_request"),
        (requests() + requests(), Code.INVALID_ARGUMENT, "invalid_request"),
        ([], Code.INVALID_ARGUMENT, "invalid_request"),
        (requests(size_bytes=0), Code.INVALID_ARGUMENT, "invalid_request"),
    ],
    ids=[
        "digest",
        "no-digest",
        "short",
        "long",
        "huge",
        "frame",
        "headless",
        "twice",
        "empty",
        "unannounced",
    ],
)
async def test_invalid_puts_are_refused_with_the_reason(
    tmp_path: Path, messages: list[pb.PutRequest], code: grpc.StatusCode, word: str
) -> None:
    async with three_nodes(tmp_path) as nodes:
        found, trailing = await rpc_failure(put(nodes[0], messages))
        assert (found, trailing["raftd-error"]) == (code, word)
        assert not nodes[0].log.committed
        for node in nodes[1:]:
            assert node.files() == []


async def test_an_interrupted_put_leaves_no_files(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, _, _), channel_to(n1.host.address) as channel:
        call = BlobsStub(channel).Put()
        for message in requests()[:3]:
            await call.write(message)
        await eventually(n1.files, 10, "the upload has begun")
        call.cancel()
        await eventually(lambda: not n1.files(), 10, "the upload is deleted")
        assert not n1.log.committed


async def test_without_a_majority_a_put_is_not_acknowledged(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, _, _):
        n1.host.faults.change([("n1", "n2"), ("n3", "n1")], [], heal=False)
        code, trailing = await rpc_failure(put(n1, requests()))
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "unavailable")
        assert not n1.log.committed


async def test_a_follower_asks_the_leader_for_an_unknown_blob(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, n3):
        for follower in (n2, n3):
            follower.log.lags = True
        locations = (await put(n1, requests())).locations
        other = n3 if "n2" in locations else n2
        assert other.log.record(DIGEST) is None
        assert await get(other) == (len(DATA), DATA)
        assert tuple((await stat(other)).locations) == tuple(locations)
        assert not (await stat(other)).local


async def test_a_follower_that_lags_does_not_show_a_removed_blob(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _):
        await put(n1, requests())
        assert n2.log.record(DIGEST) is not None
        n2.log.lags = True
        del n1.log.committed[DIGEST]
        code, _ = await rpc_failure(stat(n2))
        assert code == Code.NOT_FOUND


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "follower"])
async def test_a_blob_that_no_node_has_is_not_found(tmp_path: Path, asked: int) -> None:
    async with three_nodes(tmp_path) as nodes:
        for ask in (get(nodes[asked]), stat(nodes[asked])):
            code, trailing = await rpc_failure(ask)
            assert (code, trailing["raftd-error"]) == (Code.NOT_FOUND, "blob_not_found")
        for ask in (get(nodes[asked], "../../etc"), stat(nodes[asked], "A" * 64)):
            code, trailing = await rpc_failure(ask)
            assert (code, trailing["raftd-error"]) == (Code.INVALID_ARGUMENT, "invalid_arguments")


async def test_holders_can_be_recorded_through_any_node(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, n3), node_channel(n3.host.local, n2.host.address) as channel:
        record = partial(BlobsStub(channel).Record, metadata=rpc_metadata(n3.host.local, n2.host.remote))
        blob = scheduler_pb2.BlobRef(digest=DIGEST, size_bytes=len(DATA))
        await record(pb.RecordBlobRequest(blob=blob, locations=["n1"]))
        answer = await record(pb.RecordBlobRequest(blob=blob, locations=["n3"]))
        assert list(answer.locations) == ["n1", "n3"]
        assert n1.log.committed[DIGEST].locations == ("n1", "n3")


async def test_a_client_can_keep_a_blob_but_cannot_name_holders(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _), channel_to(n2.host.address) as channel:
        stored, record = await put(n1, requests()), BlobsStub(channel).Record
        for request in (
            pb.RecordBlobRequest(blob=stored.blob, locations=["n3"]),
            pb.RecordBlobRequest(blob=stored.blob, task_id=1),
        ):
            assert (await rpc_failure(record(request)))[0] == Code.INVALID_ARGUMENT
        assert list((await record(pb.RecordBlobRequest(blob=stored.blob))).locations) == list(
            stored.locations
        )


async def test_another_copy_is_returned_if_one_is_damaged(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as nodes:
        answer = await put(nodes[0], requests())
        victim = next(node for node in nodes[1:] if node.host.local.name in answer.locations)
        (victim.path / "pinned" / DIGEST).write_bytes(DATA[:-1] + b"?")
        assert await get(victim) == (len(DATA), DATA)


async def test_a_cut_ends_a_push_and_a_pull(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _):
        await store_replica(n1.blobs, DATA)
        await n1.push("n2", DIGEST)
        for cut in (("n1", "n2"), ("n2", "n1")):
            n1.host.faults.change([cut], [], heal=True)
            with pytest.raises(errors.PeerUnreachable):
                await n1.push("n2", DIGEST)
            with pytest.raises(errors.PeerUnreachable):
                await anext(n1.peers.pull("n2", [DIGEST]))
        n1.host.faults.change([], [], heal=True)
        n2.host.faults.change([("n2", "n1")], [], heal=True)
        with pytest.raises(errors.PeerUnreachable):
            await anext(n1.peers.pull("n2", [DIGEST]))
        n2.host.faults.change([("n1", "n2")], [], heal=True)
        with pytest.raises(errors.PeerUnreachable):
            await n1.push("n2", DIGEST)


async def test_errors_of_blob_calls_have_their_types(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, n3):
        assert [piece async for piece in n1.peers.pull("n2", [DIGEST])] == []
        with pytest.raises(errors.PeerUnreachable, match="n7"):
            await n1.push("n7", DIGEST)
        await store_replica(n1.blobs, DATA)
        await n2.host.server.stop(0)
        with pytest.raises(errors.PeerUnreachable, match="n2"):
            await n1.push("n2", DIGEST)
        assert (await n1.cluster.store([DATA]))[1] == ("n1", "n3"), "another node is tried"
        assert n3.files() == [f"pinned/{DIGEST}"]


async def test_a_pull_cannot_make_a_node_load_more_than_a_group(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as (n1, n2, _):
        blobs = [MEDIUM[start:] for start in range(3)]
        for data in blobs:
            await store_replica(n2.blobs, data)
        async with aclosing(n1.peers.pull("n2", list(map(digest_of, blobs)))) as chunks:
            with pytest.raises(errors.InvalidRequest):
                await n1.blobs.receive_group(chunks)


async def test_a_cancelled_push_leaves_no_files_on_the_receiver(tmp_path: Path) -> None:
    frame = b"x" * FRAME_BYTES
    ref = compute_ref(64 * frame)

    async def unfinished() -> AsyncIterator[Chunk]:
        yield {ref: frame}
        await asyncio.Event().wait()

    async with three_nodes(tmp_path) as (n1, n2, _):
        push = asyncio.create_task(n1.peers.push("n2", [ref], unfinished()))
        await eventually(n2.files, 10, "the upload has begun")
        push.cancel()
        with pytest.raises(asyncio.CancelledError):
            await push
        await eventually(lambda: not n2.files(), 10, "no file is left")


@pytest.mark.parametrize("data", [DATA, MEDIUM, b"small"], ids=["large", "medium", "small"])
async def test_transfers_free_their_bytes_without_the_garbage_collector(
    tmp_path: Path, request: pytest.FixtureRequest, data: bytes
) -> None:
    """The collector counts objects, so a node can move gigabytes between two collections."""

    def kept() -> set[int]:
        kinds = (Blob, pb.Replicas, pb.GetBlobResponse, pb.PutRequest)
        return {id(one) for one in gc.get_referents(*gc.get_objects()) if type(one) in kinds}

    async with three_nodes(tmp_path) as nodes:
        gc.disable()
        request.addfinalizer(gc.enable)
        before = kept()
        await nodes[0].cluster.put(data, 1)
        for node in nodes:  # one of them must fetch it first
            assert await get(node, digest_of(data)) == (len(data), data)
        await eventually(lambda: kept() <= before, 10, "all frames and small blobs are freed")
