"""Passes calls about an attempt on to the node that runs it. Only members can do this."""

from __future__ import annotations

from google.protobuf.message import Message

from raftd.codec.mirror import parse_id
from raftd.errors import LogsGone, NotRunning, PeerUnreachable, TaskNotFound
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.model import TaskState
from raftd.services import owners
from raftd.services.forwarding import was_forwarded
from raftd.services.grpc_status import Context, remaining_s, served
from raftd.services.own_attempts import OwnAttemptCalls
from raftd.services.serving_member import MemberService, ServingMember
from raftd.services.worker_answers import asking
from raftd.transport.caller import Purpose

SERVICE = "/raftd.v1.Scheduler/"


class AttemptCalls(OwnAttemptCalls, MemberService):
    """The calls of the Scheduler service that concern one attempt, on a member."""

    def __init__(self, member: ServingMember) -> None:
        OwnAttemptCalls.__init__(self, member)
        MemberService.__init__(self, member)

    @served
    async def Signal(self, request: pb.SignalRequest, context: Context) -> pb.SignalResponse:
        """Send a signal to the program of a running task."""
        await owners.check(self._member, request.task_id, context)
        if not was_forwarded(context):
            task_id = parse_id(request.task_id, "t")
            await self._member.forwarder.until_current(context)
            if (node := self._running_on(task_id)) != self._member.local.name:
                await self._ask(node, "Signal", request, context)
                return pb.SignalResponse()
        return await super().Signal(request, context)

    def _running_on(self, task_id: int) -> str:
        task = self._member.state.tasks.get(task_id)
        if task is None:
            raise TaskNotFound(f"task t{task_id} does not exist", try_="raftctl task list")
        if task.state is not TaskState.RUNNING:
            raise NotRunning(f"t{task_id} does not run at the moment", try_=f"raftctl task info t{task_id}")
        return task.attempts[-1].node

    @served
    async def ConfirmOutput(
        self, request: pb.ConfirmOutputRequest, context: Context
    ) -> pb.ConfirmOutputResponse:
        """Record how much of its complete output a client has, or that it needs no more."""
        await owners.check(self._member, request.task_id, context)
        if not was_forwarded(context) and (node := self._output_on(request)) != self._member.local.name:
            await self._ask(node, "ConfirmOutput", request, context)
            return pb.ConfirmOutputResponse()
        return await super().ConfirmOutput(request, context)

    def _output_on(self, request: pb.ConfirmOutputRequest) -> str:
        task = self._member.state.tasks.get(parse_id(request.task_id, "t"))
        for attempt in () if task is None else task.attempts:
            if attempt.number == request.attempt:
                return attempt.node
        raise LogsGone(f"this node does not know attempt {request.attempt} of {request.task_id}")

    async def _ask(self, name: str, method: str, request: Message, context: Context) -> None:
        node = self._member.members.node(name)
        if node is None:
            raise PeerUnreachable(f"{name}, which has run the attempt, has left the cluster")
        with asking(node):
            await self._member.caller.unary(
                node.remote, SERVICE + method, request.SerializeToString(), remaining_s(context), Purpose.LOGS
            )
