"""``node add``, ``replace`` and ``remove`` for nodes on other machines, which ``raftctl`` cannot start or stop."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftctl.cli.options import Invocation
from raftd.errors import ExitCode
from tests.raftctl.commands.conftest import Shell
from tests.raftctl.fake_server import FakeCluster
from tests.support import free_port


@pytest.fixture(autouse=True)
def _in_directory(cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands write the join files of new nodes."""
    monkeypatch.chdir(tmp_path)
    cluster.index = 11  # the fake nodes answer that a new member is added in this entry


def test_the_command_says_how_to_start_the_node_and_changes_nothing_before(
    shell: Shell, cluster: FakeCluster
) -> None:
    at = f"127.0.0.1:{free_port()}"
    ran = shell("node", "add", "n4", "--at", at, "--timeout", "0.1s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "  raftd run --join-file n4.join\nerror: n4 has not joined in time: " in ran.err
    assert f"try: raftctl node add n4 --at {at} --address 127.0.0.1:" in ran.err
    assert "n4" not in cluster.membership.members
    ran = shell("node", "add", "w1", "--worker", "--timeout", "0.1s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "\n  raftd run --join-file workers.join --name w1\n" in ran.err


def test_a_node_that_runs_is_added_once(shell: Shell, cluster: FakeCluster) -> None:
    cluster.start_node("n4", 9004)
    at = cluster.nodes["n4"].address
    added = shell("node", "add", "n4", "--at", at)
    assert added.out.startswith("added n4 as a voter in ")
    assert (added.code, "raftd" in added.err) == (0, False), "it need not be started"
    assert cluster.membership.members["n4"].store_id == f"{9004:016x}"
    again = shell("node", "add", "n4", "--at", at, "-o", "json").value
    assert (again["node"], again["index"], again["role"]) == ("n4", None, "voter")
    assert sum(node.calls["AddMember"] for node in cluster.nodes.values()) == 1


def test_a_replacement_can_be_repeated(shell: Shell, cluster: FakeCluster) -> None:
    cluster.start_node("n4", 9004)
    words = ("node", "replace", "n2", "n4", "--at", cluster.nodes["n4"].address, "-o", "json")
    value = shell(*words).value
    assert (value["replaced"], value["voters"]) == ("n2", ["n1", "n3", "n4"])
    assert shell(*words).value["voters"] == ["n1", "n3", "n4"]
    assert shell("node", "replace", "n2", "n5").code == ExitCode.NOT_FOUND


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("add", ExitCode.USAGE, "try: raftctl node add NAME\n"),
        ("add --worker", ExitCode.USAGE, "try: raftctl node add --worker NAME\n"),
        ("replace n1", ExitCode.USAGE, "try: raftctl node replace n1 NAME\n"),
        ("add n4 --at n4", ExitCode.USAGE, "error: --at n4 is not an address\n"),
        ("add n3 --worker", ExitCode.REJECTED, "error: there is already a member n3\n"),
        ("replace n1 n3", ExitCode.REJECTED, "error: there is already a member n3\n"),
        ("add n4 --at {n3}", ExitCode.REJECTED, "error: the node n3 runs at {n3}, not a new member n4\n"),
    ],
)
def test_a_wrong_name_or_address_is_an_error(
    shell: Shell, cluster: FakeCluster, words: str, code: ExitCode, said: str
) -> None:
    n3 = cluster.nodes["n3"].address
    ran = shell("node", *words.format(n3=n3).split())
    assert ran.code == code
    assert said.format(n3=n3) in ran.err


def test_a_worker_that_still_runs_is_not_removed(shell: Shell, cluster: FakeCluster) -> None:
    cluster.start_node("w1", 9004)
    cluster.others["w1"] = "worker"
    assert shell("--address", cluster.nodes["n1"].address, "node", "remove", "w1").code == ExitCode.REJECTED
    assert "w1" in cluster.others


def test_a_worker_that_is_gone_is_removed_from_the_list(shell: Shell, cluster: FakeCluster) -> None:
    cluster.others["w1"] = "worker"
    ran = shell("node", "remove", "w1")
    assert (ran.code, ran.out) == (0, "removed w1; voters: n1, n2, n3\n")
    assert cluster.others == {}
    assert shell("node", "remove", "w1").code == ExitCode.NOT_FOUND


@pytest.mark.parametrize(
    ("suggested", "instead"),
    [
        ("raftctl node start n2, then run it again", "start n2 on its machine, then run it again"),
        ("raftctl node restart n2 n3", "start n2 n3 on its machine"),
        ("raftctl cluster start", "start the nodes on their machines"),
        ("install it, then raftctl cluster restart", "install it, then start the nodes again"),
        ("raftctl cluster restart --allow shell", "start `raftd run` again with --allow shell"),
        ("raftctl node replace n2", "raftctl node replace n2"),
    ],
)
def test_errors_suggest_only_what_works_on_other_machines(suggested: str, instead: str) -> None:
    assert Invocation(address_option="m1:7411").for_same_cluster(suggested) == instead
    assert Invocation().for_same_cluster(suggested) == suggested
