"""The runbook entries in ``docs/deployment/operations.md`` that no other test covers."""

from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.runbook import read_runbook
from tests.support.waiting import wait_until


def run_runbook_entry(cluster: ProcessCluster, anchor: str, node: str) -> None:
    """Run a runbook entry's commands against this node, in place of the runbook's example node n2."""
    for command in read_runbook()[anchor].commands:
        program, *argv = command.replace("n2", node).split()
        assert program == "raftctl"
        cluster.run(*argv)


def test_slow_node_runbook_lets_running_tasks_finish(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(3)
    slow_node = next(name for name in ("n1", "n2", "n3") if name != cluster.leader())

    def is_reported() -> bool:
        """Freeze the node during a slow command, and return whether doctor reports the stall."""
        cluster.run("node", "freeze", slow_node)
        cluster.run("doctor", code=None)
        cluster.run("node", "thaw", slow_node)
        findings = cluster.json("doctor", code=None)
        return any((finding["code"], finding["node"]) == ("overloaded", slow_node) for finding in findings)

    wait_until(is_reported, timeout_s=120, what="doctor reports the slow node")

    # Make the slow node the leader, with a running task.
    cluster.run("cluster", "wait", "--for", "healthy")
    cluster.run("raft", "transfer-leader", slow_node)
    cluster.run("node", "label", slow_node, "place=here")
    task_id = cluster.submit("--require", "place=here", "sleep", "3")
    cluster.wait_running(task_id)

    # The entry drains the node, transfers its leadership, and uncordons it.
    run_runbook_entry(cluster, "slow-node", slow_node)
    task = cluster.task(task_id)
    assert task["state"] == "succeeded"
    assert len(task["attempts"]) == 1
    assert cluster.leader() != slow_node
    assert cluster.nodes()[slow_node]["eligibility"] == "ready"
