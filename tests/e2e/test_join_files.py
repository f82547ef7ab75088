"""A multi-host style deployment from join files: bootstrap, restart and disk loss."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftd.app.process import STORAGE_EXIT_CODE
from raftd.errors import ExitCode
from raftd.security.join_file import read
from tests.support.ports import free_port, free_ports
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster, wait_for_log
from tests.support.waiting import wait_until

NodeStarter = Callable[..., tuple["subprocess.Popen[bytes]", Path]]


@pytest.fixture
def cluster(home: Path) -> ProcessCluster:
    """Runs commands in the directory that holds the join files."""
    return ProcessCluster("test", home)


def prepare(cluster: ProcessCluster, size: int) -> None:
    """Write the join files of a new cluster. No member is started."""
    cluster.run("cluster", "prepare", "test", *(f"127.0.0.1:{port}" for port in free_ports(size)))


def wait_until_ready(cluster: ProcessCluster, file: str) -> None:
    def is_ready() -> bool:
        return cluster.run("--join-file", file, "status", "--check", code=None).code == 0

    wait_until(is_ready, timeout_s=60, what="all nodes are ready")


@pytest.fixture
def start_node(cluster: ProcessCluster) -> Iterator[NodeStarter]:
    """Yield a function that starts a node from its join file and returns the process and its output file."""
    processes: list[subprocess.Popen[bytes]] = []

    def run(name: str, *options: str) -> tuple[subprocess.Popen[bytes], Path]:
        log = cluster.home / f"{name}-{len(processes)}.log"
        with log.open("wb") as file:
            argv = [sys.executable, "-m", "raftd", "run", "--join-file", f"{name}.join", *options]
            processes.append(
                subprocess.Popen(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    cwd=cluster.home,
                    env=cluster.environment,
                )
            )
        return processes[-1], log

    yield run
    for process in processes:
        process.terminate()
    for process in processes:
        process.wait(COMMAND_TIMEOUT_S)


def find_stores(cluster: ProcessCluster) -> dict[str, Path]:
    """Return the data directories by node name."""
    return {path.parent.name: path.parent for path in cluster.home.glob("raftd/test-*/*/identity.json")}


def test_members_bootstrap_restart_and_recover_from_disk_loss(
    cluster: ProcessCluster, start_node: NodeStarter
) -> None:
    prepare(cluster, size=3)
    # Two members are a majority, but bootstrap waits for the third, even after a restart.
    start_node("n2")
    blocked_node, log = start_node("n1")
    wait_for_log(log, "blocked until all members are up: n3: ")
    blocked_node.kill()
    blocked_node.wait(COMMAND_TIMEOUT_S)
    node, log = start_node("n1")
    wait_for_log(log, "blocked until all members are up: n3: ")
    assert not find_stores(cluster)
    status = ("--join-file", "n1.join", "status")
    wait_until(
        lambda: (
            "; missing: n3\ntry: check that raftd runs on n3"
            in cluster.run(*status, code=ExitCode.UNAVAILABLE).stderr
        ),
        COMMAND_TIMEOUT_S,
        "the status names the missing member",
    )

    start_node("n3")
    wait_until_ready(cluster, "n1.join")
    summary_line = cluster.run(*status).stdout.splitlines()[1]
    assert summary_line.split()[0] == "test"
    assert find_stores(cluster).keys() == {"n1", "n2", "n3"}
    # The members allow all kinds of tasks.
    cluster.run("--join-file", "n1.join", "submit", "shell", "--wait", "--", "true")

    # Key rotation waits for a stopped member, which restarts with the same command.
    node.terminate()
    node.wait(COMMAND_TIMEOUT_S)
    rotate_key = ("--join-file", "n2.join", "cluster", "rotate-key")
    result = cluster.run(*rotate_key, "--timeout", "2s", code=ExitCode.WAIT_TIMED_OUT)
    assert "raftctl node remove n1" in result.stderr
    assert "raftctl --join-file n2.join" in result.stderr
    restarted_node, log = start_node("n1")
    wait_for_log(log, "incarnation 2) serving on")
    cluster.run(*rotate_key)
    # All members now have the same key, and the old one is gone.
    [shared_key] = {read(cluster.home / f"{name}.join").signing_key for name in ("n1", "n2", "n3")}
    assert shared_key.count("BEGIN PRIVATE KEY") == 1

    # After disk loss, the same command must not create an empty store: the member could vote twice.
    restarted_node.kill()
    restarted_node.wait(COMMAND_TIMEOUT_S)
    shutil.rmtree(find_stores(cluster)["n1"])
    rejected_node, log = start_node("n1")
    assert rejected_node.wait(COMMAND_TIMEOUT_S) == STORAGE_EXIT_CODE
    assert "has seen incarnation " in log.read_text()
    assert "raftctl node replace n1" in log.read_text()
    assert find_stores(cluster).keys() == {"n2", "n3"}

    # The member rejoins under its old name with a new store. A live member cannot be replaced.
    old_id = read(cluster.home / "n1.join").store_id
    replace = ("--join-file", "n2.join", "node", "replace")
    cluster.run(*replace, "n3", "n3", code=ExitCode.REJECTED)
    cluster.run("--join-file", "n2.join", "cluster", "wait", "--for", "leader")
    with ThreadPoolExecutor(max_workers=1) as pool:
        replacement = pool.submit(cluster.json, *replace, "n1", "n1")
        # The command writes a new join file, and blocks until a node starts from it.
        wait_until(lambda: read(cluster.home / "n1.join").address, COMMAND_TIMEOUT_S, "the file is replaced")
        start_node("n1")
        member = replacement.result()
    assert sorted(member["voters"]) == ["n1", "n2", "n3"]
    assert int(member["store_id"], 16) != old_id


def test_workers_and_users_join_by_invitation(cluster: ProcessCluster, start_node: NodeStarter) -> None:
    prepare(cluster, size=1)
    start_node("n1")
    wait_until_ready(cluster, "n1.join")
    as_member = ("--join-file", "n1.join")
    cluster.run(
        *as_member, "cluster", "invite", "gpu", "--role", "worker", "--expires", "1d", "--allow", "none"
    )
    cluster.run(*as_member, "cluster", "invite", "anna", "--role", "operator")
    assert [row["name"] for row in cluster.json(*as_member, "cluster", "invitations")] == ["gpu", "anna"]

    options = ("--name", "w1", "--listen", f"127.0.0.1:{free_port()}")
    worker, log = start_node("gpu", *options)
    wait_for_log(log, "incarnation 1) serving on")
    as_user = ("--join-file", "anna.join")
    wait_until(
        lambda: "w1" in cluster.run(*as_user, "node", "list", "-o", "name").stdout,
        timeout_s=60,
        what="w1 has joined",
    )
    # The check includes the worker. Members proxy that request, because users send their tokens only to members.
    wait_until_ready(cluster, "anna.join")

    cluster.run(*as_member, "cluster", "revoke", "anna")
    assert "expired or was revoked" in cluster.run(*as_user, "status", code=ExitCode.ERROR).stderr

    # A revoked worker finishes its task, then exits with a code that systemd does not restart.
    cluster.run(*as_member, "node", "cordon", "n1")
    cluster.run(*as_member, "submit", "sleep", "5")
    wait_until(
        lambda: cluster.json(*as_member, "task", "info", "t1")["state"] == "running",
        timeout_s=60,
        what="t1 runs",
    )
    cluster.run(*as_member, "cluster", "revoke", "gpu")
    cluster.run(*as_member, "wait", "t1")
    assert worker.wait(COMMAND_TIMEOUT_S) == STORAGE_EXIT_CODE

    # The revoked invitation admits neither the old worker nor a new one.
    for argv in (options, ("--name", "w2", "--listen", f"127.0.0.1:{free_port()}")):
        rejected_node, log = start_node("gpu", *argv)
        assert rejected_node.wait(COMMAND_TIMEOUT_S) == STORAGE_EXIT_CODE
        assert "expired or was revoked" in log.read_text()

    # With a new invitation, it keeps its store.
    cluster.run(*as_member, "cluster", "invite", "gpu", "--role", "worker", "--force")
    _, log = start_node("gpu", *options)
    wait_for_log(log, "serving on")
    wait_until(
        lambda: "w1" in cluster.run(*as_member, "node", "list", "-o", "name").stdout,
        timeout_s=60,
        what="w1 is back",
    )
