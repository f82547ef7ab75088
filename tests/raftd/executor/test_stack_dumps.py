"""Stack dumps of running, stopped and crashed calls, on real slots.

A chunk is one task that runs several calls (items) of a ``map``. raftd requests a dump with a signal. If the task
has started threads, a helper thread in its interpreter, the reader, writes the dump. If that times out, raftd asks
the main thread, and finally uses faulthandler, which needs no GIL but dumps only the main thread.
"""

import ctypes
import gc
import os
import pickle
import re
import signal
import sys
import threading
from functools import partial
from pathlib import Path

import cloudpickle
import pytest
from msgspec.structs import replace

from raftctl.client.calls.futures import Future, set_outcome
from raftd.base.reason_messages import describe_reason
from raftd.errors import InvalidRequest, NotRunning
from raftd.executor import stack_dumps
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import StopReason
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.call_output import Decoder, plain_text
from raftd.tasks.chunks import EachRow, run_chunk
from raftd.tasks.locations import encode_item
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment, token
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci


def make_chunk(task_id: int, bug: str, *, is_tagged: bool = True) -> Assignment:
    """Return a chunk of items 3, 35 and 67, where item 35 has the bug.

    Item 35 prints "up" and, unless its bug ends the process, hangs. The bug "deadlock" does nothing else.
    With ``is_tagged``, each row carries its item number.
    """

    def buggy(behavior: str) -> None:
        if not behavior:
            from raftd.tasks import chunks

            chunks.SLOW_CALL_S = chunks.LIMIT_S = WAIT_S  # a busy machine must not cut the chunk short
            return
        if behavior == "reset dump signals":
            signal.signal(signal.SIGURG, signal.SIG_DFL)
            signal.signal(signal.SIGWINCH, signal.SIG_DFL)
        elif behavior == "threaded":
            threading.Thread(target=threading.Event().wait, daemon=True).start()
        print("up", flush=True)
        if behavior == "segfault":
            ctypes.string_at(0)
        elif behavior == "abort during gc":
            gc.callbacks.append(lambda *_: os.abort())
            gc.collect()
        elif behavior == "abort in native thread":
            threading.Thread(target=threading.Event().wait, daemon=True).start()  # must not be blamed
            libc = ctypes.CDLL(None)
            thread = ctypes.c_void_p()
            libc.pthread_create(ctypes.byref(thread), None, libc.abort, None)
            libc.pthread_join(thread, None)
        elif behavior == "exit":
            os._exit(3)
        elif behavior == "memory":
            _ballast = b"x" * 300_000_000
        elif behavior == "hold the GIL":
            sum(range(10**15))  # holds the GIL
        elif behavior == "breakpoint":
            breakpoint()  # noqa: T100  # under test
        threading.Event().wait()

    items = {3: "", 35: bug, 67: ""}
    rows = []
    for index, behavior in items.items():
        tag = encode_item(index) if is_tagged else b""
        rows.append(pickle.dumps((behavior,)) + tag)
    # A payload is (function, args, kwargs). ``run_chunk`` loads such a triple too, and calls it for each row.
    payload = cloudpickle.dumps((partial(run_chunk, lambda: (buggy, (), {}), rows), (), {}))
    return make_assignment(task_id, "python", PYTHON_VERSION, payload=payload)


async def start_task(harness: ExecutorHarness, task: Assignment) -> None:
    harness.leader.start(task)
    await eventually(lambda: harness.find_running(task.token), WAIT_S, "the attempt to arrive")
    await eventually(lambda: harness.output(task.task_id), WAIT_S, "the call to start")


@pytest.mark.parametrize("bug", ["deadlock", "hold the GIL", "threaded"])
async def test_hung_call_is_located_while_running_and_after_cancel(tmp_path: Path, bug: str) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python",), stop_grace_ms=1000) as harness:
        await start_task(harness, make_chunk(1, bug))
        for _ in range(2):  # the second dump must not include the first
            stacks = await harness.executor.stack(task_id=1)
            assert "item 35 " in stacks
            assert stacks.count("in buggy") == 1
            assert "run_chunk" not in stacks
            if bug == "threaded":
                assert stacks.count("Thread 0x") == 1  # the extra thread
        assert not harness.output(1, "stderr")

        harness.leader.stop(token(1), StopReason.CANCELLED)
        report = await harness.leader.wait_for_report(token(1))
        stderr = plain_text(Decoder().feed(harness.output(1, "stderr")))
        assert stderr.count(b"in buggy\n") == 1
        with pytest.raises(NotRunning):
            await harness.executor.stack(task_id=1)

    # The location also reaches the client's exception.
    assert report.reason is not None
    future = Future[None](None, [3, 35, 67])
    future.set_running_or_notify_cancel()
    set_outcome(
        future,
        pb.TaskFinished(
            state=pb.TASK_STATE_CANCELLED,
            reason=describe_reason(report.reason),
            reason_fields=dict(report.reason.fields),
        ),
        data=b"",
    )
    with pytest.raises(Exception, match=r"(?s)\S+:\d+ in buggy.*\nin item 35 "):
        future.result()


async def test_crash_reason_includes_item_and_location(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python",)) as harness:
        for task in (
            make_chunk(1, "segfault"),
            make_chunk(2, "exit"),
            replace(make_chunk(3, "memory"), memory_bytes=200_000_000),
        ):
            report = await harness.run(task)
            assert re.search(r"item 35 at \S+:\d+ in buggy", describe_reason(report.reason))

        # Without item tags, only the location is known.
        report = await harness.run(make_chunk(4, "exit", is_tagged=False))
        assert " [at " in describe_reason(report.reason)

        # A breakpoint cannot work in a task, so it prints a hint.
        await harness.run(make_chunk(5, "breakpoint"))
        assert b"PYTHONBREAKPOINT" in harness.output(5, "stderr")


@pytest.mark.parametrize("bug", ["abort during gc", "abort in native thread"])
async def test_crash_outside_call_is_attributed_to_main_thread(tmp_path: Path, bug: str) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python",)) as harness:
        report = await harness.run(make_chunk(1, bug))
        assert re.search(r"35 at \S+ in (buggy|<lambda>)", describe_reason(report.reason))


async def test_task_that_cannot_dump_keeps_running(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python", "shell")) as harness:
        for task in (
            make_chunk(1, "reset dump signals"),
            make_assignment(2, "shell", "sh", "-c", "echo up; sleep 600"),
        ):
            await start_task(harness, task)
            with pytest.raises(InvalidRequest):
                await harness.executor.stack(task.task_id)
            assert harness.find_running(task.token)
            harness.leader.stop(task.token, StopReason.CANCELLED)
            await harness.leader.wait_for_report(task.token)


async def test_crash_reason_includes_item_with_explicit_chunksize(tmp_path: Path) -> None:
    def exit_if_nonzero(code: int) -> None:
        if code:
            os._exit(code)

    first_item = 300
    rows = [(0,), (3,), (0,)]  # the second call exits
    payload = cloudpickle.dumps((EachRow(exit_if_nonzero, "exit"), (first_item, rows), {}))
    async with ExecutorHarness(tmp_path, kinds=("python",)) as harness:
        harness.leader.start(make_assignment(1, "python", PYTHON_VERSION, payload=payload))
        report = await harness.leader.wait_for_report(token(1))
    assert f"[item {first_item + 1}" in describe_reason(report.reason)


def make_threaded_call(mode: str) -> Assignment:
    """Return a call whose threads keep growing and shrinking their stacks."""

    def recurse(depth: int) -> int:
        return sum(map(recurse, [depth - 1])) if depth else 0

    def spin() -> None:
        while True:
            recurse(150)

    def threaded() -> None:
        for _ in range(2):
            threading.Thread(target=spin, daemon=True).start()
        print("up", flush=True)
        if mode == "hold the GIL":
            sum(range(10**15))
        elif mode == "starve the reader":
            sys.setswitchinterval(1000)  # one busy thread keeps the GIL
        # Block forever in native code.
        empty_pipe, _writer = os.pipe()
        ctypes.CDLL(None).read(empty_pipe, ctypes.create_string_buffer(1), 1)

    return make_assignment(1, "python", PYTHON_VERSION, payload=cloudpickle.dumps((threaded, (), {})))


@pytest.mark.parametrize(
    ("mode", "count"),
    [
        ("hold the GIL", 2),
        ("release the GIL", 20),
        ("starve the reader", 20),
        pytest.param("starve the reader", 300, marks=[pytest.mark.nightly, pytest.mark.timeout(900)]),
        pytest.param("release the GIL", 1000, marks=[pytest.mark.nightly, pytest.mark.timeout(900)]),
    ],
)
async def test_dumps_do_not_disturb_busy_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, count: int
) -> None:
    if mode == "starve the reader":
        # The reader cannot get the GIL, so fall back without waiting for it.
        monkeypatch.setattr(stack_dumps, "_READER_TIMEOUT_S", 0)
    async with ExecutorHarness(tmp_path, kinds=("python",), stop_grace_ms=100) as harness:
        await start_task(harness, make_threaded_call(mode))
        for _ in range(count):
            stacks = await harness.executor.stack(task_id=1)
            assert "in threaded\n" in stacks
            # Both spinning threads are listed, unless raftd had to use faulthandler.
            assert stacks.count("Thread 0x") == 2 or "Main thread only" in stacks


async def test_fork_after_threads_exit_sees_single_thread(tmp_path: Path) -> None:
    """Starting a thread also starts the reader. A fork must stop it, as forking with threads is unsafe."""

    def fork() -> None:
        def is_single_threaded() -> bool:
            return len(os.listdir("/proc/self/task")) == 1

        for _ in range(3):
            thread = threading.Thread()
            thread.start()
            # Wait until the kernel has removed the thread, which can be later than ``join`` returns.
            while os.path.exists(f"/proc/self/task/{thread.native_id}"):
                os.sched_yield()
            if os.fork() == 0:
                os._exit(0)
            print(is_single_threaded())

    async with ExecutorHarness(tmp_path, kinds=("python",)) as harness:
        task = make_assignment(1, "python", PYTHON_VERSION, payload=cloudpickle.dumps((fork, (), {})))
        await harness.run(task)
        assert harness.output(1).split() == [b"True"] * 3
