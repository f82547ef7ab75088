"""Passes calls about a worker on to the worker, so that clients need not call it.

In an encrypted cluster, clients send their tokens only to members: a worker could use such a token itself.
"""

from __future__ import annotations

from dataclasses import dataclass

import grpc

from raftd.errors import NodeNotFound
from raftd.services.handlers import Continuation, MethodHandler
from raftd.services.serving_member import ServingMember
from raftd.services.status import Context, remaining_s, served
from raftd.transport.base import NODE_KEY

RELAYED = frozenset({"/raftd.v1.Admin/NodeInfo"})


class RelayInterceptor(grpc.aio.ServerInterceptor):
    """Passes a call on if its metadata name another node."""

    def __init__(self, member: ServingMember) -> None:
        self._member = member

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler | None:
        """See ``grpc.aio.ServerInterceptor``."""
        method = handler_call_details.method
        name = dict(handler_call_details.invocation_metadata).get(NODE_KEY)
        if not isinstance(name, str) or method not in RELAYED:
            return await continuation(handler_call_details)
        return grpc.unary_unary_rpc_method_handler(_Relay(self._member, name, method).answer)


@dataclass(frozen=True, slots=True)
class _Relay:
    member: ServingMember
    name: str
    method: str

    @served
    async def answer(self, request: bytes, context: Context) -> bytes:
        """Return the answer of the other node."""
        node = self.member.members.node(self.name)
        if node is None:
            raise NodeNotFound(f"there is no node {self.name!r}", try_="raftctl node list")
        return await self.member.caller.unary(node.remote, self.method, request, remaining_s(context))
