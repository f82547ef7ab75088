"""Executors and clients in a program that exits or forks. The cluster and its tasks run in the test process."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys

import pytest

from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.support import ROOT

pytestmark = pytest.mark.ci


def run_program(cluster: ThreadedCluster, source: str, *, warnings: str) -> subprocess.CompletedProcess[str]:
    """Run a program that takes the cluster's pickled endpoints as its argument."""
    return subprocess.run(
        [sys.executable, "-W", warnings, "-c", source, pickle.dumps(cluster.endpoints).hex()],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )


EXITING_PROGRAM = """
import atexit, pickle, sys

# Runs after the executor has waited for its calls.
@atexit.register
def submit_at_exit():
    try:
        executor.submit(abs, -3)
    except RuntimeError as error:
        print(error)

from raftctl.client.executor import RaftExecutor

endpoints = pickle.loads(bytes.fromhex(sys.argv[1]))
executor = RaftExecutor(cluster=endpoints)
for x in (-1, -2):
    # print() writes the newline separately, so the output of two threads could interleave.
    executor.submit(abs, x).add_done_callback(lambda future: sys.stdout.write(str(future.result()) + "\\n"))
{epilogue}
"""


@pytest.mark.parametrize("epilogue", ["", "executor.shutdown(wait=False)", "sys.exit(0)"])
def test_interpreter_exit_waits_for_submitted_calls(
    cluster: ThreadedCluster, task_runner: FunctionRunner, epilogue: str
) -> None:
    result = run_program(cluster, EXITING_PROGRAM.format(epilogue=epilogue), warnings="error")

    lines = result.stdout.splitlines()
    assert result.stderr == ""
    assert sorted(lines[:2]) == ["1", "2"]
    assert lines[2] == "cannot schedule new futures after interpreter shutdown"


FORKING_PROGRAM = """
import atexit, os, pickle, signal, sys
atexit.register(os._exit, 3)  # runs last, and skips gRPC's teardown
from raftd.errors import RaftdError
from raftctl.client.executor import RaftExecutor
from raftctl.client.sync_client import Client

endpoints = pickle.loads(bytes.fromhex(sys.argv[1]))
client = Client(endpoints)
executor = RaftExecutor(cluster=endpoints)
# Fork with an open watch and an unfinished call, neither of which the child may wait for.
changes = client.watch(from_index=1)
executor.submit(abs, -1)
next(changes)

child = os.fork()
if child != 0:
    _, status = os.waitpid(child, 0)
    print("exited with", os.waitstatus_to_exitcode(status), flush=True)
    os._exit(0)  # the call is still in flight

signal.alarm(20)  # in case the child hangs
for operation in (client.status, lambda: client.call(abs, -1), lambda: executor.submit(abs, -1)):
    try:
        operation()
    except RaftdError as error:
        print("rejected", flush=True)
del changes
client.close()
executor.shutdown()
"""


def test_client_is_unusable_after_fork(cluster: ThreadedCluster, task_runner: FunctionRunner) -> None:
    """The child has none of the client's threads, so it must raise errors instead of hanging."""
    cluster.pause_scheduling()
    result = run_program(cluster, FORKING_PROGRAM, warnings="ignore")
    # All three operations are rejected. Status 3 shows that the child reached its last exit handler.
    assert result.stdout == "rejected\n" * 3 + "exited with 3\n", result.stderr


CHILD_CLIENT_PROGRAM = """
import contextlib, os, pickle, signal, sys
from raftctl import Client, NotFound, RaftdError

endpoints = pickle.loads(bytes.fromhex(sys.argv[1]))
parent = Client(endpoints)
{before_fork}

if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
signal.alarm(20)  # in case the child hangs
try:
    with Client(endpoints) as client:
        print(client.status().leader, flush=True)
except RaftdError as error:
    print("rejected" if "fork" in error.message and error.hint else error, flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(
    ("before_fork", "expected"),
    [
        pytest.param("parent.status()", "rejected", id="connected"),
        pytest.param("", "n1", id="unused"),
        pytest.param("with parent: parent.status()", "n1", id="closed"),
        pytest.param("with parent, contextlib.suppress(NotFound): parent.task('t9')", "n1", id="failed"),
    ],
)
def test_forked_child_can_create_client_unless_parent_is_connected(
    cluster: ThreadedCluster, before_fork: str, expected: str
) -> None:
    result = run_program(cluster, CHILD_CLIENT_PROGRAM.format(before_fork=before_fork), warnings="ignore")
    assert result.stdout.strip() == expected
