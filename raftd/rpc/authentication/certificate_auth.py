"""Mutual TLS authentication on the peer port.

The handshake has already rejected peers without a cluster certificate. In addition, the sender's store id must match
its certificate, and that store must not have been removed. This interceptor also enforces injected partitions.
"""

from __future__ import annotations

from typing import Any

import grpc
from msgspec.structs import replace

from raftd.errors import PeerUnreachable, RaftdError, StoreRemoved, WrongIdentity
from raftd.rpc.authorization import Authorizer, CredentialVerifier
from raftd.rpc.grpc_status import Context, abort_with
from raftd.rpc.handlers import (
    Continuation,
    MethodHandler,
    rejecting_handler,
    unknown_method_handler,
    with_behaviour,
)
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal
from raftd.security.certificates import issuer_key_id
from raftd.security.tls import parse_subject
from raftd.transport.admission import Admission, StoreDirectory
from raftd.transport.channels import CallerIdentity, LocalNode, caller_identity, hex_id
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import BROKEN_KEY, PEER_REJECTED_KEY, PRINCIPAL_KEY

CONSENSUS_SERVICE = "/raftd.v2.Consensus/"
RAFT_STREAM = "/raftd.v2.Consensus/Stream"
ATTACH = "/raftd.v2.Scheduler/Attach"

_PEER_REJECTED = (PEER_REJECTED_KEY, "1")
"""Marks a rejection of the peer itself. If the peer was forwarding a request, the client can try another node."""

_BROKEN = (BROKEN_KEY, "1")
"""Marks a ``PeerUnreachable`` that concerns this connection, as opposed to a handler's connection to a third node."""


class NodeInterceptor(grpc.aio.ServerInterceptor):
    """Authenticates peers by certificate, and enforces injected partitions."""

    def __init__(
        self, local: LocalNode, faults: FaultTable, stores: StoreDirectory, verifier: CredentialVerifier
    ) -> None:
        self._local = local
        self._faults = faults
        self._admission = Admission(local, stores)
        self._verifier = verifier

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler:
        """See ``grpc.aio.ServerInterceptor``."""
        handler = await continuation(handler_call_details)
        method, metadata = handler_call_details.method, dict(handler_call_details.invocation_metadata)
        sender = caller_identity(metadata)
        try:
            self._admission.check(sender, require_store_id=method.startswith(CONSENSUS_SERVICE))
        except RaftdError as error:
            return rejecting_handler(error, _PEER_REJECTED)
        # As in a real partition, the Raft stream stays open and its messages are dropped.
        if method != RAFT_STREAM and self._faults.drops_from(sender.name):
            return rejecting_handler(self._partition_error(sender.name), _BROKEN)
        if handler is None:
            return unknown_method_handler(handler_call_details)
        return self._require_certificate(handler, method, sender, str(metadata.get(PRINCIPAL_KEY, "")))

    def _require_certificate(
        self, handler: MethodHandler, method: str, sender: CallerIdentity, on_behalf_of: str
    ) -> MethodHandler:
        """Wrap a handler in the certificate check. gRPC exposes the certificate only to handlers, not interceptors."""
        # These two handlers enforce partitions themselves, because their messages bypass this class.
        enforces_partitions = method not in (RAFT_STREAM, ATTACH)

        async def handle(request: Any, context: Context) -> Any:
            def check_partition() -> None:
                if enforces_partitions and self._faults.is_partitioned(sender.name):
                    raise self._partition_error(sender.name)

            try:
                response = await self._make_authorizer(
                    method, _authenticate(context, sender, self._local), on_behalf_of
                ).run(handler, request, context, check_partition)
                check_partition()
            except PeerUnreachable as error:
                await abort_with(context, error, extra=(_BROKEN,))
            except RaftdError as error:
                is_peer_rejected = isinstance(error, WrongIdentity | StoreRemoved)
                await abort_with(context, error, extra=(_PEER_REJECTED,) if is_peer_rejected else ())
            return response

        return with_behaviour(handler, handle)

    def _make_authorizer(self, method: str, node: Principal, on_behalf_of: str) -> Authorizer:
        """Return the authorizer for a peer's RPC. If it is forwarded, both the member and its caller must be valid."""
        # Only members are trusted to vouch for another principal.
        principal = node
        if on_behalf_of and node.role is AccessRole.MEMBER:
            principal = replace(Principal.from_header(on_behalf_of), key=node.key)

        def check() -> None:
            if method != RAFT_STREAM:  # its handler first drains a removed leader's last messages
                self._admission.check_store(node.node, node.store_id)
            self._local.tls.check_keys(node.key)
            self._verifier.check(node)
            if principal is not node:
                self._verifier.check(principal)

        return Authorizer(method, principal, check)

    def _partition_error(self, peer: str) -> PeerUnreachable:
        return PeerUnreachable(f"{self._local.name} cannot reach {peer}: network partitioned")


def _authenticate(context: Context, sender: CallerIdentity, local: LocalNode) -> Principal:
    """Return the peer's principal. Raises ``WrongIdentity`` if its certificate belongs to another store."""
    auth_context = context.auth_context()
    subject = parse_subject(auth_context.get("x509_subject_alternative_name", ()))
    if sender.store_id != subject.store_id:
        raise WrongIdentity(
            f"sender store {hex_id(sender.store_id)} does not match the certificate's store "
            f"{hex_id(subject.store_id)}",
            hint="start each node with its own join file and data directory",
        )
    (certificate,) = auth_context["x509_pem_cert"]
    key = issuer_key_id(certificate, local.tls.trusted)
    return Principal(
        AccessRole.MEMBER if subject.is_member else AccessRole.WORKER,
        node=sender.name,
        store_id=subject.store_id,
        key=key,
        invitation=subject.invitation,
        invited_index=subject.invited_index,
    )
