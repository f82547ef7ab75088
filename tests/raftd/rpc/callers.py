"""Sample caller identities, and a probe for the RPCs that they may make."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import grpc

from raftd.rpc.authentication.tokens import AttemptId
from raftd.spec.records import FencingToken
from raftd.transport.channels import Metadata, RemoteNode, rpc_metadata
from raftd.wire.stream import WRITE_FAILED
from tests.raftd.services.servers import CLUSTER
from tests.support.certificates import member_node

N2 = member_node(CLUSTER, 2, "n2")
N3 = member_node(CLUSTER, 3, "n3")


def peer_metadata(
    name: str = "n2", store_id: int = 2, *, cluster: int = CLUSTER, receiver: int = 1
) -> tuple[tuple[str, str], ...]:
    return rpc_metadata(member_node(cluster, store_id, name), RemoteNode("n1", receiver, ""))


ATTEMPT = AttemptId(17, FencingToken(2, 5))


async def rejection_code(
    channel: grpc.aio.Channel, service: str, method: str, token: str, metadata: Metadata = ()
) -> str:
    """Send an empty request and return the access error code, or "" if the RPC was admitted."""
    call: Any = channel.stream_stream(f"/raftd.v2.{service}/{method}")(
        metadata=(("authorization", f"Bearer {token}"), *metadata)
    )
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the RPC was already rejected
        await call.write(b"")
        await call.done_writing()
        while await call.read() is not grpc.aio.EOF:
            continue
    # gRPC sometimes reports the failed write instead of the rejection, so retry.
    if await call.details() == WRITE_FAILED:
        return await rejection_code(channel, service, method, token, metadata)
    if await call.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED):
        return str(dict(await call.trailing_metadata())["raftd-error"])
    return ""
