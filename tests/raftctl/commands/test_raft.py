"""``raft status``, ``transfer-leader``, ``snapshot`` and the ``leader`` selector."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftctl.cli.dispatch import run
from raftctl.client.routing import timeouts
from raftd.errors import ExitCode
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.raftctl.harness.shell import Shell

pytestmark = pytest.mark.cluster(3)


def test_members_in_json(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("node", "remove", "n3")
    value = shell("raft", "status", "-o", "json").value
    assert (value["leader"], value["stale"], value["joint"]) == ("n1", False, False)
    assert [(one["id"], one["role"]) for one in value["members"]] == [("n1", "voter"), ("n2", "voter")]
    assert value["members"][0].keys() >= {"id", "store_id", "address", "role", "voter", "promote", "replaces"}
    assert value["removed_stores"] == [cluster.nodes["n3"].store_id]


def test_quiet_prints_only_names(shell: Shell) -> None:
    shell("submit", "noop")
    for words, said in (
        ("raft status", "n1\nn2\nn3\n"),
        ("raft snapshot", "n1\n"),
        ("raft transfer-leader n2", "n2\n"),
        ("node list", "n1\nn2\nn3\n"),
        ("node remove n3", "n3\n"),
        ("task list", "t1\n"),
    ):
        ran = shell("-q", *words.split())
        assert (ran.out, ran.err) == (said, "")


def test_a_snapshot_is_taken(shell: Shell, cluster: ThreadedCluster) -> None:
    assert shell("raft", "snapshot").out.startswith("n1: snapshot at index ")
    value = shell("raft", "snapshot", "n3", "-o", "json").value
    assert value.keys() == {"cluster", "node", "index", "term", "size_bytes", "first_index"}
    assert value["node"] == "n3"
    assert shell("raft", "snapshot", "n9").code == ExitCode.NOT_FOUND
    assert cluster.nodes["n3"].calls["TakeSnapshot"] == 1


def test_one_address_is_enough_to_name_the_leader(cluster: ThreadedCluster, shell: Shell) -> None:
    assert shell("--address", cluster.nodes["n3"].address, "raft", "log", "leader", "-q").out == "n1\n"


@pytest.mark.cluster(1)
def test_members_without_a_leader_are_labelled(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.no_leader()
    assert shell("raft", "status", "-o", "json").value["stale"]
    assert "STALE" in shell("raft", "status").out


def test_the_leadership_is_transferred(shell: Shell, cluster: ThreadedCluster) -> None:
    assert shell("raft", "transfer-leader", "n2").out.startswith("n2 is the leader in term ")
    cluster.stop("n3")
    value = shell("raft", "transfer-leader", "n1", "-o", "json").value
    assert value.keys() >= {"cluster", "leader", "term", "previous"}
    assert (value["leader"], value["previous"]) == ("n1", "n2")
    assert shell("raft", "transfer-leader", "leader").out == "n1 is already the leader\n"
    assert shell("raft", "transfer-leader", "n9").code == ExitCode.NOT_FOUND
    cluster.nodes["n1"].always["TransferLeadership"] = Failure("transfer_failed", "n2 did not take over")
    assert shell("raft", "transfer-leader", "n2").code == ExitCode.UNAVAILABLE


def test_commands_that_need_the_leader_say_why_there_is_none(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all nodes are cut off from each other, `heal` is suggested."""
    # Wait longer than usual for answers: on a busy machine, an answer can take more than a second.
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 20.0)
    monkeypatch.setattr(
        timeouts, "LEADER_WATCH_DELAY_S", 20.0
    )  # otherwise the client would learn the other members
    cluster.no_leader()
    cluster.nodes["n2"].override_response("NodeInfo", blocked_links=[{"from_node": "n1", "to_node": "n2"}])
    for words in ("raft snapshot", "node info leader", "node remove leader", "node promote leader"):
        ran = shell(*words.split())
        assert ran.code == ExitCode.UNAVAILABLE
        assert ran.err == ("error: no leader elected, although 3 of 3 voters are up\ntry: raftctl heal\n")


def test_a_node_that_cannot_lead_is_refused_with_the_reason(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.start_worker("w1")
    for words in (("raft", "transfer-leader", "w1"), ("raft", "snapshot", "w1"), ("node", "promote", "w1")):
        ran = shell(*words)
        assert ran.code == ExitCode.REJECTED
        assert (
            ran.err == "error: w1 is a worker, not a member: it has no log\ntry: one of: n1, n2, n3, leader\n"
        )
    cluster.stop("n3")
    ran = shell("raft", "transfer-leader", "n3")
    assert ran.code == ExitCode.UNAVAILABLE
    assert ran.err == "error: n3 is unreachable and cannot become the leader\ntry: start n3 on its machine\n"
    assert cluster.nodes["n1"].calls["TransferLeadership"] == 0


def test_an_error_from_one_node_says_that_only_it_was_asked(
    cluster: ThreadedCluster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    # Wait longer than usual for answers: on a busy machine, an answer can take more than a second.
    monkeypatch.setattr(timeouts, "CLUSTER_PROBE_S", 20.0)
    monkeypatch.setattr(
        timeouts, "LEADER_WATCH_DELAY_S", 20.0
    )  # otherwise the client would learn the other members
    monkeypatch.setenv("RAFTCTL_JOIN_FILE", cluster.write_join_file(tmp_path / "n1.join"))
    cluster.no_leader()
    address = cluster.nodes["n2"].address
    assert run(["--address", address, "--timeout", "300ms", "submit", "noop"]) == ExitCode.UNAVAILABLE
    what, hint = capsys.readouterr().err.splitlines()
    others = ",".join(cluster.nodes[name].address for name in ("n1", "n3"))
    assert what == "error: no leader known to n2; no other node was queried (see --address)"
    assert hint.startswith(f"try: list all voters: {address},{others}, then run it again with --request-id ")
