"""``status`` and ``raft status``: which node's response is shown, and the JSON output."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from itertools import permutations

import pytest

from raftctl.cli.dispatch import run
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Quorum
from raftctl.client.routing import timeouts
from raftd.errors import ExitCode
from raftd.pb.admin_pb2 import BlockedLink, PeerProgress
from raftd.pb.scheduler_pb2 import ReadInfo
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster

DOCUMENTED_KEYS = {
    "cluster",
    "leader",
    "term",
    "commit_index",
    "quorum",
    "stale",
    "executing",
    "free_nodes",
    "nodes",
    "pending",
    "running",
    "succeeded",
    "failed",
    "cancelled",
}


@pytest.mark.cluster(size=3)
def test_status_has_the_documented_keys(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop", "--array", "0-2")
    cluster.finish_task("t1")

    status = cli("status", "-o", "json").json()
    assert status.keys() >= DOCUMENTED_KEYS
    assert status["leader"] == "n1"
    assert status["stale"] is False
    assert status["pending"] == 2
    assert status["succeeded"] == 1
    assert status["quorum"] == {"voters": 3, "up": 3, "ok": True}
    assert [node["id"] for node in status["nodes"]] == ["n1", "n2", "n3"]
    assert [node["raft_role"] for node in status["nodes"]] == ["leader", "follower", "follower"]
    assert [node["pid"] for node in status["nodes"]] == [os.getpid()] * 3
    assert status["nodes"][0]["address"] == cluster.nodes["n1"].address
    assert status["free_nodes"][0].keys() >= {"node", "role", "slots_free", "slots"}
    assert cli("status", "--check").code == 0


@pytest.mark.cluster(size=3)
def test_removed_node_does_not_degrade_cluster(
    cli: CliRunner, cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """The replicated state contains a removed node until its lease has expired. The join file still names it, too."""
    cluster.stop("n3")
    assert run(["status", "--check"]) == ExitCode.DEGRADED
    assert "n3" in capsys.readouterr().out

    cluster.remove("n3")
    assert run(["status", "--check"]) == 0
    assert "n3" not in capsys.readouterr().out
    assert "removed" in cli("node", "list").out


@pytest.mark.cluster(size=3)
def test_lost_log_entries_suggest_node_replacement(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].override_response("NodeInfo", peers=[PeerProgress(name="n3", progress="lost")])
    hint = "try: raftctl node replace n3"

    result = cli("status", "--check")
    assert result.code == ExitCode.DEGRADED
    assert hint in result.out
    assert hint in cli("raft", "status").out


@pytest.mark.cluster(size=3)
def test_diverged_member_is_reported_with_hint(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].override_response("NodeInfo", diverged_members=["n3"])
    hint = "n3 has diverged"
    result = cli("status", "--check")
    assert result.code == ExitCode.DEGRADED
    assert hint in result.out

    cluster.stop("n3")
    assert "try: raftctl node replace n3" in cli("status").out


def test_piped_output_is_not_truncated(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    wide = cli("node", "list", "-o", "wide").out
    for node in cluster.nodes.values():
        assert f"{node.address} {os.getpid()} " in " ".join(wide.split())
    assert max(map(len, cli("status").out.splitlines())) < 120

    long_argument = "x" * 200
    cli("submit", "shell", long_argument)
    assert long_argument in cli("task", "list").out
    assert long_argument in cli("status").out

    # An explicit width applies even to a pipe.
    monkeypatch.setenv("COLUMNS", "80")
    assert max(map(len, cli("status").out.splitlines())) <= 80


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=3)
def test_status_is_marked_stale_without_quorum(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.clear_leader()

    result = cli("status", "-o", "json", "--timeout", "500ms")
    assert result.code == 0
    assert result.json()["stale"] is True
    assert result.json()["leader"] is None
    assert result.json()["quorum"] == {"voters": 3, "up": 1, "ok": False}
    assert [node["pid"] for node in result.json()["nodes"]] == [os.getpid(), None, None]
    assert cli("status", "--check", "--timeout", "500ms").code == ExitCode.DEGRADED
    for argv in (("--timeout", "500ms"), ("--stale",)):
        assert "STALE" in cli("status", *argv).out


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=3)
def test_stale_status_ignores_isolated_node(cli: CliRunner, cluster: ThreadedCluster) -> None:
    """The majority's view wins although n3 has the highest term and the longest log."""
    cluster.clear_leader()
    for name, applied_index in (("n1", 600), ("n2", 700)):
        read = ReadInfo(stale=True, served_by=name, applied_index=applied_index, term=3)
        cluster.nodes[name].override_response("Status", read=read)
    read = ReadInfo(stale=True, served_by="n3", applied_index=10_000, term=9, leader="n3")
    cluster.nodes["n3"].override_response("Status", read=read, leader="n3", term=9)
    cluster.nodes["n3"].override_response("NodeInfo", leader="n3", term=9)

    status = cli("status", "--stale", "-o", "json").json()
    assert status["served_by"] == "n2"
    assert status["applied_index"] == 700
    assert status["term"] == 3


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=2)
def test_stopped_leader_is_not_reported_as_leader(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.stop("n1")
    status = cli("status", "--stale", "-o", "json").json()
    assert status["leader"] is None
    assert status["stale"] is True


def test_stopped_cluster_is_unavailable(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.stop(*cluster.nodes)
    result = cli("status", "--timeout", "300ms")
    assert result.code == ExitCode.UNAVAILABLE
    assert result.out == ""
    assert "try:" in result.err


@pytest.fixture
def _no_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the default timeouts, so that a test hangs if a command relies on them."""
    monkeypatch.setattr("raftctl.discovery.endpoints.DEFAULT_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 3_600.0)


@pytest.mark.usefixtures("_no_timeouts")
def test_status_does_not_wait_for_a_leader(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.clear_leader()
    result = cli("status")
    assert result.code == 0
    assert "STALE: no leader" in result.out

    cluster.stop(*cluster.nodes)
    assert cli("status").code == ExitCode.UNAVAILABLE


@pytest.mark.usefixtures("_no_timeouts")
@pytest.mark.cluster(size=3)
async def test_status_skips_frozen_node(cluster: ThreadedCluster) -> None:
    """The kernel accepts connections for a frozen process, which never responds."""
    cluster.hang_node("n3")
    cluster.nodes["n2"].hangs.add("Status")  # the client must ask the leader, n1
    endpoints = replace(cluster.endpoints, process_states=lambda: {"n3": "frozen"})
    async with AsyncClient(endpoints) as client:
        view = await diagnostics.cluster_view(client)

    assert view.unresponsive == ("n3",)
    assert view.process_states == {"n3": "frozen"}
    assert view.stale is False
    assert view.status.quorum == Quorum(voters=3, up=2, ok=True)
    assert cluster.nodes["n3"].rpc_counts["NodeInfo"] == 0


@pytest.mark.cluster(size=2)
async def test_status_queries_leader_after_thaw(cluster: ThreadedCluster) -> None:
    states = iter([{"n1": "frozen"}])
    endpoints = replace(cluster.endpoints, process_states=lambda: next(states, {}))
    async with AsyncClient(endpoints) as client:
        assert not (await diagnostics.cluster_view(client, leader_timeout=60)).stale


@pytest.mark.cluster(size=3)
def test_status_reports_partitions(cli: CliRunner, cluster: ThreadedCluster) -> None:
    blocked_links = [
        BlockedLink(from_node=source, to_node=target)
        for source, target in permutations(cluster.nodes, 2)
        if "n2" in (source, target)
    ]
    cluster.nodes["n1"].override_response("NodeInfo", blocked_links=blocked_links[:1])
    cluster.nodes["n2"].override_response("NodeInfo", blocked_links=blocked_links)

    result = cli("status")
    assert "partition: n1 n3 | n2" in result.out

    reported_links = cli("status", "-o", "json").json()["blocked_links"]
    assert len(reported_links) == len(blocked_links)
    assert {"from": "n2", "to": "n3"} in reported_links


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=3)
def test_raft_status_queries_every_node(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.stop("n3")
    status = cli("raft", "status", "-o", "json").json()
    assert status["leader"] == "n1"
    assert status["term"] == 2
    assert [node["id"] for node in status["nodes"]] == ["n1", "n2"]
    assert status["nodes"][0]["peers"][0].keys() >= {"id", "match_index", "next_index", "progress"}
    assert status["unresponsive"] == ["n3"]

    text = cli("raft", "status").out
    assert "Replication" in text
    assert "unreachable" in text


@pytest.mark.cluster(size=3)
def test_all_nodes_are_discovered_from_one_address(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str], join_path: str
) -> None:
    assert run(["status", "-o", "json", "--address", cluster.nodes["n2"].address]) == 0
    status = json.loads(capsys.readouterr().out)
    assert [node["pid"] for node in status["nodes"]] == [os.getpid()] * 3


@pytest.mark.parametrize("argv", [("list",), ("info", "t1")])
def test_stale_task_reads_are_marked(cli: CliRunner, argv: tuple[str, ...]) -> None:
    cli("submit", "noop")
    assert "STALE" not in cli("task", *argv).out
    assert cli("task", *argv, "--stale").out.startswith("STALE: according to n")
    for flags, is_stale in (((), False), (("--stale",), True)):
        document = cli("task", *argv, *flags, "-o", "json").json()
        task = document if isinstance(document, dict) else document[0]
        assert task["stale"] == is_stale


def test_empty_stale_task_list_is_marked(cli: CliRunner) -> None:
    assert "STALE" not in cli("task", "list").err
    assert "STALE" in cli("task", "list", "--stale").err


@pytest.mark.usefixtures("_short_timeouts")
def test_tasks_in_a_stale_status_are_stale(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop")
    cluster.clear_leader()
    status = cli("status", "--stale", "-o", "json").json()
    assert status["stale"] is True
    assert status["next_pending"][0]["stale"] is True


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=3)
def test_leaderless_node_list_marks_stale_and_unresponsive_nodes(
    cli: CliRunner, cluster: ThreadedCluster
) -> None:
    assert "STALE" not in cli("node", "list").out
    assert [row["stale"] for row in cli("node", "list", "-o", "json").json()] == [False] * 3

    cluster.stop("n1")
    cluster.hang_node("n2")
    cluster.clear_leader()
    timeout = ("--timeout", "500ms")
    assert cli("node", "list", *timeout).out.startswith("STALE: no quorum")

    rows = cli("node", "list", "-o", "json", *timeout).json()
    assert [(row["health"], row["stale"]) for row in rows] == [
        ("unresponsive", True),
        ("unresponsive", True),
        ("up", True),
    ]


def test_lost_worker_degrades_cluster_unless_pool_managed(cli: CliRunner, cluster: ThreadedCluster) -> None:
    # The pool and ticket labels mark a worker as pool-managed.
    cluster.start_worker("w1")
    cli("node", "label", "w1", "pool=cpu", "ticket=1a")
    cluster.stop("w1")

    assert cli("status", "--check").code == 0
    cluster.lose_node("w1")
    assert cli("status", "--check").code == 0
    assert cli("cluster", "wait").code == 0
    assert cli("doctor").code == 0

    # A pool label alone does not.
    cluster.start_worker("w2")
    cli("node", "label", "w2", "pool=cpu")
    cluster.lose_node("w2")
    assert cli("status", "--check").code == ExitCode.DEGRADED


def test_status_explains_why_jobs_are_pending(cli: CliRunner) -> None:
    cli("node", "cordon", "n1")
    for options in ("", "--require a=b", "--delay 5h", "--after j2", ""):
        cli("submit", "noop", "--array", "1-12", *options.split())
    cli("pause", "j5")
    cli("submit", "noop", "--after", "j3")
    lines = cli("status").out.splitlines()

    reasons = [line.split("0/12")[1].strip() for line in lines if "0/12" in line]
    assert reasons == ["nodes are cordoned", "no node fits", "delayed for 5 h", "after j2", "paused"]
    assert "1 standalone task pending: after j3" in lines


def test_required_restart_degrades_the_cluster(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].override_response("NodeInfo", restart_required=True)
    assert cli("status", "--check").code == ExitCode.DEGRADED
