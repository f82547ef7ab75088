"""Builds commands and proposes them to an in-memory cluster."""

from __future__ import annotations

from typing import Any

from raftd.errors import Unavailable
from raftd.scheduler.rules.request_ids import request_digest
from raftd.scheduler.state.commands import RegisterNode, Submit
from raftd.scheduler.state.model import NodeRole, TaskSpec
from raftd.scheduler.state.replies import Reply
from tests.raftd.node.cluster import Member, MemberCluster


def make_submit(request_id: str, **fields: Any) -> Submit:
    spec = TaskSpec(kind="noop", **fields)
    return Submit(request_id, request_digest(spec, None), 0, spec)


def make_register(name: str = "n1", store_id: int = 1, incarnation: int = 1) -> RegisterNode:
    return RegisterNode(name, store_id, incarnation, NodeRole.VOTER, 1, (), ("noop",), "127.0.0.1:1")


async def submit(member: Member, request_id: str) -> Reply:
    (reply,) = await member.node.propose([make_submit(request_id)], timeout=10)
    return reply


async def propose_with_retry(cluster: MemberCluster, request_id: str) -> Reply:
    """Retry with the same request id until a leader replies, as the SDK does."""
    while True:
        leader = await cluster.leader()
        try:
            (_, reply) = await leader.node.propose([make_register(), make_submit(request_id)], timeout=10)
        except Unavailable:
            continue
        return reply
