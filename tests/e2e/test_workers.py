"""Workers survive the loss of the leader, of another worker, or of all members they know."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster_fixtures import lend_cluster
from tests.support.process_cluster import ClusterFactory, ProcessCluster, new_home, shell
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_mixed() -> Iterator[ProcessCluster]:
    with new_home() as home:
        made = ProcessCluster("test", home)
        made.up(3, "--workers", "2")
        yield made


@pytest.fixture
def mixed(request: pytest.FixtureRequest, shared_mixed: ProcessCluster) -> Iterator[ProcessCluster]:
    """Three members and two workers; they are restored after the test."""
    yield from lend_cluster(request, shared_mixed)


def drain_members(cluster: ProcessCluster) -> list[str]:
    """Submit tasks that keep the members' slots busy, and return their ids. All later tasks then run on workers."""
    held: list[str] = []
    while True:
        busy = {row["node"] for row in cluster.status()["executing"] if row["task_id"] in held}
        if {"n1", "n2", "n3"} <= busy:
            break
        held.append(cluster.submit(*shell("sleep 300")))
        cluster.wait_running(held[-1])
    for task in held:
        if cluster.task(task)["attempts"][-1]["node"].startswith("w"):
            cluster.run("task", "cancel", task)
    return held


def gated_task(cluster: ProcessCluster, name: str) -> tuple[str, ...]:
    """Return submit arguments for a task that blocks until the named file exists."""
    return shell(f"while [ ! -e '{cluster.home}/{name}' ]; do sleep 0.1; done; echo done")


def test_workers_continue_after_a_change_of_leader_and_can_be_restarted(mixed: ProcessCluster) -> None:
    assert mixed.run("cluster", "up", "-n", "3", "--workers", "2").stdout.startswith("test: already running")
    conflict = mixed.run("cluster", "up", "-n", "3", "--workers", "1", code=6)
    assert "2 workers, not 1" in conflict.stderr
    roles = {name: row["role"] for name, row in mixed.nodes().items()}
    assert roles == {"n1": "voter", "n2": "voter", "n3": "voter", "w1": "worker", "w2": "worker"}

    drain_members(mixed)
    # Kill the leader while workers run tasks: they continue under the next leader, and no task runs again.
    running = [mixed.submit(*gated_task(mixed, "go")) for _ in range(2)]
    attempts = {task: mixed.wait_running(task) for task in running}
    assert {attempt["node"] for attempt in attempts.values()} == {"w1", "w2"}
    mixed.run("kill", "leader")
    mixed.leader(60)
    (mixed.home / "go").touch()
    mixed.run("task", "wait", *running, "--timeout", "60s")
    for task in running:
        assert [one["node"] for one in mixed.task(task)["attempts"]] == [attempts[task]["node"]]
        assert mixed.run("logs", task).stdout == "done\n", "every member can read a worker's output"

    # Kill a worker while it runs a task. The task must run again, and the worker must be able to start again.
    lost = mixed.submit(*gated_task(mixed, "go on"))
    victim = mixed.wait_running(lost)["node"]
    mixed.run("kill", victim)
    wait_until(lambda: mixed.nodes()[victim]["health"] == "lost" or None, 60, "the worker is declared lost")
    mixed.run("node", "start", victim)
    wait_until(lambda: mixed.nodes()[victim]["health"] == "up" or None, 60, "the worker is back")
    (mixed.home / "go on").touch()
    mixed.run("task", "wait", lost, "--timeout", "60s")
    assert [one["outcome"] for one in mixed.task(lost)["attempts"]] == ["lost", "succeeded"]


def test_workers_without_options_end_when_idle_and_leave_no_trace(
    mixed: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(mixed.home)
    temporary = tmp_path / "t m p"
    temporary.mkdir()
    mixed.run("cluster", "invite", "workers", "--role", "worker")
    command = [sys.executable, "-m", "raftd", "run", "--join-file", "workers.join", "--idle-timeout", "1s"]
    with ExitStack() as stack:
        workers = []
        for more in ({}, {"RAFTD_NAME": "w1"}):  # this name is taken, whichever worker is faster
            environment = {**mixed.environment, "TMPDIR": str(temporary), **more}
            workers.append(subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True))
            stack.enter_context(workers[-1])
            stack.callback(workers[-1].kill)
        logs = [worker.communicate(timeout=90)[1] for worker in workers]
    assert [worker.returncode for worker in workers] == [0, 0], logs
    assert "w1." in logs[1]
    assert not [*temporary.iterdir()]
    wait_until(lambda: mixed.nodes().keys() == {"n1", "n2", "n3", "w1", "w2"}, 30, "their removal")

    mixed.run("node", "stop", "w1")
    wait_until(lambda: mixed.nodes()["w1"]["health"] == "stopped", 30, "a worker with a directory stays")
    mixed.run("cluster", "wait", "--for", "healthy")


def test_a_worker_finds_the_leader_after_all_its_first_members_were_replaced(
    cluster: ClusterFactory,
) -> None:
    test = cluster(1, "--workers", "1")
    test.run("node", "add")
    test.run("node", "remove", "n1")
    wait_until(lambda: test.nodes()["w1"]["leader"] == "n2" or None, 60, "w1 follows")
    added = test.json("node", "add", "--worker")
    assert (added["node"], added["role"]) == ("w2", "worker")
    test.run("node", "restart", "w1")
    wait_until(lambda: test.nodes()["w1"]["slots_ready"] or None, 60, "w1 is back")
    test.run("node", "remove", "w2")
    assert "w2" not in [node["id"] for node in test.json("cluster", "info")["nodes"]]
    assert "w2" not in [row["id"] for row in test.json("status")["nodes"]]


def test_a_frame_can_be_rendered_by_workers_only(mixed: ProcessCluster) -> None:
    drain_members(mixed)
    size = ("--width", "32", "--height", "16", "--samples", "1", "--tiles", "2x2")
    made = mixed.json("render", *size, "--timeout", "180s")
    assert set(made["nodes"]) <= {"w1", "w2"}, made
    assert made["tiles"] == 4
    cut_off = mixed.run("partition", "--add", "w1")
    assert "w1" in cut_off.stdout
    wait_until(
        lambda: mixed.nodes()["w1"]["health"] == "lost" or None,
        60,
        "a worker that is cut off is declared lost",
    )
    mixed.run("heal")
    wait_until(lambda: mixed.nodes()["w1"]["health"] == "up" or None, 60, "it is back")
