"""What a node answers while it asks the other members about earlier starts of its store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any

import grpc

from raftd.errors import Unavailable, WrongIdentity
from raftd.pb import consensus_pb2 as pb
from raftd.services.auth import AttemptId, TokenInterceptor
from raftd.services.consensus import latest_start_response
from raftd.services.server import Ports
from raftd.services.status import Context, abort_with
from raftd.storage.starts import Start
from raftd.transport.base import LocalNode, RemoteNode, caller_identity, hex_id
from raftd.transport.member_calls import LATEST_START

GRACE_S = 0.5
"""How long calls may take to end when the server stops. Another member may be waiting for its answer."""


class WaitingServer:
    """Answers which starts of other stores this node knows. It refuses all other calls, so that callers try again.

    Args:
        listen: ``host:port``.
        local: this node.
        latest: returns the latest start of a store that this node knows.
        members: returns the members of the cluster that this node knows.
        removed: the stores that this node knows to be removed.
        refusal: the error for all other calls: why this node waits.

    Raises:
        ConfigError: the port is in use, or the address does not belong to this machine.

    Attributes:
        was_called_by_itself: whether a call with this node's own store id has arrived. If the address of this node
            leads to another process, there is none.
    """

    def __init__(
        self,
        listen: str,
        local: LocalNode,
        latest: Callable[[int], Start],
        members: Callable[[], Sequence[RemoteNode]],
        removed: Collection[int],
        refusal: Unavailable,
    ) -> None:
        self._local = local
        self._latest = latest
        self._members = members
        self._removed = removed
        self._refusal = refusal
        self.was_called_by_itself = False
        handlers = (_Handlers(self._answer, self._refuse),)
        self._ports = Ports(
            listen,
            local.encryption,
            lambda server: server.add_generic_rpc_handlers(handlers),
            (TokenInterceptor(local, _no_attempt_runs),),
        )

    async def start(self) -> None:
        """Start to answer calls."""
        await self._ports.start()

    async def stop(self) -> None:
        """Stop, and release the port."""
        await self._ports.stop(GRACE_S)

    async def _answer(self, request: bytes, context: Context) -> bytes:
        local, caller = self._local, caller_identity(context.invocation_metadata() or ())
        if (caller.cluster_id, caller.receiver_store_id) != (local.cluster_id, local.store_id):
            # The answer would count as that of another member, which may know more.
            wanted = f"store {hex_id(caller.receiver_store_id)} of cluster {hex_id(caller.cluster_id)}"
            own = f"{local.name}, store {hex_id(local.store_id)} of cluster {hex_id(local.cluster_id)}"
            await abort_with(context, WrongIdentity(f"{caller.name} calls {wanted}; this is {own}"))
        self.was_called_by_itself |= caller.store_id == local.store_id
        store_id = pb.LatestStartRequest.FromString(request).store_id
        response = latest_start_response(self._latest(store_id), self._members(), self._removed)
        return response.SerializeToString()

    async def _refuse(self, _: AsyncIterator[bytes], context: Context) -> None:
        await abort_with(context, self._refusal)


class _Handlers(grpc.GenericRpcHandler):
    def __init__(self, answer: Any, refuse: Any) -> None:
        self._answer: Any = grpc.unary_unary_rpc_method_handler(answer)
        self._refuse: Any = grpc.stream_stream_rpc_method_handler(refuse)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """See ``grpc.GenericRpcHandler``."""
        return self._answer if handler_call_details.method == LATEST_START else self._refuse


async def _no_attempt_runs(_: AttemptId) -> bool:
    return False
