"""Blobs for coroutines: those on this node's disk, and fetching others from the nodes that have them.

``LocalBlobs`` runs the methods of ``disk.DiskBlobs`` and ``packs.Packs`` in threads. Passing a call to a thread takes
more CPU time than reading or writing a small blob. So a blob of one frame needs only one such call, and one call can
read or write many small blobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, Self, TypeVar

from raftd.blobs.disk import BlobStat, DiskBlobs, Download, Upload
from raftd.blobs.packs import SMALL_BYTES, Packs
from raftd.blobs.ref import BlobRef, ContentMismatch, check_content, check_digest, ref_of
from raftd.errors import BlobNotFound, DiskFull, PeerUnreachable, RaftdError
from raftd.scheduler.model import BlobRecord

T = TypeVar("T")


class Frames:
    """The frames (pieces) of a blob. Iterate over them once, and close them (``contextlib.aclosing``).

    Args:
        first: the first frame.
        download: the open blob, to read the other frames; None if there are none.
    """

    def __init__(self, first: bytes, download: Download | None = None) -> None:
        self._first = first
        self._download = download

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        frame, self._first = self._first, b""
        if not frame and self._download is not None and not self._download.ended:
            frame = await asyncio.to_thread(self._download.read)
        if not frame:
            await self.aclose()
            raise StopAsyncIteration
        return frame

    async def aclose(self) -> None:
        """Close the blob. If a thread is still reading it, wait for the thread."""
        if self._download is not None and not self._download.ended:
            await asyncio.shield(asyncio.to_thread(self._download.close))


class LocalBlobs:
    """The blobs of this node. The errors are those of ``DiskBlobs``.

    A replica of up to ``SMALL_BYTES`` is in a pack. Larger blobs, and copies that may be evicted, are files.

    Args:
        disk: the blobs that are files.
        packs: the small blobs.
    """

    def __init__(self, disk: DiskBlobs, packs: Packs) -> None:
        self.disk = disk
        self.packs = packs

    async def put(
        self,
        frames: AsyncIterable[bytes],
        *,
        digest: str | None = None,
        size_bytes: int | None = None,
        pinned: bool = True,
    ) -> BlobRef:
        """Verify a blob and store it durably. If the caller is cancelled, remove what was written.

        Args:
            frames: the bytes, in pieces of any size.
            digest: the expected digest, if known.
            size_bytes: the expected size, if known.
            pinned: whether this is a replica that the cluster relies on. Other copies may be evicted.
        """
        if size_bytes is not None and size_bytes <= SMALL_BYTES:
            data = await join_frames(frames, size_bytes)
            ref = ref_of(data)
            check_content(ref, digest, size_bytes)
            await asyncio.to_thread(self._put_bytes, ref, data, pinned)
            return ref
        upload = await self._begin(digest, size_bytes)
        try:
            async for frame in frames:
                await asyncio.to_thread(upload.write, frame)
            return await asyncio.to_thread(upload.commit, pinned=pinned)
        finally:
            # If the caller was cancelled, a thread may still be writing. The lock of the upload makes abort wait for
            # it.
            await asyncio.shield(asyncio.to_thread(upload.abort))

    async def _begin(self, digest: str | None, size_bytes: int | None) -> Upload:
        """Start an upload in a thread. If the caller is cancelled in the meantime, abort the upload."""
        beginning = asyncio.ensure_future(
            asyncio.to_thread(self.disk.begin, digest=digest, size_bytes=size_bytes)
        )
        try:
            return await asyncio.shield(beginning)
        except asyncio.CancelledError:
            beginning.add_done_callback(_throw_away)
            raise

    async def put_bytes(self, data: bytes, *, pinned: bool = True) -> BlobRef:
        """Store bytes that are in memory."""
        ref = ref_of(data)
        await asyncio.to_thread(self._put_bytes, ref, data, pinned)
        return ref

    def _put_bytes(self, ref: BlobRef, data: bytes, pinned: bool) -> None:
        if pinned and len(data) <= SMALL_BYTES:
            self.packs.put({ref.digest: data})
        else:
            self.disk.put(data, pinned=pinned)

    async def put_small(self, blobs: Mapping[str, bytes]) -> None:
        """Store small blobs, given by digest, with one fsync. The caller has checked the digests."""
        await asyncio.to_thread(self.packs.put, blobs)

    async def read_small(self, digests: Iterable[str]) -> dict[str, bytes]:
        """Return those of these small blobs that are here and intact, by digest."""
        here = [digest for digest in digests if self.stat(digest) is not None]
        return await asyncio.to_thread(self._read_small, here) if here else {}

    def _read_small(self, digests: Sequence[str]) -> dict[str, bytes]:
        found = self.packs.read(digests)
        for digest in digests:
            # Earlier versions stored each small blob in a file of its own, and so are cached copies.
            stat = self.disk.stat(digest) if digest not in found else None
            if stat is not None and stat.ref.size_bytes <= SMALL_BYTES:
                with suppress(BlobNotFound):
                    found[digest] = b"".join(self.disk.read(digest))
        return found

    async def open(self, digest: str) -> Frames:
        """Verify all of a blob and open it. Raises ``BlobNotFound`` if it is missing or damaged."""
        return await asyncio.to_thread(self._open, digest)

    def _open(self, digest: str) -> Frames:
        if (data := self.packs.read([check_digest(digest)]).get(digest)) is not None:
            return Frames(data)
        download = self.disk.open(digest)
        try:
            return Frames(download.read(), download)
        except BaseException:
            download.close()
            raise

    async def verify(self, digest: str) -> None:
        """Verify all of a blob, without using it. Raises ``BlobNotFound`` if it is missing or damaged."""
        await asyncio.to_thread(self._verify, digest)

    def _verify(self, digest: str) -> None:
        if not self.packs.read([check_digest(digest)]):
            self.disk.verify(digest)

    async def path(self, digest: str) -> Path:
        """Verify a blob and return the path of a file with its bytes. Raises ``BlobNotFound`` if it is missing."""
        return await asyncio.to_thread(self._path, digest)

    def _path(self, digest: str) -> Path:
        if self.disk.stat(digest) is None and (found := self.packs.read([digest])):
            self.disk.put(found[digest], pinned=False)
        return self.disk.path(digest)

    async def pin(self, digest: str) -> BlobRef:
        """Verify a blob, and pin it so that it is never evicted."""
        return await asyncio.to_thread(self._pin, digest)

    def _pin(self, digest: str) -> BlobRef:
        if found := self.packs.read([check_digest(digest)]):
            return BlobRef(digest, len(found[digest]))
        return self.disk.pin(digest)

    async def unpin(self, digest: str) -> None:
        """Turn a pinned replica into a cached copy, which may be evicted."""
        await asyncio.to_thread(self.disk.unpin, digest)

    def stat(self, digest: str) -> BlobStat | None:
        """Return the size of a blob and whether it is pinned; None if it is not on this node."""
        size_bytes = self.packs.size_bytes(check_digest(digest))
        return self.disk.stat(digest) if size_bytes is None else BlobStat(BlobRef(digest, size_bytes), True)

    def list(self) -> list[BlobStat]:
        """Return every blob on this node that has a file of its own."""
        return self.disk.list()

    def total(self) -> tuple[int, int]:
        """Return the number of all blobs on this node, and their size in bytes."""
        files, small = self.disk.total(), self.packs.total()
        return files[0] + small[0], files[1] + small[1]


async def join_frames(frames: AsyncIterable[bytes], size_bytes: int) -> bytes:
    """Return the bytes of all frames. Stop early if there are more than expected: the caller then refuses them."""
    data = bytearray()
    async for frame in frames:
        data += frame
        if len(data) > size_bytes:
            break
    return bytes(data)


def _throw_away(beginning: asyncio.Future[Upload]) -> None:
    if not beginning.cancelled() and beginning.exception() is None:
        beginning.result().abort()


# --- blobs of other nodes --------------------------------------------------------------------------------------------


# ``PeerBlobs`` and ``BlobDirectory`` declare what this package needs from the rest of the node. ``raftd.transport`` and
# ``raftd.node`` implement them, and ``raftd.wiring`` passes the objects.

STALL_MS = 5_000
"""If a node sends no frame for this long, the next node is tried."""
VERIFIED_BYTES_PER_MS = 16 * 1024
"""A node verifies its copy of a blob before it sends the first frame. Wait long enough for a node that verifies this
many bytes per millisecond."""


class PeerBlobs(Protocol):
    """The blob stores of other nodes, by node name."""

    async def push(self, node: str, digest: str) -> None:
        """Copy this node's blob to another node. Wait until that node has verified, pinned and synced it.

        Raises ``RaftdError``.
        """

    def pull(self, node: str, digest: str) -> AsyncGenerator[bytes, None]:
        """Yield the frames (pieces) of another node's copy.

        Raises ``BlobNotFound`` if that node has no copy, or another ``RaftdError``.
        """

    async def push_small(self, node: str, blobs: Mapping[str, bytes]) -> None:
        """Store small blobs, given by digest, on another node. Wait until they are on its disk.

        Raises ``RaftdError``.
        """

    async def pull_small(self, node: str, digests: Sequence[str]) -> dict[str, bytes]:
        """Return those of these small blobs that another node has, by digest. Raises ``RaftdError``."""


class BlobDirectory(Protocol):
    """The replicated list of all blobs and of the nodes that have them, as this node knows it."""

    def record(self, digest: str) -> BlobRecord | None:
        """Return what this node knows about a blob; None if it does not know the blob. The leader may know more."""

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Return the latest record of a blob, as the leader knows it; None if the blob does not exist.

        Raises a retryable ``RaftdError`` if the leader does not answer.
        """

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""

    def is_up(self, node: str) -> bool:
        """Return whether a node can probably be reached. Such nodes are tried first."""


@dataclass(slots=True)
class _Flight:
    task: asyncio.Task[BlobRef]
    waiter_count: int = 0


class Fetcher:
    """Fetches blobs to this node. Concurrent requests for one blob share one transfer.

    Args:
        local_name: the name of this node.
        local: the blobs of this node.
        peers: the blobs of other nodes.
        directory: the replicated list of all blobs and of the nodes that have them.
        stall_ms: how long to wait for each frame from another node before the next node is tried.
    """

    def __init__(
        self,
        local_name: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        *,
        stall_ms: int = STALL_MS,
    ) -> None:
        self._local_name = local_name
        self._local = local
        self._peers = peers
        self._directory = directory
        self._stall_s = stall_ms / 1000
        self._flights: dict[str, _Flight] = {}

    async def fetch(self, digest: str) -> Path:
        """Return the path of a local copy that was just verified.

        Raises ``BlobNotFound`` if no node has the blob, ``PeerUnreachable`` if a node that may have it does not
        respond, ``BadDigest``, ``DiskFull``, ``StorageError``.
        """
        return await self._ensure_intact(digest, self._local.path)

    async def open(self, digest: str) -> Frames:
        """Fetch the blob if necessary, verify all of it, and open it. Raises like ``fetch``."""
        return await self._ensure_intact(digest, self._local.open)

    async def _ensure_intact(self, digest: str, verify: Callable[[str], Awaitable[T]]) -> T:
        await self.ensure(digest)
        try:
            return await verify(digest)
        except BlobNotFound:
            # The local copy was damaged and is in quarantine now, so fetch the blob from another node.
            await self.ensure(digest)
            return await verify(digest)

    async def ensure(self, digest: str) -> BlobRef:
        """Fetch the blob if it is not on this node, and return its reference.

        An existing copy is not verified. Raises like ``fetch``.
        """
        check_digest(digest)
        stat = self._local.stat(digest)
        if stat is not None:
            return stat.ref
        flight = self._flights.get(digest)
        if flight is None:
            flight = self._flights[digest] = _Flight(asyncio.create_task(self._pull(digest)))
            flight.task.add_done_callback(lambda _: self._forget(digest, flight))
        flight.waiter_count += 1
        try:
            return await asyncio.shield(flight.task)
        finally:
            flight.waiter_count -= 1
            if not flight.waiter_count and not flight.task.done():
                # All requests for this blob were cancelled, so cancel the transfer. A later request starts a new one.
                self._forget(digest, flight)
                flight.task.cancel()

    def _forget(self, digest: str, flight: _Flight) -> None:
        if self._flights.get(digest) is flight:
            del self._flights[digest]

    async def _pull(self, digest: str) -> BlobRef:
        """Copy a blob from a node that has it.

        This node may not know the latest record of the blob: an attempt can start before this node has applied the
        entry that records its input. So ask the leader before raising ``BlobNotFound``.
        """
        known = self._directory.record(digest)
        if known is not None:
            try:
                return await self._pull_from_holders(known)
            except BlobNotFound:
                latest = await self._directory.latest_record(digest)
                if latest == known:
                    raise
        else:
            latest = await self._directory.latest_record(digest)
        if latest is None:
            raise BlobNotFound(f"there is no blob {digest[:12]} in this cluster")
        return await self._pull_from_holders(latest)

    async def _pull_from_holders(self, record: BlobRecord) -> BlobRef:
        digest = record.ref.digest
        # If the record lists this node, the cluster relies on this node's replica, which was lost or damaged. So pin
        # the new copy: it must not be evicted like a cached one.
        pinned = self._local_name in record.holders
        holders = [name for name in record.holders if name != self._local_name]
        failures: dict[str, RaftdError] = {}
        for name in sorted(holders, key=lambda name: not self._directory.is_up(name)):
            try:
                return await self._pull_from(name, digest, record.ref.size_bytes, pinned)
            except (BlobNotFound, PeerUnreachable, ContentMismatch) as error:
                failures[name] = error
            except DiskFull:
                raise  # this node's disk is full: another source would not help
            except RaftdError as error:
                if not error.retryable:
                    raise
                failures[name] = error
        why = "; ".join(f"{name}: {error}" for name, error in failures.items()) or "no other node has a copy"
        kind = PeerUnreachable if any(error.retryable for error in failures.values()) else BlobNotFound
        raise kind(f"blob {digest[:12]} cannot be copied to this node ({why})")

    async def _pull_from(self, name: str, digest: str, size_bytes: int, pinned: bool) -> BlobRef:
        frames = self._unstalled(name, digest, size_bytes)
        async with aclosing(frames):
            return await self._local.put(frames, digest=digest, size_bytes=size_bytes, pinned=pinned)

    async def _unstalled(self, name: str, digest: str, size_bytes: int) -> AsyncGenerator[bytes, None]:
        """Yield the frames that another node sends. Raise ``PeerUnreachable`` if it stops sending."""
        limit_s = self._stall_s + size_bytes / VERIFIED_BYTES_PER_MS / 1000
        async with aclosing(self._peers.pull(name, digest)) as frames:
            while True:
                try:
                    async with asyncio.timeout(limit_s):
                        frame = await anext(frames)
                except StopAsyncIteration:
                    return
                except TimeoutError:
                    raise PeerUnreachable(f"{name} sent nothing for {limit_s:g} s") from None
                except OSError as error:
                    raise PeerUnreachable(f"{name}: {error}") from error
                yield frame
                limit_s = self._stall_s
