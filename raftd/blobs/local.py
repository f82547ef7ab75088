"""The blobs on this node, for coroutines. Only this module treats small and large blobs differently.

A small blob is passed around in memory, and its replicas are in packs. A large blob is always a file, and is read and
written frame by frame. Blobs travel in *groups*: many small ones, or one large one. A group needs one call to another
node, and one fsync there.

``LocalBlobs`` runs the methods of ``disk.DiskBlobs`` and ``packs.Packs`` in threads. Passing a call to a thread takes
more CPU time than reading or writing a small blob. So a group of small blobs needs only one such call.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Self, TypeAlias, TypeVar

from raftd.base.frame_size import AdaptiveFrameSize
from raftd.base.stall_detection import record_progress
from raftd.blobs.disk import BlobStat, DiskBlobs, Upload
from raftd.blobs.download import Download
from raftd.blobs.packs import PackEntry, PackStore
from raftd.blobs.ref import (
    FRAME_BYTES,
    SMALL_BLOB_BYTES,
    ContentMismatch,
    check_content,
    check_digest,
    compute_ref,
)
from raftd.errors import BlobNotFound
from raftd.scheduler.state.model import BlobRecord, BlobRef

GROUP_BYTES = 1024 * 1024
GROUP_COUNT = 500
"""A group of small blobs is complete when it has reached one of these limits."""

SCRUB_BYTES = 32 * 1024 * 1024
"""How many bytes of files ``scrub_next`` reads. With a call every 30 seconds, this is 90 GB a day."""

MAX_RECEIVERS = 256
"""For how many receivers a node remembers the pace."""

Chunk: TypeAlias = Mapping[BlobRef, bytes]
"""One message between two nodes: some small blobs, or the next frame of a large blob."""

ReplicaVersion: TypeAlias = tuple[str, PackEntry | int]
"""The digest of a blob on this node, and a value that changes when the blob is stored again."""


class Blob(NamedTuple):
    """A blob that this node can send: ``data`` has the bytes of a small one, and is None for a large one."""

    ref: BlobRef
    data: bytes | None


Item = TypeVar("Item", Blob, BlobRecord)


def is_small(ref: BlobRef) -> bool:
    """Return whether a blob can be in a group with others."""
    return ref.size_bytes <= SMALL_BLOB_BYTES


def split_groups(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split blobs into groups. The small ones come first."""
    group: list[Item] = []
    large: list[Item] = []
    size_bytes = 0
    for item in items:
        if not is_small(item.ref):
            large.append(item)
            continue
        group.append(item)
        size_bytes += item.ref.size_bytes
        if size_bytes >= GROUP_BYTES or len(group) == GROUP_COUNT:
            yield group
            group, size_bytes = [], 0
    if group:
        yield group
    yield from ([item] for item in large)


class BlobReader:
    """An open blob. Iterate over its frames once, and close it (``contextlib.aclosing``).

    Args:
        data: the bytes of a small blob.
        download: reads those of a large one.
    """

    def __init__(self, ref: BlobRef, data: bytes = b"", *, download: Download | None = None) -> None:
        self.ref = ref
        self._data = data
        self._download = download

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if frame := await self.read(FRAME_BYTES):
            return frame
        raise StopAsyncIteration

    async def read(self, size_bytes: int) -> bytes:
        """Return a frame of at most this size; no bytes at the end."""
        if self._download is not None and not self._download.closed:
            return await asyncio.to_thread(self._download.read, size_bytes)
        frame, self._data = self._data[:size_bytes], self._data[size_bytes:]
        return frame

    async def aclose(self) -> None:
        """Close the blob. If a thread is still reading it, wait for the thread."""
        if self._download is not None and not self._download.closed:
            await asyncio.shield(asyncio.to_thread(self._download.close))


class LocalBlobs:
    """The blobs of this node. The errors are those of ``DiskBlobs``.

    A *pinned* copy is a replica that the cluster relies on. Other copies are always files, and may be evicted.
    """

    def __init__(self, disk: DiskBlobs, packs: PackStore) -> None:
        self.disk = disk
        self.packs = packs
        self._scrub_cursor = ""
        """The digest of the file that ``scrub_next`` has read last."""
        self._in_use: Counter[str] = Counter()
        self.frame_size_for: Callable[[str], AdaptiveFrameSize] = lru_cache(MAX_RECEIVERS)(
            lambda _: AdaptiveFrameSize()
        )
        """Returns the pace for a receiver, by its name or address."""

    # --- receiving: a large blob is on the disk afterwards, but a small one only after ``write`` ------------------

    async def ingest(self, data: bytes) -> Blob:
        """Receive a blob that is in memory."""
        if len(data) <= SMALL_BLOB_BYTES:
            return Blob(compute_ref(data), data)
        return Blob(await asyncio.to_thread(self.disk.put, data), None)

    async def receive(
        self, frames: AsyncIterator[bytes], digest: str | None, size_bytes: int | None, *, pinned: bool = True
    ) -> Blob:
        """Receive a blob, and compare it with the digest and the size, as far as they are known.

        If this fails or is cancelled, nothing is left on the disk.
        """
        if digest is not None:
            check_digest(digest)
        prefix = b""
        if size_bytes is None or size_bytes <= SMALL_BLOB_BYTES:
            prefix = await _read_prefix(frames)
            if len(prefix) <= SMALL_BLOB_BYTES:
                return _verify_small(prefix, digest, size_bytes)
        upload = await self._begin(digest, size_bytes)
        try:
            if prefix:
                await asyncio.to_thread(upload.write, prefix)
            async for frame in frames:
                await asyncio.to_thread(upload.write, frame)
            return Blob(await asyncio.to_thread(upload.commit, pinned=pinned), None)
        finally:
            # If the caller was cancelled, a thread may still be writing. The lock of the upload makes abort wait for
            # it.
            await asyncio.shield(asyncio.to_thread(upload.abort))

    async def _begin(self, digest: str | None, size_bytes: int | None) -> Upload:
        """Start an upload in a thread. If the caller is cancelled in the meantime, abort the upload."""
        future = asyncio.ensure_future(
            asyncio.to_thread(self.disk.begin, digest=digest, size_bytes=size_bytes)
        )
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            future.add_done_callback(_abort_upload)
            raise

    async def receive_group(self, chunks: AsyncIterator[Chunk], *, pinned: bool = True) -> list[Blob]:
        """Receive and check what ``send`` yields on another node."""
        blobs: list[Blob] = []
        size_bytes = 0
        async for chunk in chunks:
            record_progress()
            for ref, data in chunk.items():
                if is_small(ref):
                    # Small blobs stay in memory until the group is complete.
                    if len(blobs) >= GROUP_COUNT or size_bytes > 2 * GROUP_BYTES:
                        raise ContentMismatch("received more small blobs than one group can have")
                    size_bytes += len(data)
                    blobs.append(_verify_small(data, ref.digest, ref.size_bytes))
                else:
                    frames = _chain_frames(data, chunks)
                    blobs.append(await self.receive(frames, ref.digest, ref.size_bytes, pinned=pinned))
        return blobs

    async def write(self, blobs: Sequence[Blob], *, pinned: bool = True) -> None:
        """Write those of these blobs to the disk that are only in memory. Pinned ones share one fsync."""
        small = {ref.digest: data for ref, data in blobs if data is not None}
        if not pinned:
            for data in small.values():
                await asyncio.to_thread(self.disk.put, data, pinned=False)
        elif small:
            await asyncio.to_thread(self.packs.put, small)

    async def pin(self, blobs: Sequence[Blob]) -> None:
        """Make this node a holder of these blobs. A file is verified, and the cleanup treats it as a new one."""
        await self.write(blobs)
        for ref, data in blobs:
            if data is None:
                await asyncio.to_thread(self.disk.pin, ref.digest)

    async def pin_intact(self, refs: Sequence[BlobRef]) -> list[BlobRef]:
        """Verify and pin those blobs of a group that are here. Return them, without the damaged ones."""
        requested = set(refs)
        blobs = [blob for blob in await self.load(ref.digest for ref in refs) if blob.ref in requested]
        if not blobs:
            return []
        in_packs = await asyncio.to_thread(lambda: {ref for ref, _ in blobs if self.packs.renew(ref.digest)})
        try:
            with self.protect(refs):
                await self.pin([blob for blob in blobs if blob.ref not in in_packs])
        except BlobNotFound:  # only a large blob raises this, and it is alone in its group
            return []
        return [blob.ref for blob in blobs]

    async def renew(self, refs: Sequence[BlobRef]) -> None:
        """Let the cleanup treat pinned copies as new ones. Raises ``BlobNotFound`` if one is missing."""
        if refs:
            await asyncio.to_thread(self._renew, refs)

    def _renew(self, refs: Sequence[BlobRef]) -> None:
        for ref in refs:
            stat = self.stat(ref.digest)
            if (
                stat is None
                or stat.ref != ref
                or not (self.packs.renew(ref.digest) or self.disk.renew(ref.digest))
            ):
                raise BlobNotFound(f"it does not have blob {ref.digest[:12]}")

    @contextmanager
    def protect(self, refs: Iterable[BlobRef]) -> Iterator[None]:
        """Keep the cleanup away from the files of these blobs within the block."""
        digests = Counter(ref.digest for ref in refs if not is_small(ref))
        self._in_use += digests
        try:
            yield
        finally:
            self._in_use -= digests

    async def unpin(self, blob: Blob) -> None:
        """Allow the eviction of the file of a blob, if it has one."""
        if blob.data is None:
            await asyncio.to_thread(self.disk.unpin, blob.ref.digest)

    # --- reading --------------------------------------------------------------------------------------------------

    async def load(self, digests: Iterable[str]) -> list[Blob]:
        """Return those of these blobs that are here. Small ones are read and verified; large ones are not."""
        digests = list(digests)
        await self.retry_unreadable(digests)
        refs = [stat.ref for digest in digests if (stat := self.stat(digest)) is not None]
        small = [ref for ref in refs if is_small(ref)]
        blobs = await asyncio.to_thread(self._load_small, small) if small else []
        return blobs + [Blob(ref, None) for ref in refs if not is_small(ref)]

    def _load_small(self, refs: Sequence[BlobRef]) -> list[Blob]:
        contents = self.packs.read(ref.digest for ref in refs)
        for ref in refs:
            if ref.digest not in contents:
                with suppress(BlobNotFound):
                    contents[ref.digest] = b"".join(self.disk.read(ref.digest))
        return [Blob(ref, contents[ref.digest]) for ref in refs if ref.digest in contents]

    async def open(self, blob: Blob) -> BlobReader:
        """Open a blob. A file is verified first: raises ``BlobNotFound`` if it is missing or damaged."""
        if blob.data is not None:
            return BlobReader(blob.ref, blob.data)
        return BlobReader(blob.ref, download=await asyncio.to_thread(self.disk.open, blob.ref.digest))

    async def send(self, group: Sequence[Blob], receiver: str) -> AsyncGenerator[Chunk, None]:
        """Yield a group for another node, in pieces that suit the connection. Raises like ``open``."""
        sizer, now_s = self.frame_size_for(receiver), asyncio.get_running_loop().time
        small = {ref: data for ref, data in group if data is not None}
        while small:
            chunk, size_bytes, max_bytes = {}, 0, sizer.frame_bytes(now_s())
            while small and size_bytes < max_bytes:
                ref = next(iter(small))
                chunk[ref] = small.pop(ref)
                size_bytes += ref.size_bytes
            yield chunk
            sizer.record(size_bytes, now_s())
        for blob in group:
            if blob.data is None:
                async with aclosing(await self.open(blob)) as reader:
                    while frame := await reader.read(sizer.frame_bytes(now_s())):
                        yield {blob.ref: frame}
                        sizer.record(len(frame), now_s())

    async def path(self, digest: str) -> Path:
        """Verify a blob and return the path of a file with its bytes. Raises ``BlobNotFound`` if it is missing."""
        return await asyncio.to_thread(self._path, digest)

    def _path(self, digest: str) -> Path:
        if self.disk.stat(digest) is None and (contents := self.packs.read([digest])):
            self.disk.put(contents[digest], pinned=False)
        return self.disk.path(digest)

    def stat(self, digest: str) -> BlobStat | None:
        """Return the size of a blob and whether it is pinned; None if it is missing or unreadable."""
        size_bytes = self.packs.size_bytes(check_digest(digest))
        return self.disk.stat(digest) if size_bytes is None else BlobStat(BlobRef(digest, size_bytes), True)

    def total(self) -> tuple[int, int]:
        """Return the number of all blobs on this node, and their size in bytes."""
        files, small = self.disk.total(), self.packs.total()
        return files[0] + small[0], files[1] + small[1]

    # --- checking and deleting ------------------------------------------------------------------------------------

    def is_unreadable(self, digest: str) -> bool:
        """Return whether a read error may be hiding a replica of this blob."""
        return self.packs.is_unreadable(check_digest(digest)) or self.disk.is_unreadable(digest)

    async def retry_unreadable(self, digests: Iterable[str]) -> None:
        """Verify those of these blobs that were unreadable. The intact ones count again."""
        for digest in filter(self.is_unreadable, digests):
            await self.is_intact(digest)

    async def is_intact(self, digest: str) -> bool:
        """Read all of a blob, without using it. A corrupt or unreadable blob counts as missing afterwards."""
        return await asyncio.to_thread(self._is_intact, digest)

    def _is_intact(self, digest: str) -> bool:
        try:
            if not self.packs.read([digest]):
                self.disk.verify(digest)
        except BlobNotFound:
            return False
        return True

    async def scrub_next(self) -> None:
        """Read the next pack, and the next few pinned files. Damaged blobs count as missing afterwards."""
        await asyncio.to_thread(self.packs.scrub_next)
        files = [stat.ref for stat in self.disk.list() if stat.pinned]
        read_bytes = 0
        for ref in [ref for ref in files if ref.digest > self._scrub_cursor] or files:
            self._scrub_cursor = ref.digest
            await self.is_intact(ref.digest)
            read_bytes += ref.size_bytes
            if read_bytes >= SCRUB_BYTES:
                return

    @property
    def bad_replica_count(self) -> int:
        """How many corrupt, unreadable or missing copies were found since the start."""
        return self.disk.bad_replica_count + self.packs.bad_replica_count

    async def delete(self, replicas: Sequence[ReplicaVersion]) -> None:
        """Delete copies, except those that were stored again since they were listed. Free their space."""
        await asyncio.to_thread(self._delete, [item for item in replicas if item[0] not in self._in_use])

    def _delete(self, replicas: Sequence[ReplicaVersion]) -> None:
        self.disk.delete_unchanged([(key, used_ms) for key, used_ms in replicas if isinstance(used_ms, int)])
        self.packs.delete_unchanged([(key, entry) for key, entry in replicas if isinstance(entry, PackEntry)])
        self.packs.reclaim()


def _verify_small(data: bytes, digest: str | None, size_bytes: int | None) -> Blob:
    ref = compute_ref(data)
    check_content(ref, digest, size_bytes)
    return Blob(ref, data)


async def _read_prefix(frames: AsyncIterator[bytes]) -> bytes:
    """Return all bytes of a small blob. Stop reading as soon as there are too many for that."""
    data = bytearray()
    async for frame in frames:
        record_progress()
        data += frame
        if len(data) > SMALL_BLOB_BYTES:
            break
    return bytes(data)


async def _chain_frames(first: bytes, chunks: AsyncIterator[Chunk]) -> AsyncIterator[bytes]:
    """Yield the frames of a large blob. It is alone in its group, so all further pieces belong to it."""
    yield first
    async for chunk in chunks:
        for frame in chunk.values():
            yield frame


def _abort_upload(future: asyncio.Future[Upload]) -> None:
    if not future.cancelled() and future.exception() is None:
        future.result().abort()
