"""The log as the event loop uses it: a thread that writes it with group commit, and a copy in memory for reading.

The event loop submits what each Ready of the Raft core needs on disk. All submissions that were queued during the last
fsync form a *group* and are written together, with one write and one fsync (thesis §10.2.1). After each group, the
thread reports the number of its last submission, which covers all earlier ones. A snapshot that replaces the log is
written alone. After a failure the thread reports no more submissions.

A full disk is not a failure: the submissions stay in the queue and are retried until there is room. In the meantime
each one is written alone, because a small one may still fit. A compaction, which frees space, does not wait for the
submissions before it.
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
"""When a group has reached this size, further submissions go into the next one. So no submission waits too long."""
IDLE_FLUSH_S = 0.5
"""If only the commit index has changed, it is written after the log was idle for this long. So a restarted node
knows the commit index."""
FULL_RETRY_S = 1.0
"""How often to check whether a full disk has room again."""
"""The weight of the newest value in the moving average of the fsync times."""


class DurableLog(Protocol):
    """The log that the thread writes to: ``wal.Wal``, or an in-memory log in tests. The methods are described there."""

    @property
    def needs_flush(self) -> bool:
        """Whether a new commit index is not written yet; ``flush`` writes it."""

    @property
    def bytes_written(self) -> int:
        """Bytes of records written so far."""

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        """Write hard state and entries. They are durable on return.

        ``sync`` is False if only the commit index has changed and nothing waits for it. Then it may be written later.
        """

    def install(self, snapshot: Snapshot, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Replace the whole log by a snapshot, durably."""

    def acknowledge(self) -> None:
        """Record where the log ends, before this node acknowledges its content to other nodes.

        The next start refuses a log that has become shorter.
        """

    def compact(self, index: int) -> None:
        """Remove entries up to an index. Some of them may stay."""

    def preallocate(self) -> None:
        """Preallocate the whole next segment, or raise ``StorageFull``."""

    def flush(self) -> None:
        """Write the latest commit index if it is not on disk yet."""

    def prepare_next(self) -> bool:
        """Do one step to prepare the next segment. Return whether there was anything to do."""

    def close(self) -> None:
        """Write the latest commit index if it is not on disk yet, and close the log."""


@dataclass(frozen=True, slots=True)
class StorageMetrics:
    """Counters and times since the start, for status and metrics.

    Attributes:
        queue_depth: submissions that wait or are being written.
        group_count: groups that were written with an fsync.
        submission_count: completed submissions.
        bytes_written: bytes of records.
        fsync_last_ms: duration of the last write with its fsync.
        fsync_max_ms: the longest one.
    """

    queue_depth: int
    group_count: int
    submission_count: int
    bytes_written: int
    fsync_last_ms: float
    fsync_max_ms: float


@dataclass(slots=True)
class _Submission:
    number: int
    hard_state: HardState | None
    entries: Sequence[Entry]
    must_sync: bool
    install: SnapshotWriter | None = None
    acknowledges: bool = False


@dataclass(slots=True)
class _Compaction:
    index: int


_Item = _Submission | _Compaction | None
"""A queued item; None closes the log."""


class StorageThread:
    """Writes a log from ``start`` to ``close``.

    Args:
        log: only this thread may use it from now on.
        on_done: called in the storage thread with a submission's number when it and all earlier ones are durable.
        on_failure: called in the storage thread, at most once, with the error. The node must end its process and
            acknowledge nothing. Nothing is written or reported afterwards.
        on_full: called in the storage thread with True when there is no room for the next segment, and with False when
            there is room again.
        clock: monotonic seconds, for the metrics.

    Attributes:
        fsyncs_s: the durations of all writes with their fsync, in seconds.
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
        self._full = False
        self._next_check_s = 0.0
        self._queue: SimpleQueue[_Item] = SimpleQueue()
        self._requeued: list[_Item] = []
        """Items that were taken from the queue and not written, because the disk was full or they need a group of their
        own. The last one in this list is the next one to write."""
        self._compact_index = 0
        """The highest index up to which entries may be removed, because a snapshot contains them."""
        self._close_event = threading.Event()
        self._thread = threading.Thread(target=self._run, name="storage", daemon=True)
        self._submitted = 0
        self._completed = 0
        self._groups = 0
        self._last_s = self._max_s = 0.0
        self.fsyncs_s = Histogram(LATENCY_BUCKETS_S)
        self._closing = False

    def start(self) -> None:
        """Start the thread. Call it once."""
        self._thread.start()

    def submit(
        self,
        number: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        must_sync: bool,
        install: SnapshotWriter | None = None,
        acknowledges: bool = False,
    ) -> None:
        """Queue the writes of one Ready (a batch of work from the Raft core). Does not block.

        Only one thread may call this method.

        Args:
            number: the number of the Ready; it must increase.
            hard_state: None if it did not change.
            entries: to append; the first one replaces the entry at its index and all later ones.
            must_sync: whether the hard state must be on disk before ``on_done`` is called. Entries always are.
            install: a received snapshot that replaces the whole log, before the entries.
            acknowledges: whether the node sends an acknowledgement as soon as this is durable.
        """
        if self._closing:
            raise RuntimeError("the storage thread is closed")
        self._submitted += 1
        self._queue.put(
            _Submission(number, hard_state, entries, must_sync or bool(entries), install, acknowledges)
        )

    def compact(self, index: int) -> None:
        """Queue the removal of entries up to an index. A complete snapshot must cover them."""
        if not self._closing:
            self._compact_index = max(self._compact_index, index)
            self._queue.put(_Compaction(index))

    def close(self, timeout_s: float | None = None) -> bool:
        """Finish and report all writes in the queue, close the log, and wait for the thread to end.

        If the disk is full, the writes in the queue are dropped; none of them was acknowledged.

        Args:
            timeout_s: how long to wait for a disk that does not respond; None: without limit.

        Returns:
            Whether the thread has ended.
        """
        if not self._closing:
            self._closing = True
            self._queue.put(None)
            self._close_event.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def metrics(self) -> StorageMetrics:
        """Return the current metrics. Any thread may call it."""
        return StorageMetrics(
            queue_depth=self._submitted - self._completed,
            group_count=self._groups,
            submission_count=self._completed,
            bytes_written=self._log.bytes_written,
            fsync_last_ms=self._last_s * 1000,
            fsync_max_ms=self._max_s * 1000,
        )

    def _run(self) -> None:
        try:
            while (group := self._next_group()) is not None:
                if not self._write_or_requeue(group) and self._close_event.wait(self._full_retry_s):
                    break  # the queued submissions were never acknowledged, so they can be dropped
            # ``close`` writes the latest commit index. If the disk is full, this fails, but the leader will send the
            # index again after the restart.
            with suppress(StorageFull):
                self._log.close()
        except BaseException as error:
            # After any error it is unknown whether the last writes are durable, so the process must end.
            self._on_failure(error)

    def _next_group(self) -> list[_Submission] | _Compaction | None:
        """Wait for the next item, and return it with all queued submissions that can be written together.

        Return None if the log must be closed. While the disk is full, return one submission at a time, because a small
        one may fit. Prepare the next segment while waiting.
        """
        first = self._requeued.pop() if self._requeued else self._wait()
        if first is None or isinstance(first, _Compaction):
            return first
        group = [first]
        size = 0
        while first.install is None and not self._full:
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
        """Whether anything waits to be written."""
        return bool(self._requeued) or not self._queue.empty()

    def _wait(self) -> _Item:
        while self._full:
            wait_s = self._next_check_s - self._clock()
            if wait_s <= 0:
                self._probe_space()
                continue
            try:
                return self._queue.get(timeout=wait_s)
            except Empty:
                continue
        try:
            while self._log.prepare_next():
                try:
                    return self._queue.get_nowait()
                except Empty:
                    continue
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
        self._next_check_s = self._clock() + self._full_retry_s
        try:
            self._log.preallocate()
        except StorageFull:
            return
        self._set_full(False)

    def _set_full(self, full: bool) -> None:
        if full != self._full:
            self._full = full
            self._next_check_s = self._clock() + self._full_retry_s
            self._on_full(full)

    def _flush(self) -> bool:
        """Write the latest commit index if it is not on disk yet. Return whether there was room for it."""
        try:
            self._log.flush()
        except StorageFull:
            self._set_full(True)
            return False
        return True

    def _write_or_requeue(self, group: list[_Submission] | _Compaction) -> bool:
        """Write the group, or put it back if there is no room. Return False if the caller must wait before a retry."""
        if self._full:
            # A queued compaction would free space, but it may be queued after the submissions that need the space. So
            # do it now.
            self._log.compact(self._compact_index)
        try:
            self._write(group)
        except StorageFull:
            assert isinstance(group, list), "a compaction needs no room"
            was_full = self._full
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
        started = self._clock()
        if group[0].install is not None:
            self._log.install(group[0].install.publish(), hard_state, entries)
        else:
            self._log.append(hard_state, entries, sync=sync)
        if sync:
            self._record_fsync(self._clock() - started)
        if any(submission.acknowledges for submission in group):
            self._log.acknowledge()
        self._completed += len(group)
        self._on_done(group[-1].number)

    def _record_fsync(self, elapsed_s: float) -> None:
        self._groups += 1
        self._last_s = elapsed_s
        self._max_s = max(self._max_s, elapsed_s)
        self.fsyncs_s.add(elapsed_s)


# --- the copy of the log in memory -----------------------------------------------------------------------------------


# ``LogStore`` does no I/O: the node appends entries to it after the storage thread has reported them durable. Only the
# event loop's thread uses it.


class LogStore:
    """The entries from ``first_index`` to ``last_index``, and the term of the entry before them (the base).

    Args:
        entries: contiguous, starting at ``base_index + 1``.
        base_index: the last index that was compacted (deleted because a snapshot contains it); 0 if none was.
        base_term: the term of the entry at ``base_index``.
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
        """Return the term at an index from ``first_index - 1`` to ``last_index``. Otherwise raise ``IndexError``."""
        if index == self.first_index - 1:
            return self._base_term
        return self._entries[self._position(index)].term

    def entry(self, index: int) -> Entry:
        """Return the entry at an index of the log. Raises ``IndexError`` for other indexes."""
        return self._entries[self._position(index)]

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries low <= index < high, but stop before their ``entry_bytes`` exceed ``max_bytes``.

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
        """Add entries. The first one replaces the entry at its index and all later entries.

        Raises ``IndexError`` for a gap, for entries that are not contiguous, and for entries that are already
        compacted.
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

    def compaction_index(self, index: int, kept_entries: int, kept_bytes: int) -> int:
        """Return the index up to which entries can be deleted if a snapshot contains all entries up to ``index``.

        The last entries up to ``index`` are kept for slow followers: at most ``kept_entries``, and at most
        ``kept_bytes`` in all. If nothing needs to be deleted, the result is lower than ``first_index``.
        """
        end, size = min(index, self.last_index), 0
        lowest = max(index - kept_entries, self.first_index - 1)
        while end > lowest and (size := size + entry_bytes(self.entry(end))) <= kept_bytes:
            end -= 1
        return end

    def compact(self, index: int) -> None:
        """Remove the entries up to an index. Raises ``IndexError`` for an index that is not in the log."""
        position = self._position(index)
        self.first_index, self._base_term = index + 1, self._entries[position].term
        del self._entries[: position + 1]

    def restore(self, index: int, term: int) -> None:
        """Replace the whole log by a snapshot up to ``index``."""
        self.first_index, self.last_index, self._base_term = index + 1, index, term
        self._entries.clear()

    def _position(self, index: int) -> int:
        if not self.first_index <= index <= self.last_index:
            raise IndexError(
                f"index {index} is not in the log, which has {self.first_index}..{self.last_index}"
            )
        return index - self.first_index
