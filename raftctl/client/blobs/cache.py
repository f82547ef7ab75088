"""Transfers of in-memory blobs: results, and shared inputs such as the runtime environment or a large table."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping

from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.blobs.spooled import BlobData, open_data
from raftctl.client.blobs.store import BlobStore
from raftctl.client.models import BlobRef
from raftctl.client.routing.sender import Sender

CACHE_TTL_S = 30.0
"""How long an upload is assumed to persist. The cluster retains unreferenced blobs for at least a minute.

Another client can release an equal argument sooner. The rejected call then uploads it again.
"""

CACHE_PRUNE_SIZE = 1000
"""Expired entries are pruned once the cache reaches this size."""

MAX_CONCURRENT_TRANSFERS = 8  # more could slow each other down until they time out


class CachingBlobStore(BlobStore):
    """Uploads each blob once, and again only if the cluster may have deleted it.

    Attributes:
        last_progress_s: the event loop's time when a frame was last sent or received.
    """

    def __init__(self, sender: Sender, keepalive: BlobKeepalive) -> None:
        super().__init__(sender, self._on_progress, keepalive)
        self.last_progress_s = 0.0
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_TRANSFERS)
        self._stored_at_s: dict[str, float] = {}
        self._in_progress: dict[str, asyncio.Event] = {}

    def are_stored(self, digests: Iterable[str]) -> bool:
        """Return whether all these blobs are known to be in the cluster."""
        cutoff_s = time.monotonic() - CACHE_TTL_S
        return all(self._stored_at_s.get(digest, cutoff_s) > cutoff_s for digest in digests)

    def invalidate(self, digests: Iterable[str]) -> None:
        """Make the next `store` upload these blobs again."""
        for digest in digests:
            self._stored_at_s.pop(digest, None)

    async def store(self, blobs: Mapping[str, BlobData], arguments: Collection[str] = ()) -> None:
        """Upload blobs, keyed by digest, skipping those that are cached. Raises like `Blobs.put`.

        Args:
            arguments: the digests of those that a release may delete.
        """
        if not self.are_stored(blobs):
            with self._uploads.keep([BlobRef(digest, len(data)) for digest, data in blobs.items()]):
                await self._store_each(blobs, arguments)

    async def fetch(self, digest: str, size_bytes: int) -> bytes:
        """Download a result. Raises like `Blobs.get`."""
        async with self._semaphore:
            return await self.read(digest, size_bytes)

    def _on_progress(self) -> None:
        self.last_progress_s = asyncio.get_running_loop().time()

    async def _put_hashed(self, digest: str, data: BlobData, *, is_argument: bool) -> None:
        async with self._semaphore:
            ref = BlobRef(digest, len(data))
            await self._transfers.put(ref, open_data(data), self._timeout_s, is_argument=is_argument)

    async def _store_each(self, blobs: Mapping[str, BlobData], arguments: Collection[str]) -> None:
        uploaded = []
        for digest, data in blobs.items():
            while not self.are_stored([digest]):
                if digest in self._in_progress:
                    # All waiters resume together, so their calls can share one request.
                    await self._in_progress[digest].wait()
                    continue
                done = self._in_progress[digest] = asyncio.Event()
                try:
                    await self._put_hashed(digest, data, is_argument=digest in arguments)
                    self._mark_stored(digest)
                    uploaded.append(digest)
                finally:
                    del self._in_progress[digest]
                    done.set()
        # The keepalive has renewed them. Otherwise two slow uploads could alternately expire forever.
        for digest in uploaded:
            self._mark_stored(digest)

    def _mark_stored(self, digest: str) -> None:
        if len(self._stored_at_s) >= CACHE_PRUNE_SIZE:
            self._stored_at_s = {
                key: at_s for key, at_s in self._stored_at_s.items() if self.are_stored([key])
            }
        self._stored_at_s[digest] = time.monotonic()
