"""Tests of the event loop of commands: steps that run while it waits for a node, and Ctrl-C."""

from __future__ import annotations

import asyncio
import signal
import socket

import pytest

from raftctl.client import wire
from raftctl.commands import _run_program, _running, status
from raftctl.commands._running import imports, run


def test_a_step_runs_only_when_the_command_has_nothing_to_do() -> None:
    done: list[str] = []
    near, far = socket.socketpair()
    near.setblocking(False)

    def answer() -> None:
        done.append("answer")
        far.send(b"!")

    async def command() -> None:
        for _ in range(3):
            await asyncio.sleep(0)
        done.append("asked")
        await asyncio.get_running_loop().sock_recv(near, 1)
        done.append("answered")

    with near, far:
        run(command(), meanwhile=[lambda: done.append("first"), answer, lambda: done.append("too late")])
    assert done == ["asked", "first", "answer", "answered"]


def test_a_step_that_fails_does_not_end_the_command() -> None:
    """`run` may have submitted its task already. It must reach the code whose error names the task."""
    has_run = asyncio.Event()
    run(asyncio.wait_for(has_run.wait(), 30), meanwhile=[*imports("no_such_module"), has_run.set])


def test_a_bug_in_a_step_is_not_hidden() -> None:
    has_run = asyncio.Event()
    with pytest.raises(ZeroDivisionError):
        run(asyncio.wait_for(has_run.wait(), 30), meanwhile=[lambda: 1 / 0, has_run.set])


def test_the_steps_of_all_commands_work() -> None:
    """`run` would ignore a wrong name of a module."""
    for step in (*_run_program.PREPARATIONS, *imports(*status._DRAWING), wire.prepare_explanation):
        step()


def test_a_second_interrupt_ends_a_command_whose_tasks_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_running, "CLEANUP_S", 0.01)
    has_cleaned_up = []

    async def command() -> None:
        asyncio.get_running_loop().call_soon(signal.default_int_handler, signal.SIGINT, None)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=30)
            has_cleaned_up.append(True)

    with pytest.raises(KeyboardInterrupt):
        run(command())
    assert not has_cleaned_up
