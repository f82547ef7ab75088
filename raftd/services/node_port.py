"""Checks the callers on the port for nodes.

TLS has already refused callers without a certificate of this cluster. A call is accepted if it comes from the store
that the certificate names, this store was not removed, and ``raftd.services.rights`` allows the call. It fails if a
test has cut the network between the two nodes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc

from raftd.errors import PeerUnreachable, RaftdError, Refused, WrongIdentity
from raftd.security.encryption import owner_of
from raftd.services import rights
from raftd.services.grpc_status import Context, abort_with
from raftd.services.handlers import (
    Continuation,
    MethodHandler,
    behaviour_of,
    refusing,
    refusing_unknown,
    with_behaviour,
    write_answers,
)
from raftd.services.proved_caller import ProvedCaller, named_user, set_proved_caller
from raftd.transport.admission import Admission, Stores
from raftd.transport.caller import PEER_REFUSED_KEY
from raftd.transport.channels import CallerIdentity, LocalNode, caller_identity, hex_id
from raftd.transport.cuts import FaultTable

RAFT_STREAM = "/raftd.v1.Consensus/Stream"

_PEER_REFUSED = (PEER_REFUSED_KEY, "1")
"""Marks the refusal of a node. If that node has forwarded a client's request, the client can ask another node."""


class NodeInterceptor(grpc.aio.ServerInterceptor):
    """Refuses calls of nodes that have not proved that they belong to the cluster, and applies simulated cuts."""

    def __init__(self, local: LocalNode, faults: FaultTable, stores: Stores) -> None:
        self._local = local
        self._faults = faults
        self._admission = Admission(local, stores)

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler:
        """See ``grpc.aio.ServerInterceptor``."""
        handler = await continuation(handler_call_details) or refusing_unknown(handler_call_details)
        method, metadata = handler_call_details.method, dict(handler_call_details.invocation_metadata)
        sender = caller_identity(metadata)
        try:
            self._admission.check(sender, means_store=method.startswith(rights.CONSENSUS_SERVICE))
        except RaftdError as error:
            return refusing(error, _PEER_REFUSED)
        # A real partition does not end Raft's stream either. Its messages are dropped instead.
        if method != RAFT_STREAM and self._faults.drops_from(sender.name):
            return refusing(self._cut(sender.name))
        return self._certified(handler, method, sender, named_user(metadata))

    def _certified(
        self, handler: MethodHandler, method: str, sender: CallerIdentity, user: str
    ) -> MethodHandler:
        """Return a handler that first checks the certificate: gRPC shows it only to handlers, not to interceptors."""
        # The handlers of these two streams apply cuts themselves. Their messages do not pass through this class.
        ends_in_cut = method not in (RAFT_STREAM, rights.ATTACH)

        async def answer(request: Any, context: Context) -> Any:
            try:
                _check_certificate(context, method, sender)
            except RaftdError as error:
                await abort_with(context, error, more=(_PEER_REFUSED,))
            set_proved_caller(ProvedCaller(user, sender.name, sender.store_id))

            async def unless_cut(response: Any) -> Any:
                if self._faults.separates(sender.name):
                    await abort_with(context, self._cut(sender.name))
                return response

            async def write(response: Any) -> None:
                await context.write(await unless_cut(response))

            if handler.request_streaming and ends_in_cut:
                request = self._until_cut(request, sender.name, context)
            answers = behaviour_of(handler)(request, context)
            if not handler.response_streaming:
                response = await answers
                return await unless_cut(response) if ends_in_cut else response
            return await write_answers(answers, write if ends_in_cut else context.write)

        return with_behaviour(handler, answer)

    async def _until_cut(
        self, requests: AsyncIterator[Any], peer: str, context: Context
    ) -> AsyncIterator[Any]:
        async for request in requests:
            if self._faults.separates(peer):
                await abort_with(context, self._cut(peer))
            yield request

    def _cut(self, peer: str) -> PeerUnreachable:
        return PeerUnreachable(f"{self._local.name} cannot reach {peer}: the network between them is cut")


def _check_certificate(context: Context, method: str, sender: CallerIdentity) -> None:
    """Refuse a call if the certificate belongs to another store than its sender, or does not allow the call."""
    owner = owner_of(context.auth_context().get("x509_subject_alternative_name", ()))
    if sender.store_id != owner.store_id:
        raise WrongIdentity(
            f"the call names store {hex_id(sender.store_id)} as its sender, but the certificate belongs to store "
            f"{hex_id(owner.store_id)}",
            try_="start each node with its own join file and data directory",
        )
    if not owner.is_member and not rights.is_for_workers(method):
        raise Refused(f"{sender.name} is a worker, and only members may call {method.rpartition('/')[2]}")
