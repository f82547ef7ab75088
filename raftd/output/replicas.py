"""Both ends of output replication: the sender's progress, and the receiver's replicas."""

from __future__ import annotations

import logging
import os
import time
from collections import Counter
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from raftd.base.expendable import skip_on_error
from raftd.errors import OutputLost
from raftd.output.batches import BatchStore, filter_batch, parse_batch
from raftd.output.reader import OutputReader
from raftd.output.segments import AttemptKey, read_range

log = logging.getLogger(__name__)

_WATERMARK_BYTES = 8


class Watermarks:
    """Tracks replication progress per peer, across restarts.

    Batches are replicated in order, so one *watermark* per peer is enough: the id of the last batch it stored. That
    batch is durable on both nodes. The watermark itself is not synced: if it is lost, batches are only sent again.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._batch_ids: dict[int, int] = {}

    def get(self, store_id: int) -> int:
        """Return a peer's watermark; 0 if it is unknown."""
        if store_id not in self._batch_ids:
            data = b""
            with skip_on_error(path := self._path(store_id)):
                data = read_range(path, 0, _WATERMARK_BYTES)
            batch_id = int.from_bytes(data)
            if batch_id > time.time_ns():  # batch ids are timestamps, so this would hide all later batches
                log.warning("ignoring %s, which is corrupt or from the future", path)
                batch_id = 0
            self._batch_ids[store_id] = batch_id
        return self._batch_ids[store_id]

    def advance(self, store_id: int, batch_id: int) -> None:
        """Record that a peer has stored a batch."""
        self._batch_ids[store_id] = batch_id
        # Overwrite in place, because a crash after truncating would reset the watermark.
        with (
            suppress(OSError),
            open(os.open(self._path(store_id), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file,
        ):
            file.write(batch_id.to_bytes(_WATERMARK_BYTES))

    def retain(self, store_ids: Container[int]) -> None:
        """Evict all other peers from memory. Their files remain, because a stale voter list may omit a peer."""
        self._batch_ids = {peer: batch_id for peer, batch_id in self._batch_ids.items() if peer in store_ids}

    def _path(self, store_id: int) -> Path:
        return self._directory / f"watermark-{store_id:016x}"


class ReplicaStore(BatchStore):
    """Stores output replicated from other nodes."""

    async def store(self, batch: bytes, *, is_handoff: bool = False) -> None:
        """Durably store a batch. Raises the same errors as ``add``.

        Args:
            is_handoff: store only what fits without eviction, and evict it first, since it may be older than every
                other replica.
        """
        if is_handoff:
            batch = filter_batch(batch, self._select_fitting(batch))
        await self.add(batch, evict_first=is_handoff)

    def _select_fitting(self, batch: bytes) -> set[AttemptKey]:
        """Return the attempts in a batch that fit without eviction."""
        pieces, header_bytes = parse_batch(batch)
        sizes: Counter[AttemptKey] = Counter()
        for piece in pieces:
            sizes[piece.key] += piece.size
        free_count = self._max_attempts - len(self._index)
        free_bytes = self._max_bytes - self._total_bytes - header_bytes
        fitting = set()
        for key, size in sizes.items():
            if size <= free_bytes and (free_count or key in self._index):
                fitting.add(key)
                if key not in self._index:
                    free_count -= 1
                free_bytes -= size
        return fitting

    def open(self, task_id: int, attempt: int) -> OutputReader:
        """Return a reader for an attempt's output.

        Raises:
            OutputLost: this node has no replica.
        """
        replica = self.get((task_id, attempt))
        if replica is None:
            raise OutputLost(f"no local output replica for t{task_id}, attempt {attempt}")
        return OutputReader(lambda: replica)
