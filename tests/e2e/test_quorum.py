"""Quorum loss and recovery in five-node clusters."""

from collections.abc import Iterator
from functools import partial

import pytest

from raftd.errors import ExitCode
from tests.e2e.writes import isolate_during_writes
from tests.support.process_cluster import ProcessCluster, plain_cluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ProcessCluster]:
    """Five nodes whose leader is stable on a busy machine."""
    with plain_cluster(size=5) as cluster:
        yield cluster


def has_tasks(cluster: ProcessCluster, name: str, count: int) -> bool:
    """Return whether a node has this many tasks, using a stale read that bypasses the leader."""
    status = cluster.status("--stale", "--address", cluster.nodes()[name]["address"])
    return bool(status["pending"] + status["running"] + status["succeeded"] == count)


def test_quorum_loss_rejects_writes_and_keeps_acknowledged_tasks(cluster: ProcessCluster) -> None:
    before = cluster.status()["succeeded"]
    job = cluster.submit("sleep", "0.2", "--array", "0-9")
    # A follower learns of a commit slightly later than the leader.
    for name in ("n1", "n2"):
        wait_until(
            partial(has_tasks, cluster, name, before + 10), timeout_s=20, what=f"{name} to apply the tasks"
        )

    # Without a quorum, writes and linearizable reads fail.
    for node in ("n3", "n4", "n5"):
        cluster.run("kill", node)
    result = cluster.run(
        "submit", "noop", "--timeout", "3s", "--request-id", "rejected", code=ExitCode.UNAVAILABLE
    )
    assert "no quorum: 2 of 5 voters are up" in result.stderr
    assert "raftctl node start n3" in result.stderr
    assert result.stdout == ""
    cluster.run("task", "list", "--timeout", "2s", code=ExitCode.UNAVAILABLE)

    # Stale reads still work.
    wait_until(
        lambda: cluster.status("--stale")["leader"] is None,
        timeout_s=20,
        what="the old leader to notice that it has no quorum",
    )
    stale = cluster.status("--stale")
    assert stale["stale"] is True
    assert stale["quorum"] == {"voters": 5, "up": 2, "ok": False}
    assert stale["pending"] + stale["running"] + stale["succeeded"] == before + 10
    cluster.run("status", "--check", "--timeout", "1s", code=ExitCode.DEGRADED)

    # A third voter restores the quorum.
    cluster.run("node", "start", "n3")
    cluster.leader()
    cluster.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    tasks = cluster.tasks(job)
    assert [task["state"] for task in tasks] == ["succeeded"] * 10


def test_tasks_succeed_exactly_once_after_full_cluster_crash(cluster: ProcessCluster) -> None:
    before = cluster.status()["succeeded"]
    job = cluster.submit("sleep", "0.05", "--array", "0-299")
    wait_until(
        lambda: cluster.status()["succeeded"] >= before + 20, timeout_s=30, what="the first tasks succeed"
    )

    names = ["n1", "n2", "n3", "n4", "n5"]
    cluster.run("kill", ",".join(names))
    assert cluster.run("status", "--timeout", "1s", code=None).code in (ExitCode.OK, ExitCode.UNAVAILABLE)
    assert cluster.json("cluster", "start")["started"] == names
    cluster.run("cluster", "wait", "--for", "idle", "--timeout", "80s")

    tasks = cluster.tasks(job)
    assert len(tasks) == 300
    for task in tasks:
        outcomes = [attempt["outcome"] for attempt in task["attempts"]]
        assert task["state"] == "succeeded"
        assert outcomes[-1] == "succeeded", task
        # Earlier attempts were lost with their node, or prefetched and then retracted.
        assert set(outcomes[:-1]) <= {"lost", "retracted"}, task
        assert [attempt["number"] for attempt in task["attempts"]] == list(range(1, len(outcomes) + 1))


def test_isolated_leader_serves_nothing_and_its_entries_are_overwritten(cluster: ProcessCluster) -> None:
    old_leader = cluster.leader()
    via_old_leader = ("--address", cluster.nodes()[old_leader]["address"], "--timeout", "2s")
    term = cluster.raft_status()[old_leader]["term"]

    # Partition the leader while a client submits to it, with the request ids "isolation-N".
    writes = isolate_during_writes(cluster, old_leader)
    assert not writes.acknowledged & writes.after_isolation
    new_leader = cluster.leader()
    assert new_leader != old_leader

    # The old leader steps down, and serves neither writes nor linearizable reads itself.
    old_status = cluster.raft_status()[old_leader]
    assert old_status["raft_role"] != "leader"
    assert old_status["last_index"] > old_status["commit_index"], (
        "its log ends with entries that were never committed"
    )
    submission = cluster.run("submit", "-q", "noop", *via_old_leader, code=None)
    assert submission.code == ExitCode.UNAVAILABLE or cluster.task(submission.stdout.strip()), (
        "only the new leader can have accepted it"
    )
    assert cluster.status("--stale", *via_old_leader)["stale"] is True
    assert cluster.status()["leader"] != old_leader, "status used the isolated node's view"

    task_id = cluster.json("submit", "noop", "--wait")["task_id"]
    listing = cluster.run("task", "list", "-q", *via_old_leader, code=None)
    assert listing.code == ExitCode.UNAVAILABLE or task_id in listing.stdout.split(), "stale read"

    cluster.run("heal")

    def caught_up() -> bool:
        nodes = cluster.raft_status()
        fields = ("term", "last_index", "commit_index")
        return bool(nodes[old_leader]["term"] > term) and all(
            nodes[old_leader][field] == nodes[new_leader][field] for field in fields
        )

    wait_until(caught_up, timeout_s=20, what="the old leader follows, with the same log")

    # Every acknowledged write exists exactly once, and the uncommitted ones are gone.
    request_ids = [
        task["request_id"] for task in cluster.tasks() if task["request_id"].startswith("isolation-")
    ]
    assert len(request_ids) == len(set(request_ids))
    assert writes.acknowledged <= set(request_ids)
    assert not writes.after_isolation & set(request_ids)

    # A request that only the old leader had appended counts as new when it is resent.
    lost_request_id = max(writes.appended_alone)
    assert cluster.json("submit", "noop", "--request-id", lost_request_id, "--wait")["duplicate"] is False
    assert cluster.task(task_id)["state"] == "succeeded"


def test_one_way_partitions_do_not_disrupt_leader(cluster: ProcessCluster) -> None:
    leader = cluster.leader()
    receive_only, send_only = [name for name in cluster.nodes() if name != leader][:2]
    term = cluster.status()["term"]
    job = cluster.submit("sleep", "0.1", "--array", "0-39")

    cluster.run("partition", "--one-way", receive_only, leader)
    cluster.run("submit", "noop", "--wait")
    cluster.run("partition", "--one-way", leader, send_only)
    # The task outlasts an election timeout, so the send-only node requests pre-votes, which the others reject.
    cluster.run("submit", "sleep", "5", "--wait")
    assert cluster.status()["term"] == term

    cluster.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    cluster.run("heal")
    cluster.run("cluster", "wait", "--for", "healthy", "--timeout", "30s")
    assert [task["state"] for task in cluster.tasks(job)] == ["succeeded"] * 40
    assert cluster.status()["leader"] == leader
