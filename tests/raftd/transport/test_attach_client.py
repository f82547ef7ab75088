"""The executor's end of the Attach stream, against a real server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.errors import IncarnationLost, PeerUnreachable, RaftdError
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import rpc_handler
from raftd.scheduler.state.attach import AttachUp, Heartbeat, Renewal
from raftd.transport.attach_client import GrpcAttachStream, GrpcAttachTransport
from tests.raftd.services.servers import FakeScheduler, Host, make_host, serving
from tests.support.ports import free_port
from tests.support.waiting import eventually

Context = grpc.aio.ServicerContext[Any, Any]


def beat(sequence: int) -> AttachUp:
    return AttachUp(heartbeat=Heartbeat(sequence))


class Leader(FakeScheduler):
    """A fake leader that renews the lease on every heartbeat, or raises ``error`` if set."""

    error: RaftdError | None = None
    finished_count = 0
    leaving = False

    @rpc_handler
    async def Attach(self, requests: AsyncIterator[pb.AttachUp], context: Context) -> None:
        try:
            async for message in requests:
                self.leaving = message.leaving
                if self.error is not None:
                    raise self.error
                if message.HasField("heartbeat"):
                    await context.write(
                        pb.AttachDown(renewal=pb.Renewal(sequence=message.heartbeat.sequence))
                    )
        finally:
            self.finished_count += 1


def hosts(path: Path) -> tuple[Host, Host, Leader]:
    """Return an executor's node, the leader's node, and the leader's service."""
    executor, leader = make_host(path), make_host(path, 2, scheduler=Leader)
    assert isinstance(leader.scheduler, Leader)
    return executor, leader, leader.scheduler


async def attach(executor: Host, leader: Host) -> GrpcAttachStream:
    return await GrpcAttachTransport(executor.caller).connect("n2", leader.address)


async def assert_renews(stream: GrpcAttachStream, sequence: int) -> None:
    await stream.send(beat(sequence))
    assert (await stream.receive()).renewal == Renewal(sequence)


async def test_messages_pass_in_both_directions_until_the_stream_is_closed(tmp_path: Path) -> None:
    executor, leader, service = hosts(tmp_path)
    async with serving(executor, leader):
        stream = await attach(executor, leader)
        for sequence in range(3):
            await assert_renews(stream, sequence)
        assert not service.leaving
        await stream.send(AttachUp(leaving=True))
        await eventually(lambda: service.leaving, 10, "the leader learns that the executor leaves")
        await stream.close()
        await stream.close()
        with pytest.raises(PeerUnreachable):
            await stream.send(beat(4))
        await eventually(lambda: service.finished_count, 10, "the leader sees the end")


async def test_cancelling_a_reader_raises_cancelled_error(tmp_path: Path) -> None:
    executor, leader, _ = hosts(tmp_path)
    async with serving(executor, leader):
        stream = await attach(executor, leader)
        await assert_renews(stream, 1)
        receiving = asyncio.create_task(stream.receive())
        await asyncio.sleep(0)
        receiving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await receiving
        await stream.close()


async def test_the_leaders_refusal_keeps_its_type(tmp_path: Path) -> None:
    executor, leader, service = hosts(tmp_path)
    service.error = IncarnationLost("incarnation 4 of n1 was declared lost")
    async with serving(executor, leader):
        stream = await attach(executor, leader)
        await stream.send(beat(1))
        with pytest.raises(IncarnationLost, match="incarnation 4"):
            await stream.receive()
        await stream.close()


async def test_a_leader_that_does_not_answer_raises_an_error(tmp_path: Path) -> None:
    executor, _, _ = hosts(tmp_path)
    async with serving(executor):
        with pytest.raises(PeerUnreachable):
            await GrpcAttachTransport(executor.caller).connect("n2", f"127.0.0.1:{free_port()}")


async def test_a_failed_write_does_not_hide_the_leaders_reason(tmp_path: Path) -> None:
    """Whether a write or the status comes first is random, so the test tries it often."""

    async def write_until_refused(stream: GrpcAttachStream) -> None:
        while True:
            await stream.send(beat(1))

    executor, leader, service = hosts(tmp_path)
    service.error = IncarnationLost("incarnation 4 of n1 was declared lost")
    async with serving(executor, leader):
        for _ in range(30):
            stream = await attach(executor, leader)
            errors = await asyncio.gather(
                stream.receive(), write_until_refused(stream), return_exceptions=True
            )
            assert list(map(type, errors)) == [IncarnationLost, IncarnationLost]
            await stream.close()


async def test_an_isolated_node_cannot_attach(tmp_path: Path) -> None:
    executor, leader, _ = hosts(tmp_path)
    leader.faults.change([("n1", "n2")], [], heal=False)
    async with serving(executor, leader):
        stream = await attach(executor, leader)
        with pytest.raises(PeerUnreachable, match="partitioned"):
            await stream.receive()
        await stream.close()
