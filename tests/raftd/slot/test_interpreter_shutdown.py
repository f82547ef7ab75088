"""A terminated idle interpreter has a limited time to run its exit handlers and flush its files."""

from pathlib import Path

import pytest

from raftd.slot.interpreter_pool import MAX_IDLE
from raftd.slot.syscalls import is_running, process_id
from tests.raftd.executor.fakes import WAIT_S
from tests.raftd.slot.small_node import GETPID_TASK, SmallNode, as_function, as_program
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci

WRITE_CHILD_PID_AT_EXIT = """
import atexit, subprocess, sys

child = subprocess.Popen(["sleep", "600"], start_new_session=True)
sys.pid_file = open({path!r}, "w")  # stays open, so only a clean exit flushes it
atexit.register(print, child.pid, file=sys.pid_file)
"""
HANG_AT_EXIT = """
import atexit, time

atexit.register(time.sleep, 600)
"""
CREATE_FILE_THEN_HANG_AT_EXIT = """
import atexit, time

# Exit handlers run in reverse order.
atexit.register(time.sleep, 600)
atexit.register(open, {path!r}, "w")
"""


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("cause", ["shutdown", "gpu", "idle limit"])
async def test_idle_interpreter_is_terminated(tmp_path: Path, cause: str, hangs: bool) -> None:
    path = tmp_path / "written"
    gpus = ("0",) if cause == "gpu" else ()
    async with SmallNode(tmp_path, stop_grace_ms=50 if hangs else 600_000) as node:
        code = HANG_AT_EXIT if hangs else WRITE_CHILD_PID_AT_EXIT.format(path=str(path))
        await node.run_task(as_function(code), submitter_id="a", gpus=gpus)
        process = process_id(await node.run_task(GETPID_TASK, submitter_id="a", gpus=gpus))
        assert not node.executor.stop_interpreters("other")

        if cause == "shutdown":
            assert node.executor.stop_interpreters("a")
        elif cause == "gpu":
            await node.run_task(as_program("print(1)"), gpus=gpus, slot=1)
            assert not is_running(process)
        else:
            for number in range(MAX_IDLE + 1):
                await node.run_task(GETPID_TASK, submitter_id=f"p{number}")

        await eventually(lambda: not is_running(process), WAIT_S, "the interpreter to exit")
        assert not node.executor.stop_interpreters("a")
        if not hangs:
            assert not is_running(process_id(int(path.read_text())))


async def test_exiting_interpreter_does_not_block_slot(tmp_path: Path) -> None:
    exit_started = tmp_path / "began"
    async with SmallNode(tmp_path, stop_grace_ms=600_000) as node:
        await node.run_task(
            as_function(CREATE_FILE_THEN_HANG_AT_EXIT.format(path=str(exit_started))),
            submitter_id="a",
        )
        node.executor.stop_interpreters("a")
        await eventually(exit_started.exists, WAIT_S, "the first exit handler")

        # Another task runs while the first interpreter is still exiting.
        await node.run_task(GETPID_TASK, submitter_id="b")
        assert node.executor.stop_interpreters("a")


async def test_exiting_interpreter_gets_no_new_attempt(tmp_path: Path) -> None:
    exit_started = tmp_path / "began"
    async with SmallNode(tmp_path, stop_grace_ms=1_000) as node:
        await node.run_task(
            as_function(CREATE_FILE_THEN_HANG_AT_EXIT.format(path=str(exit_started))),
            submitter_id="a",
        )
        exiting_pid = await node.run_task(GETPID_TASK, submitter_id="a")
        node.executor.stop_interpreters("a")
        await eventually(exit_started.exists, WAIT_S, "the first exit handler")

        assert await node.run_task(GETPID_TASK, submitter_id="a") != exiting_pid
