"""Fixtures that track task processes and fail a test that leaks one."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from pathlib import Path

import pytest

from raftd.slot.system.killing import send_signal
from raftd.slot.system.proc_table import process_table
from tests.support.waiting import wait_until


class ProcessTree:
    """The processes started by ``tree.py``."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "pids"
        self.pids: list[int] = []

    def wait_for_pids(self) -> list[int]:
        """Wait until ``tree.py`` has started all its processes, and return their ids."""
        text = wait_until(lambda: self.file.exists() and self.file.read_text(), 30, "the pid file")
        self.pids = [int(line) for line in str(text).split()]
        return self.pids

    def alive(self) -> set[int]:
        return set(self.pids) & process_table().keys()


@pytest.fixture
def process_tree(tmp_path: Path) -> Iterator[ProcessTree]:
    process_tree = ProcessTree(tmp_path)
    yield process_tree
    send_signal(process_tree.pids, signal.SIGKILL)


def find_processes(directory: Path) -> set[int]:
    """Return the other processes whose command line contains this directory."""
    pids = set()
    for path in glob("/proc/[0-9]*/cmdline"):
        with suppress(FileNotFoundError, ProcessLookupError), open(path, "rb") as command:
            if os.fsencode(directory) in command.read():
                pids.add(int(path.split("/")[2]))
    return pids - {os.getpid()}


@pytest.fixture(autouse=True)
def _check_process_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that leaks a process with its ``tmp_path`` on the command line."""
    directory: Path | None = (
        request.getfixturevalue("tmp_path") if "tmp_path" in request.fixturenames else None
    )
    yield
    if directory is None:
        return
    try:
        wait_until(lambda: not find_processes(directory), 20, "every process of this test to exit")
    except AssertionError:
        send_signal(find_processes(directory), signal.SIGKILL)
        raise
