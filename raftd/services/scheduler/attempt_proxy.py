"""Proxies per-attempt RPCs from a member to the node that runs the attempt."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from google.protobuf.message import Message

from raftd.errors import NotRunning, OutputLost, PeerUnreachable, RaftdError, TaskNotFound
from raftd.node.member_directory import MemberView
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import DEFAULT_DEADLINE_S, Context, remaining_s, rpc_handler
from raftd.scheduler.state.model import Health, TaskState
from raftd.services import ownership
from raftd.services.forwarding import was_forwarded
from raftd.services.member_service import MemberService, ServingMember
from raftd.services.scheduler.local_attempts import LocalAttemptMixin
from raftd.services.scheduler.worker_responses import sanitize_errors
from raftd.transport.peer_client import Purpose, RpcFailed
from raftd.wire.proto_mapper import parse_id

M = TypeVar("M", bound=Message)

SERVICE = "/raftd.v2.Scheduler/"

_TIMEOUT_S = 0.5
"""Per-node timeout for ``StopInterpreters``. If it were much longer, the client would fail over to another member."""


class AttemptProxyMixin(LocalAttemptMixin, MemberService):
    """The Scheduler service's per-attempt RPCs on a member."""

    def __init__(self, member: ServingMember) -> None:
        LocalAttemptMixin.__init__(self, member)
        MemberService.__init__(self, member)

    @rpc_handler
    async def Signal(self, request: pb.SignalRequest, context: Context) -> pb.SignalResponse:
        """Send a signal to a running task's process."""
        if node := await self._route(request.task_id, context):
            return await self._proxy(node, "Signal", request, pb.SignalResponse, context)
        return await super().Signal(request, context)

    @rpc_handler
    async def Stack(self, request: pb.StackRequest, context: Context) -> pb.StackResponse:
        """Return a running task's Python stacks."""
        if node := await self._route(request.task_id, context):
            return await self._proxy(node, "Stack", request, pb.StackResponse, context)
        return await super().Stack(request, context)

    async def _route(self, task_id: str, context: Context) -> str | None:
        """Check ownership, and return the node that runs a task, or None to handle the RPC locally."""
        await ownership.authorize(self._member, task_id, context)
        if was_forwarded(context):
            return None
        number = parse_id(task_id, "t")
        await self._member.forwarder.read_barrier(context)
        node = self._task_node(number)
        return None if node == self._member.local.name else node

    def _task_node(self, task_id: int) -> str:
        task = self._member.state.tasks.get(task_id)
        if task is None:
            raise TaskNotFound(f"task t{task_id} not found", hint="raftctl task list")
        if task.state is not TaskState.RUNNING:
            raise NotRunning(f"t{task_id} is not running", hint=f"raftctl task info t{task_id}")
        return task.attempts[-1].node

    @rpc_handler
    async def AckOutput(self, request: pb.AckOutputRequest, context: Context) -> pb.AckOutputResponse:
        """Acknowledge consumed output, or release the output if the client has stopped reading."""
        await ownership.authorize(self._member, request.task_id, context)
        if not was_forwarded(context) and (node := self._output_node(request)) != self._member.local.name:
            return await self._proxy(node, "AckOutput", request, pb.AckOutputResponse, context)
        return await super().AckOutput(request, context)

    def _output_node(self, request: pb.AckOutputRequest) -> str:
        task = self._member.state.tasks.get(parse_id(request.task_id, "t"))
        for attempt in () if task is None else task.attempts:
            if attempt.number == request.attempt:
                return attempt.node
        raise OutputLost(f"attempt {request.attempt} of {request.task_id} not found on this node")

    @rpc_handler
    async def StopInterpreters(
        self, request: pb.StopInterpretersRequest, context: Context
    ) -> pb.StopInterpretersResponse:
        """Shut down a program's idle interpreters here, and on the requested nodes that are up."""
        member = self._member
        request.submitter_id = ownership.scope_id(request.submitter_id)
        local = self._stop_local_interpreters(request)
        if was_forwarded(context):
            return local
        live = {name for name, node in member.state.nodes.items() if node.health is Health.UP}
        names = live.intersection(request.nodes or live) - {member.local.name}
        nodes = {node.name: node for node in map(member.members.node, sorted(names)) if node}
        remote = await asyncio.gather(*(self._end_remote(node, request) for node in nodes.values()))
        replies = {member.local.name: local}
        replies |= {name: reply for name, reply in zip(nodes, remote, strict=True) if reply is not None}
        response = pb.StopInterpretersResponse(has_more=True, grace_ms=member.config.stop_grace_ms)
        for name, reply in replies.items():
            response.is_joining_threads |= reply.is_joining_threads
            response.killed_children.extend(f"{children} on {name}" for children in reply.killed_children)
            response.lost_files.extend(reply.lost_files)
        if not any(reply.has_more for reply in replies.values()):
            response.unresponsive.extend(name for name in nodes if name not in replies)
            response.has_more = bool(response.unresponsive)
        return response

    async def _end_remote(
        self, node: MemberView, request: pb.StopInterpretersRequest
    ) -> pb.StopInterpretersResponse | None:
        """Forward the request. Return the node's response, or None if it does not respond."""
        request = pb.StopInterpretersRequest(
            submitter_id=request.submitter_id, waits_for_threads=request.waits_for_threads
        )
        method, data = SERVICE + "StopInterpreters", request.SerializeToString()
        try:
            with sanitize_errors(node):
                rpc = self._member.peer_client.unary(
                    node.remote, method, data, DEFAULT_DEADLINE_S, Purpose.LOGS
                )
                return pb.StopInterpretersResponse.FromString(await asyncio.wait_for(rpc, _TIMEOUT_S))
        except (RaftdError, RpcFailed):
            # The node is down. Its interpreters exit when its lease expires.
            return pb.StopInterpretersResponse()
        except TimeoutError:
            return None

    async def _proxy(
        self, name: str, method: str, request: Message, response_type: type[M], context: Context
    ) -> M:
        node = self._member.members.node(name)
        if node is None:
            raise PeerUnreachable(f"{name} ran the attempt but has left the cluster")
        with sanitize_errors(node):
            data = await self._member.peer_client.unary(
                node.remote, SERVICE + method, request.SerializeToString(), remaining_s(context), Purpose.LOGS
            )
            return response_type.FromString(data)
