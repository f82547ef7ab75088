"""Quorum loss and recovery in five-node clusters."""

from collections.abc import Iterator
from functools import partial

import pytest

from tests.e2e.writes import isolate_during_writes
from tests.support.process_cluster import ProcessCluster, stable_cluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_five() -> Iterator[ProcessCluster]:
    """Backs the `five` fixture with a cluster whose leader is stable on a busy machine."""
    with stable_cluster(5) as made:
        yield made


def has_tasks(cluster: ProcessCluster, name: str, count: int) -> bool:
    """Return whether a node has this many tasks, using a stale read that bypasses the leader."""
    status = cluster.status("--stale", "--address", cluster.nodes()[name]["address"])
    return bool(status["pending"] + status["running"] + status["succeeded"] == count)


def test_without_a_quorum_nothing_is_accepted_and_nothing_acknowledged_is_lost(five: ProcessCluster) -> None:
    before = five.status()["succeeded"]
    job = five.submit("sleep", "0.2", "--array", "0-9")
    # A follower learns of a commit slightly later than the leader.
    for name in ("n1", "n2"):
        wait_until(partial(has_tasks, five, name, before + 10), 20, f"{name} to know the tasks")
    for node in ("n3", "n4", "n5"):
        five.run("kill", node)
    refused = five.run("submit", "noop", "--timeout", "3s", "--request-id", "refused", code=4)
    assert "no quorum: 2 of 5 voters are up" in refused.stderr
    assert "raftctl node start n3" in refused.stderr
    assert refused.stdout == ""
    five.run("task", "list", "--timeout", "2s", code=4)

    wait_until(
        lambda: five.status("--stale")["leader"] is None, 20, "the old leader to notice that it has no quorum"
    )
    stale = five.status("--stale")
    assert stale["stale"] is True
    assert stale["quorum"] == {"voters": 5, "up": 2, "ok": False}
    assert stale["pending"] + stale["running"] + stale["succeeded"] == before + 10
    five.run("status", "--check", "--timeout", "1s", code=7)

    five.run("node", "start", "n3")
    five.leader()
    five.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    tasks = five.tasks(job)
    assert [task["state"] for task in tasks] == ["succeeded"] * 10


def test_each_queued_task_ends_once_after_all_nodes_were_killed(five: ProcessCluster) -> None:
    """A task may lose an attempt, but its record must show exactly one end."""
    before = five.status()["succeeded"]
    job = five.submit("sleep", "0.05", "--array", "0-299")
    wait_until(lambda: five.status()["succeeded"] >= before + 20, 30, "some of them have ended")
    names = ["n1", "n2", "n3", "n4", "n5"]
    five.run("kill", ",".join(names))
    assert five.run("status", "--timeout", "1s", code=None).code in (0, 4)
    assert five.json("cluster", "start")["started"] == names
    five.run("cluster", "wait", "--for", "idle", "--timeout", "80s")
    tasks = five.tasks(job)
    assert len(tasks) == 300
    for task in tasks:
        outcomes = [attempt["outcome"] for attempt in task["attempts"]]
        assert task["state"] == "succeeded"
        assert outcomes[-1] == "succeeded", task
        # Some attempts waited for a slot. They were lost with their node, or withdrawn to run elsewhere.
        assert set(outcomes[:-1]) <= {"lost", "retracted"}, task
        assert [attempt["number"] for attempt in task["attempts"]] == list(range(1, len(outcomes) + 1))


def test_an_isolated_leader_answers_no_requests_and_its_entries_are_replaced(five: ProcessCluster) -> None:
    old = five.leader()
    alone = ("--address", five.nodes()[old]["address"], "--timeout", "2s")
    term = five.raft_status()[old]["term"]
    written = isolate_during_writes(five, old)
    assert not written.acknowledged & written.after_isolation
    new = five.leader()
    assert new != old
    mine = five.raft_status()[old]
    assert mine["raft_role"] != "leader"
    assert mine["last_index"] > mine["commit_index"], "its log ends with entries that were never committed"
    asked = five.run("submit", "-q", "noop", *alone, code=None)
    assert asked.code == 4 or five.task(asked.stdout.strip()), "only the new leader can have accepted it"
    assert five.status("--stale", *alone)["stale"] is True
    assert five.status()["leader"] != old, "the status does not use the view of the isolated node"
    kept = five.json("submit", "noop", "--wait")["task_id"]
    listed = five.run("task", "list", "-q", *alone, code=None)
    assert listed.code == 4 or kept in listed.stdout.split(), "no answer is old"

    five.run("heal")

    def caught_up() -> bool:
        nodes = five.raft_status()
        same = ("term", "last_index", "commit_index")
        return bool(nodes[old]["term"] > term) and all(nodes[old][one] == nodes[new][one] for one in same)

    wait_until(caught_up, 20, "the old leader follows, with the same log")
    known = [task["request_id"] for task in five.tasks() if task["request_id"].startswith("amid-")]
    assert len(known) == len(set(known))
    assert written.acknowledged <= set(known)
    assert not written.after_isolation & set(known)
    lost = max(written.appended_alone)
    assert five.json("submit", "noop", "--request-id", lost, "--wait")["duplicate"] is False
    assert five.task(kept)["state"] == "succeeded"


def test_cuts_in_one_direction_lose_nothing(five: ProcessCluster) -> None:
    """First a follower can hear the leader but not answer it, then another can answer but not hear it."""
    leader = five.leader()
    dumb, deaf = [name for name in five.nodes() if name != leader][:2]
    term = five.status()["term"]
    job = five.submit("sleep", "0.1", "--array", "0-39")
    five.run("partition", "--one-way", dumb, leader)
    five.run("submit", "noop", "--wait")
    five.run("partition", "--one-way", leader, deaf)
    # This task runs longer than an election timeout. So the node that cannot hear the leader asks for pre-votes. The
    # other nodes must refuse them.
    five.run("submit", "sleep", "5", "--wait")
    assert five.status()["term"] == term, (
        "neither node disturbs the leader, because of pre-votes and its lease"
    )
    five.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    five.run("heal")
    five.run("cluster", "wait", "--for", "healthy", "--timeout", "30s")
    assert [task["state"] for task in five.tasks(job)] == ["succeeded"] * 40
    assert five.status()["leader"] == leader


def test_a_former_leader_is_uncordoned_by_its_name(five: ProcessCluster) -> None:
    """Cordon the leader, then change the leader. Now ``node uncordon leader`` would mean the wrong node."""
    cordoned = five.leader()
    five.run("node", "cordon", "leader")
    five.run("raft", "transfer-leader")
    refused = five.run("node", "uncordon", "leader", code=2)
    assert refused.stderr.endswith(f"\ntry: raftctl node uncordon {cordoned}\n")
    assert five.run("node", "uncordon", cordoned).stdout == f"{cordoned} accepts new tasks again\n"
