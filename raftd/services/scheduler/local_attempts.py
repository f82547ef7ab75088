"""What members and workers answer about the attempts that they run themselves.

A task calls ``DeclareWaiting`` while it waits for other tasks, so that another attempt can use its slot. ``Signal``
sends a signal to the program of a task. With ``ConfirmOutput``, a client says how much of a complete output it has.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial

from raftd.errors import InvalidRequest
from raftd.output.store import OutputReader
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.principal import current_principal
from raftd.services.context import ServingNode
from raftd.wire.proto_mapper import parse_id

CHUNK_BYTES = 256 * 1024

STREAMS = (("stdout", pb.LOG_STREAM_STDOUT), ("stderr", pb.LOG_STREAM_STDERR))


async def serve_logs(
    output: OutputReader, node: str, attempt: int, request: pb.LogsRequest
) -> AsyncIterator[pb.LogsResponse]:
    """Yield the output for a request. If the client wants the complete output, it counts as present meanwhile."""
    with output.reading() if request.consume else nullcontext():
        async for response in read_output(output, node, attempt, request.follow):
            yield response
            del response  # see ``raftd.rpc.stream_limits``


async def read_output(
    output: OutputReader, node: str, attempt: int, follow: bool
) -> AsyncIterator[pb.LogsResponse]:
    """Yield the output so far; with ``follow``, also new output until the attempt ends."""
    offsets = {name: 0 for name, _ in STREAMS}
    # Without `follow`, stop at the current end of the output: a task may write faster than the client reads.
    ends = {name: math.inf if follow else output.end(name) for name, _ in STREAMS}
    while True:
        finished = output.ended
        has_more = False
        # Send a piece of stdout, then a piece of stderr, and so on. So neither stream waits for the end of the other.
        for name, stream in STREAMS:
            offset = offsets[name]
            if offset >= ends[name]:
                continue
            start, data = output.read(name, offset, CHUNK_BYTES)
            offsets[name] = start + len(data)
            has_more = has_more or offsets[name] > offset
            chunk = partial(pb.LogsResponse, stream=stream, node=node, attempt=attempt)
            if start > offset:
                yield chunk(offset=offset, left_out_bytes=start - offset)
            if data:
                yield chunk(offset=start, data=data)
        if has_more:
            continue  # more output may have been written while the last piece was sent
        if finished or not follow:
            return
        await output.changed()


class LocalAttemptMixin:
    """The calls of the Scheduler service that concern an attempt on this node."""

    def __init__(self, node: ServingNode) -> None:
        self._executor = node.executor

    def _reject_if_restricted(self) -> None:
        """Raise an error if the caller may use only its own tasks, and this node does not know their owners."""

    @rpc_handler
    async def DeclareWaiting(
        self, request: pb.DeclareWaitingRequest, context: Context
    ) -> AsyncIterator[pb.DeclareWaitingResponse]:
        """Answer once, and keep the call open until the task ends it."""
        attempt = current_principal().attempt
        if attempt is None:
            raise InvalidRequest("only a task can make this call, with the token of its attempt")
        with self._executor.slots.declare_waiting(attempt.token):
            yield pb.DeclareWaitingResponse()
            await asyncio.Event().wait()

    @rpc_handler
    async def Signal(self, request: pb.SignalRequest, context: Context) -> pb.SignalResponse:
        """Send a signal to the program of a task that runs on this node."""
        self._reject_if_restricted()
        self._executor.signal(parse_id(request.task_id, "t"), request.signal)
        return pb.SignalResponse()

    @rpc_handler
    async def ConfirmOutput(
        self, request: pb.ConfirmOutputRequest, context: Context
    ) -> pb.ConfirmOutputResponse:
        """Record how much of its complete output a client has, or that it needs no more."""
        self._reject_if_restricted()
        task_id = parse_id(request.task_id, "t")
        if request.release:
            self._executor.logs.release(task_id, request.attempt)
        else:
            self._executor.logs.confirm(task_id, request.attempt, request.stdout_bytes, request.stderr_bytes)
        return pb.ConfirmOutputResponse()
