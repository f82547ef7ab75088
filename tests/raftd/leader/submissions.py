"""Submits tasks to an in-memory leader."""

from __future__ import annotations

from raftd.scheduler.state.replies import Accepted
from tests.raftd.node.cluster import Member
from tests.raftd.node.proposals import submit


async def submit_task(member: Member, request_id: str) -> int:
    """Submit a "noop" task and return its id."""
    reply = await submit(member, request_id)
    assert isinstance(reply, Accepted)
    return reply.first_task_id
