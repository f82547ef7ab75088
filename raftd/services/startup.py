"""The minimal server that a node runs while it waits to bootstrap (``raftd.app.bootstrap_check``)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any

import grpc

from raftd.errors import Unavailable
from raftd.pb import consensus_pb2 as pb
from raftd.rpc.authentication.certificate_auth import NodeInterceptor
from raftd.rpc.authentication.token_auth import ClientInterceptor
from raftd.rpc.authorization import CredentialVerifier
from raftd.rpc.grpc_status import Context, abort_with
from raftd.rpc.principal import current_principal
from raftd.rpc.server import Listeners
from raftd.services.consensus import latest_start_response
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.member_client import LATEST_START
from raftd.transport.partitions import FaultTable


class StartupServer(Listeners, grpc.GenericRpcHandler):
    """Serves ``GetLatestStart``, and rejects all other RPCs with a retryable error.

    Args:
        latest_incarnation: returns a store's latest known incarnation, or 0.
        members: returns the known members.
        removed: the stores known to be removed.
        make_error: builds the error for other RPCs, which explains what this node is waiting for.

    Raises:
        ConfigError: the port is in use, or the address is not local.

    Attributes:
        reached_self: whether an RPC from this node's own store has arrived. Stays false if the node's address routes to
            another process.
    """

    def __init__(
        self,
        listen: str,
        local: LocalNode,
        faults: FaultTable,
        latest_incarnation: Callable[[int], int],
        members: Callable[[], Sequence[RemoteNode]],
        removed: Collection[int],
        make_error: Callable[[], Unavailable],
    ) -> None:
        self._local = local
        self._latest_incarnation = latest_incarnation
        self._members = members
        self._removed = removed
        self._make_error = make_error
        self.reached_self = False
        super().__init__(
            listen,
            local.tls,
            lambda server: server.add_generic_rpc_handlers((self,)),
            ClientInterceptor(local, CredentialVerifier()),
            NodeInterceptor(local, faults, self, CredentialVerifier()),
        )

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """See ``grpc.GenericRpcHandler``."""
        if handler_call_details.method == LATEST_START:
            return grpc.unary_unary_rpc_method_handler(self._get_latest_start)
        return grpc.stream_stream_rpc_method_handler(self._reject)

    def name_of(self, store_id: int) -> str:
        """See ``StoreDirectory``."""
        return next((member.name for member in self._members() if member.store_id == store_id), "")

    def is_removed(self, store_id: int) -> bool:
        """See ``StoreDirectory``."""
        return store_id in self._removed

    async def _get_latest_start(self, request: bytes, context: Context) -> bytes:
        self.reached_self |= current_principal().store_id == self._local.store_id
        store_id = pb.LatestStartRequest.FromString(request).store_id
        response = latest_start_response(self._latest_incarnation(store_id), self._members(), self._removed)
        return response.SerializeToString()

    async def _reject(self, _: AsyncIterator[bytes], context: Context) -> None:
        await abort_with(context, self._make_error())
