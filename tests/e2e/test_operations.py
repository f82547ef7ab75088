"""The runbook entries in ``docs/deployment/operations.md`` that no other test covers."""

from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.runbook import rows
from tests.support.waiting import wait_until


def run_runbook_entry(cluster: ProcessCluster, situation: str, node: str) -> None:
    """Run a runbook entry's commands against this node."""
    for command in rows()[situation].commands:
        program, *words = command.replace("n2", node).split()
        assert program == "raftctl"
        cluster.run(*words)


def test_the_tasks_of_a_slow_leader_end_there(cluster: ClusterFactory, patient: tuple[str, str]) -> None:
    made = cluster(3, *patient)
    slow = next(name for name in ("n1", "n2", "n3") if name != made.leader())

    def is_named() -> bool:
        """Pause the node during a slow command, and look whether its delay is noticed."""
        made.run("node", "freeze", slow)
        made.run("doctor", code=None)
        made.run("node", "thaw", slow)
        found = made.json("doctor", code=None)
        return any((finding["code"], finding["node"]) == ("overloaded", slow) for finding in found)

    wait_until(is_named, 120, "doctor names the slow node")
    made.run("cluster", "wait", "--for", "healthy")
    made.run("raft", "transfer-leader", slow)
    made.run("node", "label", slow, "place=here")
    task = made.submit("--require", "place=here", "sleep", "3")
    made.wait_running(task)
    run_runbook_entry(made, "slow-node", slow)
    finished = made.task(task)
    assert (finished["state"], len(finished["attempts"])) == ("succeeded", 1)
    assert made.leader() != slow
    assert made.nodes()[slow]["eligibility"] == "ready"
