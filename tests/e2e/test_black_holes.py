"""Three workers: one is missing a package that a function imports, and the others have different versions of it.

w1 is missing the package ``abacus``, w2 has version 1, and w3 has version 2. That makes w1 a black hole: it fails each
call immediately, is always free, and would drain the queue if the scheduler did not exclude it.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, chdir

import pytest

from tests.raftd.slot.projects import write_files
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.waiting import wait_until

PROGRAM = """
import json, sys, threading
from raftctl import RaftExecutor

def compute():
    import abacus
    threading.Event().wait(0.5)  # the simulated work

with RaftExecutor(address="@client.join", retries=int(sys.argv[1])) as executor:
    futures = [executor.submit(compute) for _ in range(60)]
    print(json.dumps([type(future.exception()).__name__ for future in futures if future.exception()]))
"""


def install_package(cluster: ProcessCluster, name: str, version: str) -> dict[str, str]:
    """Return an environment with this version of the package, or without it if the version is empty."""
    directory = cluster.home / name / "site-packages"
    if version:
        write_files(directory, {"abacus.py": ""})
        metadata = {"METADATA": f"Name: abacus\nVersion: {version}\n", "RECORD": "abacus.py,,\n"}
        write_files(directory / f"abacus-{version}.dist-info", metadata)
    return {**cluster.environment, "PYTHONPATH": str(directory), "TMPDIR": str(cluster.home)}


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with new_home() as home, ExitStack() as stack:
        cluster = ProcessCluster("test", home)
        cluster.up(1)
        cluster.run("node", "cordon", "n1")  # only the workers run calls
        with chdir(home):
            cluster.run("cluster", "invite", "workers", "--role", "worker")
            cluster.run("cluster", "invite", "client", "--role", "submitter", "--trusted")

        command = [sys.executable, "-m", "raftd", "run", "--join-file", "workers.join", "--slots", "1"]
        for name, version in (("w1", ""), ("w2", "1"), ("w3", "2")):
            worker = subprocess.Popen(
                [*command, "--name", name], env=install_package(cluster, name, version), cwd=home
            )
            stack.enter_context(worker)
            stack.callback(worker.terminate)
        wait_until(lambda: len(cluster.nodes()) == 4, timeout_s=90, what="the workers have joined")
        yield cluster


def run_client(cluster: ProcessCluster, *, retries: int, version: str) -> tuple[list[str], str]:
    """Run the program with its own version of the package. Return the calls' errors and its stderr."""
    command = [sys.executable, "-c", PROGRAM, str(retries)]
    env = install_package(cluster, f"client{version}", version)
    result = subprocess.run(command, env=env, cwd=cluster.home, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout), result.stderr


def test_node_missing_package_fails_few_calls(cluster: ProcessCluster) -> None:
    errors, stderr = run_client(cluster, retries=0, version="")
    assert set(errors) == {"ModuleNotFoundError"}
    assert len(errors) <= 6  # a tenth of the 60 calls

    # The client warns that the other two nodes have different versions.
    [warning] = [line for line in stderr.splitlines() if "abacus is" in line]
    assert "w2" in warning
    assert "w3" in warning


def test_single_retry_avoids_node_missing_package(cluster: ProcessCluster) -> None:
    errors, stderr = run_client(cluster, retries=1, version="2")
    assert not errors

    # The client warns about the node whose version differs from its own.
    [warning] = [line for line in stderr.splitlines() if "abacus is" in line]
    assert "2 in this program" in warning
    assert "w2" in warning
