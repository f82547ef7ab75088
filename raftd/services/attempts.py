"""Serves the calls that concern an attempt and the node that runs it: DeclareWaiting, Signal and ConfirmOutput.

A task calls ``DeclareWaiting`` while it waits for other tasks, so that another attempt can use its slot. ``Signal``
sends a signal to the program of a task. With ``ConfirmOutput``, a client says how much of a complete output it has.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from typing import Protocol

from google.protobuf.message import Message

from raftd.codec.mirror import parse_id
from raftd.errors import InvalidRequest, LogsGone, NotRunning, PeerUnreachable, TaskNotFound
from raftd.node.members import Members
from raftd.node.node import Node
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.model import FencingToken, TaskState
from raftd.scheduler.state import State
from raftd.services.forwarding import Forwarder, was_forwarded
from raftd.services.proved_caller import proved_caller
from raftd.services.status import Context, remaining_s, served
from raftd.transport.base import RemoteNode
from raftd.transport.caller import Caller, Purpose

SERVICE = "/raftd.v1.Scheduler/"


class OwnAttempts(Protocol):
    """The attempts of this node; ``raftd.executor.executor.Executor`` implements it."""

    def declare_waiting(self, token: FencingToken) -> AbstractContextManager[None]:
        """Return a context manager for an attempt that waits. Until it exits, another attempt can use the slot."""
        ...

    def signal(self, task_id: int, name: str) -> None:
        """Send a signal to the program of a task. Raises ``NotRunning`` and ``InvalidRequest``."""
        ...

    def confirm_output(self, task_id: int, attempt: int, stdout_bytes: int, stderr_bytes: int) -> None:
        """Record up to which positions a client has the output of an attempt."""
        ...

    def release_output(self, task_id: int, attempt: int) -> None:
        """Record that the program of an attempt must not wait for the client of its complete output."""
        ...


class AttemptRouter:
    """Passes calls about an attempt on to the node that runs it. Only members have this.

    Args:
        name: this node's name.
        node: confirms that the applied state is up to date.
        state: returns the applied state.
        members: the nodes and their addresses.
        forwarder: repeats a read if the leader changes.
        caller: calls other nodes.
    """

    def __init__(
        self,
        name: str,
        node: Node,
        state: Callable[[], State],
        members: Members,
        forwarder: Forwarder,
        caller: Caller,
    ) -> None:
        self._name = name
        self._node = node
        self._state = state
        self._members = members
        self._forwarder = forwarder
        self._caller = caller

    async def signal(self, request: pb.SignalRequest, context: Context) -> bytes | None:
        """Return the answer of the node that runs a task; None if this node runs it.

        Raises:
            TaskNotFound, NotRunning: there is no such task, or it does not run.
            PeerUnreachable, CallFailed: the other node cannot be reached, or it refuses the call.
        """
        if was_forwarded(context):
            return None
        task_id = parse_id(request.task_id, "t")

        def find() -> str:
            task = self._state().tasks.get(task_id)
            if task is None:
                raise TaskNotFound(f"task t{task_id} does not exist", try_="raftctl task list")
            if task.state is not TaskState.RUNNING:
                raise not_running(task_id)
            return task.attempts[-1].node

        node = await self._forwarder.read_here(
            context, lambda limit_s: self._node.read(find, timeout=limit_s)
        )
        return await self._ask(node, "Signal", request, context)

    async def confirm(self, request: pb.ConfirmOutputRequest, context: Context) -> bytes | None:
        """Return the answer of the node that has run an attempt; None if this node has run it.

        Raises:
            LogsGone: this node does not know the attempt.
            PeerUnreachable, CallFailed: as ``signal``.
        """
        if was_forwarded(context):
            return None
        task = self._state().tasks.get(parse_id(request.task_id, "t"))
        for attempt in () if task is None else task.attempts:
            if attempt.number == request.attempt:
                return await self._ask(attempt.node, "ConfirmOutput", request, context)
        raise LogsGone(f"this node does not know attempt {request.attempt} of {request.task_id}")

    async def _ask(self, name: str, method: str, request: Message, context: Context) -> bytes | None:
        if name == self._name:
            return None
        node = self._members.node(name)
        if node is None:
            raise PeerUnreachable(f"{name}, which has run the attempt, has left the cluster")
        remote = RemoteNode(node.name, node.store_id, node.address)
        return await self._caller.unary(
            remote, SERVICE + method, request.SerializeToString(), remaining_s(context), Purpose.LOGS
        )


class AttemptCalls:
    """Serves the calls about attempts, on members and on workers.

    Args:
        own: the attempts of this node.
        router: passes calls on to other nodes; None on a worker.
    """

    def __init__(self, own: OwnAttempts, router: AttemptRouter | None) -> None:
        self._own = own
        self._router = router

    @served
    async def DeclareWaiting(
        self, request: pb.DeclareWaitingRequest, context: Context
    ) -> AsyncIterator[pb.DeclareWaitingResponse]:
        """Answer once, and keep the call open until the task ends it."""
        attempt = proved_caller().attempt
        if attempt is None:
            raise InvalidRequest("only a task can make this call, with the token of its attempt")
        with self._own.declare_waiting(attempt.token):
            yield pb.DeclareWaitingResponse()
            await asyncio.Event().wait()

    @served
    async def Signal(self, request: pb.SignalRequest, context: Context) -> pb.SignalResponse:
        """Send a signal to the program of a running task."""
        if self._router is not None and (answer := await self._router.signal(request, context)) is not None:
            return pb.SignalResponse.FromString(answer)
        self._own.signal(parse_id(request.task_id, "t"), request.signal)
        return pb.SignalResponse()

    @served
    async def ConfirmOutput(
        self, request: pb.ConfirmOutputRequest, context: Context
    ) -> pb.ConfirmOutputResponse:
        """Record how much of its complete output a client has, or that it needs no more."""
        if self._router is not None and (answer := await self._router.confirm(request, context)) is not None:
            return pb.ConfirmOutputResponse.FromString(answer)
        task_id = parse_id(request.task_id, "t")
        if request.release:
            self._own.release_output(task_id, request.attempt)
        else:
            self._own.confirm_output(task_id, request.attempt, request.stdout_bytes, request.stderr_bytes)
        return pb.ConfirmOutputResponse()


def not_running(task_id: int) -> NotRunning:
    """Return the error for a task that does not run."""
    return NotRunning(f"t{task_id} does not run at the moment", try_=f"raftctl task info t{task_id}")
