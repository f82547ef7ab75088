"""Pausing work on a real cluster."""

from pathlib import Path

from tests.support.process_cluster import ClusterFactory


def test_job_stays_paused_across_failover(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(size=3, default_timers=True)
    gate = tmp_path / "gate"
    program = f"until [ -e {gate} ]; do sleep 0.1; done"
    cluster.run("run", "-d", "--name", "conv", "--array", "1-6", "--max-running", "1", "sh", "-c", program)
    cluster.wait_running("t1")

    cluster.run("pause", "conv")
    gate.touch()
    cluster.run("wait", "t1")

    cluster.run("kill", cluster.leader())
    cluster.run("run", "true")  # the new leader would have started the older tasks first
    [row] = cluster.status()["jobs"]
    assert row["succeeded"] == 1
    assert row["pending"] == 5
    assert row["paused"] is True
    assert row["remaining_ms"] is None

    cluster.run("resume", "conv")
    cluster.run("wait", "conv")
    assert [len(task["attempts"]) for task in cluster.tasks("j1")] == [1] * 6
