"""Sampling the current CPU and memory usage of running attempts."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftd.slot.system.resource_limits import SlotProcesses, UsageMeter, read_trees
from raftd.spec.resources import MIB

pytestmark = pytest.mark.requires(files=["/proc/self/smaps_rollup"])

TASK = """
import os, time
shared = b"x" * (50 << 20)
if os.fork():
    os.wait()
while True:
    print(os.getppid(), flush=True)  # tells the test that the child is idle
    input()
    deadline = time.process_time() + 0.1
    while time.process_time() < deadline:
        pass
"""


@pytest.fixture
def slot() -> Iterator[subprocess.Popen[bytes]]:
    """A stand-in slot whose task shares 50 MiB with a child, which uses 0.1 s of CPU time per input line."""
    # The shell plays the slot. The trailing `exit` keeps it from replacing itself with the task.
    argv = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", TASK]
    with subprocess.Popen(
        argv, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        yield process
        os.killpg(process.pid, signal.SIGKILL)


def test_usage_includes_children_and_counts_shared_pages_once(slot: subprocess.Popen[bytes]) -> None:
    assert slot.stdin is not None
    assert slot.stdout is not None
    meter = UsageMeter()

    def measure(now_ms: int) -> tuple[int, int] | None:
        return meter.measure(read_trees([SlotProcesses(slot.pid)])[slot.pid], now_ms)

    slot.stdout.readline()
    assert measure(now_ms=0) is None  # a rate needs two samples

    slot.stdin.write(b"\n")
    slot.stdout.readline()
    busy = measure(now_ms=100)
    idle = measure(now_ms=1_100)

    assert busy is not None
    assert idle is not None
    busy_millicores, memory_bytes = busy
    idle_millicores, _ = idle
    assert busy_millicores >= 700  # nominally 1,000: 0.1 s of CPU time in 100 ms
    assert idle_millicores < 70
    assert 50 * MIB < memory_bytes < 100 * MIB


def test_idle_interpreters_and_their_children_are_excluded(slot: subprocess.Popen[bytes]) -> None:
    assert slot.stdout is not None
    interpreter_pid = int(slot.stdout.readline())
    idle_pids = {interpreter_pid}
    assert read_trees([SlotProcesses(slot.pid, idle_pids)]) == {slot.pid: {}}


def test_usage_without_processes_is_unknown() -> None:
    meter = UsageMeter()
    assert [meter.measure({}, now_ms) for now_ms in (0, 1_000)] == [None, None]
