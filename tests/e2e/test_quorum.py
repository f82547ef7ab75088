"""Quorum loss and recovery in five-node clusters."""

from collections.abc import Iterator
from functools import partial

import pytest

from raftd.errors import ExitCode
from tests.e2e.writes import isolate_during_writes
from tests.support.process_cluster import ProcessCluster, stable_cluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_five() -> Iterator[ProcessCluster]:
    """Five nodes whose leader is stable on a busy machine."""
    with stable_cluster(5) as made:
        yield made


def has_tasks(cluster: ProcessCluster, name: str, count: int) -> bool:
    """Return whether a node has this many tasks, using a stale read that bypasses the leader."""
    status = cluster.status("--stale", "--address", cluster.nodes()[name]["address"])
    return bool(status["pending"] + status["running"] + status["succeeded"] == count)


def test_quorum_loss_rejects_writes_and_keeps_acknowledged_tasks(five: ProcessCluster) -> None:
    before = five.status()["succeeded"]
    job = five.submit("sleep", "0.2", "--array", "0-9")
    # A follower learns of a commit slightly later than the leader.
    for name in ("n1", "n2"):
        wait_until(partial(has_tasks, five, name, before + 10), 20, f"{name} to apply the tasks")

    for node in ("n3", "n4", "n5"):
        five.run("kill", node)
    result = five.run("submit", "noop", "--timeout", "3s", "--request-id", "rejected", code=4)
    assert "no quorum: 2 of 5 voters are up" in result.stderr
    assert "raftctl node start n3" in result.stderr
    assert result.stdout == ""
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


def test_tasks_succeed_exactly_once_after_full_cluster_crash(five: ProcessCluster) -> None:
    before = five.status()["succeeded"]
    job = five.submit("sleep", "0.05", "--array", "0-299")
    wait_until(lambda: five.status()["succeeded"] >= before + 20, 30, "the first tasks succeed")

    names = ["n1", "n2", "n3", "n4", "n5"]
    five.run("kill", ",".join(names))
    assert five.run("status", "--timeout", "1s", code=None).code in (ExitCode.OK, ExitCode.UNAVAILABLE)
    assert five.json("cluster", "start")["started"] == names
    five.run("cluster", "wait", "--for", "idle", "--timeout", "80s")

    tasks = five.tasks(job)
    assert len(tasks) == 300
    for task in tasks:
        outcomes = [attempt["outcome"] for attempt in task["attempts"]]
        assert task["state"] == "succeeded"
        assert outcomes[-1] == "succeeded", task
        # Earlier attempts were lost with their node, or prefetched and then retracted.
        assert set(outcomes[:-1]) <= {"lost", "retracted"}, task
        assert [attempt["number"] for attempt in task["attempts"]] == list(range(1, len(outcomes) + 1))


def test_isolated_leader_serves_nothing_and_its_entries_are_overwritten(five: ProcessCluster) -> None:
    old_leader = five.leader()
    via_old_leader = ("--address", five.nodes()[old_leader]["address"], "--timeout", "2s")
    term = five.raft_status()[old_leader]["term"]
    writes = isolate_during_writes(five, old_leader)
    assert not writes.acknowledged & writes.after_isolation
    new_leader = five.leader()
    assert new_leader != old_leader

    old_status = five.raft_status()[old_leader]
    assert old_status["raft_role"] != "leader"
    assert old_status["last_index"] > old_status["commit_index"], (
        "its log ends with entries that were never committed"
    )
    submission = five.run("submit", "-q", "noop", *via_old_leader, code=None)
    assert submission.code == ExitCode.UNAVAILABLE or five.task(submission.stdout.strip()), (
        "only the new leader can have accepted it"
    )
    assert five.status("--stale", *via_old_leader)["stale"] is True
    assert five.status()["leader"] != old_leader, "status used the isolated node's view"

    task_id = five.json("submit", "noop", "--wait")["task_id"]
    listing = five.run("task", "list", "-q", *via_old_leader, code=None)
    assert listing.code == ExitCode.UNAVAILABLE or task_id in listing.stdout.split(), "stale read"

    five.run("heal")

    def caught_up() -> bool:
        nodes = five.raft_status()
        fields = ("term", "last_index", "commit_index")
        return bool(nodes[old_leader]["term"] > term) and all(
            nodes[old_leader][field] == nodes[new_leader][field] for field in fields
        )

    wait_until(caught_up, 20, "the old leader follows, with the same log")

    request_ids = [task["request_id"] for task in five.tasks() if task["request_id"].startswith("amid-")]
    assert len(request_ids) == len(set(request_ids))
    assert writes.acknowledged <= set(request_ids)
    assert not writes.after_isolation & set(request_ids)
    lost_request_id = max(writes.appended_alone)
    assert five.json("submit", "noop", "--request-id", lost_request_id, "--wait")["duplicate"] is False
    assert five.task(task_id)["state"] == "succeeded"


def test_one_way_partitions_do_not_disrupt_leader(five: ProcessCluster) -> None:
    leader = five.leader()
    receive_only, send_only = [name for name in five.nodes() if name != leader][:2]
    term = five.status()["term"]
    job = five.submit("sleep", "0.1", "--array", "0-39")

    five.run("partition", "--one-way", receive_only, leader)
    five.run("submit", "noop", "--wait")
    five.run("partition", "--one-way", leader, send_only)
    # The task outlasts an election timeout, so the send-only node requests pre-votes, which the others reject.
    five.run("submit", "sleep", "5", "--wait")
    assert five.status()["term"] == term

    five.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    five.run("heal")
    five.run("cluster", "wait", "--for", "healthy", "--timeout", "30s")
    assert [task["state"] for task in five.tasks(job)] == ["succeeded"] * 40
    assert five.status()["leader"] == leader


def test_uncordon_leader_suggests_former_leader_by_name(five: ProcessCluster) -> None:
    """Cordon the leader, then change the leader. Now ``node uncordon leader`` would mean the wrong node."""
    cordoned = five.leader()
    five.run("node", "cordon", "leader")
    five.run("raft", "transfer-leader")

    result = five.run("node", "uncordon", "leader", code=2)
    assert result.stderr.endswith(f"\ntry: raftctl node uncordon {cordoned}\n")
    assert five.run("node", "uncordon", cordoned).stdout == f"{cordoned} accepts new tasks again\n"
