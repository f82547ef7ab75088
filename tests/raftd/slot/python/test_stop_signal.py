"""A stop request reaches a call that has several threads."""

import os
import signal
from pathlib import Path

import pytest

from raftd.scheduler.state.model import StopReason
from raftd.slot.system import proc_table
from tests.raftd.executor.fakes import WAIT_S
from tests.raftd.slot.small_node import SmallNode, as_function
from tests.support.waiting import eventually

pytestmark = pytest.mark.requires(files=["/proc/self/task"])

SLEEPING = b"S"
SUSPENDED = b"T"

WAIT_FOR_LOCK = """
import os, threading
for _ in range(32):
    threading.Thread(target=threading.Event().wait).start()
try:
    print(os.getpid(), flush=True)
    threading.Event().wait()
finally:
    print("cleaned up", flush=True)
"""

WAIT_FOR_SIGNAL_THREAD = """
import os, signal, threading
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
thread = threading.Thread(target=signal.sigwait, args=([signal.SIGTERM],))
thread.start()
print(os.getpid(), flush=True)
thread.join()
print("cleaned up", flush=True)
"""


def read_thread_states(pid: int) -> set[bytes]:
    files = Path(f"/proc/{pid}/task").glob("*/stat")
    return {proc_table.parse_stat(file.read_bytes())[0] for file in files}


@pytest.mark.parametrize("code", [WAIT_FOR_LOCK, WAIT_FOR_SIGNAL_THREAD], ids=["lock", "signal thread"])
async def test_waiting_call_with_threads_stops_gracefully(tmp_path: Path, code: str) -> None:
    async with SmallNode(tmp_path) as node:
        task = node.prepare(as_function(code))
        node.leader.start(task)
        await eventually(lambda: node.find_running(task.token), WAIT_S, "the attempt arrives")
        await eventually(lambda: node.output(task.task_id), WAIT_S, "the call starts")
        pid = int(node.output(task.task_id))
        await eventually(lambda: read_thread_states(pid) == {SLEEPING}, WAIT_S, "all threads wait")

        # The stop request also resumes a suspended process, whose threads then all compete for the pending SIGTERM.
        os.kill(pid, signal.SIGSTOP)
        await eventually(lambda: read_thread_states(pid) == {SUSPENDED}, WAIT_S, "all threads are suspended")
        node.leader.stop(task.token, StopReason.CANCELLED)
        await node.leader.wait_for_report(task.token)
        assert b"cleaned up" in node.output(task.task_id)
