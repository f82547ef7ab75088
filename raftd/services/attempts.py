"""Serves the calls that concern an attempt and the node that runs it: DeclareWaiting, Signal and ConfirmOutput.

A task calls ``DeclareWaiting`` while it waits for other tasks, so that another attempt can use its slot. ``Signal``
sends a signal to the program of a task. With ``ConfirmOutput``, a client says how much of a complete output it has.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from google.protobuf.message import Message

from raftd.codec.mirror import parse_id
from raftd.errors import InvalidRequest, LogsGone, NotRunning, PeerUnreachable, TaskNotFound
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.model import FencingToken, TaskState
from raftd.services.forwarding import was_forwarded
from raftd.services.proved_caller import proved_caller
from raftd.services.serving import ServingNode
from raftd.services.serving_member import MemberService
from raftd.services.status import Context, own_call, remaining_s, served
from raftd.services.tokens import AttemptId
from raftd.transport.caller import Purpose

SERVICE = "/raftd.v1.Scheduler/"


class AttemptRouter(MemberService):
    """Knows where attempts run, and passes calls about an attempt on to its node. Only members have this."""

    async def is_running(self, attempt: AttemptId) -> bool:
        """See ``AttemptCheck``."""
        if self._member.executor.slots.is_running(attempt.token) or self._is_current(attempt):
            return True
        state = self._member.state
        if attempt.token <= FencingToken(state.epoch, state.token_counter):
            # This node has already applied the start of the attempt, but the attempt is not current. So it has ended.
            return False
        # This node may not have applied the start of the attempt yet.
        await self._member.forwarder.until_current(own_call())
        return self._is_current(attempt)

    def _is_current(self, attempt: AttemptId) -> bool:
        task = self._member.state.tasks.get(attempt.task_id)
        current = None if task is None else task.current
        return current is not None and current.token == attempt.token

    async def signal(self, request: pb.SignalRequest, context: Context) -> bytes | None:
        """Return the answer of the node that runs a task; None if this node runs it.

        Raises:
            TaskNotFound, NotRunning: there is no such task, or it does not run.
            PeerUnreachable, CallFailed: the other node cannot be reached, or it refuses the call.
        """
        if was_forwarded(context):
            return None
        task_id = parse_id(request.task_id, "t")
        await self._member.forwarder.until_current(context)
        task = self._member.state.tasks.get(task_id)
        if task is None:
            raise TaskNotFound(f"task t{task_id} does not exist", try_="raftctl task list")
        if task.state is not TaskState.RUNNING:
            raise not_running(task_id)
        return await self._ask(task.attempts[-1].node, "Signal", request, context)

    async def confirm(self, request: pb.ConfirmOutputRequest, context: Context) -> bytes | None:
        """Return the answer of the node that has run an attempt; None if this node has run it.

        Raises:
            LogsGone: this node does not know the attempt.
            PeerUnreachable, CallFailed: as ``signal``.
        """
        if was_forwarded(context):
            return None
        task = self._member.state.tasks.get(parse_id(request.task_id, "t"))
        for attempt in () if task is None else task.attempts:
            if attempt.number == request.attempt:
                return await self._ask(attempt.node, "ConfirmOutput", request, context)
        raise LogsGone(f"this node does not know attempt {request.attempt} of {request.task_id}")

    async def _ask(self, name: str, method: str, request: Message, context: Context) -> bytes | None:
        if name == self._member.local.name:
            return None
        node = self._member.members.node(name)
        if node is None:
            raise PeerUnreachable(f"{name}, which has run the attempt, has left the cluster")
        return await self._member.caller.unary(
            node.remote, SERVICE + method, request.SerializeToString(), remaining_s(context), Purpose.LOGS
        )


class AttemptCalls:
    """Serves the calls about attempts, on members and on workers.

    Args:
        router: passes calls on to other nodes; None on a worker.
    """

    def __init__(self, node: ServingNode, router: AttemptRouter | None) -> None:
        self._own = node.executor
        self._router = router

    @served
    async def DeclareWaiting(
        self, request: pb.DeclareWaitingRequest, context: Context
    ) -> AsyncIterator[pb.DeclareWaitingResponse]:
        """Answer once, and keep the call open until the task ends it."""
        attempt = proved_caller().attempt
        if attempt is None:
            raise InvalidRequest("only a task can make this call, with the token of its attempt")
        with self._own.slots.declare_waiting(attempt.token):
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
            self._own.logs.release(task_id, request.attempt)
        else:
            self._own.logs.confirm(task_id, request.attempt, request.stdout_bytes, request.stderr_bytes)
        return pb.ConfirmOutputResponse()


def not_running(task_id: int) -> NotRunning:
    """Return the error for a task that does not run."""
    return NotRunning(f"t{task_id} does not run at the moment", try_=f"raftctl task info t{task_id}")
