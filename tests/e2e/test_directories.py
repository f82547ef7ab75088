"""Nodes with unusual data directories or addresses.

raftd must reject a removed node's directory and a stale copy of a directory. A node with a new address or disk must
still work.
"""

import shutil
from pathlib import Path

import pytest

from raftctl import Client
from raftctl.client import admin_steps
from raftctl.client.submission import Submission
from raftd.errors import Unavailable
from tests.support.blocking import run_on
from tests.support.host_faults import roll_back_directory
from tests.support.ports import free_port
from tests.support.process_cluster import (
    COMMAND_TIMEOUT_S,
    ClusterFactory,
    MemberStarter,
    ProcessCluster,
    wait_for_log,
)
from tests.support.waiting import wait_until


def data_dir(cluster: ProcessCluster, node: str) -> Path:
    """Return a node's data directory."""
    return cluster.directory / node / "data"


def test_removed_node_directory_is_rejected(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    made = cluster(2)
    address = made.nodes()["n2"]["address"]
    data = Path(made.json("node", "remove", "n2", "--keep-data")["data_dir"]) / "data"

    log = tmp_path / "raftd.log"
    process = start_member(made, data, log, address)
    assert process.wait(COMMAND_TIMEOUT_S) == 3
    assert "n2" in log.read_text()
    assert "was removed from its cluster" in log.read_text()

    made.run("node", "start", "n2", code=3)
    made.run("node", "add", "n2", code=6)
    assert made.json("node", "add")["node"] == "n3", "a removed node's name is not reused"


def test_cluster_moved_to_another_disk_can_be_recovered(cluster: ClusterFactory, tmp_path: Path) -> None:
    original = cluster(1)
    original.run("submit", "noop", "--wait")
    original.run("cluster", "stop")
    data, backup = data_dir(original, "n1"), str(tmp_path / "backup.tar")
    shutil.copytree(data.rename(data.with_name("original")), data)
    assert "raftctl cluster recover test --into FILE" in original.run("cluster", "start", code=4).stderr

    original.run("cluster", "recover", "test", "--into", backup)
    original.run("cluster", "down")
    restored = cluster(1, "--from", backup)
    assert [task["state"] for task in restored.tasks()] == ["succeeded"]


def test_stale_data_directory_is_rejected(cluster: ClusterFactory) -> None:
    made = cluster(3)
    victim = next(name for name in ("n1", "n2", "n3") if name != made.leader())
    data = data_dir(made, victim)
    made.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("copy"))
    made.run("node", "start", victim)
    made.run("node", "restart", victim)
    made.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")

    made.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("latest"))
    roll_back_directory(data.with_name("copy"), data)
    made.run("node", "start", victim, code=None)  # any exit code: the node may exit before it is ready

    def has_exited() -> bool:
        return bool(made.nodes()[victim]["process"] != "running")

    wait_until(has_exited, 30, "the rolled-back node stops")
    assert "is a stale copy" in made.run("node", "logs", victim).stdout
    made.run("submit", "noop", "--wait")

    roll_back_directory(data.with_name("latest"), data)
    made.run("node", "start", victim)
    made.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")


def test_stale_data_directory_is_rejected_by_restarted_peer(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    """A rolled-back node must not vote: it could elect a leader that is missing an acknowledged task."""
    made = cluster(3, *patient)
    leader = made.leader()
    victim, lagging = (name for name in ("n1", "n2", "n3") if name != leader)
    data = data_dir(made, victim)
    made.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("copy"))
    for _ in range(3):
        made.run("node", "start", victim)
        made.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")
        made.run("node", "stop", victim)
    made.run("node", "start", victim)

    # Only the leader and the victim store this task.
    made.run("node", "kill", lagging)
    task_id = made.submit("noop", "--wait")

    made.run("node", "kill", leader, victim)
    roll_back_directory(data.with_name("copy"), data)
    # Accept any exit code: the rolled-back node may exit before the command sees that it is ready.
    made.run("node", "start", lagging, victim, code=None)
    wait_until(lambda: made.nodes()[victim]["process"] != "running", 30, "the rolled-back node stops")
    assert "stale copy" in made.run("node", "logs", victim).stdout

    made.run("node", "start", leader)
    made.leader()
    assert made.task(task_id)["state"] == "succeeded"


def test_member_rejoins_after_address_change(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    made = cluster(3)
    moved = next(name for name in ("n1", "n2", "n3") if name != made.leader())
    made.run("node", "stop", moved)
    address = f"127.0.0.1:{free_port()}"
    start_member(made, data_dir(made, moved), tmp_path / "raftd.log", address)

    def has_new_address() -> bool:
        members = made.json("raft", "status")["members"]
        return bool(next(member for member in members if member["id"] == moved)["address"] == address)

    wait_until(has_new_address, 30, "the membership has the new address")

    other = next(name for name in ("n1", "n2", "n3") if name not in (moved, made.leader()))
    made.run("node", "stop", other)
    # Only the leader and the moved node are left. The task can run only if they reach each other.
    made.run("submit", "noop", "--wait")


def test_tasks_run_after_leader_address_change(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    """The only node restarts at another address. Its executor connects before the cluster has recorded this address."""
    made = cluster(1)
    made.run("node", "stop", "n1")
    address = f"127.0.0.1:{free_port()}"
    start_member(made, data_dir(made, "n1"), tmp_path / "raftd.log", address)
    wait_for_log(tmp_path / "raftd.log", "serving on")
    with Client(made.endpoints(address)) as client:
        client.submit(Submission("noop"))
        wait_until(lambda: client.status().succeeded == 1, 30, "the task is done")


def test_adding_node_of_another_cluster_is_rejected(cluster: ClusterFactory) -> None:
    made = cluster(1)
    foreign = cluster(1, name="other").nodes()["n1"]
    with Client(made.endpoints()) as client, pytest.raises(Unavailable, match="belongs to another cluster"):
        run_on(
            client,
            admin_steps.add_member(client, "foreign", foreign["store_id"], foreign["address"], timeout=2),
        )
    made.run("submit", "noop", "--wait")
    status = made.json("raft", "status")
    assert ([member["id"] for member in status["members"]], status["removed_stores"]) == (["n1"], [])
