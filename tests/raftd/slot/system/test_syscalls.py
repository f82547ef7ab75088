"""Process descriptors work on Python builds that lack ``os.pidfd_open``, such as conda's."""

import os
import secrets
import select
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftd.slot.system import killing, syscalls

WAIT_S = 30
MARKED_PROGRAM = """
import sys
from raftd.slot.system import killing

killing.mark_process(int(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def without_pidfd_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


@pytest.fixture
def mark() -> int:
    return 2**62 + secrets.randbits(60)


@pytest.fixture
def program(mark: int) -> Iterator[subprocess.Popen[bytes]]:
    argv = [sys.executable, "-c", MARKED_PROGRAM, str(mark)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process


def test_marked_process_is_killed(program: subprocess.Popen[bytes], mark: int) -> None:
    assert killing.kill_marked(mark, exclude=()) == {program.pid}
    assert program.wait(WAIT_S) == -signal.SIGKILL


def test_pidfd_reports_exit(program: subprocess.Popen[bytes]) -> None:
    with open(syscalls.open_pidfd(program.pid), "rb", buffering=0) as pidfd:
        assert not select.select([pidfd], [], [], 0)[0]
        program.kill()
        assert select.select([pidfd], [], [], WAIT_S)[0]
    program.wait()
    with pytest.raises(ProcessLookupError):
        syscalls.open_pidfd(program.pid)
