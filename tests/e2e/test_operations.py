"""The runbook entries in ``docs/deployment/operations.md`` that no other test covers."""

from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.runbook import rows
from tests.support.waiting import wait_until


def run_runbook_entry(cluster: ProcessCluster, anchor: str, node: str) -> None:
    """Run a runbook entry's commands against this node."""
    for command in rows()[anchor].commands:
        program, *argv = command.replace("n2", node).split()
        assert program == "raftctl"
        cluster.run(*argv)


def test_slow_node_runbook_lets_running_tasks_finish(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    made = cluster(3, *patient)
    slow_node = next(name for name in ("n1", "n2", "n3") if name != made.leader())

    def is_reported() -> bool:
        """Freeze the node during a slow command, and return whether doctor reports the stall."""
        made.run("node", "freeze", slow_node)
        made.run("doctor", code=None)
        made.run("node", "thaw", slow_node)
        findings = made.json("doctor", code=None)
        return any((finding["code"], finding["node"]) == ("overloaded", slow_node) for finding in findings)

    wait_until(is_reported, 120, "doctor reports the slow node")

    made.run("cluster", "wait", "--for", "healthy")
    made.run("raft", "transfer-leader", slow_node)
    made.run("node", "label", slow_node, "place=here")
    task_id = made.submit("--require", "place=here", "sleep", "3")
    made.wait_running(task_id)

    run_runbook_entry(made, "slow-node", slow_node)
    task = made.task(task_id)
    assert (task["state"], len(task["attempts"])) == ("succeeded", 1)
    assert made.leader() != slow_node
    assert made.nodes()[slow_node]["eligibility"] == "ready"
