"""Fixtures for tests that run a real executor."""

import subprocess
from collections.abc import Iterator

import pytest

from tests.raftd.executor.process_fixtures import _check_process_leaks, process_tree

__all__ = ["_check_process_leaks", "process_tree"]


@pytest.fixture
def program() -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process that stands in for a user's program."""
    with subprocess.Popen(["sleep", "1000"]) as process:
        yield process
        process.kill()
