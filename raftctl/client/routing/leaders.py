"""Noticing that another node has become the leader.

A leader that hangs or is cut off cannot say so, and its connections stay open. So a client that waits for a node asks
another node, which answers with the leader and the members, at once and after every change. Until something changes,
this costs the cluster nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, TypeVar

from raftctl.client import errors
from raftd.base.pauses import GrowingPause
from raftd.pb.admin_pb2 import WatchMembersRequest

if TYPE_CHECKING:
    from raftctl.client.routing.router import Router

T = TypeVar("T")

ASK_OTHER_S = 0.3
"""Ask another node after this time. Most requests are answered earlier."""

REACH_S = 0.5
"""How long a node may take to show that it answers."""

SILENCE_S = 2.0
"""How long another node may take to name a leader. Elections take less time."""

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 10.0


async def unless_replaced(router: Router, address: str, work: Coroutine[Any, Any, T]) -> T:
    """Wait for the answer of the node at `address`, but not if another node leads by then.

    Args:
        work: sends the request and returns the answer. It is cancelled if another node leads.

    Raises:
        NodeUnreachable: another node leads. The router knows the new leader.
    """
    answer = asyncio.create_task(work)
    replaced = asyncio.create_task(until_replaced(router, address))
    try:
        await asyncio.wait((answer, replaced), return_when=asyncio.FIRST_COMPLETED)
        if answer.done():
            return answer.result()
    finally:
        answer.cancel()
        replaced.cancel()
    raise errors.NodeUnreachable(f"{router.name_of(address)} does not answer, and another node leads")


async def until_replaced(
    router: Router, address: str, report: Callable[[errors.Unavailable | None], None] = lambda _: None
) -> None:
    """Return when another node than the one at `address` leads, and can be reached.

    Args:
        report: called every `SILENCE_S` seconds or more often: with None while a node knows the leader, otherwise with
            the reason why no leader is known.
    """
    await asyncio.sleep(ASK_OTHER_S)
    pause = GrowingPause(FIRST_PAUSE_S, LONGEST_PAUSE_S)
    while True:
        try:
            async with aclosing(_leaders(router, router.another(address), report)) as leaders:
                async for name, its_address in leaders:
                    if address == its_address or name == router.name_of(address):
                        pause.reset()
                        continue
                    if await _move_to(router, name, router.address_of(name) or its_address):
                        return
                    break  # try again later: until then, the node at `address` may forward requests to the leader
        except errors.Unavailable as error:
            report(error)
        except errors.RaftdError:
            report(
                None
            )  # the node answers, but does not serve this request, for example because it has an old version
        await asyncio.sleep(pause.take() * random.uniform(0.5, 1.0))


async def _move_to(router: Router, leader: str, address: str) -> bool:
    """Remember a new leader, unless it cannot be reached from here. Return whether it can."""
    try:
        await router.reach(address, SILENCE_S, trusted_s=0.0)
    except errors.Unavailable:
        return False
    router.set_leader(leader, address)
    return True


async def _leaders(
    router: Router, address: str, report: Callable[[errors.Unavailable | None], None]
) -> AsyncGenerator[tuple[str, str], None]:
    """Yield the name and address of the leader that this node knows, now and after every change.

    Raises:
        NoLeader: the node has known no leader for `SILENCE_S` seconds.
        RaftdError: the node cannot be reached, or refuses the request.
    """
    await router.reach(address, REACH_S)
    leader = ""
    stream = router.stream(address, lambda s: s.admin.WatchMembers, WatchMembersRequest(), SILENCE_S)
    async with aclosing(stream) as responses:
        async for response in responses:
            if response is not None:
                router.note_members(response.members.members)
                leader = response.leader
                if leader:
                    yield leader, response.leader_address
            elif not leader:
                raise errors.NoLeader(f"{router.name_of(address)} knows no leader")
            if leader:
                report(None)
    raise errors.NodeUnreachable(f"{router.name_of(address)} has ended the stream")
