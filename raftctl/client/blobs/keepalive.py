"""Protects uploaded blobs from garbage collection until the tasks that use them are submitted."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from raftctl.client.models import BlobRef
from raftctl.client.routing.sender import Sender
from raftd import errors
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2

log = logging.getLogger(__name__)

RENEW_INTERVAL_S = 15.0
"""A quarter of the minimum ``blob_retention_ms``."""
MAX_CONCURRENT_RENEWALS = 16
"""More would queue at a slow leader, ahead of the nodes' own requests."""


class BlobKeepalive:
    """Periodically renews the retention period of blobs that nothing references yet.

    Each renewal is a log command, and there may be thousands of unsubmitted files. Each round therefore renews only
    one of them, whose response has the current retention period. All are renewed after a quarter of that period.
    """

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self.unsubmitted: dict[str, BlobRef] = {}
        self._pinned: dict[object, Sequence[BlobRef]] = {}
        self._retained: Counter[BlobRef] = Counter()
        self._retention_s = 0.0
        self._has_failed = False
        self._renewal_task: asyncio.Task[None] | None = None

    def keep_until_submitted(self, ref: BlobRef) -> None:
        """Keep a blob alive until its digest is passed to `mark_submitted`."""
        self.unsubmitted[ref.digest] = ref
        self._start()

    def mark_submitted(self, digests: Iterable[str]) -> None:
        """Stop renewing blobs that an accepted task now references."""
        for digest in digests:
            self.unsubmitted.pop(digest, None)

    def keep_until_closed(self, ref: BlobRef) -> None:
        """Keep a blob alive until `close`."""
        self._pinned[ref.digest] = [ref]
        self._start()

    def retain(self, ref: BlobRef) -> None:
        """Keep a blob alive until `release` has been called as often as this method."""
        self._retained[ref] += 1
        self._start()

    def release(self, ref: BlobRef) -> None:
        """Undo one `retain`."""
        self._retained[ref] -= 1
        if self._retained[ref] <= 0:
            del self._retained[ref]

    @contextmanager
    def keep(self, refs: Sequence[BlobRef]) -> Iterator[None]:
        """Keep blobs alive for the duration of the block. They need not be uploaded yet."""
        self._pinned[key := object()] = refs
        self._start()
        try:
            yield
        finally:
            del self._pinned[key]

    async def close(self) -> None:
        """Stop renewing."""
        if self._renewal_task is not None and self._renewal_task.cancel():
            await asyncio.wait([self._renewal_task])

    async def renew(self, ref: BlobRef) -> None:
        """Renew a blob once. Raises `BlobNotFound` if it was deleted or lost."""
        blob = scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)
        response = await self._sender.router.call(
            lambda s: s.blob_records.Record, pb.RecordBlobRequest(blob=blob), self._sender.timeout_s
        )
        self._retention_s = response.retention_ms / 1000

    def _start(self) -> None:
        if self._renewal_task is None or self._renewal_task.done():
            self._renewal_task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        renewed_at_s = time.time()  # unlike the monotonic clock, this advances while a laptop sleeps
        while self.unsubmitted or self._pinned or self._retained:
            await asyncio.sleep(RENEW_INTERVAL_S)
            sample = set(islice(self.unsubmitted.values(), 1))
            await self._renew_all(sample.union(self._retained, *self._pinned.values()))
            if self._has_failed or not 0 <= time.time() - renewed_at_s < self._retention_s / 4:
                renewed_at_s, self._has_failed = time.time(), False
                due = [ref for ref in self.unsubmitted.values() if ref not in sample]
                # Filter lazily, because the files may be submitted during a long round.
                await self._renew_all(ref for ref in due if ref.digest in self.unsubmitted)

    async def _renew_all(self, refs: Iterable[BlobRef]) -> None:
        remaining = iter(refs)
        await asyncio.gather(*(self._renew_each(remaining) for _ in range(MAX_CONCURRENT_RENEWALS)))

    async def _renew_each(self, refs: Iterator[BlobRef]) -> None:
        for ref in refs:
            try:
                await self.renew(ref)
            except errors.BlobNotFound:  # its submission will fail with the file name
                self.unsubmitted.pop(ref.digest, None)
            except errors.RaftdError as error:  # the next round retries
                self._has_failed = True
                log.debug("cannot renew blob %s: %s", ref.digest[:12], error)
