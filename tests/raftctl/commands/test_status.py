"""``status`` and ``raft status``: which node's answer is shown, and the JSON."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from itertools import permutations

import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Quorum
from raftctl.client.reads import cluster_view
from raftctl.client.routing import limits
from raftd.errors import ExitCode
from tests.raftctl.commands.conftest import Shell
from tests.raftctl.fake_server import FakeCluster

KEYS = {
    *("cluster", "leader", "term", "commit_index", "quorum", "stale", "executing", "free_nodes", "nodes"),
    *("pending", "running", "succeeded", "failed", "cancelled"),
}


def test_status_has_the_documented_keys(shell: Shell, cluster: FakeCluster) -> None:
    shell("submit", "noop", "--array", "0-2")
    cluster.end("t1")
    value = shell("status", "-o", "json").value
    assert value.keys() >= KEYS
    assert (value["leader"], value["stale"], value["pending"], value["succeeded"]) == ("n1", False, 2, 1)
    assert value["quorum"] == {"voters": 3, "up": 3, "ok": True}
    assert [node["id"] for node in value["nodes"]] == ["n1", "n2", "n3"]
    assert [node["raft_role"] for node in value["nodes"]] == ["leader", "follower", "follower"]
    assert [node["pid"] for node in value["nodes"]] == [9001, 9002, 9003]
    assert value["nodes"][0]["address"] == cluster.nodes["n1"].address
    assert value["free_nodes"][0].keys() >= {"node", "role", "slots_free", "slots"}
    assert shell("status", "--check").code == 0


def test_a_removed_node_does_not_degrade_the_cluster(shell: Shell, cluster: FakeCluster) -> None:
    """The replicated state contains a removed node until its lease has expired."""
    cluster.others["n9"] = "removed"
    ran = shell("status", "--check")
    assert (ran.code, "n9" in ran.out) == (0, False)
    assert "removed" in shell("node", "list").out
    cluster.others["n9"] = "voter"
    ran = shell("status", "--check")
    assert (ran.code, "n9" in ran.out) == (ExitCode.DEGRADED, True)


def test_a_node_whose_log_lost_entries_is_named_with_what_to_do(shell: Shell, cluster: FakeCluster) -> None:
    cluster.nodes["n3"].lost_entries = True
    advice = "n3 has lost log entries that it had acknowledged; try: raftctl node replace n3"
    ran = shell("status", "--check")
    assert (ran.code, advice in ran.out) == (ExitCode.DEGRADED, True)
    assert advice in shell("raft", "status").out


def test_nodes_with_different_states_are_named_with_what_to_do(shell: Shell, cluster: FakeCluster) -> None:
    cluster.nodes["n1"].other_states = ["n3"]
    advice = "the states of n3 and the leader differ, and no majority agrees; try: compare what they show"
    ran = shell("status", "--check")
    assert (ran.code, advice in ran.out) == (ExitCode.DEGRADED, True)
    cluster.stop("n3")
    advice = "n3 has ended, because its state differed from that of a majority; try: raftctl node replace n3"
    assert advice in shell("status").out


def test_the_first_line_of_status_is_a_summary(shell: Shell) -> None:
    first = shell("status").out.splitlines()[0]
    for part in ("leader n1", "term 1", "quorum 3/3", "commit 1", "queue 0 pending 0 running"):
        assert part in first


def test_output_to_a_pipe_is_not_cut(
    shell: Shell, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    wide = shell("node", "list", "-o", "wide").out
    for node in cluster.nodes.values():
        assert f"{node.address}  {node.pid}" in wide
    assert max(map(len, shell("status").out.splitlines())) < 120
    long = "x" * 200
    shell("submit", "noop", long)
    assert long in shell("task", "list").out
    assert long in shell("status").out
    monkeypatch.setenv("COLUMNS", "80")
    assert max(map(len, shell("status").out.splitlines())) <= 80


@pytest.mark.usefixtures("_impatient")
def test_without_a_quorum_status_is_stale_and_says_so(shell5: Shell, five: FakeCluster) -> None:
    for name in ("n3", "n4", "n5"):
        five.stop(name)
    five.no_leader("n1", "n2")
    ran = shell5("status", "-o", "json", "--timeout", "500ms")
    assert ran.code == 0
    assert (ran.value["stale"], ran.value["leader"]) == (True, None)
    assert ran.value["quorum"] == {"voters": 5, "up": 2, "ok": False}
    assert [node["pid"] for node in ran.value["nodes"]] == [9001, 9002, None, None, None]
    assert shell5("status", "--check", "--timeout", "500ms").code == ExitCode.DEGRADED
    for words in (("--timeout", "500ms"), ("--stale",)):
        assert "STALE" in shell5("status", *words).out


@pytest.mark.usefixtures("_impatient")
def test_the_view_of_an_isolated_node_never_wins(shell5: Shell, five: FakeCluster) -> None:
    """n5 is isolated: it has the highest term and the longest log, but the answer of the others counts."""
    five.no_leader("n1", "n2", "n3", "n4", "n5")
    five.nodes["n5"].term = 9
    five.nodes["n5"].believes_in = "n5"
    five.nodes["n5"].applied = 10_000
    five.nodes["n3"].applied = 7
    five.nodes["n2"].applied = 6
    value = shell5("status", "--stale", "-o", "json").value
    assert (value["answered_by"], value["applied_index"], value["term"]) == ("n3", 7, 1)


@pytest.mark.usefixtures("_impatient")
def test_a_stopped_leader_is_not_shown(shell: Shell, cluster: FakeCluster) -> None:
    cluster.stop("n1")
    value = shell("status", "--stale", "-o", "json").value
    assert (value["leader"], value["stale"]) == (None, True)


def test_a_cluster_that_is_down_is_unreachable(shell: Shell, cluster: FakeCluster) -> None:
    for name in cluster.nodes:
        cluster.stop(name)
    ran = shell("status", "--timeout", "300ms")
    assert (ran.code, ran.out) == (ExitCode.UNAVAILABLE, "")
    assert ran.err.splitlines()[1] == "try: check the address, and whether raftd runs there"


@pytest.fixture
def endless(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the default timeouts endless, so that a test hangs if a command waits for them."""
    monkeypatch.setattr("raftctl.discovery.endpoints.DEFAULT_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(limits, "NODE_ANSWERS_S", 3_600.0)


@pytest.mark.usefixtures("endless")
def test_status_does_not_wait_for_a_leader(shell: Shell, cluster: FakeCluster) -> None:
    cluster.no_leader()
    ran = shell("status")
    assert (ran.code, ran.out.splitlines()[1]) == (0, "STALE: no node leads; according to n1, index 1")
    for name in cluster.nodes:
        cluster.stop(name)
    assert shell("status").code == ExitCode.UNAVAILABLE


@pytest.mark.usefixtures("endless")
def test_status_asks_no_node_whose_process_is_paused(cluster: FakeCluster) -> None:
    """The kernel accepts connections for a paused process, but the process never answers."""
    cluster.pause("n3")
    cluster.nodes["n2"].hangs.add("Status")  # the client must ask the leader, n1
    local = replace(cluster.endpoints, absent=lambda: {"n3": "paused"})

    async def look() -> cluster_view.ClusterView:
        async with AsyncClient(local) as client:
            return await client.cluster_view()

    view = asyncio.run(look())
    assert (view.silent, view.absent, view.stale) == (("n3",), {"n3": "paused"}, False)
    assert view.status.quorum == Quorum(voters=3, up=2, ok=True)
    assert cluster.nodes["n3"].calls["NodeInfo"] == 0


def test_a_leader_that_resumes_is_asked(cluster: FakeCluster) -> None:
    states = iter([{"n1": "paused"}])
    local = replace(cluster.endpoints, absent=lambda: next(states, {}))

    async def look() -> cluster_view.ClusterView:
        async with AsyncClient(local) as client:
            return await client.cluster_view(leader_timeout_s=60)

    assert not asyncio.run(look()).stale


def test_status_says_which_nodes_cannot_reach_each_other(shell5: Shell, five: FakeCluster) -> None:
    five.nodes["n1"].cuts = [("n1", "n2"), ("n2", "n1")]
    five.nodes["n2"].cuts = [
        *five.nodes["n1"].cuts,
        *((a, b) for a, b in permutations(five.nodes, 2) if "n2" in (a, b)),
    ]
    ran = shell5("status")
    assert ran.out.splitlines()[1] == "cut: n1 n3 n4 n5 | n2"
    cuts = shell5("status", "-o", "json").value["cuts"]
    assert len(cuts) == 8
    assert {"from": "n2", "to": "n5"} in cuts


@pytest.mark.usefixtures("_impatient")
def test_raft_status_asks_each_node(shell: Shell, cluster: FakeCluster) -> None:
    cluster.stop("n3")
    value = shell("raft", "status", "-o", "json").value
    assert (value["leader"], value["term"]) == ("n1", 1)
    assert [node["id"] for node in value["nodes"]] == ["n1", "n2"]
    assert value["nodes"][0]["peers"][0].keys() >= {"id", "match_index", "next_index", "progress"}
    assert value["silent"] == ["n3"]
    text = shell("raft", "status").out
    assert "Replication" in text
    assert "silent" in text


def test_one_address_is_enough_to_learn_the_others(
    cluster: FakeCluster, capsys: pytest.CaptureFixture[str], joined: str
) -> None:
    from raftctl.cli.dispatch import run

    assert run(["status", "-o", "json", "--address", cluster.nodes["n2"].address]) == 0
    value = json.loads(capsys.readouterr().out)
    assert [node["pid"] for node in value["nodes"]] == [9001, 9002, 9003]


@pytest.mark.parametrize("words", [("list",), ("info", "t1")])
def test_a_stale_answer_about_tasks_says_so(shell: Shell, words: tuple[str, ...]) -> None:
    shell("submit", "noop")
    assert "STALE" not in shell("task", *words).out
    assert shell("task", *words, "--stale").out.startswith("STALE: according to n")
    for stale in ((), ("--stale",)):
        value = shell("task", *words, *stale, "-o", "json").value
        assert (value if isinstance(value, dict) else value[0])["stale"] == bool(stale)


def test_a_stale_answer_without_tasks_says_so(shell: Shell) -> None:
    assert shell("task", "list").err == "no tasks\n"
    assert (
        shell("task", "list", "--stale").err == "no tasks (STALE: this node may not know the latest ones)\n"
    )


@pytest.mark.usefixtures("_impatient")
def test_tasks_in_a_stale_status_are_stale(shell: Shell, cluster: FakeCluster) -> None:
    shell("submit", "noop")
    cluster.no_leader()
    value = shell("status", "--stale", "-o", "json").value
    assert (value["stale"], value["next_pending"][0]["stale"]) == (True, True)


@pytest.mark.usefixtures("_impatient")
def test_the_nodes_without_a_leader_are_labelled_stale_and_the_silent_ones_are_not_up(
    shell: Shell, cluster: FakeCluster
) -> None:
    assert "STALE" not in shell("node", "list").out
    assert [row["stale"] for row in shell("node", "list", "-o", "json").value] == [False] * 3
    cluster.stop("n1")
    cluster.pause("n2")
    cluster.no_leader("n3")
    words = ("--timeout", "500ms")
    assert shell("node", "list", *words).out.startswith(
        "STALE: no quorum: 1 of 3 voters are up; according to n"
    )
    rows = shell("node", "list", "-o", "json", *words).value
    assert [(row["health"], row["stale"]) for row in rows] == [
        ("silent", True),
        ("silent", True),
        ("up", True),
    ]
