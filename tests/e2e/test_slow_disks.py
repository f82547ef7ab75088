"""Leadership when fsync is slow on every member, or hangs on the leader."""

from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterFactory, shell, wait_for_log
from tests.support.waiting import wait_until

pytestmark = pytest.mark.requires(files=["/proc/self/fd"])

SLOW_FSYNC = (Path(__file__).with_name("slow_fsync"),)


def test_leader_steps_down_only_when_its_disk_alone_is_slow(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    made = cluster(3, *patient, extra_path=SLOW_FSYNC)
    running_task = made.submit(*shell(f"while [ ! -e '{made.home}/go' ]; do sleep 0.1; done"))
    made.wait_running(running_task)
    leader = made.leader()
    term = made.raft_status()[leader]["term"]

    # All disks are slow: another leader would not help.
    (made.directory / "fsync-delay").write_text("1.5")
    tasks = [made.submit("noop") for _ in range(3)]
    assert "election_ticks" in made.run("doctor", code=None).stdout
    (made.directory / "fsync-delay").unlink()
    (made.home / "go").touch()
    made.run("task", "wait", running_task, *tasks, "--timeout", "60s")
    assert all(len(made.task(task)["attempts"]) == 1 for task in (running_task, *tasks))
    assert made.raft_status()[leader]["term"] == term

    # Only the leader's disk hangs.
    (made.directory / leader / "fsync-delay").write_text("3600")
    made.submit("noop")
    wait_until(lambda: made.leader() != leader, 30, "a new leader")
    wait_for_log(made.directory / leader / "raftd.log", "the disk is stalled")
    made.run("kill", leader)
