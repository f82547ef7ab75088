"""Helpers that attach fake executors to an in-memory leader."""

from __future__ import annotations

from typing import Any

from raftd.errors import (
    RaftdError,
)
from raftd.scheduler.attach.messages import (
    Assignment,
    Hello,
)
from raftd.scheduler.state.replies import Accepted
from tests.raftd.node.cluster import Member
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.support.waiting import eventually

WAIT_S = 10

HELLO = Hello(
    store_id=1,
    name="n1",
    incarnation=1,
    role="voter",
    slots=1,
    labels={},
    kinds=("noop",),
    address="127.0.0.1:1",
    running=(),
)


async def try_hello(member: Member, hello: Hello) -> RaftdError | None:
    """Return the error that rejects a Hello, or None if it is accepted."""
    executor = FakeExecutor("n1", store_id=1)
    executor.hello = hello
    executor.attach(member)
    await eventually(lambda: executor.error or executor.renewals, WAIT_S, "a response")
    await executor.detach()
    return None if executor.renewals else executor.error


async def attach_executor(member: Member, name: str, store_id: int, *, slots: int = 1) -> FakeExecutor:
    executor = FakeExecutor(name, store_id, slots=slots).attach(member)
    await eventually(lambda: executor.renewals, WAIT_S, "a renewal")
    return executor


async def start_tasks(
    member: Member, executor: FakeExecutor, count: int = 1, **spec: Any
) -> list[Assignment]:
    """Submit tasks, wait until the executor has started them, and return their assignments."""
    replies = await member.node.propose([make_submit(f"t{n}", **spec) for n in range(count)], timeout=10)
    assert all(isinstance(reply, Accepted) for reply in replies)
    await eventually(lambda: len(executor.started) == count, WAIT_S, "the assignments")
    return list(executor.started.values())
