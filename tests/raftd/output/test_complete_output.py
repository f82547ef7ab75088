"""Tests for output that is retained until its client has read it (``TaskSpec.complete_output``)."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.errors import InvalidRequest, NotRunning
from raftd.output import store as store_module
from raftd.output.reader import OutputReader
from raftd.output.store import AttemptOutput, OutputStore
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment, token
from tests.support.waiting import eventually

WAIT_S = 30
OUTPUT_LIMIT = 2048
UNREAD_LIMIT = 20_000
LINE = b"x" * 99 + b"\n"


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
        """Return whether the program is under backpressure. `wakeups` counts its releases."""
        return output.pause_if_full(self._wake)

    def _wake(self) -> None:
        self.wakeups += 1


@pytest.fixture
def disk(tmp_path: Path) -> FakeDisk:
    return FakeDisk(tmp_path)


class Stdout(NamedTuple):
    data: bytes
    missing_bytes: int


def read(logs: OutputReader, offset: int = 0) -> Stdout:
    """Read all available stdout from this offset."""
    data = b""
    missing = 0
    while True:
        start, chunk = logs.read("stdout", offset)
        if start == offset and not chunk:
            return Stdout(data, missing)
        missing += start - offset
        data += chunk
        offset = start + len(chunk)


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
    for number in range(10 * UNREAD_LIMIT // len(LINE)):
        output.write("stdout", LINE)
        ack(store, (number + 1) * len(LINE) - 5_000)

    store = disk.open_store()
    other = store.begin(task_id=2, attempt=1, complete=True)
    other.write("stdout", LINE)
    other.end()
    data, missing = read(store.open(task_id=1, attempt=1), 10 * UNREAD_LIMIT - 5_000)
    assert len(data) == 5_000
    assert missing == 0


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

    other = store.begin(task_id=2, attempt=1)
    other.write("stdout", LINE)
    other.end()
    restarted = disk.open_store(max_bytes=OUTPUT_LIMIT)
    for instance in (store, restarted):
        assert read(instance.open(task_id=1, attempt=1)) == Stdout(100 * LINE, missing_bytes=0)
        assert instance.open(task_id=1, attempt=1).finished

    ack(restarted, stdout_bytes=10_000)
    assert disk.used_bytes <= OUTPUT_LIMIT
    await restarted.sync()
    assert restarted.batches.get((1, 1))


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
        assert [task_id for task_id in range(1, 8) if is_truncated(store, task_id)] == [2, 3]

        monkeypatch.setattr(store_module, "MAX_UNREAD_OUTPUTS", 2)
        run(8, 100)
        await store.sync()
        assert store.batches.newest_id
        assert [task_id for task_id in (6, 7, 8) if is_truncated(store, task_id)] == [6]


async def start_script(harness: ExecutorHarness, script: str, ready: Callable[[bytes], bool]) -> None:
    """Run a shell script with complete output, and wait until its stdout satisfies `ready`."""
    harness.leader.start(replace(make_assignment(1, "shell", "sh", "-c", script), complete_output=True))
    await eventually(lambda: harness.find_running(token(1)), WAIT_S, "the task to run")
    await eventually(lambda: ready(harness.output(1)), WAIT_S, "the program to write")


async def consume(harness: ExecutorHarness, task_id: int) -> bytearray:
    """Read an attempt's stdout as a client would, until the attempt finishes."""
    logs = harness.executor.logs.open(task_id, attempt=1)
    data = bytearray()
    with logs.reading():
        while True:
            is_finished = logs.finished
            unread = read(logs, offset=len(data))
            data += unread.data
            harness.executor.logs.ack(task_id, attempt=1, stdout_bytes=len(data), stderr_bytes=0)
            if is_finished:
                return data
            await logs.changed()


async def test_blocked_program_loses_no_output(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, output_limit_bytes=50_000, unread_output_bytes=200_000) as harness:
        written = tmp_path / "written"
        script = f"head -c 4000000 /dev/zero; touch '{written}'; printf end"
        await start_script(harness, script, lambda stdout: len(stdout) >= 200_000)
        assert not written.exists(), "the program should block, since a pipe holds at most 1 MiB"
        assert await consume(harness, task_id=1) == bytes(4_000_000) + b"end"
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert len(harness.output(1)) <= 50_000

        await harness.run(make_assignment(2, "shell", "echo", "next"))
        assert harness.output(2) == b"next\n"


async def test_signal_reaches_program_and_its_children(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        # The outer shell runs its trap only after the inner one exits, so both must receive the signal.
        script = "trap 'echo interrupted; exit 7' INT; sh -c 'echo ready; exec sleep 600'"
        await start_script(harness, script, lambda stdout: stdout == b"ready\n")

        harness.executor.signal(1, "INT")
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome == AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "exit status 7"
        assert harness.output(1) == b"ready\ninterrupted\n"

        with pytest.raises(NotRunning, match="t1 is not running"):
            harness.executor.signal(1, "INT")


async def test_signal_rejects_unsupported_kind_or_signal(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "sleep", "600"))
        await eventually(lambda: harness.find_running(token(1)), WAIT_S, "the task to run")
        with pytest.raises(InvalidRequest, match="kind is sleep"):
            harness.executor.signal(1, "INT")
        with pytest.raises(InvalidRequest, match="invalid signal 'KILL'"):
            harness.executor.signal(1, "KILL")


def begin_array_task(store: OutputStore, task_id: int, size: int, job_id: int = 1) -> AttemptOutput:
    output = store.begin(task_id, attempt=1, complete=True, job_id=job_id)
    output.write("stdout", size * b"x")
    return output


async def test_unread_finished_tasks_block_only_their_own_job(disk: FakeDisk) -> None:
    store = disk.open_store()
    for task_id in (1, 2):
        begin_array_task(store, task_id, UNREAD_LIMIT // 2).end()
    blocked = begin_array_task(store, task_id=3, size=OUTPUT_LIMIT)
    assert disk.is_blocked(blocked)
    assert not disk.is_blocked(begin_array_task(store, task_id=4, size=OUTPUT_LIMIT, job_id=2))

    ack(store, UNREAD_LIMIT)
    await eventually(lambda: disk.wakeups, WAIT_S, "the task to be unblocked")
    assert not disk.is_blocked(blocked)


@pytest.mark.parametrize("is_released", [False, True])
async def test_absent_client_stalls_its_job_only_once(
    disk: FakeDisk, monkeypatch: pytest.MonkeyPatch, is_released: bool
) -> None:
    store = disk.open_store(client_timeout_s=3600)
    monkeypatch.setattr(store_module, "ARRAY_STALL_S", 3600 if is_released else 0.01)
    first = begin_array_task(store, task_id=1, size=UNREAD_LIMIT)
    if is_released:
        store.release(task_id=1, attempt=1)
    disk.is_blocked(first)  # starts the timeout

    monkeypatch.setattr(store_module, "ARRAY_STALL_S", 3600)
    second = begin_array_task(store, task_id=2, size=UNREAD_LIMIT)
    await eventually(
        lambda: not disk.is_blocked(first) and not disk.is_blocked(second),
        WAIT_S,
        "both tasks to be unblocked",
    )
    assert disk.used_bytes <= 2 * OUTPUT_LIMIT


async def test_short_array_output_is_replicated_without_waiting_for_the_client(disk: FakeDisk) -> None:
    store = disk.open_store()
    begin_array_task(store, task_id=1, size=10).end()
    begin_array_task(store, task_id=2, size=2 * OUTPUT_LIMIT).end()
    await store.sync()
    assert [output.key for output in store.batches.outputs()] == [(1, 1)]


async def test_redirected_stream_is_not_buffered(disk: FakeDisk) -> None:
    store = disk.open_store()
    output = store.begin(task_id=1, attempt=1, complete=True, job_id=1, redirected={"stdout"})
    for _ in range(2):
        output.write("stdout", 1000 * LINE)
        ack(store, stdout_bytes=0)
    assert disk.used_bytes <= OUTPUT_LIMIT
    assert not disk.is_blocked(output)
    output.write("stderr", 1000 * LINE)
    assert disk.is_blocked(output)
