"""``raftctl doctor`` detects each problem and suggests a fix."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from raftctl import __version__
from raftctl.cli.dispatch import run
from raftctl.commands import doctor
from raftctl.commands.doctor import Runbook
from raftctl.discovery.cluster_files import MARKER_VARIABLE, ClusterDirectory
from raftctl.discovery.process import identify
from raftd.base import last_error
from raftd.errors import ExitCode
from raftd.pb.admin_pb2 import PeerProgress
from raftd.scheduler.state.commands import SetEligibility
from raftd.scheduler.state.model import Eligibility
from raftd.storage.errors import EntryFailed
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell
from tests.support.runbook import mask_numbers, rows
from tests.support.waiting import wait_until

HOUR_S = 3_600


def test_a_renderer_that_loads_slowly_is_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "PACKAGE", "json")
    monkeypatch.setattr(doctor, "IMPORT_TIMEOUT_S", 0.0)
    assert "timed out" in doctor._check_renderer().message


@pytest.mark.cluster(3)
def test_a_healthy_cluster_has_no_errors(shell: Shell) -> None:
    ran = shell("doctor")
    assert ran.code == 0
    assert ran.out.splitlines() == [
        "ok       n1 is the leader, 3 of 3 voters are up",
        f"ok       all nodes have version {__version__}",
        "ok       clocks are in sync",
    ]


@pytest.mark.cluster(3)
def test_faults_of_nodes_are_errors_with_a_next_step(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n2"].override_response("NodeInfo", disk_full=True)
    cluster.stop("n3")
    ran = shell("doctor")
    assert ran.code == ExitCode.ERROR
    assert (
        "error    n3 is unreachable\n         try: start n3 on its machine, or raftctl node replace n3"
        in ran.out
    )
    assert "error    n2's disk is full\n         try: free some disk space" in ran.out


def cordon_all(cluster: ThreadedCluster) -> None:
    cluster.propose(*(SetEligibility(name, Eligibility.CORDONED) for name in cluster.nodes))


FAULTS: dict[Runbook, Callable[[ThreadedCluster], object]] = {
    Runbook.NODE_DOWN: lambda cluster: cluster.stop("n2"),
    Runbook.DISK_FULL: lambda cluster: cluster.nodes["n2"].override_response("NodeInfo", disk_full=True),
    Runbook.UNHEALTHY: lambda cluster: cluster.nodes["n2"].override_response(
        "NodeInfo", health_error="its disk has not responded for over 30 s"
    ),
    Runbook.DISK_LOST: lambda cluster: cluster.nodes["n1"].override_response(
        "NodeInfo", peers=[PeerProgress(name="n2", progress="lost")]
    ),
    Runbook.WRONG_CLOCK: lambda cluster: cluster.nodes["n2"].override_response(
        "NodeInfo", clock_ms=round(time.time() + 2 * HOUR_S) * 1000
    ),
    Runbook.SLOW_NODE: lambda cluster: cluster.nodes["n2"].override_response("NodeInfo", loop_lag_ms=900),
    Runbook.CERTIFICATE: lambda cluster: cluster.nodes["n2"].override_response(
        "NodeInfo", overdue_certificate_expires_at_ms=1_800_000_000_000
    ),
    Runbook.UPGRADE: lambda cluster: cluster.nodes["n2"].override_response("NodeInfo", version="0.0.9"),
    Runbook.RESTORE: cordon_all,
}
"""How to provoke each runbook situation. Those that need files are tested separately."""


def test_the_page_has_a_row_for_each_situation() -> None:
    assert set(rows()) == {*Runbook, "move"}, "doctor cannot see that somebody wants to move a cluster"


@pytest.mark.ci
@pytest.mark.parametrize("situation", FAULTS)
@pytest.mark.cluster(3)
def test_a_situation_is_named_with_the_words_of_the_page(
    shell: Shell, cluster: ThreadedCluster, situation: Runbook
) -> None:
    FAULTS[situation](cluster)
    found = [finding for finding in shell("doctor", "-o", "json").value if finding["see"]]
    assert {finding["see"] for finding in found} == {f"docs/deployment/operations.md#{situation}"}
    assert {mask_numbers(finding["message"]) for finding in found} <= set(rows()[situation].messages)


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_a_lost_majority_is_named(
    cluster: ThreadedCluster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    """These nodes have no files in the directory of the cluster, so the nodes that do not answer are lost."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(doctor, "check_machine", lambda: iter(()))
    cluster.register("default")
    cluster.no_leader()
    cluster.stop("n2", "n3")
    assert run(["doctor", "-o", "json"]) == ExitCode.ERROR
    found = json.loads(capsys.readouterr().out)
    ((message, see),) = ((one["message"], one["see"]) for one in found if one["see"])
    assert see == "docs/deployment/operations.md#two-disks-lost"
    assert rows()[Runbook.MAJORITY_LOST].messages[0] in mask_numbers(message)


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_an_entry_that_has_ended_a_majority_is_named(
    cluster: ThreadedCluster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(doctor, "check_machine", lambda: iter(()))
    cluster.register("default")
    cluster.no_leader()
    cluster.stop("n2", "n3")
    directory, error = ClusterDirectory("default"), EntryFailed(17, ZeroDivisionError("a bug"))
    for name in ("n2", "n3"):
        directory.data(name).mkdir(parents=True, exist_ok=True)
        directory.identity_file(name).write_text("{}")
        last_error.write(directory.error_file(name), error)
    assert run(["doctor", "-o", "json"]) == ExitCode.ERROR
    errors = [one for one in json.loads(capsys.readouterr().out) if one["level"] == "error"]
    assert all(error.message in one["message"] for one in errors)
    ((message, hint, see),) = ((one["message"], one["hint"], one["see"]) for one in errors if one["hint"])
    assert (hint.endswith("--accept-loss"), see) == (True, "docs/deployment/operations.md#failed-entry")
    assert rows()[Runbook.FAILED_ENTRY].messages[0] in mask_numbers(message)


@pytest.mark.cluster(3)
def test_nodes_with_different_states_are_errors(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].override_response("NodeInfo", diverged_members=["n2", "n3"])
    cluster.stop("n3")
    ran = shell("doctor")
    assert ran.code == ExitCode.ERROR
    assert "error    n2 has diverged from the leader" in ran.out
    assert "error    n3 exited because its state diverged from the majority" in ran.out
    assert "n3 is unreachable" not in ran.out


@pytest.mark.cluster(2)
def test_a_certificate_that_is_not_renewed_is_reported(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n2"].override_response("NodeInfo", overdue_certificate_expires_at_ms=1_700_000_000_000)
    assert re.search("warning  n2's certificate expires at 2023-11-1[45] .* overdue", shell("doctor").out)
    assert re.search("n2 .*certificate not renewed", shell("status").out)


@pytest.mark.cluster(2)
def test_nodes_with_an_old_version_are_shown(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n2"].override_response("NodeInfo", version="0.1.0")
    assert f"warning  raftctl has version {__version__}, but n2 has 0.1.0\n" in shell("doctor").out
    assert re.search(r"n2 .*version 0\.1\.0", shell("status").out)
    assert f"version {__version__}" not in shell("status").out


@pytest.fixture
def local(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ClusterDirectory:
    """The files of a cluster whose only node has never run."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(doctor, "_check_renderer", lambda: doctor.Finding("ok", "the renderer is here"))
    cluster.stop("n1")
    return cluster.register("default", 1)


def run_doctor(capsys: pytest.CaptureFixture[str]) -> dict[str, tuple[str, str | None]]:
    """Run ``raftctl doctor``. Map each message to its severity (such as ``error``) and hint."""
    run(["doctor", "-o", "json"])
    return {one["message"]: (one["level"], one["hint"]) for one in json.loads(capsys.readouterr().out)}


def test_a_token_that_others_can_read_is_an_error(
    local: ClusterDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    found = run_doctor(capsys)
    assert found.get("only you can read the cluster token") == ("ok", None), found
    file = local.path / "n1.join"
    file.chmod(0o644)
    [(level, hint)] = [how for what, how in run_doctor(capsys).items() if "use the token" in what]
    assert (level, hint) == ("error", f"chmod go= {file}")


def test_processes_of_a_deleted_cluster_are_named(
    local: ClusterDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    program = [sys.executable, "-c", "import signal; print(flush=True); signal.pause()"]
    with subprocess.Popen(
        program, env={**os.environ, MARKER_VARIABLE: "deleted/n1/7"}, stdout=subprocess.PIPE
    ) as left:
        assert left.stdout is not None
        left.stdout.readline()
        assert run_doctor(capsys)["orphaned processes: 1"] == (
            "warning",
            f"kill {left.pid}",
        )
        left.kill()


def test_the_processes_of_a_paused_node_are_not_left_over(
    local: ClusterDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    program = [
        sys.executable,
        "-c",
        "import os, signal; print(flush=True); os.kill(os.getpid(), signal.SIGSTOP)",
    ]
    mark = local.marker(local.require(), "n1")
    with subprocess.Popen(program, env={**os.environ, MARKER_VARIABLE: mark}, stdout=subprocess.PIPE) as node:
        try:
            identity = identify(node.pid)
            assert identity is not None
            local.write_process("n1", identity)
            wait_until(lambda: local.unavailable_nodes() == {"n1": "frozen"}, 10, "the pause")
            found = run_doctor(capsys)
        finally:
            node.kill()  # a paused process never ends by itself
    assert "no orphaned processes" in found


def test_too_little_disk_space_is_an_error(
    local: ClusterDirectory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "MIN_FREE_BYTES", 1 << 60)
    [(level, _)] = [how for what, how in run_doctor(capsys).items() if "free for clusters" in what]
    assert level == "error"


def test_without_a_cluster_only_the_machine_is_checked(
    local: ClusterDirectory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCTL_CLUSTER", "other")
    assert run(["doctor"]) == 0
    assert capsys.readouterr().out.splitlines()[-2].startswith("ok       local cluster 'other' not found")
    assert run(["doctor", "-c", "other"]) == ExitCode.ERROR
