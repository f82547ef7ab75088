"""Backpressure, message sizes and coalescing on Attach streams.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.

``HELLO`` is a valid Hello from n1.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.codec.attach_messages import DOWN
from raftd.errors import (
    NoLeader,
    Unavailable,
)
from raftd.leader.attach.session import (
    MAX_HANDLERS,
    MAX_QUEUED_MESSAGES,
    MESSAGE_BYTES,
    Session,
)
from raftd.scheduler.attach.messages import (
    Assignment,
    AttachDown,
    AttachUp,
    Renewal,
    Stop,
    Welcome,
)
from raftd.scheduler.state.commands import SetSettings
from raftd.scheduler.state.model import StopReason
from raftd.spec.records import FencingToken
from tests.raftd.leader.attach.attaching import HELLO, WAIT_S, attach_executor
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.support.waiting import eventually


async def test_in_flight_messages_per_session_are_bounded() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "w1", store_id=101)
        session = leader.sessions.session("w1")
        assert session is not None

        # Without a quorum, the handler of each heartbeat blocks.
        cluster.network.isolate(leader.store_id)
        for sequence in range(1000):
            executor.heartbeat(sequence + 2)
        await eventually(lambda: len(session.handlers) >= MAX_HANDLERS, WAIT_S, "backpressure")
        # Give the leader ample opportunity to read further messages.
        for _ in range(1000):
            await asyncio.sleep(0)
        assert len(session.handlers) <= MAX_HANDLERS + 1

        leader.time_out()  # the leader steps down
        await eventually(lambda: executor.error, WAIT_S, "the stream to close")
        assert isinstance(executor.error, NoLeader)


async def test_stream_closes_while_send_is_blocked() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        never = asyncio.Event()

        async def incoming() -> AsyncIterator[AttachUp]:
            yield AttachUp(hello=HELLO)
            await never.wait()

        async def blocked_send(_: AttachDown) -> None:
            await never.wait()

        serving = asyncio.create_task(leader.sessions.serve(incoming(), blocked_send))
        await eventually(lambda: leader.sessions.session("n1"), WAIT_S, "the session")
        leader.sessions.close_all(NoLeader("this node is no longer the leader"))
        with pytest.raises(NoLeader):
            await asyncio.wait_for(serving, timeout=30)


async def test_send_queue_overflow_closes_session() -> None:
    session = Session(HELLO)
    for sequence in range(MAX_QUEUED_MESSAGES):
        session.push(AttachDown(renewal=Renewal(sequence)))
    assert session.error is None
    session.push(AttachDown(renewal=Renewal(sequence=0)))
    assert isinstance(await session.wait_closed(), Unavailable)


@pytest.mark.parametrize(
    "fields", [{"payload": b"p" * 200_000}, {"submitter_id": "p" * 60_000}], ids=["payload", "other field"]
)
async def test_large_assignments_are_split_into_valid_messages(fields: dict[str, Any]) -> None:
    """40 large tasks are assigned at once. Together, they do not fit into one message."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=40)
        for number in range(40):
            await leader.node.propose([make_submit(f"t{number}", **fields)], timeout=10)
        await eventually(lambda: len(executor.started) == 40, WAIT_S, "the assignments")
        await executor.detach()

        # The executor reconnects with only half of the attempts, so the leader must resend the others in full.
        sizes: list[int] = []
        reattached = FakeExecutor("n1", store_id=1, slots=40)
        tokens = sorted(executor.started)
        running, missing = tokens[:20], tokens[20:]
        reattached.hello = replace(reattached.hello, running=tuple(running))
        reattached.on_message = lambda message: sizes.append(DOWN.to_message(message).ByteSize())
        reattached.attach(leader)
        await eventually(lambda: len(reattached.started) == 40, WAIT_S, "all assignments")
        assert {assignment.token for assignment in reattached.desired} >= set(running), (
            "the Welcome must list all running attempts"
        )
        assert all(reattached.started[token] == executor.started[token] for token in missing)
        assert max(sizes) <= MESSAGE_BYTES
        await reattached.detach()


async def test_second_welcome_omits_attempts_whose_starts_follow_it() -> None:
    """It lists attempts without their arguments, so the executor would start them without."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(300_000)
        executor = await attach_executor(leader, "w1", store_id=101, slots=2)
        session = leader.sessions.session("w1")
        assert session is not None
        messages: list[AttachDown] = []
        executor.on_message = messages.append

        # The first Start blocks the stream. The Welcome and the second Start queue up behind it.
        executor.reading.clear()
        await leader.node.propose([make_submit("first")], timeout=WAIT_S)
        await eventually(lambda: messages, WAIT_S, "the first Start")
        await leader.node.propose([SetSettings((("lease_ms", 600_000),))], timeout=WAIT_S)
        await leader.node.propose([make_submit("second")], timeout=WAIT_S)
        await eventually(session.queued_tokens, WAIT_S, "the second Start to be queued")
        executor.reading.set()
        await eventually(lambda: len(messages) == 3, WAIT_S, "the queued messages")

        first, raised, second = messages
        assert raised.welcome is not None
        assert [assignment.token for assignment in raised.welcome.desired] == [first.start[0].token]
        assert len(second.start) == 1
        await executor.detach()


async def test_queued_messages_are_coalesced_in_order() -> None:
    def make_assignment(number: int, size: int = 0) -> Assignment:
        return Assignment(
            task_id=number,
            attempt=1,
            token=FencingToken(epoch=1, counter=number),
            slot=0,
            kind="noop",
            args=(),
            payload=b"p" * size,
        )

    over_half = MESSAGE_BYTES * 6 // 10
    session = Session(HELLO)
    welcome = AttachDown(welcome=Welcome(lease_ms=6000, heartbeat_ms=2000, desired=()))
    starts = [make_assignment(number, over_half) for number in range(4)]
    stops = [Stop(start.token, StopReason.CANCELLED) for start in starts]
    recorded = (FencingToken(epoch=1, counter=9),)
    session.push(welcome)
    session.push_starts(starts[:3])
    session.push(AttachDown(renewal=Renewal(sequence=1)))
    assert await session.next() == replace(welcome, renewal=Renewal(sequence=1))
    assert await session.next() == AttachDown(start=(starts[0],))

    # Renewals overtake Starts, but neither each other nor the Stop of a delivered attempt.
    session.push_stop(stops[0])
    session.push_stop(stops[2])
    session.push(AttachDown(renewal=Renewal(sequence=2)))
    session.push(AttachDown(renewal=Renewal(sequence=3)))
    session.push(AttachDown(recorded=recorded))
    assert await session.next() == AttachDown(stop=(stops[0],))
    assert await session.next() == AttachDown(renewal=Renewal(sequence=2))
    assert await session.next() == AttachDown(renewal=Renewal(sequence=3), recorded=recorded)
    assert await session.next() == AttachDown(start=(starts[1],))

    # A second Welcome follows earlier Starts and all queued renewals. A Stop travels with its queued Start.
    longer = Welcome(lease_ms=9000, heartbeat_ms=3000, desired=())
    session.push_welcome(lambda: longer)
    session.push_starts(starts[3:])
    assert await session.next() == AttachDown(start=(replace(starts[2], stop=StopReason.CANCELLED),))
    session.push(AttachDown(renewal=Renewal(sequence=4)))
    assert await session.next() == AttachDown(renewal=Renewal(sequence=4))
    assert await session.next() == AttachDown(welcome=longer)
    assert await session.next() == AttachDown(start=(starts[3],))

    oversized = make_assignment(5, size=2 * MESSAGE_BYTES)
    session.push_starts([oversized])
    assert await session.next() == AttachDown(start=(oversized,))
