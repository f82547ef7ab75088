"""Helpers for running attempts on real slot processes and inspecting those processes."""

import os
import select
import sys
from pathlib import Path

from raftd.scheduler.state.attach import Assignment
from raftd.slot.syscalls import children, process_table
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.support.waiting import eventually

PYTHON = sys.executable

TIDY = """import signal, sys
signal.signal(signal.SIGTERM, lambda *_: (print("cleaned up", flush=True), sys.exit(0)))
print("up", flush=True)
signal.pause()"""


def shell(
    counter: int,
    code: str,
    *args: str,
    payload: bytes = b"",
    env: dict[str, str] | None = None,
    array_index: int | None = None,
) -> Assignment:
    """Return a ``shell`` assignment that runs Python source code as a program."""
    return assignment(
        counter, "shell", PYTHON, "-S", "-c", code, *args, payload=payload, env=env, array_index=array_index
    )


def slot_pid(rig: Rig, index: int = 0) -> int:
    return rig.executor._pool._links[index].pid


def interpreters(rig: Rig, index: int = 0) -> set[int]:
    """Return the pids of a slot's interpreters, including idle ones."""
    return children(slot_pid(rig, index), process_table())


def keeps_first_interpreter(rig: Rig) -> bool:
    """Return whether a slot's first interpreter still exists."""
    return any((rig.config.node.data_dir / "work").glob("*/python-1"))


async def wait_until_started(rig: Rig, counter: int) -> None:
    """Wait until a slot process has started an attempt."""

    def has_started() -> bool:
        attempt = rig.find_running(token(counter))
        if attempt is None or not attempt.started_at_ms:
            return False
        link = rig.executor._pool._links.get(attempt.assignment.slot)
        return link is not None and not select.select([link.queue._reader], [], [], 0)[0]

    await eventually(has_started, WAIT_S, f"attempt {counter} to start")


def with_test_kinds() -> dict[str, str]:
    """Return an environment in which the task kinds in ``plugin`` appear to be installed."""
    plugin = str(Path(__file__).parent / "plugin")
    return {**os.environ, "PYTHONPATH": os.pathsep.join((plugin, str(Path(__file__).parents[3])))}
