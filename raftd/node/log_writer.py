"""Persists each ``Ready``, then sends the messages that depend on the write.

These are steps 2 and 3 in ``raftd.raft.ready``. A change to the commit index alone is written lazily, with the next
entries or on the next tick.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence

from raftd.node.protocols import ReceivedSnapshot, Storage
from raftd.raft.messages import Message
from raftd.raft.ready import Ready
from raftd.raft.types import HardState
from raftd.storage.writer_thread import LogStore


class LogWriter:
    """Submits writes to storage and tracks which are durable.

    Args:
        storage: persists the log and the hard state.
        view: an in-memory copy of the durable log.
        send: sends messages once their write is durable.
        now_ms: returns monotonic time.
    """

    def __init__(
        self,
        storage: Storage,
        view: LogStore,
        send: Callable[[Sequence[Message]], None],
        now_ms: Callable[[], int],
    ) -> None:
        self._storage = storage
        self._view = view
        self._send = send
        self._now_ms = now_ms
        self._in_flight: deque[tuple[Ready, ReceivedSnapshot | None, int]] = deque()
        self._durable_number = 0
        """The last ``Ready.number`` that storage has persisted."""
        self._unwritten_number = 0
        """The last ``Ready.number`` that bypassed storage because it had nothing to write.

        While an earlier write is in flight, such a ``Ready`` is queued behind it instead.
        """
        self._unwritten_commit: tuple[int, HardState] | None = None

    def durable(self, number: int) -> None:
        """Mark writes up to this ``Ready.number`` as durable. Storage thread only."""
        self._durable_number = max(self._durable_number, number)

    @property
    def in_progress(self) -> bool:
        """Whether any write has yet to be consumed by ``drain_durable``."""
        return bool(self._in_flight)

    @property
    def has_durable(self) -> bool:
        """Whether a write has become durable since the last ``drain_durable``."""
        return bool(self._in_flight) and self._in_flight[0][0].number <= self._durable_number

    def drain_durable(self) -> tuple[int, list[ReceivedSnapshot]]:
        """Publish newly durable entries to the core's view, and send the messages that were waiting for them.

        Returns:
            The last newly durable ``Ready.number`` (0 if none), and the snapshots to apply, in order.
        """
        last_number = 0
        installed: list[ReceivedSnapshot] = []
        durable_number = max(self._durable_number, self._unwritten_number)
        while self._in_flight and self._in_flight[0][0].number <= durable_number:
            ready, received, _ = self._in_flight.popleft()
            if received is not None:
                snapshot = received.announcement.snapshot
                self._view.restore(snapshot.index, snapshot.term)
                installed.append(received)
            self._view.append(ready.entries)
            self._send(ready.messages_after_persist)
            last_number = ready.number
        return last_number, installed

    @property
    def oldest_ms(self) -> int:
        """The age of the oldest in-flight write, or 0 if there is none."""
        return self._now_ms() - self._in_flight[0][2] if self._in_flight else 0

    def committed_age_ms(self, commit: int) -> float:
        """Return the age of the newest in-flight write with a committed entry, or infinity if there is none."""
        for ready, _, start_ms in reversed(self._in_flight):
            if ready.entries and ready.entries[0].index <= commit:
                return self._now_ms() - start_ms
        return math.inf

    def compact(self, snapshot_index: int, snapshot_catchup_entries: int, kept_bytes: int) -> None:
        """Compact the log up to index ``snapshot_index``, keeping a tail of recent entries.

        Entries are dropped from memory immediately, and from disk asynchronously.
        """
        index = self._view.compaction_index(snapshot_index, snapshot_catchup_entries, kept_bytes)
        if index >= self._view.first_index:
            self._view.compact(index)
            self._storage.compact(index)

    def write(self, ready: Ready, received: ReceivedSnapshot | None = None) -> None:
        """Start persisting a ``Ready``, if it has anything to persist.

        Args:
            received: the snapshot that it installs, if any.
        """
        if ready.entries or ready.must_sync or ready.messages_after_persist:
            hard_state = ready.hard_state
            if hard_state is None and self._unwritten_commit is not None:
                hard_state = self._unwritten_commit[1]
            self._unwritten_commit = None
            self._in_flight.append((ready, received, self._now_ms()))
            if not ready.entries and not ready.must_sync and len(self._in_flight) == 1:
                # Fast path: with nothing to sync and no write in flight, the messages can be sent immediately. The
                # commit index is written lazily.
                self._unwritten_commit = None if hard_state is None else (ready.number, hard_state)
                self._unwritten_number = ready.number
            else:
                self._storage.submit(
                    ready.number,
                    hard_state,
                    ready.entries,
                    ready.must_sync,
                    install=None if received is None else received.file,
                    acknowledges=ready.must_sync and bool(ready.messages_after_persist),
                )
        elif ready.hard_state is not None:
            self._unwritten_commit = (ready.number, ready.hard_state)

    def flush_commit(self) -> None:
        """Write the deferred commit index, if any."""
        if self._unwritten_commit is not None:
            number, hard_state = self._unwritten_commit
            self._unwritten_commit = None
            self._storage.submit(number, hard_state, (), False)
