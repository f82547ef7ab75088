"""Fixtures that run raftctl and raftd as real processes, with a separate state directory per test.

Tests drive a cluster through the command line, as a user would. Teardown always stops the cluster and fails if any
process leaks.
"""

import json
import subprocess
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from raftd.security import join_file
from tests.support.process_cluster import (
    COMMAND_TIMEOUT_S,
    ClusterFactory,
    MemberStarter,
    ProcessCluster,
    new_home,
    plain_cluster,
    show_logs,
)

_failed = pytest.StashKey[bool]()


@pytest.fixture
def home() -> Iterator[Path]:
    """The test's state directory."""
    with new_home() as path:
        yield path


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest, home: Path) -> Iterator[ClusterFactory]:
    """A factory that takes the arguments of `ProcessCluster.up`. With a size of 0, it starts nothing."""

    def make(
        size: int = 3,
        *options: str,
        name: str = "test",
        extra_path: tuple[Path, ...] = (),
        default_timers: bool = False,
    ) -> ProcessCluster:
        cluster = ProcessCluster(name, home, extra_path)
        if size:
            cluster.up(size, *options, default_timers=default_timers)
        return cluster

    yield make
    if request.node.stash.get(_failed, False):
        show_logs(home)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ProcessCluster]:
    """The nodes behind `cluster`: five for failover tests, unless the test module overrides this fixture."""
    with plain_cluster(5, default_timers=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, shared_cluster: ProcessCluster) -> Iterator[ProcessCluster]:
    """The idle cluster that a test module shares, reset after the test."""
    yield from lend_cluster(request, shared_cluster)


@pytest.fixture(scope="module")
def shared_small_cluster() -> Iterator[ProcessCluster]:
    """Two nodes shared by a test module. With more slots, each program would start more interpreters."""
    with plain_cluster(2) as cluster:
        yield cluster


@pytest.fixture
def small_cluster(
    request: pytest.FixtureRequest, shared_small_cluster: ProcessCluster
) -> Iterator[ProcessCluster]:
    """A shared cluster of two idle nodes, reset after the test."""
    yield from lend_cluster(request, shared_small_cluster)


def lend_cluster(request: pytest.FixtureRequest, shared: ProcessCluster) -> Iterator[ProcessCluster]:
    """Lend a shared cluster to one test, then heal partitions, restart nodes and cancel leftover tasks."""
    yield shared
    if request.node.stash.get(_failed, False):
        show_logs(shared.home)

    nodes = shared.nodes()
    if any(node["process"] == "frozen" for node in nodes.values()):
        shared.run("node", "thaw", *nodes, code=None)
    if (shared.directory / "partitions.json").exists():
        shared.run("heal")
    if any(node["process"] not in ("running", "frozen") for node in nodes.values()):
        shared.run("cluster", "start")

    unfinished = shared.tasks("--state", "pending", "--state", "running")
    if unfinished:
        shared.run("task", "cancel", *(task["task_id"] for task in unfinished), code=None)
    shared.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")
    if unfinished:
        shared.run("cluster", "wait", "--for", "idle", "--timeout", "60s")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record that a test failed, so that its nodes' logs are printed before they are deleted."""
    report = yield
    if report.when == "call" and report.failed:
        item.stash[_failed] = True
    return report


@pytest.fixture
def start_member() -> Iterator[MemberStarter]:
    """Yield a function that starts a member without raftctl, logging to a file. Stop the members on teardown."""
    processes = []

    def start(cluster: ProcessCluster, data: Path, log_path: Path, address: str) -> "subprocess.Popen[bytes]":
        template = join_file.read(cluster.join_file)
        file = log_path.with_suffix(".join")
        name = json.loads((data / "identity.json").read_text())["name"]
        join_file.write(file, template.for_new_member(name, address, template.members), replace=True)
        args = ["run", f"--join-file={file}", f"--data-dir={data}", "--single-host"]
        with log_path.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "raftd", *args],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=cluster.home,
                env=cluster.environment,
            )
        processes.append(process)
        return process

    yield start
    for process in processes:
        process.terminate()
        process.wait(COMMAND_TIMEOUT_S)
