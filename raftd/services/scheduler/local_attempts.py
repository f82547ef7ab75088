"""RPCs for locally running attempts, shared by members and workers.

A task calls ``DeclareWaiting`` while blocked on other tasks, so that another attempt can use its slot. ``Signal``
signals a task's process. ``AckOutput`` acknowledges the output that a client has consumed. ``ReadStdout`` and
``RestoreStdout`` connect a program's stdout to its checkpoint.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftd.errors import InvalidRequest
from raftd.output import resumed_stdout
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.principal import current_principal
from raftd.services.context import ServingNode
from raftd.spec.records import FencingToken
from raftd.wire.proto_mapper import parse_id


def _calling_attempt() -> FencingToken:
    if (attempt := current_principal().attempt) is None:
        raise InvalidRequest("this RPC requires a task's attempt token")
    return attempt.token


class LocalAttemptMixin:
    """The Scheduler service's RPCs for attempts on this node."""

    def __init__(self, node: ServingNode) -> None:
        self._executor = node.executor

    def _reject_if_restricted(self) -> None:
        """Hook for nodes that cannot check ownership: raise if the caller is restricted to its own tasks."""

    @rpc_handler
    async def DeclareWaiting(
        self, request: pb.DeclareWaitingRequest, context: Context
    ) -> AsyncIterator[pb.DeclareWaitingResponse]:
        """Acknowledge the declaration, then hold the RPC open until the task cancels it."""
        with self._executor.slots.declare_waiting(_calling_attempt()):
            yield pb.DeclareWaitingResponse()
            await asyncio.Event().wait()

    @rpc_handler
    async def ReadStdout(self, request: pb.ReadStdoutRequest, context: Context) -> pb.ReadStdoutResponse:
        """Return part of the calling program's stdout; see scheduler.proto."""
        output = self._executor.drain_output(_calling_attempt())
        size_bytes, data = await resumed_stdout.read(output, request.offset, request.size_bytes)
        return pb.ReadStdoutResponse(size_bytes=size_bytes, data=data)

    @rpc_handler
    async def RestoreStdout(
        self, request: pb.RestoreStdoutRequest, context: Context
    ) -> pb.RestoreStdoutResponse:
        """Write part of a checkpoint's stdout for the calling program; see scheduler.proto."""
        token = _calling_attempt()
        await resumed_stdout.wait_for_reader(self._executor.drain_output(token))
        output = self._executor.drain_output(token)
        resumed_stdout.restore(output, request.offset, request.data, is_last=request.is_last)
        return pb.RestoreStdoutResponse()

    @rpc_handler
    async def Signal(self, request: pb.SignalRequest, context: Context) -> pb.SignalResponse:
        """Send a signal to a local task's process."""
        self._reject_if_restricted()
        self._executor.signal(parse_id(request.task_id, "t"), request.signal)
        return pb.SignalResponse()

    @rpc_handler
    async def Stack(self, request: pb.StackRequest, context: Context) -> pb.StackResponse:
        """Return a local task's Python stacks."""
        self._reject_if_restricted()
        return pb.StackResponse(text=await self._executor.stack(parse_id(request.task_id, "t")))

    @rpc_handler
    async def AckOutput(self, request: pb.AckOutputRequest, context: Context) -> pb.AckOutputResponse:
        """Acknowledge consumed output, or release the output if the client has stopped reading."""
        self._reject_if_restricted()
        task_id = parse_id(request.task_id, "t")
        if request.release:
            self._executor.logs.release(task_id, request.attempt)
        else:
            self._executor.logs.ack(task_id, request.attempt, request.stdout_bytes, request.stderr_bytes)
        return pb.AckOutputResponse()

    def _stop_local_interpreters(self, request: pb.StopInterpretersRequest) -> pb.StopInterpretersResponse:
        executor, submitter_id = self._executor, request.submitter_id
        return pb.StopInterpretersResponse(
            has_more=executor.stop_interpreters(submitter_id, waits_for_threads=request.waits_for_threads),
            killed_children=executor.list_killed_children(submitter_id),
            lost_files=executor.list_lost_files(submitter_id),
            is_joining_threads=executor.is_joining_threads(submitter_id),
        )
