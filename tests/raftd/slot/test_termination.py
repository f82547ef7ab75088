"""A stop request determines a Python task's outcome, however the task handles SIGTERM."""

import asyncio
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
from msgspec.structs import replace

from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.syscalls import descendants, process_table
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.chunks import EachRow, run_chunk
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment, token
from tests.raftd.slot.assignments import python_task, run_call
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci

PLUGIN = Path(__file__).parents[1] / "executor" / "plugin"


def reactions() -> dict[str, Callable[[], object]]:
    """Return functions that print a line and then react to SIGTERM. They are local, so they are pickled by value."""

    def work(is_done: Callable[[], object] = lambda: False) -> str:
        print("up", flush=True)
        while not is_done():
            select.select([], [], [], 0.005)
        return "partial"

    def run_with_handler(handler: Any) -> None:
        signal.signal(signal.SIGTERM, handler)
        work()

    def exit_once(*_: object) -> None:
        # A service manager's SIGTERM arrives twice, because the slot also forwards it. A second SystemExit, raised
        # while the first is being reported, would crash the interpreter.
        signal.signal(signal.SIGTERM, lambda *_: None)
        sys.exit(128 + signal.SIGTERM)

    def return_early() -> str:
        received: list[int] = []
        signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
        return work(lambda: received)

    def restore_handler() -> None:
        previous = signal.getsignal(signal.SIGTERM)
        return_early()
        signal.signal(signal.SIGTERM, previous)

    def close_descriptors() -> None:
        return_early()
        os.closerange(3, 1 << 20)

    def catch_exception() -> None:
        with suppress(BaseException):
            work()

    def ignore_signal() -> str:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        return work(signal.sigpending)

    async def await_signal() -> None:
        received = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, received.set)
        print("up", flush=True)
        await received.wait()

    return {
        "return": return_early,
        "restore the handler": restore_handler,
        "catch": catch_exception,
        "ignore": ignore_signal,
        "asyncio": lambda: asyncio.new_event_loop().run_until_complete(await_signal()),
        "exit 143": partial(run_with_handler, exit_once),
        "exit 0": partial(run_with_handler, lambda *_: sys.exit(0)),
        "_exit": partial(run_with_handler, lambda *_: os._exit(0)),
        "raise": partial(run_with_handler, lambda *_: 1 / 0),
        "default action": partial(run_with_handler, signal.SIG_DFL),
        "close descriptors": close_descriptors,
        "automatic chunk": partial(run_chunk, lambda: (return_early, (), {}), [cloudpickle.dumps(())]),
        "explicit chunk": partial(
            EachRow(lambda step: step(), "steps"), 0, [(int,), (return_early,), (int,)]
        ),
    }


def make_task(task_id: int, reaction: str) -> Assignment:
    if reaction.startswith("isolated"):
        return make_assignment(task_id, "test-isolated", "trap", reaction.split()[1])
    payload = cloudpickle.dumps((reactions()[reaction], (), {}))
    return replace(make_assignment(task_id, "python", PYTHON_VERSION, payload=payload), is_last=True)


def make_harness(directory: Path) -> ExecutorHarness:
    env = {**os.environ, "PYTHONPATH": str(PLUGIN)}
    return ExecutorHarness(
        directory, kinds=("python", "shell", "test-isolated"), task_env=env, stop_grace_ms=60_000
    )


async def start_task(harness: ExecutorHarness, task: Assignment) -> None:
    harness.leader.start(task)
    await eventually(lambda: harness.find_running(task.token), WAIT_S, "the attempt to arrive")
    await eventually(lambda: harness.output(task.task_id), WAIT_S, "the handler to be installed")


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [
        (StopReason.DRAINED, AttemptOutcome.CANCELLED),
        pytest.param(StopReason.CANCELLED, AttemptOutcome.CANCELLED, marks=pytest.mark.ci),
        pytest.param(StopReason.TIMED_OUT, AttemptOutcome.TIMED_OUT, marks=pytest.mark.ci),
    ],
)
async def test_stop_reason_determines_outcome(
    tmp_path: Path, reason: StopReason, outcome: AttemptOutcome
) -> None:
    mismatches = []
    async with make_harness(tmp_path) as harness:
        for task_id, reaction in enumerate([*reactions(), "isolated exit", "isolated _exit"], 1):
            await start_task(harness, make_task(task_id, reaction))
            harness.leader.stop(token(task_id), reason)
            report = await harness.leader.wait_for_report(token(task_id))
            if (report.outcome, report.result) != (outcome, None):
                mismatches.append(f"{reaction}: {report.outcome.name}")
    assert not mismatches, ", ".join(mismatches)


async def test_node_shutdown_discards_partial_work(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        await start_task(harness, make_task(1, "return"))

    [report] = harness.leader.finished
    assert report.outcome is AttemptOutcome.CANCELLED
    assert report.result is None


@pytest.mark.parametrize("reaction", ["return", "exit 143"])
async def test_sigterm_from_a_service_manager_just_before_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reaction: str
) -> None:
    monkeypatch.setattr("raftd.executor.slot_core.SIGTERM_WAIT_MS", 60_000)
    async with make_harness(tmp_path) as harness:
        await start_task(harness, make_task(1, reaction))
        slot = harness.executor._pool._links[0].pid
        for pid in (slot, *descendants((slot,), process_table())):
            os.kill(pid, signal.SIGTERM)
        await eventually(lambda: not harness.executor.slots.current(0), WAIT_S, "the report")

    [report] = harness.leader.finished
    assert report.outcome is AttemptOutcome.CANCELLED
    assert report.result is None


async def test_next_attempt_waits_for_a_delayed_stop_signal(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        await start_task(harness, make_assignment(1, "shell", "sh", "-c", "echo up; exec sleep 600"))
        harness.leader.start(make_task(2, "return"))

        supervisor = harness.executor.supervisor.pid
        os.kill(supervisor, signal.SIGSTOP)  # it relays the signal, whereas the stop request goes directly
        try:
            harness.leader.stop(token(1))
            await harness.leader.wait_for_report(token(1))
            assert harness.executor.slots.sent_count(0) == 0
        finally:
            os.kill(supervisor, signal.SIGCONT)
        await eventually(lambda: harness.executor.slots.current(0), WAIT_S, "the next attempt to be sent")


async def test_late_stop_retires_only_the_signalled_interpreter(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        bystander = await run_call(harness, python_task(1, os.getpid), submitter_id="other")
        signalled = await run_call(harness, python_task(2, os.getpid))

        harness.executor.slots.assign(replace(python_task(3, int), submitter_id="program"))
        # Block the event loop, so that the stop is issued while the report is in flight.
        slot_socket = harness.executor._pool._links[0]._sock
        readable, _, _ = select.select([slot_socket], [], [], WAIT_S)
        assert readable
        harness.executor.slots.stop(token(3), StopReason.TIMED_OUT)

        assert await run_call(harness, python_task(4, os.getpid)) != signalled
        assert await run_call(harness, python_task(5, os.getpid), submitter_id="other") == bystander
