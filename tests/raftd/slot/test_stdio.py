"""Tests for tasks that close, replace or write to file descriptors that they do not own."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import cloudpickle
import pytest

from raftd.base.reason_messages import describe_reason
from raftd.executor.slot_pool import DAEMONIZED_REASON
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.frames import Decoder, FetchBlob, SlotReady, StopRequest, encode
from raftd.tasks.context import current_context
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.slot_processes import interpreters, slot_pid, wait_until_started, with_test_kinds
from tests.raftd.slot.assignments import call, rig
from tests.support.waiting import eventually


def close_stdio() -> str:
    """Close descriptors 0 to 2, so that files opened later reuse them."""
    os.closerange(0, 3)
    return "done"


def close_low_descriptors() -> str:
    """Close descriptors 3 to 255, as daemonization libraries do by default."""
    os.closerange(3, 256)
    return "done"


def close_all() -> str:
    """Close all descriptors, as some daemonization libraries do."""
    os.closerange(0, 1 << 20)
    return "done"


def write_to_all() -> str:
    """Write to all open descriptors."""
    for fd in range(3, 2_000):
        try:
            os.write(fd, b"garbage")
        except OSError:
            continue
    return "done"


def replace_all() -> str:
    """Redirect all descriptors to /dev/null, including the slot's high-numbered ones."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(2_000):
        if fd != null:
            os.dup2(null, fd)
    return "done"


def close_all_in_child() -> str:
    """Fork a child that closes all descriptors. Then both processes return from the function."""
    pid = os.fork()
    if pid == 0:
        os.closerange(0, 1 << 20)
        return "in the child"
    os.waitpid(pid, 0)
    return "done"


def make_stdout_nonblocking() -> str:
    """Make stdout non-blocking, as Node.js does, which could truncate the next task's output."""
    subprocess.run([sys.executable, "-c", "import os; os.set_blocking(1, False)"], check=True)
    return "done"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("task", "keeps_interpreter"),
    [
        (close_stdio, True),
        (close_low_descriptors, False),
        (close_all, False),
        (write_to_all, True),
        (replace_all, False),
        (close_all_in_child, True),
        (make_stdout_nonblocking, True),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
async def test_descriptor_changes_do_not_affect_next_task(
    tmp_path: Path, task: Callable[[], str], keeps_interpreter: bool
) -> None:
    def print_large_output() -> None:
        print("x" * 3_000_000, end="")

    async with rig(tmp_path, output_limit_bytes=4_000_000) as one:
        end = await one.run(call(1, task))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.SUCCEEDED, "")
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == "done"
        assert bool(interpreters(one)) is keeps_interpreter

        assert (await one.run(call(2, print_large_output))).outcome is AttemptOutcome.SUCCEEDED
        assert one.output(2) == b"x" * 3_000_000


async def test_isolated_task_can_close_all_descriptors(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-isolated",), task_env=with_test_kinds()) as one:
        for counter in (1, 2):
            end = await one.run(assignment(counter, "test-isolated", "close"))
            assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.SUCCEEDED, "")


async def test_task_that_closed_its_socket_fails_cleanly_and_can_be_stopped(
    tmp_path: Path,
) -> None:
    def close_and_put_blob() -> None:
        os.closerange(0, 1 << 20)
        current_context().progress(0.5)
        current_context().blobs.put(b"x")

    def close_and_wait() -> None:
        import threading

        os.closerange(0, 1 << 20)
        Path("../closed").touch()
        while True:  # a signal that arrives just before an unbounded wait would not interrupt it
            threading.Event().wait(0.05)

    async with rig(tmp_path, stop_grace_ms=60_000) as one:
        end = await one.run(call(1, close_and_put_blob))
        assert end.outcome is AttemptOutcome.FAILED
        assert "closed" in describe_reason(end.reason)

        one.leader.start(call(2, close_and_wait))
        await wait_until_started(one, 2)
        await eventually(
            lambda: list((tmp_path / "work").glob("*/*/closed")), WAIT_S, "the descriptors to be closed"
        )
        one.leader.stop(token(2), StopReason.CANCELLED)
        end = await one.leader.wait_for_end(token(2))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert "was stopped" in describe_reason(end.reason)


async def test_daemonizing_task_fails_with_specific_reason(tmp_path: Path) -> None:
    """Some libraries continue in a forked child and exit the parent process, which is the interpreter here."""

    def daemonize() -> None:
        if os.fork():
            os._exit(0)

    async with rig(tmp_path) as one:
        end = await one.run(call(1, daemonize))
        assert end.outcome is AttemptOutcome.FAILED
        assert describe_reason(end.reason).startswith(DAEMONIZED_REASON.text)
        assert (await one.run(call(2, abs, -1))).outcome is AttemptOutcome.SUCCEEDED


@pytest.mark.parametrize("forged_path", ["mine", "node/work/../../mine", "node/work/.."])
async def test_forged_slot_directory_is_not_removed(tmp_path: Path, forged_path: str) -> None:
    """A task can write to its slot's socket, so it can claim any directory as the slot's."""
    files = tmp_path / "mine" / "files"
    files.mkdir(parents=True)
    frame = encode(SlotReady(bytes(tmp_path / forged_path)))

    def forge_ready_frame() -> None:
        for fd in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                os.write(fd, frame)

    async with rig(tmp_path / "node") as one:
        (run_dir,) = (tmp_path / "node" / "work").iterdir()
        await one.run(call(1, forge_ready_frame))
        os.kill(slot_pid(one), signal.SIGKILL)
        await eventually(lambda: not run_dir.exists(), WAIT_S, "the dead slot's directory to be removed")
        assert (tmp_path / "node" / "attempts").exists()
    assert files.exists()


def test_decoder_skips_bytes_between_frames() -> None:
    decoder = Decoder()
    frames = StopRequest("1.1"), FetchBlob("1.1/1", "f00")
    first, second = map(encode, frames)
    stream = b"garbage" + first + b"\x00" * 40 + second[:3] + second
    chunks = [stream[start : start + 5] for start in range(0, len(stream), 5)]
    decoded = [frame for chunk in chunks for frame in decoder.feed(chunk)]
    assert decoded == list(frames)
