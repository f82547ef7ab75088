"""Noticing that another node has become the leader.

A leader that hangs or is cut off cannot say so, and its connections stay open. So a client that waits for a node asks
another node, which answers with the leader and the members, at once and after every change. Until something changes,
this costs the cluster nothing.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Any, TypeVar

from raftctl.client import errors
from raftctl.client.routing import timeouts
from raftctl.client.routing.channels import ChannelPool
from raftctl.client.routing.failover import Failover
from raftd.base.backoff import ExponentialBackoff
from raftd.pb.admin_pb2 import WatchMembersRequest, WatchMembersResponse

T = TypeVar("T")

_PAUSES_S = (0.1, 10.0)
"""The first and the longest pause. Thousands of clients may wait for a cluster without a leader."""


async def abort_on_new_leader(connections: ChannelPool, address: str, work: Coroutine[Any, Any, T]) -> T:
    """Wait for the answer of the node at `address`, but not if another node leads by then.

    Args:
        work: sends the request and returns the answer. It is cancelled if another node leads.

    Raises:
        NodeUnreachable: another node leads. The address book has the new leader.
    """
    answer = asyncio.create_task(work)
    replaced = asyncio.create_task(wait_for_new_leader(connections, address))
    try:
        await asyncio.wait((answer, replaced), return_when=asyncio.FIRST_COMPLETED)
        if answer.done():
            return answer.result()
    finally:
        answer.cancel()
        replaced.cancel()
    raise errors.NodeUnreachable(
        f"{connections.nodes.name_of(address)} does not answer, and another node leads"
    )


async def wait_for_new_leader(
    connections: ChannelPool,
    address: str,
    report: Callable[[errors.Unavailable | None], None] = lambda _: None,
) -> None:
    """Return when another node than the one at `address` leads, and can be reached.

    Args:
        report: called every `limits.ELECTION_S` seconds with None while a node knows the leader, and otherwise with
            the reason why no leader is known.
    """
    await asyncio.sleep(timeouts.LEADER_WATCH_DELAY_S)
    nodes = connections.nodes
    tries = Failover(connections, prefer="follower", avoid={address: 1}, pause=ExponentialBackoff(*_PAUSES_S))
    while True:
        try:
            asked = await tries.next()
            async with aclosing(_leaders(connections, asked)) as responses:
                async for response in responses:
                    report(None)
                    if response is None:
                        tries.restart()
                        if asked == address and len(nodes.addresses) > 1:
                            break  # this node could not report its own failure, so try the others again
                    elif response.leader_address != address and response.leader != nodes.name_of(address):
                        # While the new leader cannot be reached from here, the old node may forward requests to it.
                        its_address = nodes.address_of(response.leader) or response.leader_address
                        await connections.probe(its_address, timeouts.ELECTION_S)
                        nodes.set_leader(response.leader, its_address)
                        return
        except errors.RaftdError as error:
            # Other errors show that the node answers. It may have an old version, which lacks this request.
            report(error if isinstance(error, errors.Unavailable) else None)
            await tries.on_failure(error)


async def _leaders(
    connections: ChannelPool, address: str
) -> AsyncGenerator[WatchMembersResponse | None, None]:
    """Yield the leader that one node knows, now and after every change. Yield None while nothing changes.

    Raises:
        NoLeader: the node has known no leader for `limits.ELECTION_S` seconds.
        RaftdError: the node cannot be reached, or refuses the request.
    """
    name, leader = connections.nodes.name_of(address), ""
    stream = connections.stream(
        address, lambda s: s.admin.WatchMembers, WatchMembersRequest(), timeouts.ELECTION_S
    )
    async with aclosing(stream) as responses:
        async for response in responses:
            if response is not None:
                connections.nodes.note_members(response.members.members)
                leader = response.leader
            if leader:
                yield response
            elif response is None:
                raise errors.NoLeader(f"{name} knows no leader")
    raise errors.NodeUnreachable(f"{name} has ended the stream")
