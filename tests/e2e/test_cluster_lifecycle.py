"""Starting, stopping, pausing and partitioning clusters and single nodes, and the exit codes of these commands."""

import dataclasses
import json
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftctl.discovery.process import ProcessIdentity, identify, is_alive
from tests.support.cluster_fixtures import lend_cluster
from tests.support.ports import free_port
from tests.support.process_cluster import ClusterFactory, ProcessCluster, stable_cluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def shared_three() -> Iterator[ProcessCluster]:
    """Three nodes shared by the tests that do not modify them."""
    with stable_cluster(3) as made:
        yield made


@pytest.fixture
def three(request: pytest.FixtureRequest, shared_three: ProcessCluster) -> Iterator[ProcessCluster]:
    """The shared cluster, restored after each test."""
    yield from lend_cluster(request, shared_three)


@contextmanager
def swap_directories(one: Path, other: Path) -> Iterator[None]:
    """Swap two directories during the block."""
    kept = one.with_name("kept")

    def swap() -> None:
        one.rename(kept)
        other.rename(one)
        kept.rename(other)

    swap()
    try:
        yield
    finally:
        swap()


def identities(cluster: ProcessCluster) -> dict[str, ProcessIdentity]:
    found = {}
    for path in cluster.directory.glob("*/pid.json"):
        read = json.loads(path.read_text())
        found[path.parent.name] = ProcessIdentity(read["pid"], read["started"])
    return found


def test_up_creates_a_ready_cluster_and_down_deletes_it(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    made = cluster(0)
    up = made.json("cluster", "up", "-n", "3", "--slots", "1", *patient)
    assert up["created"]
    assert up["leader"] in {"n1", "n2", "n3"}
    assert [node["state"] for node in up["nodes"]] == ["running"] * 3
    status = made.status()
    assert status["leader"] == up["leader"]
    assert status["quorum"] == {"voters": 3, "up": 3, "ok": True}
    assert len(status["free_nodes"]) == 3, "all slots are registered when `cluster up` returns"
    processes = identities(made)
    made.run("cluster", "down")
    assert not any(map(is_alive, processes.values()))
    assert not made.directory.exists()
    assert made.run("cluster", "down").stdout.startswith("nothing to delete")


def test_a_second_up_starts_nothing_and_another_size_is_refused(three: ProcessCluster) -> None:
    before = identities(three)
    again = three.run("cluster", "up", "-n", "3")
    assert "already running" in again.stdout
    assert identities(three) == before
    refused = three.run("cluster", "up", "-n", "5", code=6)
    assert "3 nodes, not 5" in refused.stderr
    assert "try:" in refused.stderr
    assert identities(three) == before


def test_the_files_of_a_cluster_are_private(three: ProcessCluster) -> None:
    assert stat.S_IMODE(three.join_file.stat().st_mode) == 0o600
    assert stat.S_IMODE(three.directory.stat().st_mode) == 0o700


@pytest.mark.main_path
def test_stop_and_start_keep_tasks_and_results(three: ProcessCluster) -> None:
    task = three.json("submit", "noop", "--wait")
    stopped = three.run("cluster", "stop")
    assert "n1, n2, n3" in stopped.stdout
    assert "already stopped" in three.run("cluster", "stop").stdout
    assert [row["state"] for row in three.json("cluster", "list")] == ["stopped"]
    three.run("cluster", "start")
    assert "already running" in three.run("cluster", "start").stdout
    assert three.json("task", "info", task["task_id"])["state"] == "succeeded"


def check_election_events(cluster: ProcessCluster, victim: str, leader: str, killed_after: datetime) -> None:
    """Assert that `events` shows the killed leader, the votes and the new leader in order, with correct times."""
    shown = [
        json.loads(line)
        for line in cluster.run("events", "-o", "json", "--timeout", "20s").stdout.splitlines()
    ]
    after = [event for event in shown if datetime.fromisoformat(event["at"]) >= killed_after]
    noticed = [event for event in after if event["type"] in ("peer_exited", "leader_timeout")]
    assert noticed[0]["peers"] == [victim]
    won = next(event for event in after if event["type"] == "became_leader" and event["node"] == leader)
    votes = [event for event in after if event["type"] == "voted" and event["term"] == won["term"]]
    assert votes[0]["peers"] == [leader]
    assert after.index(noticed[0]) < after.index(votes[0]) < after.index(won)
    times = [datetime.fromisoformat(event["at"]) for event in (noticed[0], votes[0], won)]
    assert times == sorted(times)
    assert times[-1] <= datetime.now(UTC)


@pytest.mark.main_path
def test_a_killed_node_stays_down_until_it_is_started(three: ProcessCluster) -> None:
    pids = {name: three.pid(name) for name in three.nodes()}
    before = datetime.now(UTC)
    [victim] = three.json("kill", "leader")["killed"]
    assert "already down" in three.run("kill", victim).stdout
    successor = three.leader()
    assert successor != victim
    check_election_events(three, victim, successor, before)
    assert three.nodes()[victim]["process"] == "down"
    three.run("node", "start", victim)
    assert three.pid(victim) != pids[victim]
    wait_until(lambda: three.nodes()[victim]["raft_role"] == "follower", 20, f"{victim} to follow again")
    assert "already running" in three.run("node", "start", victim).stdout


def test_slow_elections_can_be_watched_and_interrupt_no_task(cluster: ClusterFactory) -> None:
    made = cluster(3, "--slow")
    task_id = made.submit("sleep", "30")
    made.wait_running(task_id)
    old = made.leader()
    made.run("partition", "--add", old)
    new = made.leader()
    assert new != old
    lines = made.run("events", "--raft", "-o", "json", "--timeout", "20s").stdout.splitlines()
    events = [json.loads(line) for line in lines]
    [won] = [event for event in events if (event["type"], event["node"]) == ("became_leader", new)][-1:]
    asked = [event for event in events if event["type"] == "requested_pre_votes" and event["node"] == new][-1]
    took = datetime.fromisoformat(won["at"]) - datetime.fromisoformat(asked["at"])
    assert took >= timedelta(seconds=1.6), "four messages are held back for 0.4 s each"
    made.run("heal")
    made.run("task", "wait", task_id, "--timeout", "120s")
    assert len(made.task(task_id)["attempts"]) == 1, "no lease ended during the election"


def test_a_paused_leader_is_replaced_and_follows_when_resumed(three: ProcessCluster) -> None:
    paused = "n1"  # the node that a client asks first
    three.run("raft", "transfer-leader", paused)
    three.run("node", "freeze", "leader")
    assert "already frozen" in three.run("node", "freeze", paused).stdout
    wait_until(lambda: three.leader() != paused, 20, "another leader")
    assert three.nodes()[paused]["process"] == "frozen"
    three.run("node", "thaw", paused)
    wait_until(lambda: three.nodes()[paused]["raft_role"] == "follower", 20, f"{paused} to follow")


def test_a_stopped_node_cannot_be_paused(three: ProcessCluster) -> None:
    three.run("node", "stop", "n1")
    refused = three.run("node", "freeze", "n1", code=4)
    assert "raftctl node start n1" in refused.stderr


def test_the_error_for_an_unknown_name_lists_the_known_names(three: ProcessCluster) -> None:
    assert "n1" in three.run("kill", "n7", code=3).stderr
    assert "n1" in three.run("node", "info", "n7", code=3).stderr
    assert "local cluster 'other' not found" in three.run("node", "list", "-c", "other", code=3).stderr


def test_the_other_nodes_start_despite_used_ports_and_a_damaged_store(cluster: ClusterFactory) -> None:
    """After a reboot, other programs may use the ports of nodes, and files may be damaged."""
    made = cluster(3)
    task = made.json("submit", "noop", "--wait")
    ports = [int(made.nodes()[name]["address"].rpartition(":")[2]) for name in ("n1", "n2")]
    made.run("kill", "n1", "n2", "n3")
    segment = min((made.directory / "n3" / "data" / "log").iterdir())
    with segment.open("r+b") as log:
        log.seek(600)
        log.write(b"damaged")
    with socket.socket() as one, socket.socket() as other:
        for thief, port in zip((one, other), ports, strict=True):
            thief.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            thief.bind(("127.0.0.1", port))
            thief.listen()
        started = made.run("cluster", "start", code=7)
    assert "started n1, n2 in" in started.stdout
    assert f"port {ports[1]} is in use; n2 now uses port" in started.stderr
    assert started.stderr.endswith("\ntry: raftctl node replace n3\n")
    made.run("node", "replace", "n3")
    assert made.status()["quorum"] == {"voters": 3, "up": 3, "ok": True}
    assert made.task(task["task_id"])["state"] == "succeeded"


def test_a_second_raftd_on_the_same_directory_is_refused(three: ProcessCluster) -> None:
    leader, pid = three.leader(), three.pid("n1")
    finished = subprocess.run(
        [
            sys.executable,
            "-m",
            "raftd",
            "run",
            "--join-file",
            str(three.directory / "n1.join"),
            "--data-dir",
            str(three.directory / "n1" / "data"),
            "--listen",
            f"127.0.0.1:{free_port()}",
        ],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        env=three.environment,
    )
    assert finished.returncode == 3, finished.stderr
    assert "error:" in finished.stderr
    assert (three.status()["leader"], three.pid("n1")) == (leader, pid)
    assert three.nodes()["n1"]["process"] == "running"


def test_an_emptied_directory_and_that_of_another_node_are_refused(three: ProcessCluster) -> None:
    three.run("node", "stop", "n1", "n2")
    own, empty = three.directory / "n1" / "data", three.directory / "n1" / "empty"
    empty.mkdir()
    for other, reason in (
        (three.directory / "n2" / "data", "belongs to node n2"),
        (empty, "is missing or empty"),
    ):
        with swap_directories(own, other):
            refused = three.run("node", "start", "n1", code=1)
        assert reason in refused.stderr
        assert three.nodes()["n1"]["process"] == "down"


def test_the_directory_of_another_cluster_is_refused(cluster: ClusterFactory) -> None:
    made, other = cluster(1), cluster(1, name="other")
    made.run("cluster", "stop")
    data = made.directory / "n1" / "data"
    data.rename(made.directory / "n1" / "kept")
    other.run("cluster", "stop")
    (other.directory / "n1" / "data").rename(data)
    refused = made.run("node", "start", "n1", code=1)
    assert "n1 exited during startup (exit code 3)" in refused.stderr
    assert f"not to cluster {made.json('cluster', 'info')['cluster_id']}" in refused.stderr
    data.rename(other.directory / "n1" / "data")
    other.run("cluster", "start")
    assert other.leader() == "n1", "the other program was not signalled"


def test_a_recycled_pid_is_never_signalled(cluster: ClusterFactory) -> None:
    made = cluster(1)
    made.run("node", "stop", "n1")
    with subprocess.Popen([sys.executable, "-S", "-c", "import signal; signal.pause()"]) as bystander:
        identity = identify(bystander.pid)
        assert identity is not None
        earlier = dataclasses.replace(identity, started=identity.started + "0")
        found = {**dataclasses.asdict(earlier), "started_at": "2026-01-01T00:00:00.000000Z"}
        (made.directory / "n1" / "pid.json").write_text(json.dumps(found))
        assert "already down" in made.run("kill", "n1").stdout
        assert "already down" in made.run("node", "stop", "n1").stdout
        made.run("cluster", "down")
        assert bystander.poll() is None
        bystander.kill()


def test_a_partition_is_created_shown_and_healed(three: ProcessCluster) -> None:
    leader = three.leader()
    others = sorted({"n1", "n2", "n3"} - {leader})
    found = three.json("partition", "--add", leader)
    assert sorted(map(sorted, found["groups"])) == sorted([[leader], others])
    assert wait_until(lambda: three.leader() in others, 30, "a leader on the majority's side")
    three.run("heal")
    assert three.json("status")["blocked_links"] == []
    wait_until(lambda: three.nodes()[leader]["raft_role"] == "follower", 30, f"{leader} to follow")


def test_a_cut_has_one_direction_and_survives_a_restart(three: ProcessCluster) -> None:
    three.run("partition", "--one-way", "n2", "n3")
    assert three.json("status")["blocked_links"] == [{"from": "n2", "to": "n3"}]
    three.run("kill", "n2")
    three.run("kill", "n3")
    three.run("node", "start", "n2", "n3")
    assert three.json("status")["blocked_links"] == [{"from": "n2", "to": "n3"}]


def test_a_node_that_was_down_applies_a_heal_when_it_starts(three: ProcessCluster) -> None:
    three.run("partition", "n3", "n1,n2")
    three.run("kill", "n3")
    three.run("heal")
    three.run("node", "start", "n3")
    assert three.json("status")["blocked_links"] == []


def test_a_failed_up_prints_the_reason_and_leaves_no_files(cluster: ClusterFactory) -> None:
    made = cluster(0)
    config = made.home / "bad.toml"
    config.write_text("no_such_setting = 1\n")
    failed = made.run("cluster", "up", "-n", "2", "--config", str(config), code=1)
    assert "no_such_setting" in failed.stderr
    assert not made.directory.exists()


def test_two_clusters_can_run_and_use_selects_the_default_one(cluster: ClusterFactory) -> None:
    one, other = cluster(1, name="one"), cluster(1, name="other")
    assert [row["name"] for row in one.json("cluster", "list")] == ["one", "other"]
    assert one.json("cluster", "info")["cluster_id"] != other.json("cluster", "info")["cluster_id"]
    one.run("cluster", "use", "nowhere", code=3)
    bare = ProcessCluster("", one.home)
    for chosen in (one, other):
        one.run("cluster", "use", chosen.name)
        assert bare.json("cluster", "info")["cluster"] == chosen.name
    one.run("cluster", "down")
    assert other.status()["leader"] == "n1"


def test_cluster_wait_waits_for_a_condition(three: ProcessCluster) -> None:
    for condition in ("leader", "healthy", "idle"):
        assert three.json("cluster", "wait", "--for", condition)["condition"] == condition
    three.run("cluster", "wait", "--for", "rain", code=2)
    follower = next(name for name in ("n1", "n2") if name != three.leader())
    three.run("kill", follower)
    late = three.run("cluster", "wait", "--for", "healthy", "--timeout", "1s", code=124)
    assert follower in late.stderr
    three.run("cluster", "wait", "--for", "leader")


def test_logs_of_a_node_are_shown_and_followed(three: ProcessCluster) -> None:
    assert three.run("node", "logs", "n1").stdout
    with three.start("node", "logs", "-f", "n1") as following:
        assert following.stdout is not None
        assert following.stdout.readline()
        following.send_signal(signal.SIGINT)
        assert following.wait(10) == 130


def test_a_node_runs_in_its_own_session(three: ProcessCluster) -> None:
    """A node must not get signals from the terminal in which it was started, such as that of Ctrl-C."""
    assert os.getsid(three.pid("n1")) == three.pid("n1")
