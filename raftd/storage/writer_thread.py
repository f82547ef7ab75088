"""The event loop's interface to the log: a group-commit writer thread, and an in-memory copy for reads.

The event loop submits the writes of each Raft ``Ready``. Submissions that queue up during an fsync are coalesced into a
*group* with one write and one fsync (thesis §10.2.1); a snapshot installation is always a group of its own. Completion
is reported cumulatively, by the number of the group's last submission. Nothing is reported after a failure.

A full disk is not a failure: submissions stay queued and are retried until there is space. Meanwhile they are written
individually, because a small one may still fit, and compactions jump the queue to free space.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Protocol

from raftd.base.histogram import LATENCY_BUCKETS_S, Histogram
from raftd.raft.types import Entry, HardState, Snapshot, entry_bytes
from raftd.storage.errors import StorageFull
from raftd.storage.snapshot_files import SnapshotWriter

MAX_GROUP_BYTES = 8 * 1024 * 1024
"""A group is closed at this size, to bound write latency."""
IDLE_FLUSH_S = 0.5
"""A deferred commit index is flushed after this much idle time, so that it survives a restart."""
FULL_RETRY_S = 1.0
"""The retry interval while the disk is full."""


class DurableLog(Protocol):
    """The log behind the storage thread: ``wal.Wal``, which documents the details, or an in-memory fake."""

    @property
    def needs_flush(self) -> bool:
        """Whether a deferred commit index is waiting for ``flush``."""

    @property
    def bytes_written(self) -> int:
        """The total size of the records written so far."""

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        """Durably append a hard state and entries. ``sync=False`` allows deferring a commit index update."""

    def install(self, snapshot: Snapshot, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Durably replace the whole log with a snapshot."""

    def acknowledge(self) -> None:
        """Record the log's end before acknowledging it to peers, so that lost writes are detected at startup."""

    def compact(self, index: int) -> None:
        """Delete entries up to ``index``, on a best-effort basis."""

    def preallocate(self) -> None:
        """Preallocate the whole next segment, or raise ``StorageFull``."""

    def flush(self) -> None:
        """Write the deferred commit index, if any."""

    def preallocate_step(self) -> bool:
        """Perform one step of preallocating the next segment. Return whether there was any work to do."""

    def close(self) -> None:
        """Flush and close the log."""


@dataclass(slots=True)
class _Submission:
    ready_number: int
    hard_state: HardState | None
    entries: Sequence[Entry]
    must_sync: bool
    install: SnapshotWriter | None = None
    acknowledges: bool = False


@dataclass(slots=True)
class _Compaction:
    index: int


_Item = _Submission | _Compaction | None
"""A queue item; None is the shutdown sentinel."""


class StorageThread:
    """Writes a log in a background thread, which also runs the callbacks.

    Args:
        log: the log, which the thread owns exclusively from now on.
        on_done: called with a submission's number once it and all earlier ones are durable.
        on_failure: called at most once, with a fatal error. Nothing is written or reported afterwards, and the process
            must exit without acknowledging anything.
        on_full: called with True when the next segment does not fit on the disk, and with False once it does.
        clock: returns monotonic seconds.

    Attributes:
        fsyncs_s: a histogram of write latencies, including the fsync.
        fsync_last_s, fsync_max_s: the latest and the highest of these latencies.
    """

    def __init__(
        self,
        log: DurableLog,
        on_done: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        *,
        on_full: Callable[[bool], None] = lambda _: None,
        clock: Callable[[], float] = time.perf_counter,
        full_retry_s: float = FULL_RETRY_S,
    ) -> None:
        self._log = log
        self._on_done = on_done
        self._on_failure = on_failure
        self._on_full = on_full
        self._clock = clock
        self._full_retry_s = full_retry_s
        self._disk_full = False
        self._next_probe_s = 0.0
        self._queue: SimpleQueue[_Item] = SimpleQueue()
        self._requeued: list[_Item] = []
        """A stack of dequeued items that were postponed because the disk was full or they need their own group."""
        self._compact_index = 0
        """The highest compaction index requested so far."""
        self._close_event = threading.Event()
        self._thread = threading.Thread(target=self._run, name="storage", daemon=True)
        self._submitted = 0
        self._completed = 0
        self.fsync_last_s = self.fsync_max_s = 0.0
        self.fsyncs_s = Histogram(LATENCY_BUCKETS_S)

    def start(self) -> None:
        """Start the thread. Call it once."""
        self._thread.start()

    def submit(
        self,
        ready_number: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        must_sync: bool,
        install: SnapshotWriter | None = None,
        acknowledges: bool = False,
    ) -> None:
        """Enqueue the writes of one ``Ready`` without blocking. Only one thread may call this.

        Args:
            ready_number: the ``Ready``'s number; must increase.
            hard_state: the new hard state; None if unchanged.
            entries: appended after truncating the log from the first one's index.
            must_sync: whether the hard state must be durable before ``on_done``. Entries always are.
            install: a received snapshot to install before the entries.
            acknowledges: whether the node sends an acknowledgement as soon as this is durable.
        """
        if self._close_event.is_set():
            raise RuntimeError("the storage thread is closed")
        self._submitted += 1
        self._queue.put(
            _Submission(ready_number, hard_state, entries, must_sync or bool(entries), install, acknowledges)
        )

    def compact(self, index: int) -> None:
        """Enqueue a compaction up to ``index``, which a durable snapshot must cover."""
        if not self._close_event.is_set():
            self._compact_index = max(self._compact_index, index)
            self._queue.put(_Compaction(index))

    def close(self, timeout_s: float | None = None) -> bool:
        """Drain the queue, close the log and join the thread.

        If the disk is full, the queued writes are dropped; none of them has been acknowledged.

        Args:
            timeout_s: how long to wait for a stalled disk; None waits indefinitely.

        Returns:
            Whether the thread has exited.
        """
        if not self._close_event.is_set():
            self._queue.put(None)
            self._close_event.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    @property
    def queue_depth(self) -> int:
        """The number of submissions that are queued or in flight."""
        return self._submitted - self._completed

    @property
    def bytes_written(self) -> int:
        """The total size of all records written since startup."""
        return self._log.bytes_written

    def _run(self) -> None:
        try:
            while (group := self._next_group()) is not None:
                if not self._write_or_requeue(group) and self._close_event.wait(self._full_retry_s):
                    break  # safe to drop: queued submissions were never acknowledged
            # The final flush can fail on a full disk, but the leader resends the commit index after a restart.
            with suppress(StorageFull):
                self._log.close()
        except BaseException as error:
            # Every error is fatal, because the last writes may or may not be durable.
            self._on_failure(error)

    def _next_group(self) -> list[_Submission] | _Compaction | None:
        """Wait for the next item and coalesce queued submissions with it. Return None on shutdown.

        Idle time is used to preallocate the next segment. Nothing is coalesced while the disk is full.
        """
        first = self._requeued.pop() if self._requeued else self._wait()
        if first is None or isinstance(first, _Compaction):
            return first
        group = [first]
        size = 0
        while first.install is None and not self._disk_full:
            size += sum(map(entry_bytes, group[-1].entries))
            if size >= MAX_GROUP_BYTES:
                return group
            try:
                item = self._queue.get_nowait()
            except Empty:
                return group
            if item is None or isinstance(item, _Compaction) or item.install is not None:
                self._requeued.append(item)
                return group
            group.append(item)
        return group

    @property
    def has_queued(self) -> bool:
        """Whether any writes are queued."""
        return bool(self._requeued) or not self._queue.empty()

    def _wait(self) -> _Item:
        while self._disk_full:
            wait_s = self._next_probe_s - self._clock()
            if wait_s <= 0:
                self._probe_space()
                continue
            with suppress(Empty):
                return self._queue.get(timeout=wait_s)
        try:
            while self._log.preallocate_step():
                with suppress(Empty):
                    return self._queue.get_nowait()
        except StorageFull:
            self._set_full(True)
            return self._wait()
        if self._log.needs_flush:
            try:
                return self._queue.get(timeout=IDLE_FLUSH_S)
            except Empty:
                if not self._flush():
                    return self._wait()
        return self._queue.get()

    def _probe_space(self) -> None:
        self._next_probe_s = self._clock() + self._full_retry_s
        try:
            self._log.preallocate()
        except StorageFull:
            return
        self._set_full(False)

    def _set_full(self, full: bool) -> None:
        if full != self._disk_full:
            self._disk_full = full
            self._next_probe_s = self._clock() + self._full_retry_s
            self._on_full(full)

    def _flush(self) -> bool:
        """Flush the log. Return False if the disk is full."""
        try:
            self._log.flush()
        except StorageFull:
            self._set_full(True)
            return False
        return True

    def _write_or_requeue(self, group: list[_Submission] | _Compaction) -> bool:
        """Write the group, or requeue it if the disk is full. Return False if the caller must back off."""
        if self._disk_full:
            # Compact out of order: the compaction may be queued behind the submissions that need the space.
            self._log.compact(self._compact_index)
        try:
            self._write(group)
        except StorageFull:
            assert isinstance(group, list), "compaction needs no space"
            was_full = self._disk_full
            self._set_full(True)
            self._requeued.extend(reversed(group))
            return not was_full
        return True

    def _write(self, group: list[_Submission] | _Compaction) -> None:
        if isinstance(group, _Compaction):
            self._log.compact(group.index)
            return
        hard_state: HardState | None = None
        entries: Sequence[Entry] = group[0].entries
        if len(group) > 1:
            entries = [entry for submission in group for entry in submission.entries]
        for submission in group:
            hard_state = submission.hard_state if submission.hard_state is not None else hard_state
        sync = any(submission.must_sync for submission in group)
        start_s = self._clock()
        if group[0].install is not None:
            self._log.install(group[0].install.publish(), hard_state, entries)
        else:
            self._log.append(hard_state, entries, sync=sync)
        if sync:
            self._record_fsync(self._clock() - start_s)
        if any(submission.acknowledges for submission in group):
            self._log.acknowledge()
        self._completed += len(group)
        self._on_done(group[-1].ready_number)

    def _record_fsync(self, elapsed_s: float) -> None:
        self.fsync_last_s = elapsed_s
        self.fsync_max_s = max(self.fsync_max_s, elapsed_s)
        self.fsyncs_s.add(elapsed_s)


# --- in-memory log ---------------------------------------------------------------------------------------------------


class LogStore:
    """An in-memory copy of the durable log, confined to the event loop thread.

    The node appends entries here after the storage thread has reported them durable.

    Args:
        entries: the initial entries, contiguous and starting at ``base_index + 1``.
        base_index: the last compacted index, or 0.
        base_term: the term at ``base_index``.
    """

    def __init__(self, entries: Sequence[Entry] = (), *, base_index: int = 0, base_term: int = 0) -> None:
        self.first_index = base_index + 1
        """The lowest index in the log; ``last_index + 1`` if it is empty."""
        self.last_index = base_index
        """The highest index in the log; ``first_index - 1`` if the log is empty."""
        self._base_term = base_term
        self._entries: list[Entry] = []
        self.append(entries)

    def term(self, index: int) -> int:
        """Return the term at ``index``. Raises ``IndexError`` outside ``first_index - 1`` to ``last_index``."""
        if index == self.first_index - 1:
            return self._base_term
        return self._entries[self._position(index)].term

    def entry(self, index: int) -> Entry:
        """Return the entry at ``index``. Raises ``IndexError`` if it is out of range."""
        return self._entries[self._position(index)]

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries in [low, high), limited to a total ``entry_bytes`` of ``max_bytes``.

        Returns at least one entry if low < high. Raises ``IndexError`` if the range is not in the log.
        """
        if low >= high:
            return []
        start, stop = self._position(low), self._position(high - 1) + 1
        total = 0
        for position in range(start, stop):
            total += entry_bytes(self._entries[position])
            if total > max_bytes and position > start:
                return self._entries[start:position]
        return self._entries[start:stop]

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, after truncating the log from the first one's index.

        Raises ``IndexError`` if they would leave a gap, are not contiguous or are already compacted.
        """
        if not entries:
            return
        first = entries[0].index
        if not self.first_index <= first <= self.last_index + 1:
            raise IndexError(
                f"entry {first} does not continue a log with entries {self.first_index}..{self.last_index}"
            )
        if entries[-1].index - first + 1 != len(entries):
            raise IndexError(f"entries {first}..{entries[-1].index} are not contiguous")
        del self._entries[first - self.first_index :]
        self._entries.extend(entries)
        self.last_index = entries[-1].index

    def compaction_index(self, index: int, snapshot_catchup_entries: int, kept_bytes: int) -> int:
        """Return the index to compact to, given a snapshot at ``index``.

        Up to ``snapshot_catchup_entries`` entries, totalling at most ``kept_bytes``, are retained so that slow
        followers can catch up. The result is below ``first_index`` if there is nothing to compact.
        """
        end, size = min(index, self.last_index), 0
        lowest = max(index - snapshot_catchup_entries, self.first_index - 1)
        while end > lowest and (size := size + entry_bytes(self.entry(end))) <= kept_bytes:
            end -= 1
        return end

    def compact(self, index: int) -> None:
        """Discard the entries up to ``index``. Raises ``IndexError`` if it is out of range."""
        position = self._position(index)
        self.first_index, self._base_term = index + 1, self._entries[position].term
        del self._entries[: position + 1]

    def restore(self, index: int, term: int) -> None:
        """Reset the log to a snapshot at ``index``."""
        self.first_index, self.last_index, self._base_term = index + 1, index, term
        self._entries.clear()

    def _position(self, index: int) -> int:
        if not self.first_index <= index <= self.last_index:
            raise IndexError(
                f"index {index} is not in the log, which has {self.first_index}..{self.last_index}"
            )
        return index - self.first_index
