"""Answers calls that need the leader: on this node if it leads, otherwise by forwarding them to the leader.

A call is tried again only if it is certain that nothing has happened yet: the leader was not reached, or it answered
that it does not lead. If the connection broke after the request had been sent, the caller gets ``OutcomeUnknown`` and
may repeat the call with the same request id. Reads may always be repeated.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import cache
from typing import Any, NamedTuple, TypeVar, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.errors import (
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
"""How long a call waits for a leader that accepts it."""

RETRY_DELAY_S = 0.1
"""How long to wait before a call is tried again if the leader is not ready. A change of the leader ends the wait."""

DEPOSED_GRACE_S = 0.3
"""How long to wait for the answer of a leader after another node has replaced it. One that hangs would never answer."""

SAFE_TO_RETRY = frozenset({NoLeader.code, NotLeader.code, ShuttingDown.code})
"""A node that answers with one of these errors has not appended anything to its log."""

_TRANSPORT_CODES = frozenset({
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
})  # fmt: skip
"""Statuses that gRPC sets itself if the other node did not answer."""


class _Method(NamedTuple):
    """A gRPC method: its full name, the type of its answer, and the advice in an ``OutcomeUnknown`` error."""

    path: str
    response: type[Message]
    unknown_outcome_hint: str


class _RetryableError(Exception):
    """The call had no effect and may be tried again; ``error`` is the reason."""

    def __init__(self, error: RaftdError) -> None:
        super().__init__(error.message)
        self.error = error


class Forwarder:
    """Forwards calls to the leader."""

    def __init__(self, node: RaftNode, members: MemberDirectory, client: PeerClient) -> None:
        self._node = node
        self._members = members
        self._client = client

    def leader(self) -> RemoteNode | None:
        """Return the leader if it is another node; None if no leader is known or this node leads."""
        return self._members.remote(self._node.leader) if self._node.leader else None

    async def leader_or_forward(
        self,
        request: Message,
        context: Context,
        local: Callable[[], Awaitable[Response]],
        *,
        idempotent: bool = False,
    ) -> Response:
        """Answer a call with ``local`` if this node leads; otherwise forward it to the leader.

        Args:
            request: the message to forward. Its type says which method is called.
            context: the context of the call. Its deadline includes repetitions after a change of the leader.
            local: answers the call on the leader.
            repeatable: whether the call may be repeated even if the leader may have executed it (reads).

        Raises:
            NotLeader: another node has forwarded the call to this one, which does not lead. The error names the leader.
            NoLeader: no leader was found in time, or this node was removed.
            OutcomeUnknown: the leader disappeared after it had received the call.
            Unavailable: the leader refuses calls from this node, because the node no longer belongs to the cluster.
            DeadlinePassed: the caller's deadline has passed.
            RpcFailed: the leader's error, passed on unchanged to a client.
            RaftdError: any error that ``local`` raises. For an ``LocalContext``, also the leader's error.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(remaining_s(context), LEADER_WAIT_S)
        forwarded = was_forwarded(context)
        failure: RaftdError | None = None
        while True:
            try:
                if self._node.is_leader:
                    return await self._run_locally(local)
                leader = self.leader()
                if leader is not None and forwarded:
                    raise _not_leader(self._client.local.name, leader)
                if leader is not None:
                    try:
                        # The cast is right: ``local`` is this node's handler of the same gRPC method, so the leader's
                        # answer has the type that ``local`` returns.
                        return cast("Response", await self._forward(request, context, leader))
                    except RpcFailed as failed:
                        self._check_failure(
                            failed, leader, _find_method(request.DESCRIPTOR.full_name), idempotent
                        )
                        if isinstance(cast("object", context), LocalContext):
                            raise failed.error() from None
                        raise
            except _RetryableError as retry:
                failure = retry.error
                if forwarded:
                    raise failure from None
                delay = min(RETRY_DELAY_S, deadline - loop.time())
            else:
                if self._members.is_removed(self._client.local.store_id):
                    name = self._client.local.name
                    raise NoLeader(f"{name} was removed from the cluster", try_="ask another node")
                delay = deadline - loop.time()
            if delay <= 0:
                raise failure or no_leader()
            await self._wait_for_leader_change(delay)

    async def stream_from_leader(
        self, method: str, request: Message, purpose: Purpose
    ) -> AsyncGenerator[bytes, None]:
        """Forward a call that is answered by a stream. It is tried only once.

        Raises:
            NoLeader: no other node is known as the leader.
            PeerUnreachable: the leader cannot be reached.
            RpcFailed: the leader's error.
        """
        leader = self.leader()
        if leader is None:
            raise no_leader()
        stream = self._client.stream(leader, method, request.SerializeToString(), purpose, None)
        async with aclosing(stream) as responses:
            async for response in responses:
                yield response

    async def _run_locally(self, local: Callable[[], Awaitable[Response]]) -> Response:
        try:
            revalidate_principal()  # this node may have been a follower with an old state when the call began
            return await local()
        except (NotLeader, NoLeader) as error:
            raise _RetryableError(error) from None

    async def _forward(self, request: Message, context: Context, leader: RemoteNode) -> Message:
        method = _find_method(request.DESCRIPTOR.full_name)
        try:
            header = current_principal().to_header()
            rpc = self._client.unary(
                leader, method.path, request.SerializeToString(), remaining_s(context), caller=header
            )
            response = await self._await_response(leader, rpc)
        except PeerUnreachable as error:
            raise _RetryableError(error) from None
        # The client can send its next call directly to the leader.
        context.set_trailing_metadata((leader_hint(leader),))
        return method.response.FromString(response)

    async def _await_response(self, leader: RemoteNode, rpc: Coroutine[Any, Any, bytes]) -> bytes:
        """Return the leader's answer. Raise RpcFailed if another node leads and the old leader does not answer."""
        response = asyncio.create_task(rpc)
        deposed = asyncio.create_task(self._wait_until_deposed(leader))
        try:
            await asyncio.wait((response, deposed), return_when=asyncio.FIRST_COMPLETED)
            if not response.done():
                await asyncio.wait((response,), timeout=DEPOSED_GRACE_S)
            if response.done():
                return response.result()
        finally:
            response.cancel()
            deposed.cancel()
        raise RpcFailed(grpc.StatusCode.UNAVAILABLE, "it does not answer, and another node leads now")

    async def _wait_until_deposed(self, leader: RemoteNode) -> None:
        """Wait until another node leads."""
        while self._node.leader in (0, leader.store_id):
            await self._node.leader_changed()

    def _check_failure(
        self, failed: RpcFailed, leader: RemoteNode, method: _Method, idempotent: bool
    ) -> None:
        """Raise an error if the leader has not answered the call, or refuses all calls from this node.

        Do nothing if ``failed`` is the leader's answer to the call, for example "there is no task t17".
        """
        if failed.peer_refused:
            raise failed.client_error(self._client.local.name, leader.name) from None
        trailing = dict(failed.trailing)
        code = trailing.get(ERROR_KEY)
        if code in SAFE_TO_RETRY:
            raise _RetryableError(failed.error()) from None
        lost = BROKEN_KEY in trailing or (code is None and failed.code in _TRANSPORT_CODES)
        if idempotent and (lost or code == PeerUnreachable.code):
            raise _RetryableError(failed.error()) from None
        if lost:
            raise OutcomeUnknown(
                f"the leader {leader.name} was lost before it answered: {failed.details}",
                try_=method.unknown_outcome_hint,
            ) from None

    async def read_barrier(self, context: Context) -> None:
        """Wait until this node's state includes everything that was committed before the call (thesis §6.4).

        If the leader changes meanwhile, ask the next one.

        Raises:
            NoLeader, NotLeader, PeerUnreachable: no leader confirmed the read in time.
            Unavailable: the leader refuses calls from this node.
            Unauthenticated: the new state says that the caller is not allowed any more.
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
        """Call ``RaftNode.read_barrier``, but stop when the leader changes.

        Otherwise a read that waits for a frozen leader would fail at its deadline, although another node leads by then.
        """
        if self._node.is_leader:
            return await self._node.read_barrier(timeout=timeout_s)
        changed = asyncio.ensure_future(self._node.leader_changed())
        barrier = asyncio.ensure_future(self._node.read_barrier(timeout=timeout_s))
        try:
            await asyncio.wait((changed, barrier), return_when=asyncio.FIRST_COMPLETED)
            if barrier.done():
                return barrier.result()
        finally:
            changed.cancel()
            barrier.cancel()
        raise NotLeader("the leader changed before it confirmed the read", try_="try again")

    async def _wait_for_leader_change(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self._node.leader_changed()
        except TimeoutError:
            return


def was_forwarded(context: Context) -> bool:
    """Return whether another node has forwarded this call. Such a call must not be forwarded again."""
    return any(key == FORWARDED_KEY for key, _ in context.invocation_metadata() or ())


def _not_leader(local: str, leader: RemoteNode) -> NotLeader:
    return NotLeader(
        f"{local} does not lead; {leader.name} does",
        try_=f"ask {leader.name} at {leader.address}",
        leader=leader.name,
        address=leader.address,
    )


@cache
def _find_method(request_name: str) -> _Method:
    """Return the method that takes this type of request. No two forwarded methods take the same one."""
    request = descriptor_pool.Default().FindMessageTypeByName(request_name)
    (method,) = [
        method
        for service in request.file.services_by_name.values()
        for method in service.methods
        if method.input_type is request
    ]
    service = method.containing_service
    hint = (
        "before you repeat the command, check the members and the leader: raftctl raft status"
        if service.name == "Admin"  # its requests have no ids
        else "retry under the same request id"
    )
    return _Method(f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type), hint)
