"""``node add``, ``replace``, ``promote`` and ``remove`` for remote hosts, where ``raftctl`` cannot start nodes."""

from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.raftctl.harness.shell import Shell
from tests.support.ports import free_port

LOST_ANSWER = Failure("", after_applying=True)


@pytest.fixture(autouse=True)
def _in_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a temporary working directory, because the commands write join files."""
    monkeypatch.chdir(tmp_path)


def test_the_command_says_how_to_start_the_node_and_changes_nothing_before(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    at = f"127.0.0.1:{free_port()}"
    ran = shell("node", "add", "n4", "--advertise", at, "--timeout", "1s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "  raftd run --join-file n4.join\nerror: timed out" in ran.err
    assert "n4 has not started: " in ran.err
    assert f"try: raftctl node add n4 --advertise {at}" in ran.err
    assert cluster.rpc_count("AddMember") == 0
    ran = shell("node", "add", "w1", "--worker", "--timeout", "1s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "\n  raftd run --join-file workers.join --name w1\n" in ran.err


def test_a_node_is_added_once_although_the_answer_is_lost(shell: Shell, cluster: ThreadedCluster) -> None:
    node = cluster.start_node("n2")
    cluster.nodes["n1"].failures["AddMember"] = [LOST_ANSWER]
    ran = shell("node", "add", "n2", "--advertise", node.address)
    assert (ran.code, "raftd run" in ran.err) == (ExitCode.UNAVAILABLE, False), "it need not be started"
    assert f"try: raftctl node add n2 --advertise {node.address}\n" in ran.err
    again = shell("node", "add", "n2", "--advertise", node.address, "-o", "json").value
    assert (again["store_id"], again["index"], again["voters"]) == (node.store_id, None, ["n1", "n2"])
    assert cluster.rpc_count("AddMember") == 1


def test_a_learner_stays_one_until_it_is_promoted(shell: Shell, cluster: ThreadedCluster) -> None:
    added = shell("node", "add", "n2", "--learner", "--advertise", cluster.start_node("n2").address).out
    assert added.startswith("added n2 as a learner in ")
    assert added.endswith("; voter: n1\n")
    promoted = shell("node", "promote", "n2")
    assert promoted.out == "n2 is a voter now; voters: n1, n2\n"
    assert "2 voters survive the loss of 0" in promoted.err
    assert shell("node", "promote", "n2").out == "n2 is already a voter\n"
    assert shell("node", "promote", "n2", "-o", "json").value["promoted"] == []


def test_the_only_member_is_replaced_and_this_can_be_repeated(shell: Shell, cluster: ThreadedCluster) -> None:
    words = ("node", "replace", "leader", "n2", "--advertise", cluster.start_node("n2").address, "-o", "json")
    value = shell(*words).value
    assert (value["replaced"], value["voters"]) == ("n1", ["n2"])
    assert shell(*words).value["voters"] == ["n2"]
    assert shell("node", "replace", "n1", "n3").code == ExitCode.NOT_FOUND


@pytest.mark.cluster(2)
def test_a_member_is_not_replaced_by_another_one(shell: Shell) -> None:
    ran = shell("node", "replace", "n1", "n2")
    assert (ran.code, "raftctl node remove n1" in ran.err) == (ExitCode.REJECTED, True)


@pytest.mark.cluster(3)
def test_a_removal_that_may_have_happened_is_continued_by_name(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    """Repeating ``node remove leader`` could remove a second node."""
    cluster.nodes["n1"].failures["RemoveMember"] = [Failure("outcome_unknown")]
    ran = shell("node", "remove", "leader")
    assert ran.code == ExitCode.UNAVAILABLE
    assert "try: raftctl node remove n1" in ran.err
    assert (
        shell("node", "remove", "n1").out
        == "removed n1; stop it now, and never start it again; voters: n2, n3\n"
    )


@pytest.mark.cluster(3)
def test_a_removal_waits_until_a_majority_has_applied_it(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n2"].override_response("NodeInfo", last_applied=1)
    ran = shell("node", "remove", "n3", "--timeout", "1s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "error: timed out" in ran.err


@pytest.mark.cluster(3)
def test_a_removal_that_would_lose_the_quorum_needs_force(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.stop("n3")
    ran = shell("node", "remove", "n2")
    assert ran.code == ExitCode.REJECTED
    assert ran.err == (
        "error: removing n2 would lose the quorum: 1 of 2 other voters are up\n"
        "try: start n3 on its machine, or remove n3 first; or --force\n"
    )
    assert shell("node", "remove", "n2", "--force", "-q").out == "n2\n"


def test_a_worker_is_removed_only_when_it_does_not_run(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.start_worker("w1")
    assert shell("node", "add", "w1", "--worker").out.startswith("added w1 as a worker in ")
    assert "the worker w1 is running at " in shell("node", "remove", "w1").err
    cluster.lose("w1")
    assert shell("node", "remove", "w1").out == "removed w1; voter: n1\n"
    assert shell("node", "remove", "w1").code == ExitCode.NOT_FOUND


def test_a_wrong_name_or_address_is_an_error(shell: Shell, cluster: ThreadedCluster) -> None:
    n1 = cluster.nodes["n1"].address
    for words, code, said in (
        ("add", ExitCode.USAGE, "try: raftctl node add NAME\n"),
        ("add --worker", ExitCode.USAGE, "try: raftctl node add --worker NAME\n"),
        ("add --worker --learner", ExitCode.USAGE, "error: --worker cannot be used"),
        ("replace n1", ExitCode.USAGE, "try: raftctl node replace n1 NAME; "),
        ("add n2 --advertise n2", ExitCode.USAGE, "error: invalid --advertise 'n2'\n"),
        ("add n1 --worker", ExitCode.REJECTED, "error: member n1 already exists\n"),
        ("replace n1 n1", ExitCode.REJECTED, "error: n1 is up, and has its data\n"),
        ("replace n9 n9", ExitCode.NOT_FOUND, "error: member 'n9' not found"),
        (
            f"add n2 --advertise {n1}",
            ExitCode.REJECTED,
            f"error: {n1} belongs to node n1, not to the new member n2\n",
        ),
        ("promote n9", ExitCode.NOT_FOUND, "error: member 'n9' not found\ntry: one of: n1, leader\n"),
        ("remove n1,n2", ExitCode.NOT_FOUND, "error: member 'n1,n2' not found\n"),
    ):
        ran = shell("node", *words.split())
        assert (ran.code, said in ran.err) == (code, True), ran


@pytest.mark.cluster(3)
def test_output_survives_the_replacement_of_all_members(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write("t1", b"printed\n")
    cluster.end("t1")
    address = cluster.start_node("n4").address
    for words in (("remove", "n3"), ("replace", "n1", "n4", "--advertise", address), ("remove", "n2")):
        assert shell("node", *words, "-o", "json").value["under_replicated_outputs"] == 0
        cluster.stop(words[1])
    assert shell("logs", "t1", "--address", address).out == "printed\n"


@pytest.mark.cluster(3)
def test_the_next_leader_reports_output_that_was_not_handed_over(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    for copies in list(cluster.path.rglob("replicas")):
        copies.rmdir()  # now no node can store output
    cluster.submit()
    cluster.write("t1", b"printed\n")
    cluster.end("t1")
    ran = shell("node", "remove", "n1")
    assert (ran.code, "n1 could not hand over the output of up to 1 " in ran.err) == (0, True)
