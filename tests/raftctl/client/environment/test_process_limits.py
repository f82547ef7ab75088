"""Reading the submitter's umask and resource limits.

The umask comes from the process's status file in /proc, through a cached file descriptor.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftctl.client.environment import process_limits as module
from raftctl.client.environment.process_limits import process_limits


@pytest.fixture(autouse=True)
def restored_umask() -> Iterator[None]:
    umask = os.umask(0o022)
    yield
    os.umask(umask)


def test_umask_change_is_detected() -> None:
    first = process_limits()
    assert first.umask == 0o022
    assert process_limits() == first

    os.umask(0o027)
    assert process_limits().umask == 0o027


def test_rlimit_change_is_detected() -> None:
    process_limits()  # a cached result must not hide the change

    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))
    try:
        assert process_limits().limits["RLIMIT_CORE"] == (0, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def test_umask_is_read_without_procfs(monkeypatch: pytest.MonkeyPatch) -> None:
    # The status file is missing, and no descriptor is cached.
    monkeypatch.setattr(module, "_STATUS", "/nowhere")
    monkeypatch.setattr(module, "_status_fds", {})
    os.umask(0o026)
    assert process_limits().umask == 0o026


def test_umask_is_read_after_fork_and_closed_descriptors() -> None:
    program = """
import os
from raftctl.client.environment.process_limits import process_limits

set_umask = os.umask
os.umask = None  # reading the umask by setting it would race with other threads

def show(umask):
    set_umask(umask)
    print(oct(process_limits().umask), flush=True)

show(0o021)  # caches the descriptor

# A child must not read its parent's status file.
if not os.fork():
    show(0o023)
    os._exit(0)
os.wait()

# The program closes the cached descriptor.
os.closerange(3, 100)
show(0o024)

# The descriptor now refers to another file.
os.closerange(3, 100)
other = os.open(os.devnull, os.O_RDONLY)  # reuses the cached descriptor's number
show(0o025)
os.close(other)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.split() == ["0o21", "0o23", "0o24", "0o25"]
