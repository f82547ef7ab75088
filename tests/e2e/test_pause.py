"""Pausing work on a real cluster."""

from pathlib import Path

from tests.support.process_cluster import ClusterFactory


def test_a_job_stays_paused_when_the_leader_is_killed(cluster: ClusterFactory, tmp_path: Path) -> None:
    three, go = cluster(3), tmp_path / "go"
    program = f"until [ -e {go} ]; do sleep 0.1; done"
    three.run("run", "-d", "--name", "conv", "--array", "1-6", "--max-running", "1", "sh", "-c", program)
    three.wait_running("t1")
    three.run("pause", "conv")
    go.touch()
    three.run("wait", "t1")
    three.run("kill", three.leader())
    three.run("run", "true")  # the new leader would have started the older tasks first
    [row] = three.status()["jobs"]
    assert (row["succeeded"], row["pending"], row["paused"], row["remaining_ms"]) == (1, 5, True, None)
    three.run("resume", "conv")
    three.run("wait", "conv")
    assert [len(task["attempts"]) for task in three.tasks("j1")] == [1] * 6
