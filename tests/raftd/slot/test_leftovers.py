"""Tests for leaked threads, child processes and shared memory: their lifetime and where their output goes."""

import mmap
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.scheduler.state.attach import AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.interpreter import MAX_CHILDREN
from raftd.slot.syscalls import process_table
from raftd.tasks.context import current_context
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.slot_processes import slot_pid, wait_until_started
from tests.raftd.slot.assignments import call, result, rig, with_runtime_env
from tests.raftd.slot.leftovers import leak_thread_and_daemon, uses_shared_memory
from tests.support.waiting import eventually, wait_until

SHM = Path("/dev/shm")


def alive(pids: set[int]) -> set[int]:
    return pids & process_table().keys()


@pytest.mark.ci
@pytest.mark.parametrize("meanwhile", ["nothing", "function", "program"])
async def test_threads_and_children_stay_until_their_program_ends(
    tmp_path: Path, program: subprocess.Popen[bytes], meanwhile: str
) -> None:
    async with Rig(tmp_path, kinds=("python", "shell"), task_env=dict(os.environ)) as one:
        name, found = f"name.{program.pid}", RuntimeEnv(env=dict(os.environb))
        pids = await result(one, with_runtime_env(one, call(1, leak_thread_and_daemon), found), name)
        failed = await one.run(replace(call(2, int, "no number"), submitter_id=name))
        assert failed.outcome is AttemptOutcome.FAILED
        await result(one, call(3, os.getpid), "another")
        assert await result(one, call(4, threading.active_count), name) == 2
        assert alive(pids) == pids
        if meanwhile != "nothing":
            is_function = meanwhile == "function"
            one.leader.start(
                call(5, time.sleep, 1000) if is_function else assignment(5, "shell", "sleep", "1000")
            )
            await wait_until_started(one, 5)
        program.kill()
        await eventually(lambda: not alive(pids), WAIT_S, "the interpreter and the daemon to end")
        assert bool(one.executor.slots.tokens()) == (meanwhile != "nothing")


@pytest.mark.parametrize("how", ["stopped", "retried"])
async def test_nothing_is_left_when_a_call_is_reported_that_may_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    async with rig(tmp_path) as one:
        pids = await result(one, call(1, leak_thread_and_daemon))
        tell = one.executor.attach.on_finished
        left: list[set[int]] = []

        def told(end: AttemptFinished, can_defer: bool) -> None:
            left.append(alive(pids))
            tell(end, can_defer)

        monkeypatch.setattr(one.executor.attach, "on_finished", told)
        if how == "stopped":
            one.leader.start(call(2, time.sleep, 1000))
            await wait_until_started(one, 2)
            one.leader.stop(token(2))
        else:
            one.leader.start(replace(call(2, int, "no number"), is_last=False))
        await one.leader.wait_for_end(token(2))
        assert left == [set()]


async def test_threads_and_children_do_not_stay_on_a_node_with_limits(tmp_path: Path) -> None:
    async with rig(tmp_path, task_memory_bytes=1 << 30) as one:
        pid = await result(one, call(1, os.getpid))
        pids = await result(one, call(2, leak_thread_and_daemon))
        assert pid in pids
        assert not alive(pids)


@pytest.mark.ci
async def test_ended_children_do_not_pile_up(tmp_path: Path) -> None:
    def starts() -> int:
        for _ in range(MAX_CHILDREN + 1):
            os.posix_spawnp("true", ["true"], {})
        return os.getpid()

    async with rig(tmp_path) as one:
        assert not alive({await result(one, call(1, starts))})


async def test_output_of_a_child_reaches_no_other_program_and_does_not_block_it(tmp_path: Path) -> None:
    done = tmp_path / "done"

    def starts() -> None:
        script = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done; seq 30000; seq 30000 >&2; touch {done}; exec yes"
        os.posix_spawnp("sh", ["sh", "-c", script], os.environ)

    def waits() -> None:
        (tmp_path / "go").touch()
        wait_until(done.exists, WAIT_S, "the child to print more than a pipe holds")
        print("own")

    async with Rig(tmp_path, kinds=("python", "shell"), task_env=dict(os.environ)) as one:
        await result(one, call(1, starts))
        await result(one, call(2, waits), "another")
        await one.run(assignment(3, "shell", "echo", "own"))
        assert [one.output(2), one.output(3), one.output(2, "stderr")] == [b"own\n", b"own\n", b""]
        # Here the interpreter of the child itself takes the calls of the other program from the queue.
        calls = [
            replace(call(number, print, "own"), submitter_id=("program", "another")[number % 2])
            for number in range(4, 12)
        ]
        one.leader.start(*calls)
        await one.leader.wait_for_end(token(11))
        assert {one.output(number) for number in range(5, 12, 2)} == {b"own\n"}


async def test_a_thread_stays_in_the_directory_of_its_call_but_sends_no_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def starts() -> None:
        context = current_context()

        def later() -> None:
            wait_until((tmp_path / "go").exists, WAIT_S, "the call to end")
            context.progress(1.0)
            Path("done").touch()

        threading.Thread(target=later).start()

    async with rig(tmp_path) as one:
        heard: list[bool] = []
        monkeypatch.setattr(one.executor.attach, "on_progress", lambda: heard.append(True))
        await result(
            one, with_runtime_env(one, call(1, starts), RuntimeEnv(str(tmp_path), env=dict(os.environb)))
        )
        (tmp_path / "go").touch()
        await eventually((tmp_path / "done").exists, WAIT_S, "the thread to write its file")
        await result(one, call(2, os.getpid))
        assert not heard


@pytest.fixture
def prefix() -> Iterator[str]:
    """Yield a unique prefix for file names in /dev/shm."""
    prefix = f"test-{os.urandom(8).hex()}-"
    yield prefix
    for path in SHM.glob(f"{prefix}*"):
        path.unlink()


@pytest.mark.ci
@pytest.mark.parametrize("how", ["interpreter", "slot", "node"])
async def test_only_own_shared_memory_is_removed(tmp_path: Path, prefix: str, how: str) -> None:
    def left() -> set[str]:
        return {path.name.removeprefix(prefix) for path in SHM.glob(f"{prefix}*")}

    (SHM / f"{prefix}submitter").write_bytes(b"1")
    async with rig(tmp_path) as one:
        semaphore = SHM / await result(one, call(1, uses_shared_memory, prefix))
        assert semaphore.exists()
        (SHM / f"{prefix}replaced").unlink()
        (SHM / f"{prefix}replaced").touch()
        with (SHM / f"{prefix}used").open("r+b") as file:
            used = mmap.mmap(file.fileno(), 1)
        if how == "interpreter":
            assert (await one.run(call(2, lambda: os._exit(1)))).outcome is AttemptOutcome.CRASHED
        elif how == "slot":
            os.kill(slot_pid(one), signal.SIGKILL)
        if how != "node":
            await eventually(lambda: "own" not in left(), WAIT_S, "the memory to be removed")
    used.close()
    assert left() == {"returned", "submitter", "used", "replaced"}
    assert not semaphore.exists()
