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


def test_the_directory_of_a_removed_node_is_refused(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    made = cluster(2)
    address = made.nodes()["n2"]["address"]
    kept = Path(made.json("node", "remove", "n2", "--keep-data")["data_dir"]) / "data"
    said = tmp_path / "said"
    finished = start_member(made, kept, said, address)
    assert finished.wait(COMMAND_TIMEOUT_S) == 3
    assert "n2" in said.read_text()
    assert "was removed from its cluster" in said.read_text()
    made.run("node", "start", "n2", code=3)
    made.run("node", "add", "n2", code=6)
    assert made.json("node", "add")["node"] == "n3", "the name of a removed node is not used again"


def test_cluster_that_was_moved_to_another_disk_can_be_recovered(
    cluster: ClusterFactory, tmp_path: Path
) -> None:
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


def test_an_old_copy_of_a_data_directory_is_refused(cluster: ClusterFactory) -> None:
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
    made.run("node", "start", victim, code=None)  # any exit code: the node may end before it is ready

    def halted() -> bool:
        return bool(made.nodes()[victim]["process"] != "running")

    wait_until(halted, 30, "the node on the copy stops")
    assert "is a stale copy" in made.run("node", "logs", victim).stdout
    made.run("submit", "noop", "--wait")

    roll_back_directory(data.with_name("latest"), data)
    made.run("node", "start", victim)
    made.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")


def test_an_old_copy_is_refused_by_a_node_that_was_restarted(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    """The node with the old copy must not vote. It could elect a leader that lacks an acknowledged task."""
    made = cluster(3, *patient)
    leader = made.leader()
    victim, behind = (name for name in ("n1", "n2", "n3") if name != leader)
    data = data_dir(made, victim)
    made.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("copy"))
    for _ in range(3):
        made.run("node", "start", victim)
        made.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")
        made.run("node", "stop", victim)
    made.run("node", "start", victim)
    made.run("node", "kill", behind)
    kept = made.submit("noop", "--wait")
    made.run("node", "kill", leader, victim)
    roll_back_directory(data.with_name("copy"), data)
    # Accept any exit code: the node on the copy may end before the command sees that it is ready.
    made.run("node", "start", behind, victim, code=None)
    wait_until(lambda: made.nodes()[victim]["process"] != "running", 30, "the node on the copy stops")
    assert "stale copy" in made.run("node", "logs", victim).stdout
    made.run("node", "start", leader)
    made.leader()
    assert made.task(kept)["state"] == "succeeded"


def test_a_node_is_found_after_its_address_has_changed(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    made = cluster(3)
    moved = next(name for name in ("n1", "n2", "n3") if name != made.leader())
    made.run("node", "stop", moved)
    address = f"127.0.0.1:{free_port()}"
    start_member(made, data_dir(made, moved), tmp_path / "said", address)

    def found() -> bool:
        members = made.json("raft", "status")["members"]
        return bool(next(member for member in members if member["id"] == moved)["address"] == address)

    wait_until(found, 30, "the record has the new address")
    other = next(name for name in ("n1", "n2", "n3") if name not in (moved, made.leader()))
    made.run("node", "stop", other)
    # Only the leader and the moved node are left. The task can run only if they reach each other.
    made.run("submit", "noop", "--wait")


def test_tasks_run_after_the_address_of_the_leader_has_changed(
    cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    """The only node restarts at another address. Its executor connects before the cluster has recorded this address."""
    made = cluster(1)
    made.run("node", "stop", "n1")
    address = f"127.0.0.1:{free_port()}"
    start_member(made, data_dir(made, "n1"), tmp_path / "said", address)
    wait_for_log(tmp_path / "said", "serving on")
    with Client(made.endpoints(address)) as client:
        client.submit(Submission("noop"))
        wait_until(lambda: client.status().succeeded == 1, 30, "the task is done")


def test_a_node_of_another_cluster_is_refused(cluster: ClusterFactory) -> None:
    made, (stranger,) = cluster(1), cluster(1, name="other").nodes().values()
    with Client(made.endpoints()) as client, pytest.raises(Unavailable, match="belongs to another cluster"):
        run_on(
            client,
            admin_steps.add_member(client, "stranger", stranger["store_id"], stranger["address"], timeout=2),
        )
    made.run("submit", "noop", "--wait")
    found = made.json("raft", "status")
    assert ([member["id"] for member in found["members"]], found["removed_stores"]) == (["n1"], [])
