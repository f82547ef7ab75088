"""A local cluster in a sandbox that restricts /proc, such as a systemd unit with ``ProcSubset=pid``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster

SCRIPT = """
mount -t proc -o "$1" proc /proc
raftctl cluster up -n 1 --slots 1 --timeout 120s
raftctl run echo program
python -c "$2"
raftctl doctor --timeout 60s || true  # this machine may have real problems
raftctl cluster down
"""

CALLS = """
from raftctl import Client

with Client() as client:
    caller = client.with_options(mem="300M")
    size = 100_000_000
    assert caller.call(lambda: len(b"x" * size)).result() == size
    future = caller.call(abs, -1)
    assert future.result() == 1
    usage = client.task(future.task_id).attempts[-1].usage
    assert usage is None or usage.peak_memory_bytes < size, "the previous call's peak"
"""


@pytest.mark.root
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mount_option", ["subset=pid", "ro"])
def test_cluster_runs_tasks(home: Path, mount_option: str) -> None:
    environment = ProcessCluster("test", home).environment
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), environment["PATH"]))
    unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    output = subprocess.check_output(
        [*unshare, "sh", "-exc", SCRIPT, "sh", mount_option, CALLS],
        stdin=subprocess.DEVNULL,
        cwd=home,
        env=environment,
        text=True,
    )
    assert "program" in output.splitlines()
    assert "fsync" in output, "doctor printed no report"
