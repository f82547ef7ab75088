"""Fixtures of the executor's tests. They fail a test that leaves processes running."""

import asyncio
import inspect
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from pathlib import Path

import pytest

from raftd.slot.kernel import process_table, send_signal
from tests.support import wait_until

TEST_S = 90.0


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run each coroutine test of this folder on its own event loop, with a timeout."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    arguments = {name: pyfuncitem.funcargs[name] for name in names}

    async def bounded() -> None:
        async with asyncio.timeout(TEST_S):
            await pyfuncitem.obj(**arguments)

    asyncio.run(bounded())
    return True


class Family:
    """The processes that ``tree.py`` has started."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "pids"
        self.pids: list[int] = []

    def read(self) -> list[int]:
        """Wait until ``tree.py`` has started all its processes, and return their ids."""
        text = wait_until(
            lambda: self.file.exists() and self.file.read_text(), 30, "the family's process ids"
        )
        self.pids = [int(line) for line in str(text).split()]
        return self.pids

    def alive(self) -> set[int]:
        return set(self.pids) & process_table().keys()


@pytest.fixture
def family(tmp_path: Path) -> Iterator[Family]:
    family = Family(tmp_path)
    yield family
    send_signal(family.pids, signal.SIGKILL)


def processes_of(directory: Path) -> set[int]:
    """Return the other processes whose command line contains this directory."""
    found = set()
    for path in glob("/proc/[0-9]*/cmdline"):
        with suppress(FileNotFoundError, ProcessLookupError), open(path, "rb") as command:
            if os.fsencode(directory) in command.read():
                found.add(int(path.split("/")[2]))
    return found - {os.getpid()}


@pytest.fixture(autouse=True)
def _no_process_is_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that has a directory if it leaves a process whose command line contains this directory."""
    directory: Path | None = (
        request.getfixturevalue("tmp_path") if "tmp_path" in request.fixturenames else None
    )
    yield
    if directory is None:
        return
    try:
        wait_until(lambda: not processes_of(directory), 20, "every process of this test to end")
    except AssertionError:
        send_signal(processes_of(directory), signal.SIGKILL)
        raise
