"""Helpers for running attempts on real slot processes and inspecting those processes."""

import os
import select
import sys
from pathlib import Path

from raftd.scheduler.attach.messages import Assignment
from raftd.slot.system.proc_table import children, process_table
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment, token
from tests.support.waiting import eventually

PYTHON = sys.executable

EXIT_ON_SIGTERM = """import signal, sys
signal.signal(signal.SIGTERM, lambda *_: (print("cleaned up", flush=True), sys.exit(0)))
print("up", flush=True)
signal.pause()"""


def program_task(
    task_id: int,
    code: str,
    *args: str,
    payload: bytes = b"",
    env: dict[str, str] | None = None,
    array_index: int | None = None,
) -> Assignment:
    """Return a ``shell`` assignment that runs Python source code as a program."""
    return make_assignment(
        task_id, "shell", PYTHON, "-S", "-c", code, *args, payload=payload, env=env, array_index=array_index
    )


def slot_pid(harness: ExecutorHarness, index: int = 0) -> int:
    return harness.executor._pool._links[index].pid


def interpreters(harness: ExecutorHarness, index: int = 0) -> set[int]:
    """Return the pids of a slot's interpreters, including idle ones."""
    return children(slot_pid(harness, index), process_table())


def has_first_interpreter(harness: ExecutorHarness) -> bool:
    """Return whether a slot's first interpreter still exists."""
    return any((harness.config.node.data_dir / "work").glob("*/python-1"))


async def wait_until_started(harness: ExecutorHarness, task_id: int) -> None:
    """Wait until a slot process has started an attempt."""

    def has_started() -> bool:
        attempt = harness.find_running(token(task_id))
        if attempt is None or not attempt.started_at_ms:
            return False
        link = harness.executor._pool._links.get(attempt.assignment.slot)
        return link is not None and not select.select([link.queue._reader], [], [], 0)[0]

    await eventually(has_started, WAIT_S, f"attempt {task_id} to start")


def plugin_env() -> dict[str, str]:
    """Return an environment in which the task kinds in ``plugin`` appear to be installed."""
    plugin = str(Path(__file__).parent / "plugin")
    return {**os.environ, "PYTHONPATH": os.pathsep.join((plugin, str(Path(__file__).parents[3])))}
