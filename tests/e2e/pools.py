"""Small process pool programs that run on a ``RaftExecutor``, and their expected outcomes."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from raftctl import Client, RaftExecutor
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
CALLS = 40
WORKERS = 2
DEADLINE_S = 100.0
MODEL = """
def version(number):
    import constants
    return constants.VERSION
"""
POOLS: dict[str, Callable[[], Executor]] = {
    "RaftExecutor": RaftExecutor,
    "cancelling": partial(RaftExecutor, cancel_on_disconnect=True),
}


# --- programs: each takes an executor and describes the outcome -------------------------------------------------------


def module(executor: Executor) -> str:
    import model  # type: ignore[import-not-found]  # it is beside the copy of this file

    return ", ".join({*executor.map(model.version, range(12))})


def read_and_write(number: int) -> None:
    Path(f"out_{number}.txt").write_text(Path("in.txt").read_text())


def files(executor: Executor) -> str:
    list(executor.map(read_and_write, range(3)))
    return ", ".join({Path(f"out_{number}.txt").read_text() for number in range(3)})


def environment(executor: Executor) -> str:
    os.environ["RATE"] = "seen by the function"
    return str(executor.submit(os.getenv, "RATE").result())


def fibonacci(number: int) -> int:
    if number < 2:
        return number
    with RaftExecutor() as executor:
        parts = [executor.submit(fibonacci, number - offset) for offset in (1, 2)]
        return sum(part.result() for part in parts)


def nested(executor: Executor) -> str:
    return f"fibonacci(4) is {executor.submit(fibonacci, 4).result()}"


def exception(executor: Executor) -> str:
    error = executor.submit(int, "five").exception()
    return (
        f"`{type(error).__name__}`, with the remote traceback as its cause"
        if error and error.__cause__
        else ""
    )


def count_to(end: int) -> Iterator[int]:
    yield from range(end)


def generator(executor: Executor) -> str:
    error = executor.submit(count_to, 3).exception()
    assert list(executor.map(abs, count_to(3))) == [0, 1, 2]
    return f"`{type(error).__name__}`, but `map` accepts one as its input"


def wait_for_release(number: int) -> None:
    Path(f"started_{number}").touch()
    wait_until(Path("release").exists, DEADLINE_S, "the release file")
    Path(f"finished_{number}").touch()


def many(executor: Executor) -> str:
    for future in [executor.submit(wait_for_release, number) for number in range(CALLS)]:
        future.result()
    return ""


# --- runners ----------------------------------------------------------------------------------------------------------


@contextmanager
def start_program(directory: Path, case: str, pool: str = "RaftExecutor") -> Iterator[subprocess.Popen[str]]:
    """Start a program as a shell would: in its directory, with its own process group for Ctrl-C."""
    shutil.copy(__file__, directory / "program.py")
    with subprocess.Popen(
        [sys.executable, "program.py", case, pool],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def run_program(directory: Path, case: str) -> str:
    """Run a program to completion and return its stdout."""
    with start_program(directory, case) as process:
        return process.communicate(timeout=DEADLINE_S)[0].strip()


def run_after_edit(directory: Path) -> str:
    """Run a program, edit a module that it imports, and return the output of a second run."""
    run_program(directory, "module")
    (directory / "model.py").write_text("def version(number): return 'the new version is used'")
    return run_program(directory, "module")


def count_markers(directory: Path, prefix: str) -> int:
    return len(list(directory.glob(f"{prefix}_*")))


def ctrl_c(directory: Path) -> str:
    """Send Ctrl-C while calls are running, and describe how the program reacts."""
    with start_program(directory, "many") as process:
        wait_until(lambda: count_markers(directory, "started") >= WORKERS, DEADLINE_S, "calls run")
        os.killpg(process.pid, signal.SIGINT)
        process.wait(DEADLINE_S)
    wait_until(lambda: not count_unfinished(), DEADLINE_S, "running calls finish")
    if count_markers(directory, "started") == CALLS:
        return "all queued calls run first"
    return "the program exits immediately; its calls are cancelled"


def count_unfinished() -> int:
    """Return the number of pending and running tasks."""
    with Client() as client:
        status = client.status()
        return status.pending + status.running


def kill_client(directory: Path, pool: str) -> str:
    """Kill the client while its calls are running, and describe what happens to them."""
    with start_program(directory, "many", pool) as process:
        wait_until(lambda: count_markers(directory, "started"), DEADLINE_S, "calls run")
        wait_until(lambda: count_unfinished() == CALLS, DEADLINE_S, "the cluster has all calls")
        process.kill()
        process.wait()
        if pool != "cancelling":
            (directory / "release").touch()
    wait_until(lambda: not count_unfinished(), DEADLINE_S, "all tasks finish")
    return (
        "its calls run to completion"
        if count_markers(directory, "finished") == CALLS
        else "its calls are cancelled"
    )


CASES: dict[str, tuple[Callable[[Path], str], str]] = {
    "module": (partial(run_program, case="module"), "found"),
    "edited_module": (run_after_edit, "the new version is used"),
    "files": (partial(run_program, case="files"), "read and written"),
    "environment": (partial(run_program, case="environment"), "seen by the function"),
    "nested": (partial(run_program, case="nested"), "fibonacci(4) is 3"),
    "exception": (
        partial(run_program, case="exception"),
        "`ValueError`, with the remote traceback as its cause",
    ),
    "generator": (partial(run_program, case="generator"), "`TypeError`, but `map` accepts one as its input"),
    "ctrl_c": (ctrl_c, "the program exits immediately; its calls are cancelled"),
    "killed": (partial(kill_client, pool="RaftExecutor"), "its calls run to completion"),
    "cancel_on_disconnect": (partial(kill_client, pool="cancelling"), "its calls are cancelled"),
}
"""Each case's runner and expected outcome."""


def run_case(run: Callable[[Path], str]) -> str:
    """Run one case in a new directory."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "model.py").write_text(MODEL)
        Path(directory, "constants.py").write_text("VERSION = 'found'")
        Path(directory, "in.txt").write_text("read and written")
        return run(Path(directory))


if __name__ == "__main__":
    with POOLS[sys.argv[2]]() as executor:
        print(globals()[sys.argv[1]](executor))
