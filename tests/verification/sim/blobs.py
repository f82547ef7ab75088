"""A node's real blob stores, replication and garbage collection. See ``blob_invariants`` for the checks.

Small blobs live on a dedicated simulated disk, and large ones in a temporary directory. Timers are at least ten times
shorter than in production, so that blobs are collected while faults are still being injected.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, aclosing
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from raftd.base.blob_files import HEADROOM_BYTES, OwnedFile
from raftd.base.digests import digest_of
from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import Chunk, LocalBlobs
from raftd.blobs.packs import PackEntry, PackStore
from raftd.blobs.protocols import ReplicaReport
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.ref import PACKED_BLOB_BYTES, SMALL_BLOB_BYTES, UploadProgress
from raftd.errors import NoLeader, Unavailable
from raftd.leader.blob_repair import BlobRepairer
from raftd.leader.decommission import Decommissioner
from raftd.node.blob_directory import REQUEST_TIMEOUT_S, AppliedDirectory
from raftd.node.blob_gc import BlobGarbageCollector
from raftd.node.member_context import MemberContext
from raftd.scheduler.state.commands import Command, DeleteBlobs, RecordBlob
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replies import Recorded, Reply
from raftd.spec.records import BlobRef
from tests.support.read_errors import FlakyFile
from tests.verification.sim.disk import SimulatedDisk
from tests.verification.sim.network import Host

if TYPE_CHECKING:
    from tests.verification.sim.machine import SimulatedNode

T = TypeVar("T")

TIMEOUTS = TransferTimeouts(hedge_delay_s=0.2, stall_s=0.4, timeout_s=1.0, renew_interval_s=0.4)
GRACE_S = 3.0
INTERVAL_S = 30 / 16  # divides into exact floats; rounding errors would stall simulated time


class BlobDisk:
    """One machine's blob storage.

    Attributes:
        local: the store opened by the node's most recent process.
        is_lost: whether the disk is permanently lost.
        is_unreadable: whether blob reads fail with EIO.
    """

    def __init__(self, path: Path, clock_ms: Callable[[], int]) -> None:
        self._path = path
        self._clock_ms = clock_ms
        self._packs = SimulatedDisk()
        self._packs.mkdir("/blobs")
        self._packs.fsync_dir("/")
        self.is_lost = False
        self.is_unreadable = False
        self._packs.is_unreadable = lambda _: self.is_unreadable
        self.local = self.open()

    def open(self) -> LocalBlobs:
        """Open the store for a new process."""
        files = DiskBlobs(
            self._path,
            sync=lambda _: None,
            clock_ms=self._clock_ms,
            free_bytes=lambda _: self._packs.available_bytes("/blobs"),
            open_file=lambda path: FlakyFile(lambda: self.is_unreadable, path),
        )
        self.local = LocalBlobs(files, PackStore(self._packs, "/blobs/packs"))
        return self.local

    def power_off(self) -> None:
        """Discard all unsynced data."""
        self._packs.power_off(lambda _: False, lambda _: 0)

    @property
    def is_full(self) -> bool:
        return self._packs.free_bytes is not None

    def set_full(self, is_full: bool) -> None:
        """Limit free space to the log's headroom, or lift the limit."""
        self._packs.free_bytes = HEADROOM_BYTES if is_full else None

    def corrupt(self, digest: str) -> None:
        """Flip a bit in the local replica."""
        if (entry := self.local.packs.entry(digest)) is not None:
            self._packs.flip_bit(_pack_path(entry), 8 * entry.offset)
        if path := self._find_file(digest):
            data = path.read_bytes()
            path.write_bytes(bytes([data[0] ^ 1]) + data[1:])

    def is_intact(self, digest: str) -> bool:
        """Verify the local replica without the node's knowledge."""
        path = self._find_file(digest)
        contents = [path.read_bytes()] if path else []
        if (entry := self.local.packs.entry(digest)) is not None:
            contents.append(
                self._packs.read(_pack_path(entry))[entry.offset : entry.offset + entry.size_bytes]
            )
        return not self.is_lost and digest in map(digest_of, contents)

    def _find_file(self, digest: str) -> Path | None:
        for directory in ("pinned", "cache"):
            path = self._path / directory / digest
            if path.exists():
                return path
        return None


def _pack_path(entry: PackEntry) -> str:
    return f"/blobs/packs/{entry.pack_id:010}.pack"


class NodeBlobs:
    """One process's blob components, wired as in ``raftd.app``.

    Simulates the blob RPCs (``PeerBlobs``) and implements ``BlobSink`` and ``BlobSource`` for the slots.
    """

    def __init__(self, host: SimulatedNode) -> None:
        self._host = host
        self.local = host.machine.blob_disk.open()
        directory = AppliedDirectory(host.state_machine, host.members, host.node)
        self.cluster = ClusterBlobs.create(
            host.name, self.local, self, directory, self._record_blob, self._report_replicas, TIMEOUTS
        )

    def create_background_tasks(
        self, member: MemberContext
    ) -> tuple[BlobRepairer, Decommissioner, BlobGarbageCollector]:
        idle_ms = round(1000 * GRACE_S)
        return (
            BlobRepairer(member, max_backoff_s=6.0, lost_after_ms=10_000),
            Decommissioner(member, idle_timeout_s=3.0),
            BlobGarbageCollector(
                member,
                self._write_barrier,
                interval_s=INTERVAL_S,
                grace_s=GRACE_S,
                unrecorded_ms=idle_ms,
                idle_ms=2 * idle_ms,
            ),
        )

    # Methods of ``BlobSink`` and ``BlobSource``.

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        return await self.cluster.writer.put(data, task_id)

    def upload_progress(self, task_id: int) -> UploadProgress:
        return self.cluster.writer.upload_progress(task_id)

    async def adopt(self, source: OwnedFile, task_id: int) -> BlobRef:
        return await self.cluster.writer.adopt(source, task_id)

    async def put_frames(self, frames: AsyncIterator[bytes], size_bytes: int, task_id: int) -> BlobRef:
        return await self.put(b"".join([frame async for frame in frames]), task_id)

    async def put_file(self, path: Path, task_id: int, *, is_partial: bool = False) -> BlobRef:
        ingestion = self.local.ingest(file_content(bytes(path)))
        return await self.cluster.writer._publish(ingestion, task_id, is_partial=is_partial)

    async def fetch(self, digest: str) -> Path:
        return await self.cluster.fetcher.fetch(digest)

    def hold(self, digest: str) -> AbstractContextManager[None]:
        return self.cluster.fetcher.hold(digest)

    # Stand-ins for ``raftd.services.blobs.BlobsService``.

    async def put_for_client(self, data: bytes) -> None:
        """Store a blob like the Put RPC. Unlike an attempt's result, it is not pinned."""
        (ref,), locations = await self.cluster.writer.store([data])
        await self._record_blob(ref, locations, 0)

    async def _record_blob(self, ref: BlobRef, locations: Sequence[str], task_id: int) -> None:
        reply = await self.propose(RecordBlob(ref, tuple(locations), task_id))
        assert isinstance(reply, Recorded), reply
        if locations and not reply.locations:
            raise Unavailable("all replica locations have left the cluster")

    async def _report_replicas(self, report: ReplicaReport) -> None:
        await self.propose(report)

    async def _write_barrier(self) -> None:
        await self.propose(DeleteBlobs(()))
        await self._host.node.read_barrier(timeout=REQUEST_TIMEOUT_S)

    async def propose(self, command: Command) -> Reply:
        """Forward a command to the leader."""

        async def handler(leader: SimulatedNode) -> Reply:
            return (await leader.node.propose([command], timeout=REQUEST_TIMEOUT_S))[0]

        if not (leader := self._host.members.name_of(self._host.node.leader)):
            raise NoLeader("no leader is known")
        return await self._call(leader, handler)

    # Methods of ``raftd.blobs.protocols.PeerBlobs``. All chunks are sent in one message.

    async def push(
        self, node: str, refs: Sequence[BlobRef], chunks: AsyncIterator[Chunk], *, is_partial: bool = False
    ) -> None:
        batch = [chunk async for chunk in chunks]
        await self._call(node, lambda peer: peer.blobs._receive(batch, refs if is_partial else ()))

    async def _receive(self, batch: Sequence[Chunk], partial_refs: Sequence[BlobRef]) -> None:
        async def chunks() -> AsyncIterator[Chunk]:
            for chunk in batch:
                yield chunk

        async with self.local.admit_partial(partial_refs):
            await self.local.write(await self.local.receive_group(chunks()))

    async def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Chunk, None]:
        for chunk in await self._call(node, lambda peer: peer.blobs._send(digests)):
            yield chunk

    async def _send(self, digests: Sequence[str]) -> list[Chunk]:
        async with aclosing(self.local.send(await self.local.load_for_peer(digests), "")) as chunks:
            return [chunk async for chunk in chunks]

    async def pin_replicas(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        return await self._call(node, lambda peer: peer.blobs.cluster.repairer.pin_replicas(group))

    async def renew(self, node: str, refs: Sequence[BlobRef], timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self._call(node, lambda peer: peer.blobs.local.renew(refs))
        except TimeoutError:
            raise Unavailable("timed out") from None

    async def _call(self, node: str, handler: Callable[[SimulatedNode], Awaitable[T]]) -> T:
        if node == self._host.name:
            return await handler(self._host)

        def serve(host: Host) -> Awaitable[T]:
            return handler(cast("SimulatedNode", host))

        world = self._host.world
        return await world.network.call_peer(self._host, world.by_name(node).store_id, serve)


def file_content(path: bytes) -> bytes:
    """Return a simulated file's contents. Files named "large..." are streamed, and half of them are packable."""
    padding_bytes = SMALL_BLOB_BYTES if path[-1] % 2 else PACKED_BLOB_BYTES
    return path + bytes(padding_bytes if path.startswith(b"large") else 0)
