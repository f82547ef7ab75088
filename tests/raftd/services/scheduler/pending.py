"""Keeps submitted tasks pending."""

from __future__ import annotations

from tests.raftd.services.members import GrpcCluster, GrpcMember
from tests.raftd.services.scheduler.requests import attach_executor

KEEP_PENDING_MS = 3_600_000  # a start delay that outlasts any test


async def leader_without_executor(cluster: GrpcCluster) -> GrpcMember:
    """Return a leader that accepts tasks but cannot start them: an executor has offered their kind and disconnected."""
    leader, executor = await attach_executor(cluster)
    await executor.detach()
    return leader
