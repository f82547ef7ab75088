"""Bounds concurrent file transfers. On a distant link, a small file's cost is mostly round trips."""

from __future__ import annotations

import asyncio

MAX_CONCURRENT_FILES = 64
"""At this limit, admission pauses until half have finished, so that small files start together and share RPCs."""
MAX_CONCURRENT_BYTES = 8 * 1024 * 1024


class TransferLimiter:
    """Admits a client's file transfers in FIFO order. A file above `MAX_CONCURRENT_BYTES` is transferred alone."""

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._lock = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, size_bytes: int) -> None:
        """Wait until a transfer may start."""
        async with self._lock:
            max_count = MAX_CONCURRENT_FILES // (2 if len(self._sizes) >= MAX_CONCURRENT_FILES else 1)
            while self._sizes and (
                len(self._sizes) > max_count or sum(self._sizes) + size_bytes > MAX_CONCURRENT_BYTES
            ):
                self._released.clear()
                await self._released.wait()
            self._sizes.append(size_bytes)

    def release(self, size_bytes: int) -> None:
        """Undo one `acquire`."""
        self._sizes.remove(size_bytes)
        self._released.set()
