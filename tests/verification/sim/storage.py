"""Timer-driven storage thread, and a model of what is guaranteed to be durable.

``SteppedStorage`` runs the real group commit and WAL in simulated time. ``DurableState`` independently tracks what was
synced, to catch WAL bugs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random

from raftd.errors import StorageError
from raftd.raft.types import Entry, HardState, Snapshot
from raftd.storage.errors import StorageFull
from raftd.storage.replay import RecoveredLog
from raftd.storage.snapshot_files import SnapshotWriter
from raftd.storage.wal import Wal
from raftd.storage.writer_thread import FULL_RETRY_S, IDLE_FLUSH_S, DurableLog, StorageThread
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk
from tests.verification.sim.loop import Process
from tests.verification.sim.plan import DATA_DIR

_PREPARE_S = 0.002
LOG = f"{DATA_DIR}/log"


class UnsyncedWrite(AssertionError):
    """The WAL reported a write as durable before the disk synced it."""


LogPosition = tuple[int, int]
"""Index and term of an entry."""


class DurableState:
    """The state that a store must retain across any crash.

    Attributes:
        hard_state: the last synced hard state.
        terms: term of each synced entry, by index; 0 if the entry is known only from a snapshot.
        snapshot_index: last index of the newest snapshot.
        writing: the in-flight write, which survives a crash entirely or not at all.
        installing: a snapshot that may be published but not yet recorded in the log.
    """

    def __init__(self, recovered: RecoveredLog) -> None:
        self.hard_state = recovered.hard_state
        self.terms = [0, *(entry.term for entry in recovered.entries)]
        self.snapshot_index = 0
        self.writing: tuple[LogPosition | None, HardState | None, Sequence[Entry]] | None = None
        self.installing: LogPosition | None = None

    @property
    def last_index(self) -> int:
        """Index of the last synced entry."""
        return len(self.terms) - 1

    def has(self, index: int, term: int) -> bool:
        """Return whether that entry is durable, in the log or, if it is committed, in a snapshot."""
        if 0 < index <= self.snapshot_index:
            return True
        return 0 <= index < len(self.terms) and self.terms[index] == term

    def record_snapshot(self, index: int) -> None:
        """Record that a local snapshot is synced and published."""
        self.snapshot_index = max(self.snapshot_index, index)

    def record_sync(self) -> None:
        """Record that the in-flight write is durable."""
        assert self.writing is not None, "no write is in flight"
        base, hard_state, entries = self.writing
        self.writing = None
        if base is not None:
            self._reset_to_snapshot(base)
        for entry in entries:
            del self.terms[entry.index :]
            self.terms.append(entry.term)
        if hard_state is not None:
            self.hard_state = hard_state

    def _reset_to_snapshot(self, base: LogPosition) -> None:
        index, term = base
        self.terms = [*self.terms[:index], *[0] * (index - len(self.terms)), term]
        self.snapshot_index = max(self.snapshot_index, index)
        self.installing = None

    def check_recovery(self, recovered: RecoveredLog, snapshot_index: int) -> str:
        """Compare the recovered log with the model. Return a description of any mismatch, or an empty string.

        A correct log contains everything that was synced, with or without the in-flight write.

        A received snapshot is installed in two steps: it is published, and then the log is replaced. After a crash
        between the two, recovery completes the installation, which is also correct.

        Args:
            snapshot_index: last index of the newest recovered snapshot; 0 for none.
        """
        expected_index = self.snapshot_index
        self.snapshot_index = max(expected_index, snapshot_index)
        if self._find_mismatch(recovered) and self.writing is not None:
            checkpoint = (self.hard_state, list(self.terms), self.installing)
            self.record_sync()
            if self._find_mismatch(recovered):
                self.hard_state, self.terms, self.installing = checkpoint
        if (
            self._find_mismatch(recovered)
            and self.installing is not None
            and snapshot_index == self.installing[0]
        ):
            index, term = self.installing
            previous = self.hard_state
            self.hard_state = HardState(
                max(previous.term, term),
                previous.vote if previous.term >= term else 0,
                max(previous.commit, index),
            )
            self._reset_to_snapshot((index, term))
        self.writing = self.installing = None
        if snapshot_index < expected_index:
            return f"a snapshot up to {expected_index} was complete, but {snapshot_index} was recovered"
        return self._find_mismatch(recovered)

    def _find_mismatch(self, recovered: RecoveredLog) -> str:
        if recovered.hard_state != self.hard_state:
            return f"{self.hard_state} was synced, but {recovered.hard_state} was recovered"
        base = recovered.base_index
        recovered_terms = [entry.term for entry in recovered.entries]
        if (
            base > self.snapshot_index
            or self.terms[base + 1 :] != recovered_terms
            or self.last_index != recovered.last_index
        ):
            return (
                f"entries with terms {self.terms} were synced (a snapshot covers {self.snapshot_index}), "
                f"but {recovered_terms} were recovered after {base}"
            )
        return ""


class CheckedLog:
    """Wraps ``wal.Wal``, and checks after every write that the disk really synced it."""

    def __init__(self, wal: Wal, disk: SimulatedDisk, durable: DurableState) -> None:
        self._wal = wal
        self._disk = disk
        self._durable = durable
        self._buffered_state: HardState | None = None

    @property
    def needs_flush(self) -> bool:
        return self._wal.needs_flush

    @property
    def bytes_written(self) -> int:
        return self._wal.bytes_written

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        hard_state = hard_state if hard_state is not None else self._buffered_state
        if not entries and not sync:
            self._buffered_state = hard_state
            self._wal.append(hard_state, entries, sync=sync)
            return
        self._durable.writing = (None, hard_state, entries)
        self._wal.append(hard_state, entries, sync=sync)
        self._check_synced()

    def flush(self) -> None:
        if self._buffered_state is not None:
            self._durable.writing = (None, self._buffered_state, ())
            self._wal.flush()
            self._check_synced()

    def install(self, snapshot: Snapshot, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        base = (snapshot.index, snapshot.term)
        self._durable.writing = (
            base,
            hard_state if hard_state is not None else self._buffered_state,
            entries,
        )
        self._wal.install(snapshot, hard_state, entries)
        self._check_synced()

    def acknowledge(self) -> None:
        self._wal.acknowledge()

    def compact(self, index: int) -> None:
        self._wal.compact(index)

    def preallocate(self) -> None:
        self._wal.preallocate()

    def preallocate_step(self) -> bool:
        return self._wal.preallocate_step()

    def close(self) -> None:
        self.flush()
        self._wal.close()

    def _check_synced(self) -> None:
        self._buffered_state = None
        pending = self._disk.pending_sectors(LOG)
        if pending:
            raise UnsyncedWrite(f"a write was reported as durable, but {pending} of its sectors are not")
        self._durable.record_sync()


class SteppedStorage(StorageThread):
    """Batches writes like ``StorageThread``, and completes each batch after a simulated latency.

    Args:
        process: the node's process; the storage pauses and dies with it.
        latency_s: returns the next write's latency in simulated seconds.
    """

    def __init__(
        self,
        log: DurableLog,
        on_done: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        *,
        process: Process,
        latency_s: Callable[[], float],
        on_full: Callable[[bool], None] = lambda _: None,
    ) -> None:
        super().__init__(log, on_done, on_failure, on_full=on_full, clock=process.loop.time)
        self._process = process
        self._latency_s = latency_s
        self._in_flight: Callable[[], object] | None = None
        self._idle_period = 0
        self._failed = False

    def start(self) -> None:
        self._enter_idle()

    def submit(
        self,
        number: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        must_sync: bool,
        install: SnapshotWriter | None = None,
        acknowledges: bool = False,
    ) -> None:
        if self._process.fenced or self._failed:
            return
        super().submit(number, hard_state, entries, must_sync, install, acknowledges)
        if self._in_flight is None:
            self._start_write()

    def compact(self, index: int) -> None:
        if self._process.fenced or self._failed:
            return
        super().compact(index)
        if self._in_flight is None:
            self._start_write()

    def close(self, timeout_s: float | None = None) -> bool:
        """Flush all submitted writes and close the log."""
        if self._failed or self._process.fenced:
            return True
        written = self._in_flight is None or self._run_guarded(self._in_flight)
        while written and self.has_queued and not self._failed:
            written = self._run_guarded(self._next_write())
        # Writes blocked by a full disk may be dropped, because they were never acknowledged.
        with suppress(StorageFull):
            self._run_guarded(self._log.close)
        self._failed = True
        return True

    @property
    def is_writing(self) -> bool:
        """Return whether a write is in progress."""
        return self._in_flight is not None

    def crash(self, disk: SimulatedDisk, rng: Random) -> None:
        """Crash the thread in the middle of its current write."""
        disk.crash_at = disk.step_count + rng.choice((0, 1, 1, 2, 3, 4, 6, 8))
        operation = self._in_flight or self._log.preallocate_step
        # The crash is intended, and storage errors no longer matter to a dead process.
        with suppress(SimulatedCrash, StorageError):
            operation()
        self._failed = True

    def _start_write(self) -> None:
        self._idle_period += 1
        try:
            write = self._next_write()
        except StorageError as error:
            self._fail(error)
            return
        self._in_flight = write
        self._process.call_later(self._latency_s(), self._finish_write, write)

    def _next_write(self) -> Callable[[], object]:
        group = self._next_group()
        assert group is not None, "the queue was closed unexpectedly"
        return lambda: self._write_or_requeue(group)

    def _retry_write(self) -> object:
        """Retry the write at the head of the queue, which failed on a full disk."""
        return self._next_write()()

    def _finish_write(self, write: Callable[[], object]) -> None:
        if self._in_flight is not write:
            return
        written = self._run_guarded(write)
        self._in_flight = None
        if self._failed:
            return
        if not written:
            self._in_flight = retry = self._retry_write
            self._process.call_later(FULL_RETRY_S, self._finish_write, retry)
        elif self.has_queued:
            self._start_write()
        else:
            self._enter_idle()

    def _run_guarded(self, operation: Callable[[], object]) -> object:
        """Call the function and return its result.

        ``StorageFull`` propagates. Any other storage error is passed to ``on_failure`` and stops the storage.
        """
        if self._failed:
            return None
        try:
            return operation()
        except StorageFull:
            raise
        except (StorageError, ValueError, UnsyncedWrite) as error:
            self._fail(error)
            return None

    def _fail(self, error: BaseException) -> None:
        self._failed = True
        self._on_failure(error)

    # Idle-time work.

    def _enter_idle(self) -> None:
        self._idle_period += 1
        if self._disk_full:
            self._process.call_later(FULL_RETRY_S, self._poll_free_space, self._idle_period)
            return
        self._process.call_later(_PREPARE_S, self._prepare, self._idle_period)
        if self._log.needs_flush:
            self._process.call_later(IDLE_FLUSH_S, self._flush_buffered, self._idle_period)

    def _prepare(self, period: int) -> None:
        if period != self._idle_period or self._failed or self._in_flight is not None:
            return
        try:
            has_more = self._log.preallocate_step()
        except StorageFull:
            self._set_full(True)
            self._enter_idle()
            return
        except StorageError as error:
            self._fail(error)
            return
        if has_more:
            self._process.call_later(_PREPARE_S, self._prepare, period)

    def _poll_free_space(self, period: int) -> None:
        if period == self._idle_period and self._in_flight is None and not self._failed:
            self._run_guarded(self._probe_space)
            self._enter_idle()

    def _flush_buffered(self, period: int) -> None:
        if period == self._idle_period and self._in_flight is None:
            self._run_guarded(self._flush)
