"""Tests for output that is retained until its client has read it (``TaskSpec.complete_output``)."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.errors import InvalidRequest, NotRunning
from raftd.output import store as logs_module
from raftd.output.reader import OutputReader
from raftd.output.store import AttemptOutput, OutputStore
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.executor.fakes import Rig, assignment, token
from tests.support.waiting import eventually

LIMIT = 2048
UNREAD = 20_000
LINE = b"x" * 99 + b"\n"


@dataclass
class Disk:
    """A directory with simulated free space."""

    directory: Path
    free_bytes: int = 1 << 40
    wakeups: list[str] = field(default_factory=list)

    def store(self, client_timeout_s: float = 60, max_bytes: int = 1_000_000) -> OutputStore:
        """Open this disk's output store, as after a restart."""
        store = OutputStore(
            self.directory,
            LIMIT,
            100,
            max_bytes,
            unread_limit_bytes=UNREAD,
            client_timeout_s=client_timeout_s,
            free_bytes=lambda _: self.free_bytes,
        )
        store.load()
        return store

    @property
    def used_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.directory.iterdir())

    def must_wait(self, output: AttemptOutput) -> bool:
        """Return whether the program is under backpressure. Its release is recorded in `wakeups`."""
        return output.pause_if_full(lambda: self.wakeups.append("room"))


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path)


def read(logs: OutputReader, offset: int = 0) -> tuple[bytes, int]:
    """Return stdout from this offset, and the number of missing bytes."""
    data, missing = b"", 0
    while (piece := logs.read("stdout", offset)) != (offset, b""):
        missing += piece[0] - offset
        data += piece[1]
        offset = piece[0] + len(piece[1])
    return data, missing


def confirm(store: OutputStore, stdout_bytes: int, task_id: int = 1) -> None:
    store.ack(task_id, 1, stdout_bytes, 0)


async def test_everything_is_kept_until_the_client_has_it(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    for _ in range(100):
        output.write("stdout", LINE)
    assert read(store.open(1, 1)) == (100 * LINE, 0)
    confirm(store, 5_000)
    assert read(store.open(1, 1), 5_000) == (50 * LINE, 0)
    assert disk.used_bytes < 5_000 + LIMIT
    confirm(store, 10_000)
    assert disk.used_bytes <= LIMIT
    output.write("stdout", b"end\n")
    output.end()
    assert read(store.open(1, 1), 10_000) == (b"end\n", 0)


async def test_a_program_waits_for_a_slow_client(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    output.write("stdout", (UNREAD // 100 - 1) * LINE)
    assert not disk.must_wait(output)
    output.write("stderr", LINE)
    assert disk.must_wait(output)
    assert disk.wakeups == []
    confirm(store, 100)
    assert disk.wakeups == ["room"]
    assert not disk.must_wait(output)


async def test_a_program_waits_while_the_disk_is_nearly_full(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    output.write("stdout", LIMIT // 2 * b"x")
    disk.free_bytes = 1000
    assert not disk.must_wait(output), "without any space, it could never go on"
    output.write("stdout", LIMIT * b"x")
    assert disk.must_wait(output)
    confirm(store, LIMIT)
    assert disk.wakeups == ["room"]
    assert not disk.must_wait(output)


async def test_a_program_does_not_wait_for_output_that_could_not_be_written(disk: Disk) -> None:
    output = disk.store().begin(1, 1, complete=True)
    disk.directory.rmdir()  # from now on, each write fails, as on a full disk
    output.write("stdout", 2 * UNREAD // 100 * LINE)
    assert not disk.must_wait(output), "the client has nothing to read, so it will never confirm anything"


async def test_a_restart_does_not_count_output_that_the_client_has_read(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    for number in range(10 * UNREAD // len(LINE)):
        output.write("stdout", LINE)
        confirm(store, (number + 1) * len(LINE) - 5_000)
    store = disk.store()
    other = store.begin(2, 1, complete=True)
    other.write("stdout", LINE)
    other.end()
    data, missing = read(store.open(1, 1), 10 * UNREAD - 5_000)
    assert (len(data), missing) == (5_000, 0)


async def test_a_program_does_not_wait_for_a_client_that_never_comes(disk: Disk) -> None:
    store = disk.store(client_timeout_s=0.01)
    output = store.begin(1, 1, complete=True)
    output.write("stdout", 2 * UNREAD // 100 * LINE)
    assert disk.must_wait(output)
    await eventually(lambda: disk.wakeups == ["room"], 20, "the node to give up the client")
    assert not disk.must_wait(output)
    assert disk.used_bytes <= LIMIT
    with store.open(1, 1).reading():  # it comes back
        output.write("stdout", 100 * LINE)
        data, missing = read(store.open(1, 1))
        assert missing > 0
        assert len(data) + missing == 2 * UNREAD + 100 * len(LINE)
        assert data.endswith(100 * LINE), "nothing is left out while the client reads"


async def test_a_program_does_not_wait_for_a_client_that_has_left(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    output.write("stdout", UNREAD // 100 * LINE)
    with store.open(1, 1).reading():  # the node may notice the end of this call later
        assert disk.must_wait(output)
        store.release(1, 1)
    assert not disk.must_wait(output)
    assert read(store.open(1, 1))[1] > 0, "only the beginning and the end are kept"


async def test_the_output_stays_for_a_client_that_has_left_as_long_as_there_is_room(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True)
    store.release(1, 1)
    output.write("stdout", 100 * LINE)
    assert not disk.must_wait(output)
    assert read(store.open(1, 1)) == (100 * LINE, 0)
    output.write("stdout", UNREAD // 100 * LINE)
    assert not disk.must_wait(output)
    assert read(store.open(1, 1))[1] > 0


async def test_a_client_that_reads_slowly_is_not_given_up(disk: Disk) -> None:
    store = disk.store(client_timeout_s=0)
    output, other = store.begin(1, 1, complete=True), store.begin(2, 1, complete=True)
    for one in (output, other):
        one.write("stdout", UNREAD // 100 * LINE)
    with store.open(1, 1).reading():
        await eventually(lambda: not disk.must_wait(other), 20, "the node to give up the other client")
        assert disk.must_wait(output)
    await eventually(lambda: not disk.must_wait(output), 20, "the node to give up the client")


async def test_the_rest_is_kept_after_the_end_and_across_a_restart(disk: Disk) -> None:
    store = disk.store(max_bytes=LIMIT)
    output = store.begin(1, 1, complete=True)
    output.write("stdout", 100 * LINE)
    assert disk.must_wait(output) is False
    output.end()
    await store.sync()
    assert not store.batches.newest_id, "other nodes get no copy of an output that is still needed"
    other = store.begin(2, 1)
    other.write("stdout", LINE)
    other.end()
    for one in (store, disk.store(max_bytes=LIMIT)):
        assert read(one.open(1, 1)) == (100 * LINE, 0)
        assert one.open(1, 1).finished
    confirm(one, 10_000)
    assert disk.used_bytes <= LIMIT
    await one.sync()
    assert one.batches.get((1, 1))


async def test_the_end_of_an_attempt_frees_its_slot_although_the_client_has_not_read(disk: Disk) -> None:
    output = disk.store().begin(1, 1, complete=True)
    output.write("stdout", UNREAD // 100 * LINE)
    assert disk.must_wait(output)
    output.end()
    assert disk.wakeups == ["room"], "the pipe now belongs to the next attempt"


async def test_unread_output_of_ended_attempts_is_limited(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk.store()

    def run(task_id: int, size_bytes: int) -> None:
        output = store.begin(task_id, 1, complete=True)
        output.write("stdout", size_bytes // 100 * LINE)
        output.end()

    run(1, UNREAD)
    with store.open(1, 1).reading():
        for task_id in range(2, 8):
            run(task_id, UNREAD)
        kept = {task_id: not read(store.open(task_id, 1))[1] for task_id in range(1, 8)}
        assert kept == {1: True, 2: False, 3: False, 4: True, 5: True, 6: True, 7: True}
        monkeypatch.setattr(logs_module, "MAX_UNREAD_OUTPUTS", 2)
        run(8, 100)
        await store.sync()
        assert store.batches.newest_id
        assert [bool(read(store.open(task_id, 1))[1]) for task_id in (6, 7, 8)] == [True, False, False]


# --- with the processes of a slot ------------------------------------------------------------------------------------


async def start(rig: Rig, script: str, ready: Callable[[bytes], bool]) -> None:
    """Run a shell script with complete output, and wait until its stdout satisfies `ready`."""
    rig.leader.start(replace(assignment(1, "shell", "sh", "-c", script), complete_output=True))
    await eventually(lambda: rig.find_running(token(1)), 30, "the task to run")
    await eventually(lambda: ready(rig.output(1)), 30, "the program to write")


async def consume(rig: Rig, task_id: int) -> bytearray:
    """Read an attempt's stdout as a client would, until the attempt finishes."""
    logs = rig.executor.logs.open(task_id, 1)
    data = bytearray()
    with logs.reading():
        while True:
            has_ended = logs.finished
            while piece := logs.read("stdout", len(data))[1]:
                data += piece
            rig.executor.logs.ack(task_id, 1, len(data), 0)
            if has_ended:
                return data
            await logs.changed()


async def test_a_program_on_a_slot_waits_and_loses_nothing(tmp_path: Path) -> None:
    async with Rig(tmp_path, output_limit_bytes=50_000, unread_output_bytes=200_000) as rig:
        written = tmp_path / "written"
        script = f"head -c 4000000 /dev/zero; touch '{written}'; printf end"
        await start(rig, script, lambda stdout: len(stdout) >= 200_000)
        assert not written.exists(), "a pipe has room for 1 MiB"
        assert await consume(rig, 1) == bytes(4_000_000) + b"end"
        assert (await rig.leader.wait_for_end(token(1))).outcome is AttemptOutcome.SUCCEEDED
        assert len(rig.output(1)) <= 50_000
        await rig.run(assignment(2, "shell", "echo", "next"))
        assert rig.output(2) == b"next\n"


async def test_a_signal_reaches_the_program_and_its_children(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        # The outer shell handles the signal when the inner one has ended, which also needs the signal for that.
        script = "trap 'echo interrupted; exit 7' INT; sh -c 'echo ready; exec sleep 600'"
        await start(rig, script, b"ready\n".__eq__)
        rig.executor.signal(1, "INT")
        end = await rig.leader.wait_for_end(token(1))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, "exit status 7")
        assert rig.output(1) == b"ready\ninterrupted\n"
        with pytest.raises(NotRunning, match="t1 is not running"):
            rig.executor.signal(1, "INT")


async def test_only_programs_get_signals(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "600"))
        await eventually(lambda: rig.find_running(token(1)), 30, "the task to run")
        with pytest.raises(InvalidRequest, match="kind is sleep"):
            rig.executor.signal(1, "INT")
        with pytest.raises(InvalidRequest, match="invalid signal 'KILL': expected one of INT, TERM"):
            rig.executor.signal(1, "KILL")


def begin_array_task(store: OutputStore, task_id: int, size: int, job_id: int = 1) -> AttemptOutput:
    output = store.begin(task_id, 1, complete=True, job_id=job_id)
    output.write("stdout", size * b"x")
    return output


async def test_unread_finished_tasks_block_only_their_own_job(disk: Disk) -> None:
    store = disk.store()
    for task_id in (1, 2):
        begin_array_task(store, task_id, UNREAD // 2).end()
    blocked = begin_array_task(store, 3, LIMIT)
    assert disk.must_wait(blocked)
    assert not disk.must_wait(begin_array_task(store, 4, LIMIT, job_id=2))
    confirm(store, UNREAD)
    await eventually(lambda: disk.wakeups, 30, "the task is woken")
    assert not disk.must_wait(blocked)


@pytest.mark.parametrize("is_released", [False, True])
async def test_an_absent_client_stalls_its_job_only_once(
    disk: Disk, monkeypatch: pytest.MonkeyPatch, is_released: bool
) -> None:
    store = disk.store(client_timeout_s=3600)
    monkeypatch.setattr(logs_module, "ARRAY_STALL_S", 3600 if is_released else 0.01)
    first = begin_array_task(store, 1, UNREAD)
    if is_released:
        store.release(1, 1)
    disk.must_wait(first)  # starts the timeout
    monkeypatch.setattr(logs_module, "ARRAY_STALL_S", 3600)
    second = begin_array_task(store, 2, UNREAD)
    await eventually(lambda: not disk.must_wait(first) and not disk.must_wait(second), 30, "both continue")
    assert disk.used_bytes <= 2 * LIMIT


async def test_short_array_output_is_replicated_without_waiting_for_the_client(disk: Disk) -> None:
    store = disk.store()
    begin_array_task(store, 1, 10).end()
    begin_array_task(store, 2, 2 * LIMIT).end()
    await store.sync()
    assert [output.key for output in store.batches.outputs()] == [(1, 1)]


async def test_redirected_stream_is_not_buffered(disk: Disk) -> None:
    store = disk.store()
    output = store.begin(1, 1, complete=True, job_id=1, redirected={"stdout"})
    for _ in range(2):
        output.write("stdout", 1000 * LINE)
        confirm(store, 0)
    assert disk.used_bytes <= LIMIT
    assert not disk.must_wait(output)
    output.write("stderr", 1000 * LINE)
    assert disk.must_wait(output)
