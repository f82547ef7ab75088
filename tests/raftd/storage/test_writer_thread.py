"""Tests for the storage thread: ordering, group commit, full disks and failures.

The first argument of ``submit`` is the submission's number. Submissions that queue up are written as one group, and
only the group's last number is reported as done. Every log starts with entry 1, so submission 1 usually carries
entry 2. Logs on a `SimulatedDisk` have 4096-byte segments.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, cast

import pytest

from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from raftd.storage.errors import StorageFailed, StorageFull
from raftd.storage.snapshot_files import SnapshotWriter
from raftd.storage.writer_thread import DurableLog, StorageThread
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    BOOTSTRAP_HARD_STATE,
    SEGMENT_BYTES,
    content,
    entry,
    make_log,
    reopen,
)
from tests.raftd.storage.memory import MemoryLog
from tests.support.waiting import wait_until
from tests.verification.sim.disk import SimulatedDisk

TIMEOUT_S = 10
SNAPSHOT_MARKER = -1
"""Stands for a published snapshot among the entry indexes in `GatedLog.writes`."""


class Write(NamedTuple):
    hard_state: HardState | None
    indexes: list[int]
    sync: bool


class GatedLog(MemoryLog):
    """A log whose writes block until the test releases them."""

    def __init__(self) -> None:
        super().__init__(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])
        self.writing = threading.Semaphore(0)
        self.permits = threading.Semaphore(0)
        self.writes: list[Write] = []

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        self.writing.release()
        assert self.permits.acquire(timeout=TIMEOUT_S)
        self.writes.append(Write(hard_state, [item.index for item in entries], sync))
        super().append(hard_state, entries, sync=sync)

    def wait_for_blocked_write(self) -> None:
        """Wait until the thread is inside ``append``, so that further submissions queue up."""
        assert self.writing.acquire(timeout=TIMEOUT_S)

    def unblock(self) -> None:
        """Let all remaining writes proceed."""
        self.permits.release(1000)


class Callbacks:
    """Records what the storage thread reports."""

    def __init__(self) -> None:
        self.done: list[int] = []
        self.failures: list[BaseException] = []
        self.full: list[bool] = []  # True when the disk fills up, False when it has space again


@contextmanager
def start_thread(log: DurableLog) -> Iterator[tuple[StorageThread, Callbacks]]:
    callbacks = Callbacks()
    thread = StorageThread(
        log,
        callbacks.done.append,
        callbacks.failures.append,
        on_full=callbacks.full.append,
        full_retry_s=0.01,
    )
    thread.start()
    try:
        yield thread, callbacks
    finally:
        if isinstance(log, GatedLog):
            log.unblock()
        thread.close()


def test_queued_submissions_are_group_committed() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        log.wait_for_blocked_write()

        # These queue up while the first write is blocked. Submission 4 overwrites entry 3 in a new term.
        thread.submit(2, hard_state=HardState(term=2, vote=0, commit=1), entries=[entry(3)], must_sync=True)
        thread.submit(3, hard_state=None, entries=(), must_sync=False)
        thread.submit(
            4,
            hard_state=HardState(term=2, vote=0, commit=2),
            entries=[entry(3, term=2), entry(4, term=2)],
            must_sync=True,
        )
        assert thread.queue_depth == 4

        log.unblock()
        wait_until(lambda: len(callbacks.done) == 2, TIMEOUT_S, "two groups")
        assert callbacks.done == [1, 4]
        assert log.writes == [
            Write(hard_state=None, indexes=[2], sync=True),
            Write(hard_state=HardState(term=2, vote=0, commit=2), indexes=[3, 3, 4], sync=True),
        ]
        assert thread.queue_depth == 0
        assert sum(thread.fsyncs_s.counts) == 2, "one fsync per group"
        assert thread.fsync_max_s >= thread.fsync_last_s > 0


def test_group_is_synced_only_when_required() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        log.unblock()
        thread.submit(1, hard_state=HardState(term=1, vote=0, commit=1), entries=(), must_sync=False)
        wait_until(lambda: callbacks.done == [1], TIMEOUT_S, "the first write")
        thread.submit(2, hard_state=None, entries=[entry(2)], must_sync=False)
        wait_until(lambda: callbacks.done == [1, 2], TIMEOUT_S, "the second write")
        assert [write.sync for write in log.writes] == [False, True], "entries must always be synced"


def test_close_drains_queue() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        for number in range(1, 101):
            thread.submit(number, hard_state=None, entries=[entry(number + 1)], must_sync=True)
        thread.submit(101, hard_state=HardState(term=1, vote=0, commit=50), entries=(), must_sync=False)
        thread.close()
    assert callbacks.done[-1] == 101
    assert callbacks.done == sorted(set(callbacks.done)), "the numbers must strictly increase"

    disk.power_off()
    _, recovered = reopen(disk)
    assert len(recovered.entries) == 101
    assert recovered.hard_state.commit == 50


def test_submit_after_close_raises() -> None:
    with start_thread(MemoryLog(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])) as (thread, _):
        thread.close()
        with pytest.raises(RuntimeError):
            thread.submit(1, hard_state=None, entries=(), must_sync=False)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_failed_write_is_never_reported_as_done(operation: str) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        wait_until(lambda: callbacks.done == [1], TIMEOUT_S, "the first write")

        disk.fail_on = lambda step, _: errno.EIO if step == operation else 0
        thread.submit(2, hard_state=None, entries=[entry(3)], must_sync=True)
        wait_until(lambda: callbacks.failures, TIMEOUT_S, "the failure")

        # The failure is final, even if the disk recovers.
        disk.fail_on = None
        thread.submit(3, hard_state=None, entries=[entry(4)], must_sync=True)

    assert callbacks.done == [1]
    assert [type(failure) for failure in callbacks.failures] == [StorageFailed]


def test_deferred_commit_index_is_flushed_when_idle() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        thread.submit(2, hard_state=HardState(term=1, vote=0, commit=2), entries=(), must_sync=False)
        wait_until(lambda: callbacks.done[-1:] == [2], TIMEOUT_S, "both submissions")
        wait_until(lambda: not wal.needs_flush, TIMEOUT_S, "the flush")
        disk.power_off()
        _, recovered = reopen(disk)
        assert recovered.hard_state.commit == 2


def test_invariant_violation_is_reported_as_failure() -> None:
    with start_thread(MemoryLog(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])) as (thread, callbacks):
        # The log ends at entry 1, so entry 5 would leave a gap.
        thread.submit(1, hard_state=None, entries=[entry(5)], must_sync=True)
        wait_until(lambda: callbacks.failures, TIMEOUT_S, "the failure")
    assert callbacks.done == []
    assert isinstance(callbacks.failures[0], ValueError)


class FullLog(MemoryLog):
    """A log whose disk is full until the test clears ``full``."""

    def __init__(self) -> None:
        super().__init__(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])
        self.full = True
        self.attempts = 0
        self.closed = False

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        self.preallocate()
        super().append(hard_state, entries, sync=sync)

    def preallocate(self) -> None:
        self.attempts += 1
        if self.full:
            raise StorageFull("/log")

    def close(self) -> None:
        self.closed = True


def test_submissions_wait_in_order_while_disk_is_full() -> None:
    log = FullLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        thread.submit(2, hard_state=None, entries=[entry(3)], must_sync=True)
        wait_until(lambda: log.attempts > 3, TIMEOUT_S, "several retries")
        assert callbacks.done == []
        assert callbacks.full == [True]
        assert callbacks.failures == []

        log.full = False
        wait_until(lambda: callbacks.done and callbacks.done[-1] == 2, TIMEOUT_S, "both are written")
        wait_until(lambda: callbacks.full == [True, False], TIMEOUT_S, "space is available")
    assert content(log.recovered()).entries == (BOOTSTRAP, entry(2), entry(3))
    assert not callbacks.failures


def test_close_succeeds_while_disk_is_full() -> None:
    log = FullLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        wait_until(lambda: callbacks.full == [True], TIMEOUT_S, "the disk is full")
        assert thread.close(timeout_s=TIMEOUT_S)
    assert callbacks.done == []
    assert callbacks.failures == []
    assert log.closed


class FullLogWithPendingFlush(FullLog):
    """A log on a full disk, with only a commit index left to ``flush``."""

    @property
    def needs_flush(self) -> bool:
        return self.full

    def flush(self) -> None:
        self.preallocate()


def test_full_disk_is_rechecked_with_empty_queue() -> None:
    log = FullLogWithPendingFlush()
    with start_thread(log) as (_, callbacks):
        wait_until(lambda: callbacks.full == [True], TIMEOUT_S, "the disk is full")
        log.full = False
        wait_until(lambda: callbacks.full == [True, False], TIMEOUT_S, "space is available")


def test_full_disk_writes_prefix_that_fits() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.free_bytes = 0
    callbacks = Callbacks()
    # The thread starts only after the submissions, so that it first tries them as one group.
    thread = StorageThread(
        wal, callbacks.done.append, callbacks.failures.append, on_full=callbacks.full.append
    )

    # The third entry needs a new segment. The fourth would fit, but must not overtake it.
    for number, size in enumerate((900, 900, 2000, 10), start=1):
        thread.submit(
            number, hard_state=None, entries=[entry(number + 1, term=1, data=bytes(size))], must_sync=True
        )

    thread.start()
    wait_until(lambda: callbacks.done == [1, 2], TIMEOUT_S, "the first two, which fit")
    assert thread.close(timeout_s=TIMEOUT_S)
    assert callbacks.done == [1, 2]
    assert callbacks.full == [True]
    assert callbacks.failures == []
    disk.power_off()
    _, recovered = reopen(disk)
    assert recovered.last_index == 3


def test_compaction_overtakes_write_blocked_on_full_disk() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    disk.free_bytes = 5 * SEGMENT_BYTES
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        # Submit more than the disk can hold.
        for number in range(1, 17):
            thread.submit(
                number, hard_state=None, entries=[entry(number + 1, term=1, data=bytes(1400))], must_sync=True
            )
        wait_until(
            lambda: callbacks.full == [True] and callbacks.done,
            TIMEOUT_S,
            "the disk is full, and what fits is written",
        )
        thread.submit(17, hard_state=None, entries=[entry(18)], must_sync=True)

        def compact_and_check_done() -> bool:
            # Compacting what is written frees space, though the request is queued behind the blocked writes.
            thread.compact(callbacks.done[-1])
            return callbacks.done[-1] == 17

        wait_until(compact_and_check_done, TIMEOUT_S, "the rest is written")

    assert not callbacks.failures
    disk.power_off()
    _, recovered = reopen(disk)
    assert recovered.base_index > 0
    assert recovered.last_index == 18


class FakeSnapshotWriter:
    """A snapshot at entry 9 that records its publication among the log's writes."""

    def __init__(self, log: GatedLog) -> None:
        self._log = log

    def publish(self) -> Snapshot:
        self._log.writes.append(Write(hard_state=None, indexes=[SNAPSHOT_MARKER], sync=True))
        return Snapshot(index=9, term=2, configuration=Configuration(voters=(1,)))


def test_snapshot_is_installed_in_order_in_separate_group() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        log.wait_for_blocked_write()
        thread.submit(2, hard_state=None, entries=[entry(3)], must_sync=True)
        thread.submit(
            3,
            hard_state=HardState(term=2, vote=0, commit=9),
            entries=[entry(10, term=2)],
            must_sync=True,
            install=cast("SnapshotWriter", FakeSnapshotWriter(log)),
        )
        thread.submit(4, hard_state=None, entries=[entry(11, term=2)], must_sync=True)
        thread.submit(5, hard_state=None, entries=[entry(12, term=2)], must_sync=True)
        thread.compact(10)

        log.unblock()
        wait_until(lambda: callbacks.done and callbacks.done[-1] == 5, TIMEOUT_S, "the last write")

    assert [write.indexes for write in log.writes] == [[2], [3], [SNAPSHOT_MARKER], [10], [11, 12]]
    recovered = log.recovered()
    # The compaction ran last, and moved the base from the snapshot to entry 10.
    assert (recovered.base_index, recovered.base_term) == (10, 2)
    assert recovered.entries == [entry(11, term=2), entry(12, term=2)]


def test_close_times_out_on_hung_disk() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, _):
        thread.submit(1, hard_state=None, entries=[entry(2)], must_sync=True)
        log.wait_for_blocked_write()
        assert not thread.close(timeout_s=0.05)
        log.unblock()
        assert thread.close(timeout_s=TIMEOUT_S)
