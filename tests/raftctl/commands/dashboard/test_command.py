"""``raftctl dashboard`` startup. tests/e2e/test_dashboard.py covers the rest."""

from __future__ import annotations

import socket

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.commands.dashboard import http_server
from raftctl.commands.dashboard.command import _build_actions
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord
from raftctl.discovery.target import Target
from raftd.base.extras import install_hint
from raftd.errors import ExitCode
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster


def test_missing_packages_print_install_hint(cli: CliRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "PACKAGES", ("starlette", "not-installed"))
    result = cli("dashboard")
    assert result.code == ExitCode.ERROR
    assert install_hint(*http_server.PACKAGES) in result.err


def test_port_in_use_is_reported(cli: CliRunner) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        result = cli("dashboard", "--port", str(port))
    assert result.code == ExitCode.ERROR
    assert f"cannot listen on port {port}: Address already in use" in result.err
    assert result.out == ""


def test_unreachable_cluster_fails_startup(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.stop("n1")
    result = cli("dashboard", "--port", "0", "--timeout", "100ms")
    assert result.code == ExitCode.UNAVAILABLE
    assert result.out == ""


@pytest.mark.parametrize(
    "url",
    [
        "localhost:9000",
        "ftp://hub",
        "http://anna@hub",
        "http://hub/#x",
        "http://hub/?a=1",
        "http://*",
        "http://hub/jobs",
    ],
)
def test_invalid_url_is_rejected(cli: CliRunner, url: str) -> None:
    result = cli("dashboard", "--url", url)
    assert result.code == ExitCode.USAGE
    assert result.out == ""


@pytest.mark.parametrize(
    ("raftd", "faults"), [("", {"kill", "freeze", "isolate", "heal"}), ("raftd", set())], ids=["local", "ssh"]
)
def test_faults_are_offered_only_on_this_machine(raftd: str, faults: set[str]) -> None:
    options = ClusterOptions(fault_injection=True, raftd=raftd)
    record = ClusterRecord("c", "c" * 16, "now", options, nodes=(), complete=True)
    assert set(_build_actions(GlobalOptions(target=Target("c")), record)) == {"start", "thaw", *faults}
