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
from typing import Any, Protocol, TypeVar, cast

import grpc
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from raftd.errors import (
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PeerUnreachable,
    RaftdError,
    ShuttingDown,
    no_leader,
)
from raftd.services.proved_caller import proved_caller
from raftd.services.status import Context, leader_pair, remaining_s
from raftd.transport.base import RemoteNode
from raftd.transport.caller import ERROR_KEY, FORWARDED_KEY, Caller, CallFailed, Purpose

log = logging.getLogger(__name__)

Response = TypeVar("Response", bound=Message)
Found = TypeVar("Found")

LEADER_WAIT_S = 5.0
"""How long a call waits for a leader that accepts it."""

RETRY_PAUSE_S = 0.1
"""How long to wait before a call is tried again if the leader is not ready. A change of the leader ends the wait."""

LATE_ANSWER_S = 0.3
"""How long to wait for the answer of a leader after another node has replaced it. One that hangs would never answer."""

NOTHING_HAPPENED = frozenset({NoLeader.code, NotLeader.code, ShuttingDown.code})
"""A node that answers with one of these errors has not appended anything to its log."""

_NO_ANSWER = frozenset({
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
})  # fmt: skip
"""Statuses that gRPC sets itself if the other node did not answer."""


class Leadership(Protocol):
    """The current leader, as far as this node knows."""

    @property
    def leads(self) -> bool:
        """Whether this node leads and can serve requests."""

    @property
    def leader(self) -> int:
        """The leader's store id; 0 if no leader is known."""

    async def leader_changed(self) -> None:
        """Return when ``leads`` or ``leader`` has changed."""


class _TryAgainError(Exception):
    """The call had no effect and may be tried again; ``error`` is the reason."""

    def __init__(self, error: RaftdError) -> None:
        super().__init__(error.message)
        self.error = error


class Forwarder:
    """Forwards calls to the leader.

    Args:
        node: knows the leader.
        remote: returns the node with a store id (the id of its data directory); None for this node and for unknown ids.
        caller: calls other nodes.
        removed: returns whether this node was removed from its cluster. Then waiting for a leader is useless.
    """

    def __init__(
        self,
        node: Leadership,
        remote: Callable[[int], RemoteNode | None],
        caller: Caller,
        removed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._removed = removed
        self._node = node
        self._remote = remote
        self._caller = caller

    def leader(self) -> RemoteNode | None:
        """Return the leader if it is another node; None if no leader is known or this node leads."""
        return self._remote(self._node.leader) if self._node.leader else None

    async def leader_or_forward(
        self,
        method: str,
        request: Message,
        context: Context,
        local: Callable[[], Awaitable[Response]],
        *,
        repeatable: bool = False,
        unknown_try: str = "retry under the same request id",
    ) -> Response:
        """Answer a call with ``local`` if this node leads; otherwise forward it to the leader.

        Args:
            method: the full name, such as ``/raftd.v1.Scheduler/Submit``.
            request: the message to forward.
            context: the context of the call. Its deadline includes repetitions after a change of the leader.
            local: answers the call on the leader.
            repeatable: whether the call may be repeated even if the leader may have executed it (reads).
            unknown_try: the advice in an ``OutcomeUnknown`` error.

        Raises:
            NotLeader: another node has forwarded the call to this one, which does not lead. The error names the leader.
            NoLeader: no leader was found in time, or this node was removed.
            OutcomeUnknown: the leader disappeared after it had received the call.
            Unavailable: the leader refuses calls from this node, because the node no longer belongs to the cluster.
            DeadlinePassed: the caller's deadline has passed.
            CallFailed: the leader's error, passed on unchanged.
            RaftdError: any error that ``local`` raises.
        """
        loop = asyncio.get_running_loop()
        give_up = loop.time() + min(remaining_s(context), LEADER_WAIT_S)
        forwarded = was_forwarded(context)
        failure: RaftdError | None = None
        while True:
            try:
                if self._node.leads:
                    return await self._local(local)
                leader = self.leader()
                if leader is not None and forwarded:
                    raise _not_leader(self._caller.local.name, leader)
                if leader is not None:
                    try:
                        # The cast is right: ``local`` is this node's handler of the same gRPC method, so the leader's
                        # answer has the type that ``local`` returns.
                        return cast("Response", await self._forward(method, request, context, leader))
                    except CallFailed as failed:
                        self._check_failure(failed, leader, repeatable, unknown_try)
                        raise
            except _TryAgainError as again:
                failure = again.error
                if forwarded:
                    raise failure from None
                pause = min(RETRY_PAUSE_S, give_up - loop.time())
            else:
                if self._removed():
                    name = self._caller.local.name
                    raise NoLeader(f"{name} was removed from the cluster", try_="ask another node")
                pause = give_up - loop.time()
            if pause <= 0:
                raise failure or no_leader()
            await self._leader_changed(pause)

    async def stream_from_leader(
        self, method: str, request: Message, purpose: Purpose, timeout_s: float
    ) -> AsyncGenerator[bytes, None]:
        """Forward a call that is answered by a stream. It is tried only once.

        Raises:
            NoLeader: no other node is known as the leader.
            PeerUnreachable: the leader cannot be reached.
            CallFailed: the leader's error.
        """
        leader = self.leader()
        if leader is None:
            raise no_leader()
        stream = self._caller.stream(leader, method, request.SerializeToString(), purpose, timeout_s)
        async with aclosing(stream) as responses:
            async for response in responses:
                yield response

    async def _local(self, local: Callable[[], Awaitable[Response]]) -> Response:
        try:
            return await local()
        except (NotLeader, NoLeader) as error:
            raise _TryAgainError(error) from None

    async def _forward(self, method: str, request: Message, context: Context, leader: RemoteNode) -> Message:
        try:
            user = proved_caller().user
            asking = self._caller.unary(
                leader, method, request.SerializeToString(), remaining_s(context), user=user
            )
            answer = await self._unless_replaced(leader, asking)
        except PeerUnreachable as error:
            raise _TryAgainError(error) from None
        # The client can send its next call directly to the leader.
        context.set_trailing_metadata((leader_pair(leader),))
        return _response_type(method).FromString(answer)

    async def _unless_replaced(self, leader: RemoteNode, asking: Coroutine[Any, Any, bytes]) -> bytes:
        """Return the leader's answer. Raise CallFailed if another node leads and the old leader does not answer."""
        answer = asyncio.create_task(asking)
        replaced = asyncio.create_task(self._replaced(leader))
        try:
            await asyncio.wait((answer, replaced), return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                await asyncio.wait((answer,), timeout=LATE_ANSWER_S)
            if answer.done():
                return answer.result()
        finally:
            answer.cancel()
            replaced.cancel()
        raise CallFailed(grpc.StatusCode.UNAVAILABLE, "it does not answer, and another node leads now")

    async def _replaced(self, leader: RemoteNode) -> None:
        """Wait until another node leads."""
        while self._node.leader in (0, leader.store_id):
            await self._node.leader_changed()

    def _check_failure(
        self, failed: CallFailed, leader: RemoteNode, repeatable: bool, unknown_try: str
    ) -> None:
        """Raise an error if the leader has not answered the call, or refuses all calls from this node.

        Do nothing if ``failed`` is the leader's answer to the call, for example "there is no task t17".
        """
        if failed.peer_refused:
            raise failed.error_here(self._caller.local.name, leader.name) from None
        code = dict(failed.trailing).get(ERROR_KEY)
        if code in NOTHING_HAPPENED:
            raise _TryAgainError(failed.error()) from None
        lost = code == PeerUnreachable.code or (code is None and failed.code in _NO_ANSWER)
        if lost and repeatable:
            raise _TryAgainError(failed.error()) from None
        if lost:
            raise OutcomeUnknown(
                f"the leader {leader.name} was lost before it answered: {failed.details}",
                try_=unknown_try,
            ) from None

    async def read_here(self, context: Context, read: Callable[[float], Awaitable[Found]]) -> Found:
        """Answer a read from this node's own state, as soon as the state is certainly up to date.

        This node asks the leader for an index. When the state has applied this index, it is up to date.

        Args:
            context: the context of the call. Its deadline includes repetitions after a change of the leader.
            read: answers the read within the given seconds, and raises what ``Node.read`` raises.

        Raises:
            NoLeader, NotLeader, PeerUnreachable: no leader confirmed the read in time.
            Unavailable: the leader refuses calls from this node.
            RaftdError: any error that ``read`` raises.
        """
        loop = asyncio.get_running_loop()
        give_up = loop.time() + min(remaining_s(context), LEADER_WAIT_S)
        while True:
            try:
                return await self._read_under_one_leader(read, remaining_s(context))
            except (NoLeader, NotLeader, PeerUnreachable, ShuttingDown):
                if was_forwarded(context) or (pause := min(RETRY_PAUSE_S, give_up - loop.time())) <= 0:
                    raise
            await self._leader_changed(pause)

    async def _read_under_one_leader(
        self, read: Callable[[float], Awaitable[Found]], timeout_s: float
    ) -> Found:
        """Run ``read``, but stop when the leader changes.

        Otherwise a read that waits for a frozen leader would fail at its deadline, although another node leads by then.
        """
        if self._node.leads:
            return await read(timeout_s)
        changed = asyncio.ensure_future(self._node.leader_changed())
        reading = asyncio.ensure_future(read(timeout_s))
        try:
            await asyncio.wait((changed, reading), return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                return reading.result()
        finally:
            changed.cancel()
            reading.cancel()
        raise NotLeader("the leader changed before it confirmed the read", try_="try again")

    async def _leader_changed(self, timeout_s: float) -> None:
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
def _response_type(method: str) -> type[Message]:
    """Return the type of a method's answer."""
    name = method.removeprefix("/").replace("/", ".")
    descriptor = descriptor_pool.Default().FindMethodByName(name)
    answer: type[Message] = message_factory.GetMessageClass(descriptor.output_type)
    return answer
