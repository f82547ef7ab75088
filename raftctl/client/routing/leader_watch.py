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

_BACKOFF_RANGE_S = (0.1, 10.0)
"""The first and the longest pause. Thousands of clients may wait for a cluster without a leader."""


async def abort_on_new_leader(channels: ChannelPool, address: str, rpc: Coroutine[Any, Any, T]) -> T:
    """Wait for the answer of the node at `address`, but not if another node leads by then.

    Args:
        work: sends the request and returns the answer. It is cancelled if another node leads.

    Raises:
        NodeUnreachable: another node leads. The address book has the new leader.
    """
    response = asyncio.create_task(rpc)
    leader_change = asyncio.create_task(wait_for_new_leader(channels, address))
    try:
        await asyncio.wait((response, leader_change), return_when=asyncio.FIRST_COMPLETED)
        if response.done():
            return response.result()
    finally:
        response.cancel()
        leader_change.cancel()
    raise errors.NodeUnreachable(f"{channels.nodes.name_of(address)} does not answer, and another node leads")


async def wait_for_new_leader(
    channels: ChannelPool,
    address: str,
    report: Callable[[errors.Unavailable | None], None] = lambda _: None,
) -> None:
    """Return when another node than the one at `address` leads, and can be reached.

    Args:
        report: called every `limits.ELECTION_S` seconds with None while a node knows the leader, and otherwise with
            the reason why no leader is known.
    """
    await asyncio.sleep(timeouts.LEADER_WATCH_DELAY_S)
    nodes = channels.nodes
    failover = Failover(
        channels, prefer="follower", avoid={address: 1}, backoff=ExponentialBackoff(*_BACKOFF_RANGE_S)
    )
    while True:
        try:
            observer = await failover.next()
            async with aclosing(_watch_members(channels, observer)) as responses:
                async for response in responses:
                    report(None)
                    if response is None:
                        failover.restart()
                        if observer == address and len(nodes.addresses) > 1:
                            break  # this node could not report its own failure, so try the others again
                    elif response.leader_address != address and response.leader != nodes.name_of(address):
                        # While the new leader cannot be reached from here, the old node may forward requests to it.
                        leader_address = nodes.address_of(response.leader) or response.leader_address
                        await channels.probe(leader_address, timeouts.ELECTION_S)
                        nodes.set_leader(response.leader, leader_address)
                        return
        except errors.RaftdError as error:
            # Other errors show that the node answers. It may have an old version, which lacks this request.
            report(error if isinstance(error, errors.Unavailable) else None)
            await failover.on_failure(error)


async def _watch_members(
    channels: ChannelPool, address: str
) -> AsyncGenerator[WatchMembersResponse | None, None]:
    """Yield the leader that one node knows, now and after every change. Yield None while nothing changes.

    Raises:
        NoLeader: the node has known no leader for `limits.ELECTION_S` seconds.
        RaftdError: the node cannot be reached, or refuses the request.
    """
    name, leader = channels.nodes.name_of(address), ""
    stream = channels.stream(
        address, lambda s: s.admin.WatchMembers, WatchMembersRequest(), timeouts.ELECTION_S
    )
    async with aclosing(stream) as responses:
        async for response in responses:
            if response is not None:
                channels.nodes.update_members(response.members.members)
                leader = response.leader
            if leader:
                yield response
            elif response is None:
                raise errors.NoLeader(f"{name} knows no leader")
    raise errors.NodeUnreachable(f"{name} has ended the stream")
