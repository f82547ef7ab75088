"""A program can pass more data through its calls than the members' disks hold."""

import subprocess
import sys
import textwrap
from collections.abc import Iterator

import pytest

from tests.support.process_cluster import ProcessCluster
from tests.support.small_disks import cluster_on_small_disk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.root

PRELUDE = """
import raftctl

def make(number):
    return number.to_bytes(8) * 250_000
"""

IMAP = """
    with raftctl.Pool() as pool:
        for number, result in enumerate(pool.imap(make, range({count}))):
            assert result == make(number)
    assert number == {count} - 1
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with cluster_on_small_disk(1, "256m") as cluster:
        yield cluster


def run_and_check_space(cluster: ProcessCluster, program: str, timeout_s: float = 300) -> None:
    """Run a program whose calls must all succeed without a retry, and leave no large blob behind."""
    (cluster.home / "main.py").write_text(PRELUDE + textwrap.dedent(program))
    command = [sys.executable, "main.py"]
    subprocess.run(command, cwd=cluster.home, env=cluster.environment, check=True, timeout=timeout_s)
    outcomes = {attempt["outcome"] for task in cluster.tasks() for attempt in task["attempts"]}
    assert outcomes <= {"succeeded", "retracted"}

    def list_large() -> list[str]:
        command = ["find", *map(str, cluster.directory.glob("*/data/blobs")), "-type", "f", "-size", "+1000k"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()

    wait_until(lambda: not list_large(), 60, "the members to delete the blobs")


def test_imap_passes_more_results_than_the_disk_holds(cluster: ProcessCluster) -> None:
    run_and_check_space(cluster, IMAP.format(count=150))


def test_other_calls_free_their_space(cluster: ProcessCluster) -> None:
    program = """
        import joblib, raftctl.joblib

        with raftctl.Pool() as pool:
            assert sum(pool.imap_unordered(len, map(make, range(8)))) == 16_000_000
        with raftctl.RaftExecutor() as executor:
            assert executor.submit(len, executor.submit(make, 10)).result() == 2_000_000
            assert all(executor.map(make, range(20, 24)))
        with joblib.parallel_config(backend="raft"):
            assert all(joblib.Parallel()(map(joblib.delayed(make), range(30, 34))))
        client = raftctl.Client()  # left open until the program exits
        assert client.call(make, 40).result()
    """
    run_and_check_space(cluster, program)


def test_blob_that_a_result_names_belongs_to_its_task(cluster: ProcessCluster) -> None:
    program = """
        from raftd.tasks.context import current_context

        with raftctl.Client() as client:
            future = client.call(lambda data: current_context().blobs.put(b"primes"), make(50))
            future.result()
        with raftctl.Client() as client:
            assert client.blobs.list(future.result())[0].ref_count == 1
            client.purge(future)
            assert not any(stat.ref_count for stat in client.blobs.list() if stat.blob.digest == future.result())
    """
    run_and_check_space(cluster, program)


@pytest.mark.check("large")
@pytest.mark.timeout(3_600)
def test_imap_passes_10_gb_through_a_1_gb_disk() -> None:
    with cluster_on_small_disk(3, "1g") as cluster:
        run_and_check_space(cluster, IMAP.format(count=5_000), timeout_s=3_000)
