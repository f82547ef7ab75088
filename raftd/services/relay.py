"""Passes calls about a worker on to the worker, so that clients need not call it.

In an encrypted cluster, clients send their tokens only to members: a worker could use such a token itself.
"""

from __future__ import annotations

from collections.abc import Callable

import grpc

from raftd.errors import NodeNotFound
from raftd.services.handlers import Continuation, MethodHandler
from raftd.services.status import Context, remaining_s, served
from raftd.transport.base import NODE_KEY, RemoteNode
from raftd.transport.caller import Caller

RELAYED = frozenset({"/raftd.v1.Admin/NodeInfo"})


class RelayInterceptor(grpc.aio.ServerInterceptor):
    """Passes a call on if its metadata name another node.

    Args:
        caller: calls other nodes.
        remote: returns the node with this name, or None.
    """

    def __init__(self, caller: Caller, remote: Callable[[str], RemoteNode | None]) -> None:
        self._caller = caller
        self._remote = remote

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler | None:
        """See ``grpc.aio.ServerInterceptor``."""
        method = handler_call_details.method
        name = dict(handler_call_details.invocation_metadata).get(NODE_KEY)
        if not isinstance(name, str) or method not in RELAYED:
            return await continuation(handler_call_details)
        return grpc.unary_unary_rpc_method_handler(
            _Relay(self._caller, self._remote(name), name, method).answer
        )


class _Relay:
    def __init__(self, caller: Caller, remote: RemoteNode | None, name: str, method: str) -> None:
        self._caller = caller
        self._remote = remote
        self._name = name
        self._method = method

    @served
    async def answer(self, request: bytes, context: Context) -> bytes:
        """Return the answer of the other node."""
        if self._remote is None:
            raise NodeNotFound(f"there is no node {self._name!r}", try_="raftctl node list")
        return await self._caller.unary(self._remote, self._method, request, remaining_s(context))
