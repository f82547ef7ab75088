"""Membership changes under write load, and leadership transfers."""

import json
from pathlib import Path

import pytest

from raftctl import Client as NamedClient
from tests.e2e.writes import background_writer
from tests.support.process_cluster import (
    STABLE_LEADER_CONFIG,
    ClusterFactory,
    MemberStarter,
    ProcessCluster,
    shell,
    wait_for_log,
)
from tests.support.waiting import wait_until

TRACE = "trace.jsonl"
SETTINGS = f"""{STABLE_LEADER_CONFIG}
trace = "{TRACE}"  # each node runs in a directory of its own
"""


@pytest.fixture
def settings(tmp_path: Path) -> str:
    """A config file that enables tracing and prevents spurious elections on a slow machine."""
    file = tmp_path / "settings.toml"
    file.write_text(SETTINGS)
    return str(file)


def wait_for_leader(cluster: ProcessCluster) -> tuple[str, int]:
    """Wait until a majority follows a leader; return its name and term."""

    def known() -> tuple[str, int] | None:
        asked = cluster.run("status", "-o", "json", code=None)
        if asked.code:  # on a busy machine, no node may answer in time
            return None
        found = asked.json()
        return None if found["stale"] else (found["leader"], found["term"])

    return wait_until(known, 30, "a leader") or ("", 0)


def events(cluster: ProcessCluster, node: str, in_term: int) -> list[str]:
    """Return the lines of a node's trace for one term."""
    lines = (cluster.directory / node / TRACE).read_text().splitlines()
    return [line["event"] for line in map(json.loads, lines) if line["term"] == in_term]


@pytest.mark.parametrize("size", [3, 5])
def test_a_cluster_grows_and_shrinks_to_one_while_a_client_writes(
    cluster: ClusterFactory, settings: str, size: int
) -> None:
    made = cluster(1, "--config", settings)
    leader, term = wait_for_leader(made)
    with background_writer(made) as writer:
        for number in range(2, size + 1):
            added = made.json("node", "add")
            assert (added["node"], added["role"], len(added["voters"])) == (f"n{number}", "voter", number)
            writer.wait_for_acks(5)
        assert wait_for_leader(made) == (leader, term), "a new member does not cause an election"
        for word, left in (("leader", 4), ("n3", 3), ("leader", 2), ("leader", 1))[5 - size :]:
            done = made.json("node", "remove", word if word != leader else "n4")
            writer.wait_for_acks(5)
            assert len(done["voters"]) == left
            before, (leader, term) = (leader, term), wait_for_leader(made)
            if word == "leader":
                assert done["removed"] == [before[0]]
                assert term == before[1] + 1, "a removed leader asks another node to campaign at once"
                assert "is told to campaign" in events(made, leader, before[1])
            else:
                assert (leader, term) == before
    writer.assert_no_lost_writes()
    found = made.json("raft", "status")
    assert [member["id"] for member in found["members"]] == [leader]
    assert (len(set(found["removed_stores"])), found["joint"]) == (size - 1, False)
    made.run("node", "remove", leader, code=6)
    wait_until(lambda: list(made.nodes()) == [leader], 30, "removed nodes disappear when their leases expire")


def test_blobs_of_removed_nodes_are_copied_to_the_remaining_ones(
    cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = cluster(3)
    monkeypatch.setenv("XDG_STATE_HOME", str(made.home))
    with NamedClient(made.name) as client:
        ref = client.blobs.put(b"a result " * 10_000)
        locations = client.blobs.list(ref.digest)[0].locations
        assert len(locations) == 2
        for name in locations:
            made.run("node", "remove", name)
        assert client.blobs.get(ref.digest) == b"a result " * 10_000


def run_on(cluster: ProcessCluster, node: str) -> str:
    """Run a task on this node, wait until its output is replicated, and return its id."""
    cluster.run("node", "label", node, "place=here")
    task = cluster.submit("--require", "place=here", *shell("echo one >&2; echo two >&2"))
    cluster.run("task", "wait", task)
    wait_until(lambda: list(cluster.directory.glob("*/data/replicas/[0-9]*")), 30, "the output is copied")
    return task


def test_a_killed_node_is_replaced_and_its_store_is_refused(
    cluster: ClusterFactory, patient: tuple[str, str], start_member: MemberStarter, tmp_path: Path
) -> None:
    made = cluster(3, *patient)
    with background_writer(made) as writer:
        writer.wait_for_acks(5)
        leader, _ = wait_for_leader(made)
        old, other = [name for name in ("n1", "n2", "n3") if name != leader]
        known = made.raft_status()[old]
        task = run_on(made, old)
        made.run("kill", old)
        assert made.run("logs", task).stderr == "one\ntwo\n"
        done = made.json("node", "replace", old, "--keep-data")
        assert made.run("logs", task).stderr == "one\ntwo\n"
        assert (done["node"], done["replaced"], done["role"]) == ("n4", old, "voter")
        assert set(done["voters"]) == {"n1", "n2", "n3", "n4"} - {old}
        found = made.json("raft", "status")
        assert (found["joint"], found["removed_stores"]) == (False, [known["store_id"]])
        made.run("kill", other)
        writer.wait_for_acks(5)  # one of the three voters is down, so the new node is needed for a majority
        made.run("cluster", "start")

        said = tmp_path / "said"
        start_member(made, Path(done["data_dir"]) / "data", said, known["address"])
        wait_for_log(
            said, f"{old}, store {known['store_id']}, was removed from cluster {known['cluster_id']}"
        )
        wait_for_log(
            made.directory / leader / "raftd.log", f"rejected peer: {old}, store {known['store_id']}"
        )
        writer.wait_for_acks(5)
        assert wait_for_leader(made)[0] == leader
    writer.assert_no_lost_writes()


@pytest.mark.main_path
def test_files_survive_if_the_only_member_is_replaced(cluster: ClusterFactory, tmp_path: Path) -> None:
    made = cluster(1)
    made.run("run", "-d", "--name", "early", "--out", "f", "head -c 300000 /dev/zero > f")
    made.run("wait", "early")
    assert made.json("node", "replace", "n1")["voters"] == ["n2"]
    made.run("result", "early", "--into", str(tmp_path))
    assert (tmp_path / "f").read_bytes() == bytes(300_000)


def test_the_leadership_is_transferred_on_request_and_when_the_leader_stops(
    cluster: ClusterFactory, settings: str
) -> None:
    made = cluster(3, "--config", settings)
    with background_writer(made) as writer:
        leader, term = wait_for_leader(made)
        to, other = [name for name in ("n1", "n2", "n3") if name != leader]
        moved = made.json("raft", "transfer-leader", to)
        assert (moved["leader"], moved["term"], moved["previous"]) == (to, term + 1, leader)
        writer.wait_for_acks(1)
        again = made.json("raft", "transfer-leader", to)
        assert (again["leader"], again["term"]) == (to, term + 1), "it is already the leader"

        made.run("node", "stop", "leader")
        writer.wait_for_acks(1)
        new, reached = wait_for_leader(made)
        assert (new in (leader, other), reached) == (True, term + 2)
        assert "transfers the leadership" in events(made, to, term + 1)
        assert "is told to campaign" in events(made, new, term + 1), (
            "the leader asked it to campaign, so it did not wait for an election timeout"
        )

        made.run("raft", "transfer-leader", to, code=4)
        writer.wait_for_acks(1)
        assert wait_for_leader(made) == (new, term + 2), (
            "the leadership cannot be transferred to a stopped node, and the leader stays"
        )
    made.run("cluster", "start")
    writer.assert_no_lost_writes()
