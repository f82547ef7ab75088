"""Nodes with unusual data directories or addresses.

raftd must reject a removed node's directory and a stale copy of a directory. A node with a new address or disk must
still work.

`roll_back_directory(source, target)` restores files in place, like a disk snapshot. The node cannot detect that itself,
but its peers remember its later starts. `start_member` runs ``raftd`` directly on a directory and an address.
"""

import shutil
from pathlib import Path

import pytest

from raftctl import Client
from raftctl.client.submission import Submission
from raftd.app.process import STORAGE_EXIT_CODE
from raftd.errors import ExitCode, Unavailable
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
    make_cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    cluster = make_cluster(size=2)
    address = cluster.nodes()["n2"]["address"]
    data = Path(cluster.json("node", "remove", "n2", "--keep-data")["data_dir"]) / "data"

    log = tmp_path / "raftd.log"
    process = start_member(cluster, data, log, address)
    assert process.wait(COMMAND_TIMEOUT_S) == STORAGE_EXIT_CODE
    assert "n2" in log.read_text()
    assert "was removed from its cluster" in log.read_text()

    cluster.run("node", "start", "n2", code=ExitCode.NOT_FOUND)
    cluster.run("node", "add", "n2", code=ExitCode.REJECTED)
    assert cluster.json("node", "add")["node"] == "n3", "a removed node's name is not reused"


def test_cluster_moved_to_another_disk_can_be_recovered(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    original = make_cluster(size=1)
    original.run("submit", "noop", "--wait")
    original.run("cluster", "stop")
    data = data_dir(original, "n1")
    backup = str(tmp_path / "backup.tar")

    # Replace the directory with a copy, as a move to another disk does.
    shutil.copytree(data.rename(data.with_name("original")), data)
    rejection = original.run("cluster", "start", code=ExitCode.UNAVAILABLE)
    assert "raftctl cluster recover test --into FILE" in rejection.stderr

    original.run("cluster", "recover", "test", "--into", backup)
    original.run("cluster", "down", "--yes")
    restored = make_cluster(1, "--from", backup)
    assert [task["state"] for task in restored.tasks()] == ["succeeded"]


def test_stale_data_directory_is_rejected(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(size=3)
    victim = next(name for name in ("n1", "n2", "n3") if name != cluster.leader())
    data = data_dir(cluster, victim)

    # Take a copy, and let the node restart twice afterwards.
    cluster.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("copy"))
    cluster.run("node", "start", victim)
    cluster.run("node", "restart", victim)
    cluster.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")

    # The node exits when it starts from the copy.
    cluster.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("latest"))
    roll_back_directory(data.with_name("copy"), data)
    cluster.run("node", "start", victim, code=None)  # any exit code: the node may exit before it is ready

    def has_exited() -> bool:
        return bool(cluster.nodes()[victim]["process"] != "running")

    wait_until(has_exited, timeout_s=30, what="the rolled-back node stops")
    assert "is a stale copy" in cluster.run("node", "logs", victim).stdout
    cluster.run("submit", "noop", "--wait")

    # It rejoins with its latest directory.
    roll_back_directory(data.with_name("latest"), data)
    cluster.run("node", "start", victim)
    cluster.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")


def test_stale_data_directory_is_rejected_by_restarted_peer(make_cluster: ClusterFactory) -> None:
    """A rolled-back node must not vote: it could elect a leader that is missing an acknowledged task."""
    cluster = make_cluster(3)
    leader = cluster.leader()
    victim, lagging = (name for name in ("n1", "n2", "n3") if name != leader)
    data = data_dir(cluster, victim)

    # Take a copy, and let the peers see several later starts.
    cluster.run("node", "stop", victim)
    shutil.copytree(data, data.with_name("copy"))
    for _ in range(3):
        cluster.run("node", "start", victim)
        cluster.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")
        cluster.run("node", "stop", victim)
    cluster.run("node", "start", victim)

    # Only the leader and the victim store this task.
    cluster.run("node", "kill", lagging)
    task_id = cluster.submit("noop", "--wait")

    cluster.run("node", "kill", leader, victim)
    roll_back_directory(data.with_name("copy"), data)
    # Accept any exit code: the rolled-back node may exit before the command sees that it is ready.
    cluster.run("node", "start", lagging, victim, code=None)
    wait_until(
        lambda: cluster.nodes()[victim]["process"] != "running",
        timeout_s=30,
        what="the rolled-back node stops",
    )
    assert "stale copy" in cluster.run("node", "logs", victim).stdout

    cluster.run("node", "start", leader)
    cluster.leader()
    assert cluster.task(task_id)["state"] == "succeeded"


def test_member_rejoins_after_address_change(
    make_cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    cluster = make_cluster(size=3)
    moved = next(name for name in ("n1", "n2", "n3") if name != cluster.leader())
    cluster.run("node", "stop", moved)
    address = f"127.0.0.1:{free_port()}"
    start_member(cluster, data_dir(cluster, moved), tmp_path / "raftd.log", address)

    def has_new_address() -> bool:
        members = cluster.json("raft", "status")["members"]
        return bool(next(member for member in members if member["id"] == moved)["address"] == address)

    wait_until(has_new_address, timeout_s=30, what="the membership has the new address")

    other = next(name for name in ("n1", "n2", "n3") if name not in (moved, cluster.leader()))
    cluster.run("node", "stop", other)
    # Only the leader and the moved node are left. The task can run only if they reach each other.
    cluster.run("submit", "noop", "--wait")


def test_tasks_run_after_leader_address_change(
    make_cluster: ClusterFactory, start_member: MemberStarter, tmp_path: Path
) -> None:
    """The only node restarts at another address. Its executor connects before the cluster has recorded this address."""
    cluster = make_cluster(size=1)
    cluster.run("node", "stop", "n1")
    address = f"127.0.0.1:{free_port()}"
    start_member(cluster, data_dir(cluster, "n1"), tmp_path / "raftd.log", address)
    wait_for_log(tmp_path / "raftd.log", "serving on")
    with Client(cluster.endpoints(address)) as client:
        client.submit(Submission("noop"))
        wait_until(lambda: client.status().succeeded == 1, timeout_s=30, what="the task is done")


def test_adding_node_of_another_cluster_is_rejected(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(size=1)
    foreign = make_cluster(size=1, name="other").nodes()["n1"]
    with (
        Client(cluster.endpoints()) as client,
        pytest.raises(Unavailable, match="belongs to another cluster"),
    ):
        run_on(
            client,
            client._internal.members.add_member(
                "foreign", foreign["store_id"], foreign["address"], timeout=2
            ),
        )

    cluster.run("submit", "noop", "--wait")
    status = cluster.json("raft", "status")
    assert [member["id"] for member in status["members"]] == ["n1"]
    assert status["removed_stores"] == []
