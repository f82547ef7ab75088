"""Compares small programs under ``ProcessPoolExecutor`` and ``RaftExecutor``.

``python -m tests.e2e.pools`` prints the table rows for docs/rules/sdk.md. It discovers the cluster as `raftctl` does.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from raftctl import Client, RaftExecutor
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
CALLS = 40
WORKERS = 2
LARGE = "an argument of 100 MB"
"""Tests skip this case, because its result is a duration."""
DEADLINE_S = 100.0
MODEL = """
def version(number):
    import constants
    return constants.VERSION
"""
POOLS: dict[str, Callable[[], Executor]] = {
    "ProcessPoolExecutor": partial(ProcessPoolExecutor, WORKERS),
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


def fibonacci(pool: str, number: int) -> int:
    if number < 2:
        return number
    with POOLS[pool]() as executor:
        parts = [executor.submit(fibonacci, pool, number - less) for less in (1, 2)]
        return sum(part.result() for part in parts)


def nested(executor: Executor) -> str:
    pool = type(executor).__name__
    return f"fibonacci(4) is {executor.submit(fibonacci, pool, 4).result()}"


def large(executor: Executor) -> str:
    began_s = time.monotonic()
    assert executor.submit(len, bytes(100_000_000)).result() == 100_000_000
    return f"{time.monotonic() - began_s:.1f} s"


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


def wait_for_end(number: int) -> None:
    Path(f"began_{number}").touch()
    wait_until(Path("end").exists, DEADLINE_S, "the end")
    Path(f"ended_{number}").touch()


def many(executor: Executor) -> str:
    for future in [executor.submit(wait_for_end, number) for number in range(CALLS)]:
        future.result()
    return ""


# --- runners ----------------------------------------------------------------------------------------------------------


@contextmanager
def program(directory: Path, case: str, pool: str) -> Iterator[subprocess.Popen[str]]:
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
    ) as started:
        try:
            yield started
        finally:
            if started.poll() is None:
                os.killpg(started.pid, signal.SIGKILL)


def said(directory: Path, case: str, pool: str) -> str:
    """Run a program to completion and return its stdout."""
    with program(directory, case, pool) as running:
        return running.communicate(timeout=DEADLINE_S)[0].strip()


def edited(directory: Path, pool: str) -> str:
    """Run a program, edit a module that it imports, and return the output of a second run."""
    said(directory, "module", pool)
    (directory / "model.py").write_text("def version(number): return 'the new version is used'")
    return said(directory, "module", pool)


def count(directory: Path, what: str) -> int:
    return len(list(directory.glob(f"{what}_*")))


def ctrl_c(directory: Path, pool: str) -> str:
    """Send Ctrl-C while calls are running, and describe how the program reacts."""
    with program(directory, "many", pool) as running:
        wait_until(lambda: count(directory, "began") >= WORKERS, DEADLINE_S, "calls run")
        os.killpg(running.pid, signal.SIGINT)
        if pool == "ProcessPoolExecutor":
            wait_until(lambda: count(directory, "began") > WORKERS, DEADLINE_S, "it runs further calls")
            (directory / "end").touch()
        running.wait(DEADLINE_S)
        (directory / "end").touch()
    if pool != "ProcessPoolExecutor":
        wait_until(
            lambda: not unended(), DEADLINE_S, "the calls that ran have ended, and write no more files"
        )
    if count(directory, "began") == CALLS:
        return "the program first runs all other calls"
    return "the program ends at once, and other calls never start"


def unended() -> int:
    """Return the number of pending and running tasks."""
    with Client() as client:
        status = client.status()
        return status.pending + status.running


def killed(directory: Path, pool: str) -> str:
    """Kill the client while its calls are running, and describe what happens to them."""
    with program(directory, "many", pool) as running:
        wait_until(lambda: count(directory, "began"), DEADLINE_S, "calls run")
        if pool != "ProcessPoolExecutor":
            wait_until(lambda: unended() == CALLS, DEADLINE_S, "the cluster has all calls")
        running.kill()
        running.wait()
        if pool != "cancelling":
            (directory / "end").touch()
        if pool == "ProcessPoolExecutor":
            wait_until(lambda: count(directory, "began") == count(directory, "ended"), DEADLINE_S, "they end")
            os.killpg(running.pid, signal.SIGKILL)  # raises if no process survived
            return "its processes are left, and wait forever"
    wait_until(lambda: not unended(), DEADLINE_S, "all end")
    return "its calls run to their end" if count(directory, "ended") == CALLS else "its calls are cancelled"


CASES: dict[str, Callable[[Path, str], str]] = {
    "a module beside the program": lambda directory, pool: said(directory, "module", pool),
    "the module was edited since the last run": edited,
    "relative files": lambda directory, pool: said(directory, "files", pool),
    "`os.environ`": lambda directory, pool: said(directory, "environment", pool),
    "functions that submit calls themselves": lambda directory, pool: said(directory, "nested", pool),
    LARGE: lambda directory, pool: said(directory, "large", pool),
    "an exception": lambda directory, pool: said(directory, "exception", pool),
    "a function that returns a generator": lambda directory, pool: said(directory, "generator", pool),
    "Ctrl-C": ctrl_c,
    "the program is killed": killed,
    "the same with `cancel_on_disconnect=True`": lambda directory, pool: (
        killed(directory, "cancelling") if pool == "RaftExecutor" else "-"
    ),
}


def table() -> Iterator[str]:
    """Run every case under both executors and yield a Markdown table line by line."""
    yield "| | `ProcessPoolExecutor` | `RaftExecutor` |"
    yield "|---|---|---|"
    for title, run in CASES.items():
        yield f"| {title} | {' | '.join(outcome(run, pool) for pool in ('ProcessPoolExecutor', 'RaftExecutor'))} |"


def outcome(run: Callable[[Path, str], str], pool: str) -> str:
    """Run one case in a new directory."""
    with tempfile.TemporaryDirectory() as made:
        Path(made, "model.py").write_text(MODEL)
        Path(made, "constants.py").write_text("VERSION = 'found'")
        Path(made, "in.txt").write_text("read and written")
        return run(Path(made), pool)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        for line in table():
            print(line, flush=True)
    else:
        with POOLS[sys.argv[2]]() as found:
            print(globals()[sys.argv[1]](found))
