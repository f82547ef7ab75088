"""Tests for output that is retained until its client has read it (``TaskSpec.complete_output``).

The client is connected inside `reading()`, reports how far it has read with `ack`, and announces its exit with
`release`. Too much unread output blocks the program. If the client is gone, the output is truncated instead.
`store.sync` moves finished output that no client awaits into batches, the unit of replication.
"""

from dataclasses import dataclass
from pathlib import Path

import pytest

from raftd.output import store as store_module
from raftd.output.store import AttemptOutput, OutputStore
from tests.raftd.output.reading import Stdout, read
from tests.support.waiting import eventually

WAIT_S = 30
NEVER_S = 3600
OUTPUT_LIMIT = 2048  # normal retention per stream: longer output keeps only its head and tail
UNREAD_LIMIT = 20_000  # this many unacknowledged bytes block the program
LINE = b"x" * 99 + b"\n"  # 100 bytes


@dataclass
class FakeDisk:
    """A directory with simulated free space."""

    directory: Path
    free_bytes: int = 1 << 40
    wakeups: int = 0

    def open_store(self, client_timeout_s: float = 60, max_bytes: int = 1_000_000) -> OutputStore:
        """Open this disk's output store, as after a restart."""
        store = OutputStore(
            self.directory,
            OUTPUT_LIMIT,
            max_attempts=100,
            max_bytes=max_bytes,
            unread_limit_bytes=UNREAD_LIMIT,
            client_timeout_s=client_timeout_s,
            free_bytes=lambda _: self.free_bytes,
        )
        store.load()
        return store

    @property
    def used_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.directory.iterdir())

    def is_blocked(self, output: AttemptOutput) -> bool:
        """Ask whether the program must pause, as its pipe reader does. If so, `wakeups` counts the later callback."""
        return output.pause_if_full(self._wake)

    def _wake(self) -> None:
        self.wakeups += 1


@pytest.fixture
def disk(tmp_path: Path) -> FakeDisk:
    return FakeDisk(tmp_path)


def is_truncated(store: OutputStore, task_id: int) -> bool:
    _, missing = read(store.open(task_id, attempt=1))
    return missing > 0


def make_lines(size_bytes: int) -> bytes:
    return size_bytes // len(LINE) * LINE


def ack(store: OutputStore, stdout_bytes: int, task_id: int = 1) -> None:
    store.ack(task_id, attempt=1, stdout_bytes=stdout_bytes, stderr_bytes=0)


async def test_output_is_retained_until_acknowledged(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    for _ in range(100):
        output.write("stdout", LINE)
    assert read(store.open(task_id=1, attempt=1)) == Stdout(100 * LINE, missing_bytes=0)

    ack(store, stdout_bytes=5_000)
    assert read(store.open(task_id=1, attempt=1), offset=5_000) == Stdout(50 * LINE, missing_bytes=0)
    assert disk.used_bytes < 5_000 + OUTPUT_LIMIT

    ack(store, stdout_bytes=10_000)
    assert disk.used_bytes <= OUTPUT_LIMIT

    output.write("stdout", b"end\n")
    output.end()
    assert read(store.open(task_id=1, attempt=1), offset=10_000) == Stdout(b"end\n", missing_bytes=0)


async def test_slow_client_applies_backpressure(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", make_lines(UNREAD_LIMIT - len(LINE)))
    assert not disk.is_blocked(output)

    output.write("stderr", LINE)
    assert disk.is_blocked(output)
    assert disk.wakeups == 0

    ack(store, stdout_bytes=100)
    assert disk.wakeups == 1
    assert not disk.is_blocked(output)


async def test_nearly_full_disk_applies_backpressure(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", OUTPUT_LIMIT // 2 * b"x")
    # On a nearly full disk, the buffer shrinks from UNREAD_LIMIT to OUTPUT_LIMIT.
    disk.free_bytes = 1000
    assert not disk.is_blocked(output), "a task needs a minimum buffer to make progress"

    output.write("stdout", OUTPUT_LIMIT * b"x")
    assert disk.is_blocked(output)

    ack(store, OUTPUT_LIMIT)
    assert disk.wakeups == 1
    assert not disk.is_blocked(output)


async def test_dropped_output_does_not_block_task(disk: FakeDisk) -> None:
    output = disk.open_store().begin(task_id=1, attempt=1, complete=True)
    disk.directory.rmdir()  # from now on, each write fails, as on a full disk
    output.write("stdout", make_lines(2 * UNREAD_LIMIT))
    assert not disk.is_blocked(output), (
        "the client has nothing to read, so it will never acknowledge anything"
    )


async def test_acknowledged_output_is_not_counted_after_restart(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    total_bytes = 10 * UNREAD_LIMIT  # would be dropped if all of it counted as unread
    lag_bytes = 5_000
    while output.length("stdout") < total_bytes:
        output.write("stdout", LINE)
        ack(store, stdout_bytes=output.length("stdout") - lag_bytes)

    restarted = disk.open_store()
    # Finishing another attempt makes the store enforce its limits on unread output.
    other = restarted.begin(task_id=2, attempt=1, complete=True)
    other.write("stdout", LINE)
    other.end()

    unread = read(restarted.open(task_id=1, attempt=1), offset=total_bytes - lag_bytes)
    assert unread == Stdout(make_lines(lag_bytes), missing_bytes=0)


async def test_absent_client_times_out(disk: FakeDisk) -> None:
    store = disk.open_store(client_timeout_s=0.01)
    output = store.begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", make_lines(2 * UNREAD_LIMIT))
    assert disk.is_blocked(output)

    await eventually(lambda: disk.wakeups == 1, timeout_s=20, what="the client timeout")
    assert not disk.is_blocked(output)
    assert disk.used_bytes <= OUTPUT_LIMIT

    with store.open(task_id=1, attempt=1).reading():  # the client reconnects
        output.write("stdout", 100 * LINE)
        data, missing = read(store.open(task_id=1, attempt=1))
        assert missing > 0
        assert len(data) + missing == 2 * UNREAD_LIMIT + 100 * len(LINE)
        assert data.endswith(100 * LINE), "output was truncated while the client was reading"


async def test_release_unblocks_task(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", make_lines(UNREAD_LIMIT))
    with store.open(task_id=1, attempt=1).reading():  # the read RPC may still be open
        assert disk.is_blocked(output)
        store.release(task_id=1, attempt=1)
    assert not disk.is_blocked(output)
    assert is_truncated(store, task_id=1)


async def test_released_output_is_retained_up_to_limit(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True)
    store.release(task_id=1, attempt=1)
    output.write("stdout", 100 * LINE)
    assert not disk.is_blocked(output)
    assert read(store.open(task_id=1, attempt=1)) == Stdout(100 * LINE, missing_bytes=0)

    output.write("stdout", make_lines(UNREAD_LIMIT))
    assert not disk.is_blocked(output)
    assert is_truncated(store, task_id=1)


async def test_connected_client_does_not_time_out(disk: FakeDisk) -> None:
    store = disk.open_store(client_timeout_s=0)
    output = store.begin(task_id=1, attempt=1, complete=True)
    # This attempt has no reader, so it shows when the timeout has passed.
    other = store.begin(task_id=2, attempt=1, complete=True)
    output.write("stdout", make_lines(UNREAD_LIMIT))
    other.write("stdout", make_lines(UNREAD_LIMIT))
    with store.open(task_id=1, attempt=1).reading():
        await eventually(lambda: not disk.is_blocked(other), timeout_s=20, what="the other client's timeout")
        assert disk.is_blocked(output)
    await eventually(lambda: not disk.is_blocked(output), timeout_s=20, what="the client timeout")


async def test_unread_output_survives_finish_and_restart(disk: FakeDisk) -> None:
    store = disk.open_store(max_bytes=OUTPUT_LIMIT)
    output = store.begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", 100 * LINE)
    assert disk.is_blocked(output) is False
    output.end()
    await store.sync()
    assert not store.batches.newest_id, "unread output must not be replicated yet"

    # Finishing another attempt triggers eviction, which must spare the unread output despite `max_bytes`.
    other = store.begin(task_id=2, attempt=1)
    other.write("stdout", LINE)
    other.end()
    restarted = disk.open_store(max_bytes=OUTPUT_LIMIT)
    for instance in (store, restarted):
        assert read(instance.open(task_id=1, attempt=1)) == Stdout(100 * LINE, missing_bytes=0)
        assert instance.open(task_id=1, attempt=1).finished

    # Once it is read, the output is truncated and batched like any other.
    ack(restarted, stdout_bytes=10_000)
    assert disk.used_bytes <= OUTPUT_LIMIT
    await restarted.sync()
    assert restarted.batches.get(output.key)


async def test_finishing_attempt_releases_backpressure(disk: FakeDisk) -> None:
    output = disk.open_store().begin(task_id=1, attempt=1, complete=True)
    output.write("stdout", make_lines(UNREAD_LIMIT))
    assert disk.is_blocked(output)
    output.end()
    assert disk.wakeups == 1, "the pipe now belongs to the next attempt"


async def test_unread_output_of_finished_attempts_is_limited(
    disk: FakeDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk.open_store()

    def run(task_id: int, size_bytes: int) -> None:
        output = store.begin(task_id, attempt=1, complete=True)
        output.write("stdout", make_lines(size_bytes))
        output.end()

    run(1, UNREAD_LIMIT)
    with store.open(task_id=1, attempt=1).reading():
        for task_id in range(2, 8):
            run(task_id, UNREAD_LIMIT)
        # Outputs without a reader may total 4 * UNREAD_LIMIT, so the oldest two of these six are truncated.
        assert [task_id for task_id in range(1, 8) if is_truncated(store, task_id)] == [2, 3]

        # Their number is limited too: only tasks 7 and 8 stay buffered.
        monkeypatch.setattr(store_module, "MAX_UNREAD_OUTPUTS", 2)
        run(task_id=8, size_bytes=100)
        await store.sync()
        assert store.batches.newest_id, "truncated output should be batched"
        assert [task_id for task_id in (6, 7, 8) if is_truncated(store, task_id)] == [6]


def begin_array_task(store: OutputStore, task_id: int, size: int, job_id: int = 1) -> AttemptOutput:
    output = store.begin(task_id, attempt=1, complete=True, group=job_id)
    output.write("stdout", size * b"x")
    return output


async def test_unread_finished_tasks_block_only_their_own_job(disk: FakeDisk) -> None:
    store = disk.open_store()
    for task_id in (1, 2):
        begin_array_task(store, task_id, UNREAD_LIMIT // 2).end()
    blocked = begin_array_task(store, task_id=3, size=OUTPUT_LIMIT)
    assert disk.is_blocked(blocked)
    assert not disk.is_blocked(begin_array_task(store, task_id=4, size=OUTPUT_LIMIT, job_id=2))

    ack(store, stdout_bytes=UNREAD_LIMIT, task_id=1)
    await eventually(lambda: disk.wakeups, WAIT_S, "the task to be unblocked")
    assert not disk.is_blocked(blocked)


async def test_absent_client_stalls_its_job_only_once(
    disk: FakeDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk.open_store(client_timeout_s=NEVER_S)
    monkeypatch.setattr(store_module, "ARRAY_STALL_S", 0.01)
    first = begin_array_task(store, task_id=1, size=UNREAD_LIMIT)
    first.pause_if_full(lambda: None)  # the first pause starts the job's stall timeout

    # If the second task started a timeout of its own, it would stay blocked.
    monkeypatch.setattr(store_module, "ARRAY_STALL_S", NEVER_S)
    second = begin_array_task(store, task_id=2, size=UNREAD_LIMIT)
    await eventually(
        lambda: not disk.is_blocked(first) and not disk.is_blocked(second),
        WAIT_S,
        "both tasks to be unblocked",
    )
    assert disk.used_bytes <= 2 * OUTPUT_LIMIT


async def test_releasing_one_task_unblocks_its_whole_job(disk: FakeDisk) -> None:
    store = disk.open_store()
    first = begin_array_task(store, task_id=1, size=UNREAD_LIMIT)
    store.release(task_id=1, attempt=1)
    assert not disk.is_blocked(first)

    second = begin_array_task(store, task_id=2, size=UNREAD_LIMIT)
    assert not disk.is_blocked(second)
    assert disk.used_bytes <= 2 * OUTPUT_LIMIT


async def test_short_array_output_is_replicated_without_waiting_for_the_client(disk: FakeDisk) -> None:
    store = disk.open_store()
    short = begin_array_task(store, task_id=1, size=10)
    short.end()
    begin_array_task(store, task_id=2, size=2 * OUTPUT_LIMIT).end()
    await store.sync()
    assert [output.key for output in store.batches.outputs()] == [short.key]


async def test_redirected_stream_is_not_buffered(disk: FakeDisk) -> None:
    """The task writes stdout to a file, so the client reads only stderr."""
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True, group=1, redirected={"stdout"})
    for _ in range(2):
        output.write("stdout", 1000 * LINE)
        ack(store, stdout_bytes=0)  # an ack must not turn buffering on either
    assert disk.used_bytes <= OUTPUT_LIMIT
    assert not disk.is_blocked(output)
    output.write("stderr", 1000 * LINE)
    assert disk.is_blocked(output)


async def test_stall_deadlines_of_abandoned_jobs_are_evicted(
    disk: FakeDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "MAX_STALLED_GROUPS", 2)
    store = disk.open_store()
    for job_id in range(1, 5):
        output = begin_array_task(store, job_id, UNREAD_LIMIT, job_id=job_id)
        store.release(*output.key)
        output.end()

    assert list(store.stall_deadlines) == [3, 4]


async def test_releasing_one_call_leaves_its_programs_other_calls_lossless(disk: FakeDisk) -> None:
    """A program may have a second client."""
    store = disk.open_store()
    released, other = (store.begin(task_id, attempt=1, complete=True, group="program") for task_id in (1, 2))
    store.release(*released.key)
    for output in released, other:
        output.write("stdout", make_lines(UNREAD_LIMIT))
    assert not disk.is_blocked(released)
    assert disk.is_blocked(other)
