"""Fixtures for SDK and CLI tests: an in-process cluster and adjusted client timeouts."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftctl.client.routing import timeouts
from raftctl.commands import kinds
from raftctl.commands.waiting import messages
from raftctl.discovery.cluster_files import ClusterDirectory
from raftd.base import capacity
from raftd.environment import user_modules
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.support import ROOT


@pytest.fixture
def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ThreadedCluster]:
    """Yield a cluster with the single member n1. Customize it with ``@pytest.mark.cluster(3, slots=1)``."""
    mark = request.node.get_closest_marker("cluster", pytest.mark.cluster.mark)
    with ThreadedCluster(*mark.args, patch=monkeypatch, **mark.kwargs) as cluster:
        yield cluster


@pytest.fixture
def task_runner(cluster: ThreadedCluster) -> Iterator[FunctionRunner]:
    """Run the cluster's tasks until the test calls ``cluster.pause_scheduling()``."""
    with FunctionRunner(cluster) as runner:
        yield runner


@pytest.fixture
def join_path(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """Select the cluster through RAFTCTL_JOIN_FILE, which subprocesses inherit. Return the file's path."""
    path = cluster.write_join_file(tmp_path_factory.mktemp("join") / "n1.join")
    monkeypatch.setenv("RAFTCTL_JOIN_FILE", path)
    return path


@pytest.fixture(autouse=True)
def _fake_session_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fake a session id. A container may have none, which would change the meaning of ``last``."""
    monkeypatch.setattr(os, "getsid", lambda _: os.getpid())


@pytest.fixture(autouse=True)
def _hide_cgroup_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep ``doctor`` from warning about the cgroup in which the tests run, as it would on Kubernetes."""
    monkeypatch.setattr(capacity, "find_oom_group", lambda: None)
    monkeypatch.setattr(capacity, "find_throttling_group", lambda: None)


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend probe timeouts, so that a slow node on a busy machine is not considered down."""
    monkeypatch.setattr(timeouts, "INITIAL_PROBE_S", 5.0)
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 10.0)
    monkeypatch.setattr(timeouts, "STOP_INTERPRETERS_S", 10.0)
    monkeypatch.setattr(timeouts, "OUTPUT_IDLE_S", 10.0)
    monkeypatch.setattr(messages, "EXPLAIN_TIMEOUT_S", 10.0)
    monkeypatch.setattr("raftctl.client.reads.pending.EXPLAIN_TIMEOUT_S", 10.0)
    monkeypatch.setattr(kinds, "PROBE_TIMEOUT_S", 10.0)


@pytest.fixture
def _default_timeouts(monkeypatch: pytest.MonkeyPatch, _long_timeouts: None) -> None:
    """Restore the default probe timeouts, for tests of hanging nodes."""
    monkeypatch.setattr(timeouts, "INITIAL_PROBE_S", 0.25)
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 1.0)
    monkeypatch.setattr(timeouts, "OUTPUT_IDLE_S", 0.5)


@pytest.fixture
def _short_timeouts(monkeypatch: pytest.MonkeyPatch, _default_timeouts: None) -> None:
    """Shorten the timeouts for hanging nodes and idle watches."""
    monkeypatch.setattr(timeouts, "INITIAL_RPC_S", 0.2)
    monkeypatch.setattr(timeouts, "STREAM_IDLE_S", 0.2)
    monkeypatch.setattr(timeouts, "LEADER_WATCH_DELAY_S", 0.05)


@pytest.fixture
def cli(cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str], join_path: str) -> CliRunner:
    """Return a CLI runner connected to the `cluster` fixture."""
    return CliRunner(cluster, capsys)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterDirectory:
    """Select the local cluster `c` and return its directory, which does not exist yet."""
    home = tmp_path / "with a space"
    home.mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(home))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    monkeypatch.setenv("RAFTCTL_CLUSTER", "c")
    return ClusterDirectory("c")


@pytest.fixture(autouse=True)
def _treat_checkout_as_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep each client from uploading the whole test suite as local modules, which takes most of a second."""
    directories = (*user_modules._install_dirs(), os.path.join(ROOT, ""))
    monkeypatch.setattr(user_modules, "_install_dirs", lambda: directories)


@pytest.fixture(autouse=True)
def _reset_variants(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep earlier tests' ``env=`` values from counting towards a warning."""
    monkeypatch.setattr("raftctl.client.process.identity._variants", set())
