"""Workers survive the loss of the leader, of another worker, or of all members they know."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.support.process_cluster import ClusterFactory, ProcessCluster, new_home, shell
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ProcessCluster]:
    """The members n1 to n3 and the workers w1 and w2, with one slot each. `cluster` resets them after a test."""
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(3, "--workers", "2", default_timers=True)
        yield cluster


def occupy_members(cluster: ProcessCluster) -> None:
    """Keep the members' slots busy, so that all later tasks run on workers."""
    task_ids: list[str] = []
    while True:
        busy = {row["node"] for row in cluster.status()["executing"] if row["task_id"] in task_ids}
        if {"n1", "n2", "n3"} <= busy:
            break
        task_ids.append(cluster.submit(*shell("sleep 300")))
        cluster.wait_running(task_ids[-1])

    # Free the workers that received one of these tasks.
    for task in task_ids:
        if cluster.task(task)["attempts"][-1]["node"].startswith("w"):
            cluster.run("task", "cancel", task)


def gated_task(cluster: ProcessCluster, name: str) -> tuple[str, ...]:
    """Return submit arguments for a task that blocks until the named file exists."""
    return shell(f"while [ ! -e '{cluster.home}/{name}' ]; do sleep 0.1; done; echo done")


def test_up_compares_worker_count_with_running_cluster(shared_cluster: ProcessCluster) -> None:
    repeated = shared_cluster.run("cluster", "up", "-n", "3", "--workers", "2")
    assert repeated.stdout.startswith("test: already running")

    conflict = shared_cluster.run("cluster", "up", "-n", "3", "--workers", "1", code=ExitCode.REJECTED)
    assert "2 workers, not 1" in conflict.stderr

    roles = {name: row["role"] for name, row in shared_cluster.nodes().items()}
    assert roles == {"n1": "voter", "n2": "voter", "n3": "voter", "w1": "worker", "w2": "worker"}


def test_workers_survive_failover_and_restart(cluster: ProcessCluster) -> None:
    occupy_members(cluster)

    # Kill the leader while workers run tasks: they continue under the next leader, and no task runs again.
    running = [cluster.submit(*gated_task(cluster, "go")) for _ in range(2)]
    attempts = {task: cluster.wait_running(task) for task in running}
    assert {attempt["node"] for attempt in attempts.values()} == {"w1", "w2"}
    cluster.run("kill", "leader")
    cluster.leader(timeout_s=60)
    (cluster.home / "go").touch()
    cluster.run("task", "wait", *running, "--timeout", "60s")
    for task in running:
        assert [attempt["node"] for attempt in cluster.task(task)["attempts"]] == [attempts[task]["node"]]
        assert cluster.run("logs", task).stdout == "done\n", "every member can read a worker's output"

    # Kill a worker while it runs a task. The task must run again, and the worker must be able to start again.
    lost_task = cluster.submit(*gated_task(cluster, "resume"))
    victim = cluster.wait_running(lost_task)["node"]
    cluster.run("kill", victim)
    wait_until(
        lambda: cluster.nodes()[victim]["health"] == "lost", timeout_s=60, what="the worker is declared lost"
    )
    cluster.run("node", "start", victim)
    wait_until(lambda: cluster.nodes()[victim]["health"] == "up", timeout_s=60, what="the worker is back")
    (cluster.home / "resume").touch()
    cluster.run("task", "wait", lost_task, "--timeout", "60s")
    assert [attempt["outcome"] for attempt in cluster.task(lost_task)["attempts"]] == ["lost", "succeeded"]


def test_ephemeral_workers_exit_when_idle_and_clean_up(
    cluster: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(cluster.home)
    temporary = tmp_path / "path with spaces"
    temporary.mkdir()
    cluster.run("cluster", "invite", "workers", "--role", "worker")
    command = [sys.executable, "-m", "raftd", "run", "--join-file", "workers.join", "--idle-timeout", "1s"]

    with ExitStack() as stack:
        workers = []
        # The first worker uses the default name. The second asks for that of an existing worker.
        for overrides in ({}, {"RAFTD_NAME": "w1"}):
            environment = {**cluster.environment, "TMPDIR": str(temporary), **overrides}
            workers.append(subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True))
            stack.enter_context(workers[-1])
            stack.callback(workers[-1].kill)
        logs = [worker.communicate(timeout=90)[1] for worker in workers]

    assert [worker.returncode for worker in workers] == [0, 0], logs
    assert "w1." in logs[1]  # the duplicate name got a suffix
    assert not list(temporary.iterdir())
    wait_until(
        lambda: cluster.nodes().keys() == {"n1", "n2", "n3", "w1", "w2"},
        timeout_s=30,
        what="the workers are removed",
    )

    # A worker with a persistent data directory stays in the node list.
    cluster.run("node", "stop", "w1")
    wait_until(
        lambda: cluster.nodes()["w1"]["health"] == "stopped", timeout_s=30, what="w1 is listed as stopped"
    )
    cluster.run("cluster", "wait", "--for", "healthy")


def test_worker_finds_leader_after_all_seed_members_are_replaced(
    make_cluster: ClusterFactory,
) -> None:
    cluster = make_cluster(1, "--workers", "1")

    # Replace n1, the only member that w1 was started with, by n2.
    cluster.run("node", "add")
    cluster.run("node", "remove", "n1")
    wait_until(lambda: cluster.nodes()["w1"]["leader"] == "n2", timeout_s=60, what="w1 follows")

    # Both a new worker and a restarted one find n2.
    added = cluster.json("node", "add", "--worker")
    assert added["node"] == "w2"
    assert added["role"] == "worker"
    cluster.run("node", "restart", "w1")
    wait_until(lambda: cluster.nodes()["w1"]["slots_ready"], timeout_s=60, what="w1 is back")

    # A removed worker is no longer listed.
    cluster.run("node", "remove", "w2")
    assert "w2" not in [node["id"] for node in cluster.json("cluster", "info")["nodes"]]
    assert "w2" not in [row["id"] for row in cluster.json("status")["nodes"]]


@pytest.mark.requires(modules=["mitsuba"])
def test_workers_render_frame_and_recover_from_partition(cluster: ProcessCluster) -> None:
    occupy_members(cluster)
    size = ("--width", "32", "--height", "16", "--samples", "1", "--tiles", "2x2")
    report = cluster.json("render", *size, "--timeout", "180s")
    assert set(report["nodes"]) <= {"w1", "w2"}, report
    assert report["tiles"] == 4

    # A partitioned worker is declared lost, and reconnects when the partition heals.
    result = cluster.run("partition", "--add", "w1")
    assert "w1" in result.stdout
    wait_until(
        lambda: cluster.nodes()["w1"]["health"] == "lost",
        timeout_s=60,
        what="w1 is declared lost",
    )
    cluster.run("heal")
    wait_until(lambda: cluster.nodes()["w1"]["health"] == "up", timeout_s=60, what="w1 reconnects")
