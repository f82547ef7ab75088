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
from tests.raftd.storage.logs import BOOTSTRAP, FIRST, SEGMENT_BYTES, content, entry, make_log, reopen
from tests.raftd.storage.memory import MemoryLog
from tests.support.waiting import wait_until
from tests.verification.sim.disk import SimulatedDisk


class GatedLog(MemoryLog):
    """A log whose writes block until the test releases them."""

    def __init__(self) -> None:
        super().__init__(FIRST, [BOOTSTRAP])
        self.writing = threading.Semaphore(0)
        self.permits = threading.Semaphore(0)
        self.writes: list[tuple[HardState | None, list[int], bool]] = []

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        self.writing.release()
        assert self.permits.acquire(timeout=10)
        self.writes.append((hard_state, [one.index for one in entries], sync))
        super().append(hard_state, entries, sync=sync)


class Host:
    """Records what the storage thread reports."""

    def __init__(self) -> None:
        self.done: list[int] = []
        self.failures: list[BaseException] = []
        self.full: list[bool] = []


@contextmanager
def running(log: DurableLog) -> Iterator[tuple[StorageThread, Host]]:
    host = Host()
    thread = StorageThread(
        log, host.done.append, host.failures.append, on_full=host.full.append, full_retry_s=0.01
    )
    thread.start()
    try:
        yield thread, host
    finally:
        if isinstance(log, GatedLog):
            log.permits.release(1000)
        thread.close()


def test_submissions_queued_during_a_write_are_written_together() -> None:
    log = GatedLog()
    with running(log) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        assert log.writing.acquire(timeout=10)
        thread.submit(2, HardState(2, 0, 1), [entry(3)], True)
        thread.submit(3, None, (), False)
        thread.submit(4, HardState(2, 0, 2), [entry(3, 2), entry(4, 2)], True)
        assert thread.queue_depth == 4
        log.permits.release(2)
        wait_until(lambda: len(host.done) == 2, 10, "two groups")
        assert host.done == [1, 4]
        assert log.writes == [(None, [2], True), (HardState(2, 0, 2), [3, 3, 4], True)]
        assert (thread.queue_depth, sum(thread.fsyncs_s.counts)) == (0, 2)
        assert thread.fsync_max_s >= thread.fsync_last_s > 0


def test_a_group_is_synced_only_if_a_submission_in_it_requires_it() -> None:
    log = GatedLog()
    with running(log) as (thread, host):
        log.permits.release(2)
        thread.submit(1, HardState(1, 0, 1), (), False)
        wait_until(lambda: host.done == [1], 10, "the first")
        thread.submit(2, None, [entry(2)], False)
        wait_until(lambda: host.done == [1, 2], 10, "the second")
        assert [sync for _, _, sync in log.writes] == [False, True], "entries must always be synced"


def test_closing_writes_and_reports_everything_submitted() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with running(wal) as (thread, host):
        for number in range(1, 101):
            thread.submit(number, None, [entry(number + 1)], True)
        thread.submit(101, HardState(1, 0, 50), (), False)
    assert host.done[-1] == 101
    assert host.done == sorted(set(host.done))
    disk.power_off()
    found = content(reopen(disk)[1])
    assert len(found.entries) == 101
    assert found.hard_state.commit == 50
    with pytest.raises(RuntimeError):
        thread.submit(102, None, (), False)


@pytest.mark.parametrize("what", ["write", "sync"])
def test_a_failed_write_is_never_reported_as_done(what: str) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with running(wal) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        wait_until(lambda: host.done == [1], 10, "the first write")
        disk.fail_on = lambda step, _: errno.EIO if step == what else 0
        thread.submit(2, None, [entry(3)], True)
        wait_until(lambda: host.failures, 10, "the failure")
        disk.fail_on = None
        thread.submit(3, None, [entry(4)], True)
    assert host.done == [1]
    assert [type(failure) for failure in host.failures] == [StorageFailed]


def test_a_held_back_commit_is_written_when_the_log_is_idle() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with running(wal) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        thread.submit(2, HardState(1, 0, 2), (), False)
        wait_until(lambda: host.done[-1:] == [2], 10, "both")
        wait_until(lambda: not wal.needs_flush, 10, "the flush")
        disk.power_off()
        assert reopen(disk)[1].hard_state.commit == 2


def test_a_broken_invariant_is_reported_as_a_failure() -> None:
    with running(MemoryLog(FIRST, [BOOTSTRAP])) as (thread, host):
        thread.submit(1, None, [entry(5)], True)
        wait_until(lambda: host.failures, 10, "the failure")
    assert host.done == []
    assert isinstance(host.failures[0], ValueError)


class FullLog(MemoryLog):
    """A log whose disk is full until the test clears ``full``."""

    def __init__(self) -> None:
        super().__init__(FIRST, [BOOTSTRAP])
        self.full = True
        self.tries = 0
        self.closed = False

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        self.preallocate()
        super().append(hard_state, entries, sync=sync)

    def preallocate(self) -> None:
        self.tries += 1
        if self.full:
            raise StorageFull("/log")

    def close(self) -> None:
        self.closed = True


def test_on_a_full_disk_submissions_wait_in_order() -> None:
    log = FullLog()
    with running(log) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        thread.submit(2, None, [entry(3)], True)
        wait_until(lambda: log.tries > 3, 10, "it tries again")
        assert (host.done, host.full, host.failures) == ([], [True], [])
        log.full = False
        wait_until(lambda: host.done and host.done[-1] == 2, 10, "both are written")
        wait_until(lambda: host.full == [True, False], 10, "there is room again")
    assert content(log.recovered()).entries == (BOOTSTRAP, entry(2), entry(3))
    assert not host.failures


def test_the_thread_can_be_closed_while_the_disk_is_full() -> None:
    log = FullLog()
    with running(log) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        wait_until(lambda: host.full == [True], 10, "the disk is full")
        assert thread.close(timeout_s=10)
    assert (host.done, host.failures) == ([], [])
    assert log.closed


class FullFlush(FullLog):
    """A log on a full disk, with only a commit index left to ``flush``."""

    @property
    def needs_flush(self) -> bool:
        return self.full

    def flush(self) -> None:
        self.preallocate()


def test_a_full_disk_is_checked_again_even_if_nothing_is_queued() -> None:
    log = FullFlush()
    with running(log) as (_, host):
        wait_until(lambda: host.full == [True], 10, "the disk is full")
        log.full = False
        wait_until(lambda: host.full == [True, False], 10, "there is room again")


def test_submissions_that_fit_on_a_full_disk_are_written_in_order() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.free_bytes = 0
    host = Host()
    thread = StorageThread(wal, host.done.append, host.failures.append, on_full=host.full.append)
    for number, size in enumerate((900, 900, 2000, 10), 1):
        thread.submit(number, None, [entry(number + 1, 1, bytes(size))], True)
    thread.start()
    wait_until(lambda: host.done == [1, 2], 10, "the first two, which fit")
    assert thread.close(timeout_s=10)
    assert (host.done, host.full, host.failures) == ([1, 2], [True], [])
    disk.power_off()
    assert reopen(disk)[1].last_index == 3


def test_a_compaction_runs_before_a_write_that_waits_for_room() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    disk.free_bytes = 5 * SEGMENT_BYTES
    wal, _ = reopen(disk)
    with running(wal) as (thread, host):
        for number in range(1, 17):
            thread.submit(number, None, [entry(number + 1, 1, bytes(1400))], True)
        wait_until(
            lambda: host.full == [True] and host.done, 10, "the disk is full, and what fits is written"
        )
        thread.submit(17, None, [entry(18)], True)

        def all_written() -> bool:
            thread.compact(host.done[-1])
            return host.done[-1] == 17

        wait_until(all_written, 10, "the rest is written")
    assert not host.failures
    disk.power_off()
    found = reopen(disk)[1]
    assert found.base_index > 0
    assert found.last_index == 18


class InstallableFile:
    """A snapshot file that records when it is published."""

    def __init__(self, log: GatedLog) -> None:
        self._log = log

    def publish(self) -> Snapshot:
        self._log.writes.append((None, [-1], True))
        return Snapshot(9, 2, Configuration((1,)))


def test_a_snapshot_is_installed_in_order_and_in_its_own_group() -> None:
    log = GatedLog()
    with running(log) as (thread, host):
        thread.submit(1, None, [entry(2)], True)
        assert log.writing.acquire(timeout=10)
        thread.submit(2, None, [entry(3)], True)
        thread.submit(
            3, HardState(2, 0, 9), [entry(10, 2)], True, install=cast("SnapshotWriter", InstallableFile(log))
        )
        thread.submit(4, None, [entry(11, 2)], True)
        thread.submit(5, None, [entry(12, 2)], True)
        thread.compact(10)
        log.permits.release(1000)
        wait_until(lambda: host.done and host.done[-1] == 5, 10, "all is written")
    assert [indices for _, indices, _ in log.writes] == [[2], [3], [-1], [10], [11, 12]]
    found = log.recovered()
    assert (found.base_index, found.base_term) == (10, 2)
    assert found.entries == [entry(11, 2), entry(12, 2)]


def test_closing_does_not_wait_forever_for_a_hanging_disk() -> None:
    log = GatedLog()
    with running(log) as (thread, _):
        thread.submit(1, None, [entry(2)], True)
        assert log.writing.acquire(timeout=10)
        assert not thread.close(timeout_s=0.05)
        log.permits.release(1000)
        assert thread.close(timeout_s=10)
