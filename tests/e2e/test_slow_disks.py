"""Leadership when fsync is slow on every member, or hangs on the leader."""

from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterFactory, shell, wait_for_log
from tests.support.waiting import wait_until

pytestmark = pytest.mark.requires(files=["/proc/self/fd"])

SLOW_FSYNC = (Path(__file__).with_name("slow_fsync"),)
"""On PYTHONPATH, this delays each fsync below a directory by the seconds in that directory's ``fsync-delay`` file."""


def test_leader_steps_down_only_when_its_disk_alone_is_slow(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(3, extra_path=SLOW_FSYNC)
    running_task = cluster.submit(*shell(f"while [ ! -e '{cluster.home}/go' ]; do sleep 0.1; done"))
    cluster.wait_running(running_task)
    leader = cluster.leader()
    term = cluster.raft_status()[leader]["term"]

    # All disks are slow: another leader would not help.
    (cluster.directory / "fsync-delay").write_text("1.5")
    tasks = [cluster.submit("noop") for _ in range(3)]
    # Doctor suggests a longer election timeout.
    assert "election_ticks" in cluster.run("doctor", code=None).stdout

    (cluster.home / "go").touch()
    cluster.run("task", "wait", running_task, *tasks, "--timeout", "60s")
    assert all(len(cluster.task(task)["attempts"]) == 1 for task in (running_task, *tasks))
    assert cluster.raft_status()[leader]["term"] == term

    # Only the leader's disk hangs. No healthy phase comes first: disks recover at different times, as their pending
    # fsyncs return, and a leader whose disk is the last to recover rightly steps down.
    (cluster.directory / leader / "fsync-delay").write_text("3600")
    (cluster.directory / "fsync-delay").unlink()
    cluster.submit("noop")
    wait_until(lambda: cluster.leader() != leader, timeout_s=30, what="a new leader")
    wait_for_log(cluster.directory / leader / "raftd.log", "the disk is stalled")
    cluster.run("kill", leader)  # a graceful stop at teardown would wait for the disk
