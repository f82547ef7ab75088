"""Fixtures for the tests of the client and the commands: a cluster in this process, and clients with short timeouts."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftctl.client.routing import timeouts
from raftctl.commands import kinds
from raftctl.commands.waiting import messages
from raftctl.discovery.cluster_files import ClusterDirectory
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import Functions
from tests.raftctl.harness.shell import Shell


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[ThreadedCluster]:
    """Return a cluster of one member, n1. For more members or other settings: ``@pytest.mark.cluster(3, slots=1)``."""
    mark = request.node.get_closest_marker("cluster", pytest.mark.cluster.mark)
    with ThreadedCluster(*mark.args, **mark.kwargs) as made:
        yield made


@pytest.fixture
def slots(cluster: ThreadedCluster) -> Iterator[Functions]:
    """Let the cluster run its tasks, until the test calls ``cluster.hold()``."""
    with Functions(cluster) as made:
        yield made


@pytest.fixture
def joined(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """Choose the cluster with RAFTCTL_JOIN_FILE, also for child processes. Return the path of the file."""
    path = cluster.write_join_file(tmp_path_factory.mktemp("joined") / "n1.join")
    monkeypatch.setenv("RAFTCTL_JOIN_FILE", path)
    return path


@pytest.fixture(autouse=True)
def _session(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give this process a session. In a container it may have none, and ``last`` would then mean something else."""
    monkeypatch.setattr(os, "getsid", lambda _: os.getpid())


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give nodes more time to answer: on a busy machine a slow node must not count as down."""
    monkeypatch.setattr(timeouts, "INITIAL_PROBE_S", 5.0)
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 10.0)
    monkeypatch.setattr(messages, "EXPLAIN_TIMEOUT_S", 10.0)
    monkeypatch.setattr(kinds, "PROBE_TIMEOUT_S", 10.0)


@pytest.fixture
def _hanging(monkeypatch: pytest.MonkeyPatch, _patient: None) -> None:
    """Use the client's own timeouts instead of the longer ones of `_patient`, for tests of nodes that hang."""
    monkeypatch.setattr(timeouts, "INITIAL_PROBE_S", 0.25)
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 1.0)


@pytest.fixture
def _impatient(monkeypatch: pytest.MonkeyPatch, _hanging: None) -> None:
    """Use shorter timeouts for nodes that hang and for silent watches."""
    monkeypatch.setattr(timeouts, "INITIAL_RPC_S", 0.2)
    monkeypatch.setattr(timeouts, "STREAM_IDLE_S", 0.2)
    monkeypatch.setattr(timeouts, "LEADER_WATCH_DELAY_S", 0.05)


@pytest.fixture
def shell(cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str], joined: str) -> Shell:
    """Return a shell for the fixture `cluster`."""
    return Shell(cluster, capsys)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterDirectory:
    """Return the directory of the cluster `c`, which commands use. It does not exist yet."""
    home = tmp_path / "with a space"
    home.mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(home))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    monkeypatch.setenv("RAFTCTL_CLUSTER", "c")
    return ClusterDirectory("c")
