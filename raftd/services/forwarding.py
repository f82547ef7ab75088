"""Leader forwarding: handle an RPC locally on the leader, or proxy it there from a follower.

An RPC is retried only if it certainly had no effect: the leader was unreachable or had stepped down. If the connection
breaks after the request was sent, the caller receives ``OutcomeUnknown`` and may retry with the same request id. Reads
are always safe to retry.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import cache
from typing import NamedTuple, TypeVar, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.base.cancellation import run_until
from raftd.errors import (
    INTERNAL_CODE,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PeerUnreachable,
    RaftdError,
    ShuttingDown,
    no_leader,
)
from raftd.node.member_directory import MemberDirectory
from raftd.node.raft_node import RaftNode
from raftd.rpc.grpc_status import Context, LocalContext, leader_hint, remaining_s
from raftd.rpc.principal import current_principal, revalidate_principal
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import BROKEN_KEY, ERROR_KEY, FORWARDED_KEY, PeerClient, Purpose, RpcFailed

log = logging.getLogger(__name__)

Response = TypeVar("Response", bound=Message)

LEADER_WAIT_S = 5.0
"""How long an RPC waits for a leader to accept it."""

RETRY_DELAY_S = 0.1
"""The retry delay while the leader is not ready. A leader change triggers an immediate retry."""

DEPOSED_GRACE_S = 0.3
"""How long to keep waiting for a deposed leader's response. A hung leader would never send one."""

SAFE_TO_RETRY = frozenset({NoLeader.code, NotLeader.code, ShuttingDown.code})
"""Error codes that guarantee that nothing was appended to the log."""

_TRANSPORT_CODES = frozenset({
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
})  # fmt: skip
"""Status codes that gRPC generates itself when the peer does not respond."""


class _Method(NamedTuple):
    """A gRPC method's path and response type, and the hint for an ``OutcomeUnknown`` error."""

    path: str
    response: type[Message]
    unknown_outcome_hint: str


class _RetryableError(Exception):
    """Wraps an error after which the RPC is safe to retry."""

    def __init__(self, error: RaftdError) -> None:
        super().__init__(error.message)
        self.error = error


class Forwarder:
    """Forwards RPCs to the leader."""

    def __init__(self, node: RaftNode, members: MemberDirectory, client: PeerClient) -> None:
        self._node = node
        self._members = members
        self._client = client

    def leader(self) -> RemoteNode | None:
        """Return the remote leader, or None if the leader is unknown or this node."""
        return self._members.remote(self._node.leader) if self._node.leader else None

    async def leader_or_forward(
        self,
        request: Message,
        context: Context,
        handler: Callable[[], Awaitable[Response]],
        *,
        idempotent: bool = False,
    ) -> Response:
        """Run ``handler`` if this node is the leader; otherwise forward the request.

        Args:
            request: the message to forward. Its type determines the method.
            context: the RPC context. Its deadline covers all retries.
            handler: serves the RPC if this node is the leader.
            idempotent: retry even if the leader may already have executed the RPC.

        Raises:
            NotLeader: the RPC was already forwarded once, and this node is not the leader. The error names the leader.
            NoLeader: no leader was found in time, or this node was removed.
            OutcomeUnknown: the leader was lost after the request was sent.
            Unavailable: the leader rejects this node because it no longer belongs to the cluster.
            DeadlineExceeded: the caller's deadline expired.
            RpcFailed: the leader's error, to be relayed to the client unchanged.
            RaftdError: raised by ``handler`` or, with a ``LocalContext``, by the leader.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(remaining_s(context), LEADER_WAIT_S)
        forwarded = was_forwarded(context)
        failure: RaftdError | None = None
        while True:
            try:
                if self._node.is_leader:
                    return await self._run_locally(handler)
                leader = self.leader()
                if leader is not None and forwarded:
                    raise _not_leader_error(self._client.local.name, leader)
                if leader is not None:
                    try:
                        # ``handler`` implements the same gRPC method, so the response types match.
                        return cast("Response", await self._forward(request, context, leader))
                    except RpcFailed as status:
                        self._on_failure(
                            status, leader, _find_method(request.DESCRIPTOR.full_name), idempotent
                        )
                        if isinstance(cast("object", context), LocalContext):
                            raise status.error() from None
                        raise
            except _RetryableError as retry:
                failure = retry.error
                if forwarded:
                    raise failure from None
                delay = min(RETRY_DELAY_S, deadline - loop.time())
            else:
                if self._members.is_removed(self._client.local.store_id):
                    name = self._client.local.name
                    raise NoLeader(f"{name} was removed from the cluster", hint="connect to another node")
                delay = deadline - loop.time()
            if delay <= 0:
                raise failure or no_leader()
            await self._wait_for_leader_change(delay)

    def stream_from_leader(
        self, method: str, request: Message, purpose: Purpose
    ) -> AsyncGenerator[bytes, None]:
        """Forward a server-streaming RPC, without retries.

        Raises:
            NoLeader: no remote leader is known.
            PeerUnreachable: the leader is unreachable.
            RpcFailed: the leader's error.
        """
        leader = self.leader()
        if leader is None:
            raise no_leader()
        return self._client.stream(leader, method, request.SerializeToString(), purpose, None)

    async def _run_locally(self, handler: Callable[[], Awaitable[Response]]) -> Response:
        try:
            revalidate_principal()  # this node may have been a stale follower when the RPC began
            return await handler()
        except (NotLeader, NoLeader) as error:
            raise _RetryableError(error) from None

    async def _forward(self, request: Message, context: Context, leader: RemoteNode) -> Message:
        method = _find_method(request.DESCRIPTOR.full_name)
        try:
            header = current_principal().to_header()
            rpc = self._client.unary(
                leader, method.path, request.SerializeToString(), remaining_s(context), caller=header
            )
            response = await run_until(rpc, self._wait_until_deposed(leader))
        except PeerUnreachable as error:
            raise _RetryableError(error) from None
        if response is None:
            raise RpcFailed(grpc.StatusCode.UNAVAILABLE, "no response, and the leader has changed")
        # Let the client send its next RPC directly to the leader.
        context.set_trailing_metadata((leader_hint(leader),))
        return method.response.FromString(response)

    async def _wait_until_deposed(self, leader: RemoteNode) -> None:
        """Wait until a different node is the leader, and the old one has had a grace period to respond."""
        while self._node.leader in (0, leader.store_id):
            await self._node.leader_changed()
        await asyncio.sleep(DEPOSED_GRACE_S)

    def _on_failure(self, status: RpcFailed, leader: RemoteNode, method: _Method, idempotent: bool) -> None:
        """Raise if the leader did not handle the RPC, or rejects this node altogether.

        Return normally for an application error, such as an unknown task.
        """
        if status.peer_rejected:
            raise status.client_error(self._client.local.name, leader.name) from None
        trailing = dict(status.trailing)
        code = trailing.get(ERROR_KEY)
        if code in SAFE_TO_RETRY:
            raise _RetryableError(status.error()) from None
        is_lost = BROKEN_KEY in trailing or (
            code in (None, INTERNAL_CODE) and status.code in _TRANSPORT_CODES
        )
        if idempotent and (is_lost or code == PeerUnreachable.code):
            raise _RetryableError(status.error()) from None
        if is_lost:
            raise OutcomeUnknown(
                f"leader {leader.name} was lost before it responded: {status.details}",
                hint=method.unknown_outcome_hint,
            ) from None

    async def read_barrier(self, context: Context) -> None:
        """Wait until the local state reflects everything committed before this call (ReadIndex, thesis §6.4).

        Unlike ``RaftNode.read_barrier``, this retries across leader changes and revalidates the principal.

        Raises:
            NoLeader, NotLeader, PeerUnreachable: no leader confirmed the read in time.
            Unavailable: the leader rejects this node.
            Unauthenticated: the caller's credentials have been revoked.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(remaining_s(context), LEADER_WAIT_S)
        while True:
            try:
                await self._try_read_barrier(remaining_s(context))
            except (NoLeader, NotLeader, PeerUnreachable, ShuttingDown):
                if was_forwarded(context) or (delay := min(RETRY_DELAY_S, deadline - loop.time())) <= 0:
                    raise
            else:
                revalidate_principal()
                return
            await self._wait_for_leader_change(delay)

    async def _try_read_barrier(self, timeout_s: float) -> int:
        """Call ``RaftNode.read_barrier``, but abort on a leader change.

        Otherwise a read sent to a hung leader would time out even though a new leader is available.
        """
        if self._node.is_leader:
            return await self._node.read_barrier(timeout=timeout_s)
        index = await run_until(self._node.read_barrier(timeout=timeout_s), self._node.leader_changed())
        if index is None:
            raise NotLeader("the leader changed before it confirmed the read", hint="retry the request")
        return index

    async def _wait_for_leader_change(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._node.leader_changed()


def was_forwarded(context: Context) -> bool:
    """Return whether a peer forwarded this RPC, in which case it must not be forwarded again."""
    return any(key == FORWARDED_KEY for key, _ in context.invocation_metadata() or ())


def _not_leader_error(local_name: str, leader: RemoteNode) -> NotLeader:
    return NotLeader(
        f"{local_name} is not the leader; {leader.name} is",
        hint=f"connect to {leader.name} at {leader.address}",
        leader=leader.name,
        address=leader.address,
    )


@cache
def _find_method(request_name: str) -> _Method:
    """Look up a method by its request type, which is unique among forwarded methods."""
    request = descriptor_pool.Default().FindMessageTypeByName(request_name)
    (method,) = [
        method
        for service in request.file.services_by_name.values()
        for method in service.methods
        if method.input_type is request
    ]
    service = method.containing_service
    hint = (
        "check the members and the leader before retrying: raftctl raft status"
        if service.name == "Admin"  # Admin requests have no request ids
        else "retry with the same request id"
    )
    return _Method(f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type), hint)
