"""Fills an in-memory cluster with tasks, and checks that its members have them."""

from __future__ import annotations

from pathlib import Path

from raftd.base.config import NodeConfig
from raftd.scheduler.state.replies import Accepted
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import propose_with_retry
from tests.raftd.scheduler import invariants

FREQUENT_SNAPSHOTS = NodeConfig(
    Path(), snapshot_entries=10, snapshot_log_bytes=1 << 40, snapshot_catchup_entries=3
)


async def submit_many(cluster: MemberCluster, request_prefix: str, count: int) -> list[int]:
    """Submit this many tasks, each in its own log entry; return their ids."""
    ids = []
    for number in range(count):
        reply = await propose_with_retry(cluster, f"{request_prefix}{number}")
        assert isinstance(reply, Accepted)
        ids.append(reply.first_task_id)
    return ids


def has_tasks(member: Member, task_ids: list[int]) -> bool:
    """Return whether the member has every acknowledged task."""
    return all(task_id in member.state.tasks for task_id in task_ids)


def state_hashes(cluster: MemberCluster) -> set[str]:
    return {invariants.state_hash(member.state) for member in cluster.members}
