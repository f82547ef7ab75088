"""Detects that the cluster has been unreachable for too long."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftctl.client.blobs.cache import CachingBlobStore
from raftctl.client.routing.retry import retry
from raftd import errors
from raftd.errors.futures import ClusterLost

T = TypeVar("T")

UNREACHABLE_TIMEOUT_S = 120.0


class OutageDetector:
    """Measures the time since a node last responded. Use it on the event loop.

    Args:
        timeout_s: see ``unreachable_timeout`` in `Client`.
        blobs: its transfers count as responses.
        on_lost: called when the timeout expires.
    """

    def __init__(
        self, timeout_s: float, blobs: CachingBlobStore, on_lost: Callable[[ClusterLost], None]
    ) -> None:
        self.timeout_s = timeout_s
        self._blobs = blobs
        self._on_lost = on_lost
        self._last_contact_s = 0.0

    def on_contact(self) -> None:
        """Restart the timeout."""
        self._last_contact_s = asyncio.get_running_loop().time()

    def on_unavailable(self, cause: errors.Unavailable, since_s: float = 0.0) -> ClusterLost | None:
        """If the timeout has expired, report and return the error. It starts no earlier than `since_s`."""
        since_s = max(since_s, self._last_contact_s, self._blobs.last_progress_s)
        if asyncio.get_running_loop().time() - since_s < self.timeout_s:
            return None
        error = ClusterLost(
            f"cluster unreachable for {self.timeout_s:g} s: {cause.message}. Accepted calls "
            "keep running; to wait through outages, use Client.map with name=",
            cause.hint,
        )
        self._on_lost(error)
        return error

    async def retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation while the cluster is unavailable.

        Raises:
            ClusterLost: the timeout expired.
            DiskFull: too many nodes are out of disk space.
            RaftdError: the operation failed permanently.
        """
        loop = asyncio.get_running_loop()
        since_s = loop.time()

        def should_retry(error: errors.RaftdError) -> bool:
            if not isinstance(error, errors.Unavailable) or isinstance(error, errors.DiskFull):
                return False
            if isinstance(error, errors.BlobUnreadable):  # the cluster is responding, so fail only this task
                return loop.time() - since_s < self.timeout_s
            if (lost := self.on_unavailable(error, since_s)) is not None:
                raise lost from error
            return True

        result = await retry(operation, should_retry)
        self.on_contact()
        return result
