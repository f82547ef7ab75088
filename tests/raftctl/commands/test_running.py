"""Tests of the steps that a command runs while it waits for a node."""

from __future__ import annotations

import asyncio
import socket

from raftctl.client import wire
from raftctl.commands import _run_program, status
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


def test_the_steps_of_all_commands_work() -> None:
    """`run` ignores their errors."""
    for step in (*_run_program.PREPARATIONS, *imports(*status._DRAWING), wire.prepare_explanation):
        step()
