"""Snapshots and log compaction on real disks, while a client writes."""

from pathlib import Path
from typing import Any

import pytest

from tests.e2e.writes import background_writer
from tests.support.process_cluster import STABLE_LEADER_CONFIG, ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until

SNAPSHOT_ENTRIES = 40
SETTINGS = f"""
{STABLE_LEADER_CONFIG}snapshot_entries = {SNAPSHOT_ENTRIES}
snapshot_catchup_entries = 0
segment_bytes = 65536
"""
NAMES = ("n1", "n2", "n3")


@pytest.fixture
def settings(tmp_path: Path) -> str:
    """A config file for frequent snapshots and full log compaction."""
    file = tmp_path / "settings.toml"
    file.write_text(SETTINGS)
    return str(file)


def wait_for_catch_up(cluster: ProcessCluster) -> None:
    """Wait until all nodes have applied the same index."""

    def is_caught_up() -> bool:
        nodes = cluster.raft_status().values()
        return len({node["last_applied"] for node in nodes}) == 1 and len(nodes) == len(NAMES)

    wait_until(is_caught_up, timeout_s=30, what="all nodes have applied the same index")


def test_lagging_follower_catches_up_from_snapshot(make_cluster: ClusterFactory, settings: str) -> None:
    cluster = make_cluster(3, "--config", settings)
    with background_writer(cluster) as writer:
        leader = cluster.leader()
        victim = next(name for name in NAMES if name != leader)
        before = cluster.raft_status()[victim]
        cluster.run("kill", victim)

        def compacted() -> bool:
            return bool(
                cluster.raft_status()[leader]["first_index"] > before["last_index"] + SNAPSHOT_ENTRIES
            )

        wait_until(compacted, timeout_s=60, what="the entries that the follower is missing are compacted")
        cluster.run("node", "start", victim)
        writer.wait_for_acks(5)

        def caught_up() -> bool:
            nodes = cluster.raft_status()
            peer: dict[str, Any] = next((row for row in nodes[leader]["peers"] if row["id"] == victim), {})
            return (nodes[victim]["snapshot_index"] or 0) > before["last_index"] and (
                peer.get("progress") == "replicate"
            )

        wait_until(caught_up, timeout_s=60, what="the follower installs the snapshot")
        writer.wait_for_acks(5)
        assert cluster.leader() == leader

        # A node with a restored state must also be able to lead.
        assert cluster.json("raft", "transfer-leader", victim)["leader"] == victim
        writer.wait_for_acks(5)
    writer.assert_no_lost_writes()
    wait_for_catch_up(cluster)


def test_full_cluster_crash_after_snapshots_loses_nothing(
    make_cluster: ClusterFactory, settings: str
) -> None:
    cluster = make_cluster(3, "--config", settings)
    with background_writer(cluster) as writer:
        for _ in range(2):
            old_indexes = {name: node["snapshot_index"] or 0 for name, node in cluster.raft_status().items()}

            def has_new_snapshots(old_indexes: dict[str, int] = old_indexes) -> bool:
                return all(
                    (node["snapshot_index"] or 0) > old_indexes[name]
                    for name, node in cluster.raft_status().items()
                )

            wait_until(has_new_snapshots, timeout_s=60, what="all nodes have taken a snapshot")
            cluster.run("kill", *NAMES)
            cluster.run("cluster", "start")
            writer.wait_for_acks(5)
            assert all(node["first_index"] > 1 for node in cluster.raft_status().values())

    writer.assert_no_lost_writes()
    wait_for_catch_up(cluster)

    # Request ids are still deduplicated after compaction.
    request_id = "write-0-0"  # the background writer's first request
    response = cluster.json("submit", "noop", "--request-id", request_id)
    assert response["duplicate"] is True
    assert response["task_id"] == writer.acknowledged[request_id]
