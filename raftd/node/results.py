"""Blobs of tasks and results: store them on enough nodes, and find them through the replicated blob directory.

The directory is the replicated list of all blobs and of the nodes that have a copy. An attempt stores a blob in three
steps:

1. The log records that the attempt needs the blob (``Task.stored``). From then on, no node deletes a copy of it until
   the attempt has ended. No time is involved: the node may be cut off or paused for any time after each step.
2. A majority of the voters writes the blob to disk.
3. The log records these holders. From then on, the leader replaces the copies of holders that leave the cluster.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Protocol, TypeVar

from raftd.blobs.local import Fetcher, LocalBlobs, join_frames
from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.ref import FRAME_BYTES, ref_of
from raftd.blobs.replicate import Replicator
from raftd.blobs.small import SmallBlobs
from raftd.errors import BlobNotFound, PeerUnreachable, RaftdError
from raftd.node.discovery import Discovery
from raftd.node.members import Members
from raftd.scheduler.blobs import find_blob, is_unused
from raftd.scheduler.commands import ForgetBlobs, RecordBlob
from raftd.scheduler.indexes import blob_key
from raftd.scheduler.model import BlobRecord, BlobRef, Health
from raftd.scheduler.state import State
from raftd.transport.blobs import GrpcPeerBlobs

if TYPE_CHECKING:
    from raftd.node.node import Node

REPLICATE_TIMEOUT_MS = 30_000
ASK_TIMEOUT_S = 5.0

T = TypeVar("T")


class Directory:
    """The replicated blob directory of a member, read from the applied state (``raftd.blobs.local.BlobDirectory``).

    Args:
        state: returns the applied state.
        members: the members.
        node: proposes commands, and waits until the applied state is up to date.
    """

    def __init__(self, state: Callable[[], State], members: Members, node: Node) -> None:
        self._state = state
        self._members = members
        self._node = node

    def record(self, digest: str) -> BlobRecord | None:
        """Return the nodes that hold this blob, or None."""
        return find_blob(self._state(), digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Look up a blob after this node has applied everything that the leader has; None if there is no such blob.

        Raises:
            RaftdError: no leader answered, or this node did not catch up in time.
        """
        await self.refresh()
        return self.record(digest)

    def unused(self, records: Sequence[BlobRecord]) -> list[str]:
        """Return the digests of those of these blobs that can be deleted."""
        state = self._state()
        return [record.ref.digest for record in records if is_unused(state, record, state.cluster_time_ms)]

    def is_needed(self, digest: str, node: str) -> bool:
        """Return whether a node must keep its copy of a blob: it is a holder, or something refers to the blob."""
        record = self.record(digest)
        return blob_key(digest) in self._state().indexes.blob_users or bool(record and node in record.holders)

    def inputs(self) -> Collection[str]:
        """Return the digests of the inputs of all tasks that have not ended."""
        return self._state().indexes.inputs.digests

    async def forget(self, digests: Sequence[str]) -> None:
        """Delete the records of unused blobs. Only the leader can do this. Raises ``RaftdError``."""
        await self._node.propose([ForgetBlobs(tuple(digests))], timeout=ASK_TIMEOUT_S)

    async def add_copies(self, ref: BlobRef, holders: Sequence[str]) -> None:
        """Record further holders of a blob. Only the leader can do this. Raises ``RaftdError``."""
        command = RecordBlob(ref, tuple(holders), is_copy=True)
        await self._node.propose([command], timeout=ASK_TIMEOUT_S, can_wait=True)

    async def refresh(self) -> None:
        """Wait until this node has applied everything that is committed now. Raises ``RaftdError``."""
        await self._node.read_barrier(timeout=ASK_TIMEOUT_S)

    def slices(self) -> Iterator[Sequence[BlobRecord]]:
        """Yield all records in parts, so that other tasks can run in between."""
        for chunk in self._state().blobs.freeze():
            yield tuple(chunk.values())

    def voters(self) -> Sequence[str]:
        """Return the names of the voters, in the order of the membership."""
        return [member.name for member in self._members.voters()]

    def is_up(self, node: str) -> bool:
        """Return whether the node is up, as far as the cluster knows. A node that has never registered counts as up."""
        known = self._state().nodes.get(node)
        return known is None or known.health is Health.UP


class RemoteDirectory:
    """The blob directory for a worker, which has no log: every question goes to a member.

    Args:
        known: the members.
        calls: asks a member.
    """

    def __init__(self, known: Discovery, calls: GrpcPeerBlobs) -> None:
        self._members = known
        self._calls = calls

    def record(self, digest: str) -> BlobRecord | None:
        """Return None: a worker has no local records. It caches none, because the holders of a blob may change."""
        return None

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Ask the leader, or another voter, for the holders of a blob; None if there is no such blob.

        Raises:
            RaftdError: no member could answer.
        """
        try:
            return await self._first_voter(lambda name: self._calls.record(name, digest, ASK_TIMEOUT_S))
        except BlobNotFound:
            return None

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int = 0) -> None:
        """See ``DirectoryWriter``."""
        await self._first_voter(lambda name: self._calls.enter(name, ref, holders, task_id, ASK_TIMEOUT_S))

    async def _first_voter(self, ask: Callable[[str], Awaitable[T]]) -> T:
        """Ask the leader, then the other voters, until one answers."""
        leader = self._members.leader_name
        voters = [leader] if leader else []
        voters += [name for name in self._members.voters() if name != leader]
        failure: RaftdError = PeerUnreachable("no voter is known")
        for name in voters:
            try:
                return await ask(name)
            except BlobNotFound:
                # Only the leader can say that a blob does not exist, and its state is up to date. Do not ask other
                # voters.
                raise
            except RaftdError as error:
                failure = error
        raise failure

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""
        return self._members.voters()

    def is_up(self, node: str) -> bool:
        """Return True. A worker does not know which nodes are up, so it tries all of them."""
        return True


class Voters(Protocol):
    """Returns the names of the current voters."""

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""


class DirectoryWriter(Protocol):
    """Adds blobs to the blob directory (``raftd.services.blobs.BlobsService``, ``RemoteDirectory``)."""

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int = 0) -> None:
        """Record which nodes have a copy of a blob, or that the running attempt of a task will store it.

        Raises:
            RaftdError: this failed, or it is not known whether it succeeded. It is safe to try again.
        """


class ResultBlobs:
    """Stores large results, and fetches and stores blobs for tasks.

    Args:
        local: this node's blobs.
        small: stores small blobs.
        replicas: copies larger blobs to other nodes.
        fetcher: fetches blobs from other nodes.
        directory: returns the names of the voters.
        writer: adds blobs to the blob directory.
        counts: whether the cluster relies on the copies on this node. If not (on a worker), they may be deleted when
            the disk gets full.
    """

    def __init__(
        self,
        local: LocalBlobs,
        small: SmallBlobs,
        replicas: Replicator,
        fetcher: Fetcher,
        directory: Voters,
        writer: DirectoryWriter,
        *,
        counts: bool = True,
    ) -> None:
        self._counts = counts
        self._writer = writer
        self._local = local
        self._small = small
        self._replicator = replicas
        self._fetcher = fetcher
        self._directory = directory

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        """Store a blob of a task's running attempt on a majority of the voters, and add it to the blob directory.

        Raises:
            RaftdError: too few voters could be reached, or there is no leader. It is safe to try again.
        """
        if len(data) > SMALL_BYTES:
            return await self._publish(await self._local.put_bytes(data, pinned=self._counts), task_id)
        return await self._publish(ref_of(data), task_id, data)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        """Store a file in the same way.

        Raises:
            RaftdError: as for ``put``.
            OSError: the file cannot be read, or is not a regular file.
        """
        # A device or a pipe might never end.
        if not stat.S_ISREG(mode := (await asyncio.to_thread(path.stat)).st_mode):
            raise OSError(errno.EINVAL, f"it is not a regular file (mode {mode:o})", str(path))
        file = await asyncio.to_thread(path.open, "rb")
        with file:
            size_bytes = os.fstat(file.fileno()).st_size
            frames = _frames(file, size_bytes)
            if size_bytes <= SMALL_BYTES:
                return await self.put(await join_frames(frames, size_bytes), task_id)
            ref = await self._local.put(frames, size_bytes=size_bytes, pinned=self._counts)
        return await self._publish(ref, task_id)

    async def _publish(self, ref: BlobRef, task_id: int, small: bytes | None = None) -> BlobRef:
        """Take the three steps for a small blob with these bytes, or for a large one that is on this node."""
        with suppress(BlobNotFound):  # during an upgrade, the leader ignores the task and looks for the blob
            await self._writer.enter(ref, (), task_id)
        holders = await self._replicate(ref) if small is None else (await self._small.store([small]))[1]
        await self._writer.enter(ref, holders)
        return ref

    async def _replicate(self, ref: BlobRef) -> tuple[str, ...]:
        voters = list(self._directory.voters())
        try:
            return await self._replicator.replicate(
                ref.digest,
                candidates=voters,
                replicas=len(voters) // 2 + 1,
                timeout_ms=REPLICATE_TIMEOUT_MS,
            )
        finally:
            if not self._counts:
                await self._local.unpin(ref.digest)

    async def fetch(self, digest: str) -> Path:
        """Return a local file with the bytes of a blob.

        Raises:
            BlobNotFound: no node that can be reached has it.
        """
        return await self._fetcher.fetch(digest)


async def _frames(file: BinaryIO, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield this many bytes of a file, even if the file grows meanwhile."""
    while size_bytes > 0 and (frame := await asyncio.to_thread(file.read, min(FRAME_BYTES, size_bytes))):
        yield frame
        size_bytes -= len(frame)
