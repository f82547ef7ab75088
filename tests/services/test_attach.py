"""Both ends of the Attach stream, as nodes use them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftd.errors import NoLeader, Unavailable
from raftd.scheduler.attach import AttachDown, AttachUp, Heartbeat, Hello
from raftd.transport.attach import AttachStream, AttachTransport
from raftd.transport.base import LocalNode
from raftd.transport.caller import Caller
from raftd.transport.faults import FaultTable
from tests.node.cluster import CLUSTER_ID
from tests.node.test_node import run
from tests.services.members import ServedMember, served_cluster
from tests.support import eventually

HELLO = Hello(
    cluster_id=CLUSTER_ID, store_id=9, name="w9", incarnation=1, role="worker", slots=1, labels={}, kinds=("noop",),
    address="w9:1", running=(), pid=1, start=1,
)  # fmt: skip


@asynccontextmanager
async def attached(leader: ServedMember, path: Path) -> AsyncIterator[AttachStream]:
    """Attach an executor and wait for its Welcome."""
    caller = Caller(LocalNode(CLUSTER_ID, 9, "w9", ""), FaultTable("w9", None))
    stream = await AttachTransport(caller).connect(leader.member.name, leader.address)
    try:
        await stream.send(AttachUp(hello=HELLO))
        welcome = await stream.receive()
        assert welcome is not None
        assert welcome.welcome is not None
        yield stream
    finally:
        await stream.close()
        await caller.close()


async def renewal(stream: AttachStream) -> AttachDown:
    """Receive messages until one renews the lease."""
    while (message := await stream.receive()) is not None:
        if message.renewal is not None:
            return message
    raise AssertionError("the stream has ended")


def test_an_executor_attaches_and_renews_its_lease(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served:
            leader = await served.leader()
            async with attached(leader, tmp_path) as stream:
                for sequence in (1, 2):
                    await stream.send(AttachUp(heartbeat=Heartbeat(sequence)))
                    renewed = await renewal(stream)
                    assert renewed.renewal is not None
                    assert renewed.renewal.sequence == sequence
            await eventually(lambda: leader.member.sessions.session("w9") is None, 10, "the end")

    run(scenario())


def test_an_executor_learns_why_the_leader_has_ended_its_stream(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served:
            leader = await served.leader()
            async with attached(leader, tmp_path) as stream:
                session = leader.member.sessions.session("w9")
                assert session is not None
                session.end(NoLeader("this node no longer leads"))
                with pytest.raises(NoLeader, match="no longer leads"):
                    await asyncio.wait_for(renewal(stream), 30)
                with pytest.raises(Unavailable):
                    await stream.send(AttachUp(heartbeat=Heartbeat(1)))

    run(scenario())


def test_a_cut_blocks_the_stream_and_its_removal_ends_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served, attached(await served.leader(), tmp_path) as stream:
            leader = await served.leader()
            leader.faults.change([("w9", leader.member.name)], [], heal=False)
            asked: list[str] = []
            drops_from = leader.faults.drops_from

            def counting(peer: str) -> bool:
                asked.append(peer)
                return drops_from(peer)

            monkeypatch.setattr(leader.faults, "drops_from", counting)
            await stream.send(AttachUp(heartbeat=Heartbeat(1)))
            await eventually(lambda: asked, 10, "the heartbeat is dropped")
            receiving = asyncio.create_task(renewal(stream))
            await asyncio.sleep(0)
            assert not receiving.done()
            leader.faults.change([], [], heal=True)
            with pytest.raises(Unavailable, match="was cut"):
                await asyncio.wait_for(receiving, 30)

    run(scenario())
