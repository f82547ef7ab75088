"""``raftctl dashboard`` startup. tests/e2e/test_dashboard.py covers the rest."""

from __future__ import annotations

import socket

import pytest

from raftctl.commands.dashboard import http_server
from raftd.errors import ExitCode
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


def test_without_the_packages_the_command_says_what_to_install(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "PACKAGES", ("starlette", "not-installed"))
    ran = shell("dashboard")
    assert ran.code == ExitCode.ERROR
    assert "pip install '.[web]'" in ran.err


def test_a_port_in_use_is_reported(shell: Shell) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        ran = shell("dashboard", "--port", str(port))
    assert ran.code == ExitCode.ERROR
    assert f"cannot listen on port {port}: Address already in use" in ran.err
    assert ran.out == ""


def test_without_a_cluster_the_command_fails_at_once(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.stop("n1")
    ran = shell("dashboard", "--port", "0", "--timeout", "100ms")
    assert ran.code == ExitCode.UNAVAILABLE
    assert ran.out == ""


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
def test_a_url_has_only_a_host_a_port_and_a_path(shell: Shell, url: str) -> None:
    ran = shell("dashboard", "--url", url)
    assert (ran.code, ran.out) == (ExitCode.USAGE, "")
