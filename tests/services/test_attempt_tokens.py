"""The token of an attempt: what it allows, and how long it is valid."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from msgspec.structs import replace

from raftd.errors import Unauthenticated
from raftd.scheduler.model import FencingToken
from raftd.services.callers import MemberCallers
from raftd.services.gate import Callers
from raftd.services.proved_caller import ProvedCaller
from raftd.services.rights import Role
from raftd.services.tokens import AttemptId, AttemptTokens
from raftd.transport.channels import Metadata
from raftd.transport.stream import WRITE_FAILED
from tests.certificates import member_node
from tests.scheduler.world import World
from tests.services.hosts import CLUSTER, channel_to, make_host, run, serving

ATTEMPT = AttemptId(17, FencingToken(2, 5))
NODE = member_node(CLUSTER, 1, "n1")


class OneAttempt(Callers):
    """Only ``ATTEMPT`` is running."""

    async def of_attempt(self, attempt: AttemptId) -> ProvedCaller:
        return ProvedCaller(Role.ATTEMPT) if attempt == ATTEMPT else await super().of_attempt(attempt)


async def refusal(
    channel: grpc.aio.Channel, service: str, method: str, token: str, more: Metadata = ()
) -> str:
    """Make a call with an empty request, and return the code with which it was refused; empty if it was accepted."""
    call: Any = channel.stream_stream(f"/raftd.v1.{service}/{method}")(
        metadata=(("authorization", f"Bearer {token}"), *more)
    )
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the call has been refused already
        await call.write(b"")
        await call.done_writing()
        while await call.read() is not grpc.aio.EOF:
            continue
    # Sometimes gRPC reports a failed write instead of the reason of a refusal. Then try again.
    if await call.details() == WRITE_FAILED:
        return await refusal(channel, service, method, token, more)
    if await call.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED):
        return str(dict(await call.trailing_metadata())["raftd-error"])
    return ""


def test_a_token_is_refused_after_its_attempt_has_ended_and_if_it_was_changed(tmp_path: Path) -> None:
    async def scenario() -> None:
        host = make_host(tmp_path, callers=OneAttempt())
        valid = AttemptTokens(NODE).make(ATTEMPT.task_id, ATTEMPT.token)
        others = (
            AttemptTokens(NODE).make(18, ATTEMPT.token),  # this attempt has ended
            valid.replace("t17", "t18"),
            valid[:-1] + ("0" if valid[-1] != "0" else "1"),
            AttemptTokens(replace(NODE, token="another")).make(17, ATTEMPT.token),
            AttemptTokens(replace(NODE, cluster_id=CLUSTER + 1)).make(17, ATTEMPT.token),
        )
        host.node.follow(1, leads=True)
        async with serving(host), channel_to(host.address, token="") as channel:
            assert await refusal(channel, "Scheduler", "Status", valid) == ""
            for token in others:
                assert await refusal(channel, "Scheduler", "Status", token) == "unauthenticated", token

    run(scenario())


def test_a_node_with_an_old_log_waits_for_the_start_of_an_attempt(tmp_path: Path) -> None:
    """A task may call a node that has not applied the start of the task yet. The node must not refuse the call."""
    world = World(["n1"])
    task_id = world.submit()
    reads = 0

    async def confirm_read() -> None:
        """The node learns only from its first linearizable read that the attempt has started."""
        nonlocal reads
        reads += 1
        if reads == 1:
            world.occupy(task_id)

    async def scenario() -> None:
        host = make_host(tmp_path)
        host.node.follow(1, leads=True)
        host.node.confirm_read = confirm_read
        member = SimpleNamespace(state=world.state, forwarder=host.forwarder, node=host.node)
        callers = MemberCallers(cast("Any", member))
        attempt = AttemptId(task_id, FencingToken(world.state.epoch, world.state.token_counter + 1))
        caller = await callers.of_attempt(attempt)
        assert await callers.of_attempt(attempt) == caller
        assert reads == 1, "the second answer is in the state"
        world.end(task_id)
        with pytest.raises(Unauthenticated, match="has ended"):
            await callers.of_attempt(attempt)
        assert reads == 1, "the end is in the state, too"

    run(scenario())
