"""Pausing work on a real cluster."""

from pathlib import Path

from tests.support.process_cluster import ClusterFactory


def test_job_stays_paused_across_failover(cluster: ClusterFactory, tmp_path: Path) -> None:
    three = cluster(3)
    gate = tmp_path / "gate"
    program = f"until [ -e {gate} ]; do sleep 0.1; done"
    three.run("run", "-d", "--name", "conv", "--array", "1-6", "--max-running", "1", "sh", "-c", program)
    three.wait_running("t1")

    three.run("pause", "conv")
    gate.touch()
    three.run("wait", "t1")

    three.run("kill", three.leader())
    three.run("run", "true")  # the new leader would have started the older tasks first
    [row] = three.status()["jobs"]
    assert (row["succeeded"], row["pending"], row["paused"], row["remaining_ms"]) == (1, 5, True, None)

    three.run("resume", "conv")
    three.run("wait", "conv")
    assert [len(task["attempts"]) for task in three.tasks("j1")] == [1] * 6
