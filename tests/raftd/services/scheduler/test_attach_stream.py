"""Tests for the Attach stream over gRPC, with the real client and server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftd.errors import NoLeader, Unavailable
from raftd.scheduler.attach.messages import AttachDown, AttachUp, Heartbeat, Hello
from raftd.transport.attach_client import GrpcAttachStream, GrpcAttachTransport
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient
from tests.raftd.node.cluster import CLUSTER_ID
from tests.raftd.scheduler.world import INVITE_WORKERS
from tests.raftd.services.members import GrpcMember, grpc_cluster
from tests.support.certificates import worker_node
from tests.support.waiting import eventually

HELLO = Hello(
    store_id=9, name="w9", incarnation=1, role="worker", slots=1, labels={}, kinds=("noop",),
    address="w9:1", running=(), start_id=1,
)  # fmt: skip


@asynccontextmanager
async def attach_worker(leader: GrpcMember) -> AsyncIterator[GrpcAttachStream]:
    """Attach an executor and wait for its Welcome."""
    await leader.member.node.propose((INVITE_WORKERS,), timeout=10)
    client = PeerClient(worker_node(CLUSTER_ID, store_id=9, name="w9"), FaultTable("w9", file=None))
    stream = await GrpcAttachTransport(client).connect(leader.member.name, leader.address, timeout_s=10)
    try:
        await stream.send(AttachUp(hello=HELLO))
        assert (await stream.receive()).welcome is not None
        yield stream
    finally:
        await stream.close()
        await client.close()


async def receive_renewal(stream: GrpcAttachStream) -> AttachDown:
    """Receive messages until one renews the lease."""
    while True:
        message = await stream.receive()
        if message.renewal is not None:
            return message


async def test_executor_attaches_and_renews_lease(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        async with attach_worker(leader) as stream:
            for sequence in (1, 2):
                await stream.send(AttachUp(heartbeat=Heartbeat(sequence)))
                message = await receive_renewal(stream)
                assert message.renewal is not None
                assert message.renewal.sequence == sequence
        await eventually(lambda: leader.member.sessions.session("w9") is None, 10, "the session to close")


async def test_session_close_reason_reaches_executor(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        async with attach_worker(leader) as stream:
            session = leader.member.sessions.session("w9")
            assert session is not None

            session.close(NoLeader("this node is no longer the leader"))
            with pytest.raises(NoLeader, match="no longer the leader"):
                await asyncio.wait_for(receive_renewal(stream), 30)
            with pytest.raises(Unavailable):
                await stream.send(AttachUp(heartbeat=Heartbeat(sequence=1)))


@pytest.mark.parametrize("link", [("w9", "n1"), ("n1", "w9")])
async def test_partition_in_either_direction_closes_stream(tmp_path: Path, link: tuple[str, str]) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        async with attach_worker(leader) as stream:
            leader.faults.set_blocked([link])
            await stream.send(AttachUp(heartbeat=Heartbeat(sequence=1)))
            with pytest.raises(Unavailable, match="partitioned"):
                await asyncio.wait_for(receive_renewal(stream), 30)
