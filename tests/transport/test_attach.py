"""The executor's end of the Attach stream, against a real server."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.codec.attach import decode_up, encode
from raftd.errors import IncarnationLost, PeerUnreachable, RaftdError
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.attach import AttachDown, AttachUp, Heartbeat, Renewal
from raftd.services.status import served
from raftd.transport.attach import AttachStream, AttachTransport
from raftd.transport.connection import Connection, ConnectionServer
from tests.certificates import member_node
from tests.services.hosts import CLUSTER, FakeScheduler, Host, make_host, run, serving
from tests.support import eventually, free_port

Context = grpc.aio.ServicerContext[Any, Any]


def beat(sequence: int) -> AttachUp:
    return AttachUp(heartbeat=Heartbeat(sequence))


class Leader(FakeScheduler):
    """A fake leader. It answers every heartbeat with a renewed lease, or fails with ``error`` if that is set."""

    error: RaftdError | None = None
    ended_count = 0
    leaving = False

    @served
    async def Attach(self, request: pb.ConnectRequest, context: Context) -> None:
        connections = ConnectionServer("127.0.0.1", encryption=member_node(CLUSTER, 2, "n2").encryption)
        await connections.start()
        try:
            async with connections.accept(context) as connection:
                connection.receive = partial(self._receive, connection)
                await connection.ended
            if self.error is not None:
                raise self.error
        finally:
            connections.stop()
            self.ended_count += 1

    def _receive(self, connection: Connection, frame: bytes) -> None:
        message = decode_up(frame)
        self.leaving = message.leaving
        if self.error is not None:
            connection.close()
        elif message.heartbeat is not None:
            renewal = AttachDown(renewal=Renewal(message.heartbeat.sequence))
            connection.write(encode(renewal))


def hosts(path: Path) -> tuple[Host, Host, Leader]:
    """Return an executor's node, the leader's node, and the leader's service."""
    executor, leader = make_host(path), make_host(path, 2, scheduler=Leader)
    assert isinstance(leader.scheduler, Leader)
    return executor, leader, leader.scheduler


async def attach(executor: Host, leader: Host) -> AttachStream:
    return await AttachTransport(executor.caller).connect("n2", leader.address)


async def renewed(stream: AttachStream, sequence: int) -> None:
    await stream.send(beat(sequence))
    down = await stream.receive()
    assert down is not None
    assert down.renewal == Renewal(sequence)


def test_messages_pass_in_both_directions_until_the_stream_is_closed(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, leader, service = hosts(tmp_path)
        async with serving(executor, leader):
            stream = await attach(executor, leader)
            for sequence in range(3):
                await renewed(stream, sequence)
            assert not service.leaving
            await stream.send(AttachUp(leaving=True))
            await eventually(lambda: service.leaving, 10, "the leader learns that the executor leaves")
            receiving = asyncio.create_task(stream.receive())
            await asyncio.sleep(0)
            await stream.close()
            await stream.close()
            assert await receiving is None
            with pytest.raises(PeerUnreachable):
                await stream.send(beat(4))
            await eventually(lambda: service.ended_count, 10, "the leader sees the end")

    run(scenario())


def test_cancelling_a_reader_raises_cancelled_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, leader, _ = hosts(tmp_path)
        async with serving(executor, leader):
            stream = await attach(executor, leader)
            await renewed(stream, 1)
            receiving = asyncio.create_task(stream.receive())
            await asyncio.sleep(0)
            receiving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await receiving
            await stream.close()

    run(scenario())


def test_the_leaders_refusal_keeps_its_type(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, leader, service = hosts(tmp_path)
        service.error = IncarnationLost("incarnation 4 of n1 counts as lost")
        async with serving(executor, leader):
            stream = await attach(executor, leader)
            await stream.send(beat(1))
            with pytest.raises(IncarnationLost, match="incarnation 4"):
                await stream.receive()
            await stream.close()

    run(scenario())


def test_a_leader_that_does_not_answer_raises_an_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, _, _ = hosts(tmp_path)
        async with serving(executor):
            with pytest.raises(PeerUnreachable):
                await AttachTransport(executor.caller).connect("n2", f"127.0.0.1:{free_port()}")

    run(scenario())


def test_a_cut_blocks_the_stream_until_its_removal_ends_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, leader, service = hosts(tmp_path)
        async with serving(executor, leader):
            stream = await attach(executor, leader)
            await renewed(stream, 1)
            executor.faults.change([("n1", "n2")], [], heal=False)
            await stream.send(beat(2))
            receiving = asyncio.create_task(stream.receive())
            await asyncio.sleep(0)
            assert not receiving.done()
            executor.faults.change([], [], heal=True)
            assert await receiving is None
            await eventually(lambda: service.ended_count, 10, "the leader sees the end")
            stream = await attach(executor, leader)
            await renewed(stream, 3)
            await stream.close()

    run(scenario())


def test_an_isolated_node_cannot_attach(tmp_path: Path) -> None:
    async def scenario() -> None:
        executor, leader, _ = hosts(tmp_path)
        leader.faults.change([("n1", "n2")], [], heal=False)
        async with serving(executor, leader):
            with pytest.raises(PeerUnreachable, match="cut"):
                await attach(executor, leader)

    run(scenario())
