"""Delete blobs that nothing refers to, and find copies that are damaged or missing.

Every member cleans its own disk. The leader also removes unused blobs from the blob directory, the replicated list of
all blobs. Then the nodes delete their copies. A node that is down deletes them after its next start.

A new blob is on the disks before the log lists its holders, and must not be deleted in between:

- An attempt tells the log about a blob before it stores the blob (``raftd.node.results``). So it can take any time.
- For all other blobs, the command is proposed right after they were stored. So a node keeps a new copy for a while. The
  command may then still wait for a quorum, so the node also waits for a write barrier before it deletes anything.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol, TypeVar

from raftd.blobs.local import BlobDirectory, Fetcher, LocalBlobs
from raftd.blobs.packs import SMALL_BYTES, Place
from raftd.blobs.small import SmallBlobs
from raftd.errors import BlobNotFound, RaftdError
from raftd.scheduler.model import BlobRecord

log = logging.getLogger(__name__)

T = TypeVar("T")

INTERVAL_S = 30.0
"""How often each member looks for blobs to delete."""

GRACE_MS = 600_000
"""How long to keep a file that is not needed, after its last use. It may be a new blob that is still being copied to
other nodes."""

VERIFIED_BYTES = 32 * 1024 * 1024
"""How much data to check for damage in each interval. This is 90 GB a day."""

FORGOTTEN_AT_ONCE = 500

CHECKED_AT_ONCE = 1000
"""After checking this many copies, let the event loop do other work."""

SMALL_GRACE_S = 60.0
"""The same for small blobs. Storing them takes less time (``small.STORE_TIMEOUT_S``)."""


class Records(BlobDirectory, Protocol):
    """The blob directory (the replicated list of all blobs and the nodes that have them), with all its records."""

    def slices(self) -> Iterator[Sequence[BlobRecord]]:
        """Yield all records in parts, so that the event loop can do other work in between."""

    def unused(self, records: Sequence[BlobRecord]) -> list[str]:
        """Return the digests of those of these blobs that can be deleted."""

    def is_needed(self, digest: str, node: str) -> bool:
        """Return whether a node must keep its copy of a blob."""

    async def forget(self, digests: Sequence[str]) -> None:
        """Delete the records of unused blobs. Raises ``RaftdError``."""


class Cleanup:
    """The cleanup of one member.

    Args:
        local_name: the name of this node.
        local: the blobs of this node.
        directory: the replicated list of all blobs and of the nodes that have them.
        small: replaces damaged and missing small blobs.
        fetcher: replaces other damaged and missing copies.
        write_barrier: waits until all commands that were proposed before are applied on this node, or will never be.
        leads: returns whether this node is the leader.
        interval_s: the time between two cleanups.
        grace_ms: how long to keep a file that is not needed.
        small_grace_s: the same for small blobs.
    """

    def __init__(
        self,
        local_name: str,
        local: LocalBlobs,
        directory: Records,
        small: SmallBlobs,
        fetcher: Fetcher,
        write_barrier: Callable[[], Awaitable[None]],
        leads: Callable[[], bool],
        *,
        interval_s: float = INTERVAL_S,
        grace_ms: int = GRACE_MS,
        small_grace_s: float = SMALL_GRACE_S,
    ) -> None:
        self._local_name = local_name
        self._local = local
        self._directory = directory
        self._small = small
        self._fetcher = fetcher
        self._write_barrier = write_barrier
        self._leads = leads
        self._interval_s = interval_s
        self._grace_ms = grace_ms
        self._small_grace_s = small_grace_s
        self._unneeded: dict[str, Place] = {}
        """The small blobs that were not needed at the last check, and where they were."""
        self._unneeded_at_s = 0.0
        self._verified = ""
        """Digest of the copy that was verified last. Copies are verified in the order of their digests."""

    async def run(self) -> None:
        """Clean up until cancelled."""
        while True:
            await asyncio.sleep(self._interval_s)
            # This fails while there is no leader. The next cleanup tries again.
            with suppress(RaftdError):
                await self.clean()

    async def clean(self) -> None:
        """Remove the blobs that nothing uses, and check some copies on this node for damage.

        Raises:
            RaftdError: no leader answered in time, or the disk failed.
        """
        if self._leads():
            await self._forget_unused()
        await self._delete_unneeded()
        await self._restore_missing()
        await self._verify()

    async def _forget_unused(self) -> None:
        """Remove the blobs to which nothing refers from the blob directory."""
        unused: list[str] = []
        for records in self._directory.slices():
            unused += self._directory.unused(records)
            await asyncio.sleep(0)
        for first in range(0, len(unused), FORGOTTEN_AT_ONCE):
            await self._directory.forget(unused[first : first + FORGOTTEN_AT_ONCE])
        if unused:
            log.info("deleting %d blobs that no task or name refers to", len(unused))

    async def _delete_unneeded(self) -> None:
        """Delete the copies that this node need not keep, except those that are stored again in the meantime."""
        files = await self._unneeded_of(self._local.disk.idle(self._grace_ms))
        small = await self._old_small()
        if files or small:
            await self._write_barrier()
            files, small = await self._unneeded_of(files.items()), await self._unneeded_of(small.items())
            await asyncio.to_thread(self._local.disk.forget, files.items())
            await asyncio.to_thread(self._local.packs.forget, small.items())
        await asyncio.to_thread(self._local.packs.reclaim)

    async def _old_small(self) -> dict[str, Place]:
        """Return the small blobs that are not needed, and that were in the same place at the last check."""
        loop = asyncio.get_running_loop()
        if self._unneeded and loop.time() - self._unneeded_at_s < self._small_grace_s:
            return {}
        before, self._unneeded = self._unneeded, await self._unneeded_of(self._local.packs.places())
        self._unneeded_at_s = loop.time()
        return {digest: place for digest, place in self._unneeded.items() if before.get(digest) == place}

    async def _unneeded_of(self, copies: Iterable[tuple[str, T]]) -> dict[str, T]:
        """Return those of these copies that this node need not keep, by digest."""
        unneeded = {}
        for number, (digest, copy) in enumerate(copies):
            if not self._directory.is_needed(digest, self._local_name):
                unneeded[digest] = copy
            if number % CHECKED_AT_ONCE == 0:
                await asyncio.sleep(0)
        return unneeded

    async def _restore_missing(self) -> None:
        """Fetch blobs that this node should have and does not have."""
        for records in self._directory.slices():
            missing = [
                record.ref
                for record in records
                if self._local_name in record.holders and self._local.stat(record.ref.digest) is None
            ]
            if missing:
                log.warning("%d blobs are missing on this node; copying them again", len(missing))
                await self._small.restore([ref.digest for ref in missing if ref.size_bytes <= SMALL_BYTES])
            for ref in missing:
                if ref.size_bytes > SMALL_BYTES:
                    await self._fetcher.ensure(ref.digest)
            await asyncio.sleep(0)

    async def _verify(self) -> None:
        """Verify the next pack, and the next few files in the order of their digests. Replace damaged files.

        Damaged small blobs count as missing then, so the next cleanup replaces them.
        """
        await asyncio.to_thread(self._local.packs.verify_next)
        held = [one for one in self._local.list() if one.pinned]
        following = [one for one in held if one.ref.digest > self._verified] or held
        read_bytes = 0
        for one in following:
            self._verified = one.ref.digest
            await verify(self._local, self._fetcher, one.ref.digest)
            read_bytes += one.ref.size_bytes
            if read_bytes >= VERIFIED_BYTES:
                return


async def verify(local: LocalBlobs, fetcher: Fetcher, digest: str) -> bool:
    """Read and check this node's copy of a blob. If it is damaged or missing, fetch a new one from another node.

    Returns:
        Whether the copy was intact.

    Raises:
        RaftdError: no other node could send the blob.
    """
    try:
        await local.verify(digest)
    except BlobNotFound:
        await fetcher.ensure(digest)
        log.warning("the copy of blob %s on this node was damaged or missing, and was replaced", digest[:12])
        return False
    return True
