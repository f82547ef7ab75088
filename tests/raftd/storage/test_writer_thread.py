"""Tests for the storage thread: ordering, group commit, full disks and failures."""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import cast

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


class GatedLog(MemoryLog):
    """A log whose writes block until the test releases them."""

    def __init__(self) -> None:
        super().__init__(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])
        self.writing = threading.Semaphore(0)
        self.permits = threading.Semaphore(0)
        self.writes: list[tuple[HardState | None, list[int], bool]] = []

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        self.writing.release()
        assert self.permits.acquire(timeout=TIMEOUT_S)
        self.writes.append((hard_state, [item.index for item in entries], sync))
        super().append(hard_state, entries, sync=sync)


class Callbacks:
    """Records what the storage thread reports."""

    def __init__(self) -> None:
        self.done: list[int] = []
        self.failures: list[BaseException] = []
        self.full: list[bool] = []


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
            log.permits.release(1000)
        thread.close()


def test_queued_submissions_are_group_committed() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, None, [entry(2)], must_sync=True)
        assert log.writing.acquire(timeout=TIMEOUT_S)

        thread.submit(2, HardState(2, 0, 1), [entry(3)], must_sync=True)
        thread.submit(3, None, (), must_sync=False)
        thread.submit(4, HardState(2, 0, 2), [entry(3, 2), entry(4, 2)], must_sync=True)
        assert thread.queue_depth == 4

        log.permits.release(2)
        wait_until(lambda: len(callbacks.done) == 2, TIMEOUT_S, "two groups")
        assert callbacks.done == [1, 4]
        assert log.writes == [(None, [2], True), (HardState(2, 0, 2), [3, 3, 4], True)]
        assert (thread.queue_depth, sum(thread.fsyncs_s.counts)) == (0, 2)
        assert thread.fsync_max_s >= thread.fsync_last_s > 0


def test_group_is_synced_only_when_required() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        log.permits.release(2)
        thread.submit(1, HardState(1, 0, 1), (), must_sync=False)
        wait_until(lambda: callbacks.done == [1], TIMEOUT_S, "the first write")
        thread.submit(2, None, [entry(2)], must_sync=False)
        wait_until(lambda: callbacks.done == [1, 2], TIMEOUT_S, "the second write")
        assert [sync for _, _, sync in log.writes] == [False, True], "entries must always be synced"


def test_close_drains_queue() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        for number in range(1, 101):
            thread.submit(number, None, [entry(number + 1)], must_sync=True)
        thread.submit(101, HardState(1, 0, 50), (), must_sync=False)
    assert callbacks.done[-1] == 101
    assert callbacks.done == sorted(set(callbacks.done))

    disk.power_off()
    recovered = content(reopen(disk)[1])
    assert len(recovered.entries) == 101
    assert recovered.hard_state.commit == 50
    with pytest.raises(RuntimeError):
        thread.submit(102, None, (), must_sync=False)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_failed_write_is_never_reported_as_done(operation: str) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        thread.submit(1, None, [entry(2)], must_sync=True)
        wait_until(lambda: callbacks.done == [1], TIMEOUT_S, "the first write")

        disk.fail_on = lambda step, _: errno.EIO if step == operation else 0
        thread.submit(2, None, [entry(3)], must_sync=True)
        wait_until(lambda: callbacks.failures, TIMEOUT_S, "the failure")
        disk.fail_on = None
        thread.submit(3, None, [entry(4)], must_sync=True)

    assert callbacks.done == [1]
    assert [type(failure) for failure in callbacks.failures] == [StorageFailed]


def test_deferred_commit_index_is_flushed_when_idle() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        thread.submit(1, None, [entry(2)], must_sync=True)
        thread.submit(2, HardState(1, 0, 2), (), must_sync=False)
        wait_until(lambda: callbacks.done[-1:] == [2], TIMEOUT_S, "both submissions")
        wait_until(lambda: not wal.needs_flush, TIMEOUT_S, "the flush")
        disk.power_off()
        assert reopen(disk)[1].hard_state.commit == 2


def test_invariant_violation_is_reported_as_failure() -> None:
    with start_thread(MemoryLog(BOOTSTRAP_HARD_STATE, [BOOTSTRAP])) as (thread, callbacks):
        thread.submit(1, None, [entry(5)], must_sync=True)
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
        thread.submit(1, None, [entry(2)], must_sync=True)
        thread.submit(2, None, [entry(3)], must_sync=True)
        wait_until(lambda: log.attempts > 3, TIMEOUT_S, "several retries")
        assert (callbacks.done, callbacks.full, callbacks.failures) == ([], [True], [])

        log.full = False
        wait_until(lambda: callbacks.done and callbacks.done[-1] == 2, TIMEOUT_S, "both are written")
        wait_until(lambda: callbacks.full == [True, False], TIMEOUT_S, "space is available")
    assert content(log.recovered()).entries == (BOOTSTRAP, entry(2), entry(3))
    assert not callbacks.failures


def test_close_succeeds_while_disk_is_full() -> None:
    log = FullLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, None, [entry(2)], must_sync=True)
        wait_until(lambda: callbacks.full == [True], TIMEOUT_S, "the disk is full")
        assert thread.close(timeout_s=TIMEOUT_S)
    assert (callbacks.done, callbacks.failures) == ([], [])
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
    thread = StorageThread(
        wal, callbacks.done.append, callbacks.failures.append, on_full=callbacks.full.append
    )
    for number, size in enumerate((900, 900, 2000, 10), 1):
        thread.submit(number, None, [entry(number + 1, 1, bytes(size))], must_sync=True)

    thread.start()
    wait_until(lambda: callbacks.done == [1, 2], TIMEOUT_S, "the first two, which fit")
    assert thread.close(timeout_s=TIMEOUT_S)
    assert (callbacks.done, callbacks.full, callbacks.failures) == ([1, 2], [True], [])
    disk.power_off()
    assert reopen(disk)[1].last_index == 3


def test_compaction_overtakes_write_blocked_on_full_disk() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    disk.free_bytes = 5 * SEGMENT_BYTES
    wal, _ = reopen(disk)
    with start_thread(wal) as (thread, callbacks):
        for number in range(1, 17):
            thread.submit(number, None, [entry(number + 1, 1, bytes(1400))], must_sync=True)
        wait_until(
            lambda: callbacks.full == [True] and callbacks.done,
            TIMEOUT_S,
            "the disk is full, and what fits is written",
        )
        thread.submit(17, None, [entry(18)], must_sync=True)

        def all_written() -> bool:
            thread.compact(callbacks.done[-1])
            return callbacks.done[-1] == 17

        wait_until(all_written, TIMEOUT_S, "the rest is written")

    assert not callbacks.failures
    disk.power_off()
    recovered = reopen(disk)[1]
    assert recovered.base_index > 0
    assert recovered.last_index == 18


class FakeSnapshotWriter:
    """A snapshot file that records when it is published."""

    def __init__(self, log: GatedLog) -> None:
        self._log = log

    def publish(self) -> Snapshot:
        self._log.writes.append((None, [SNAPSHOT_MARKER], True))
        return Snapshot(9, 2, Configuration((1,)))


def test_snapshot_is_installed_in_order_in_separate_group() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, callbacks):
        thread.submit(1, None, [entry(2)], must_sync=True)
        assert log.writing.acquire(timeout=TIMEOUT_S)
        thread.submit(2, None, [entry(3)], must_sync=True)
        thread.submit(
            3,
            HardState(2, 0, 9),
            [entry(10, 2)],
            True,
            install=cast("SnapshotWriter", FakeSnapshotWriter(log)),
        )
        thread.submit(4, None, [entry(11, 2)], must_sync=True)
        thread.submit(5, None, [entry(12, 2)], must_sync=True)
        thread.compact(10)

        log.permits.release(1000)
        wait_until(lambda: callbacks.done and callbacks.done[-1] == 5, TIMEOUT_S, "the last write")
    assert [indices for _, indices, _ in log.writes] == [[2], [3], [SNAPSHOT_MARKER], [10], [11, 12]]
    recovered = log.recovered()
    assert (recovered.base_index, recovered.base_term) == (10, 2)
    assert recovered.entries == [entry(11, 2), entry(12, 2)]


def test_close_times_out_on_hung_disk() -> None:
    log = GatedLog()
    with start_thread(log) as (thread, _):
        thread.submit(1, None, [entry(2)], must_sync=True)
        assert log.writing.acquire(timeout=TIMEOUT_S)
        assert not thread.close(timeout_s=0.05)
        log.permits.release(1000)
        assert thread.close(timeout_s=TIMEOUT_S)
