"""Leadership when fsync is slow on every member, or hangs on the leader."""

from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterFactory, shell, wait_for_log
from tests.support.waiting import wait_until

pytestmark = pytest.mark.requires(files=["/proc/self/fd"])

SLOW_FSYNC = (Path(__file__).with_name("slow_fsync"),)


def test_a_leader_is_replaced_only_if_its_disk_is_slower_than_the_others(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    farm = cluster(3, *patient, extra_path=SLOW_FSYNC)
    running = farm.submit(*shell(f"while [ ! -e '{farm.home}/go' ]; do sleep 0.1; done"))
    farm.wait_running(running)
    leader = farm.leader()
    term = farm.raft_status()[leader]["term"]

    (farm.directory / "fsync-delay").write_text("1.5")
    tasks = [farm.submit("noop") for _ in range(3)]
    assert "election_ticks" in farm.run("doctor", code=None).stdout
    (farm.directory / "fsync-delay").unlink()
    (farm.home / "go").touch()
    farm.run("task", "wait", running, *tasks, "--timeout", "60s")
    assert all(len(farm.task(task)["attempts"]) == 1 for task in (running, *tasks))
    assert farm.raft_status()[leader]["term"] == term

    (farm.directory / leader / "fsync-delay").write_text("3600")
    farm.submit("noop")
    wait_until(lambda: farm.leader() != leader, 30, "a new leader")
    wait_for_log(farm.directory / leader / "raftd.log", "the disk is stalled")
    farm.run("kill", leader)
