"""Serves the calls ``Logs``, ``StoreLogs`` and ``HandOverLogs``.

``Logs`` returns the output of an attempt: from this node's files, from the node that ran the attempt, or from a node
that has a copy. ``StoreLogs`` stores such copies. ``HandOverLogs`` sends them away before this member is removed.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress

import grpc
from google.protobuf.message import DecodeError

from raftd.base.backoff import ExponentialBackoff
from raftd.codec.api import task_name
from raftd.errors import (
    DiskFull,
    LogsGone,
    PeerUnreachable,
    RaftdError,
    Refused,
    StorageError,
    TaskNotFound,
)
from raftd.node.member_directory import MemberView
from raftd.output.handoff import OutputHandoff
from raftd.output.replicas import batch_attempts, filter_batch
from raftd.output.store import AttemptKey, OutputReader
from raftd.pb import scheduler_pb2 as pb
from raftd.raft.types import NodeId
from raftd.rpc import permissions
from raftd.rpc.grpc_status import Context, remaining_s
from raftd.rpc.principal import current_principal
from raftd.scheduler.state.model import Attempt, Health
from raftd.services import ownership
from raftd.services.member_service import MemberService
from raftd.services.scheduler.local_attempts import serve_logs
from raftd.services.scheduler.worker_responses import sanitize_errors
from raftd.transport.channels import hex_id
from raftd.transport.peer_client import Purpose, RpcFailed
from raftd.wire.proto_mapper import parse_id

LOOKUP_TIMEOUT_S = 5.0

FIRST_RESPONSE_S = 1.5
"""How long to wait for a node that may have the output of an ended attempt, before the next node is asked."""

MIN_BACKOFF_S = 0.005
MAX_BACKOFF_S = 0.5
"""How long to wait before looking again for the output of an attempt that has not begun. The pause doubles."""


class LogsHandler(MemberService):
    """Answers the calls for output on one member."""

    _handoff: OutputHandoff | None = None

    async def hand_off(self, request: pb.HandOverLogsRequest) -> AsyncIterator[pb.HandOverLogsResponse]:
        """Send this member's own output and its copies to the next voters."""
        member = self._member
        if not all(map(member.members.by_name, request.voters)):
            await member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        if self._handoff is None or not request.is_repeated:
            self._handoff = OutputHandoff(member.executor.logs, member.output_replicas, member.peer_client)
        voters = [node.remote for node in map(member.members.by_name, request.voters) if node is not None]
        async for response in self._handoff.run(voters, request.wanted_count):
            yield response

    async def store(self, request: pb.StoreLogsRequest, sender: NodeId) -> pb.StoreLogsResponse:
        """Store copies of the output of another node's attempts.

        Leave out the output of attempts whose node is not known. Usually their records were deleted. But a node could
        also send output for an attempt that does not exist yet, and clients would get it instead of the real output.

        Args:
            sender: the store id of the other node.

        Raises:
            Refused: an attempt ran on a third node, or the sender hands over output but is not being removed.
            DiskFull, StorageError: the copies cannot be written.
            InvalidRequest: the request contains no batch of output.
            RaftdError: this node does not know an attempt, and could not update its state in time.
        """
        select = self._filter_handoff if request.is_handed_over else self._filter_by_sender
        attempts = await select(batch_attempts(request.batch), sender)
        try:
            await self._member.output_replicas.store(
                filter_batch(request.batch, attempts), is_handed_over=request.is_handed_over
            )
        except OSError as error:
            kind = DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else StorageError
            raise kind(f"{self._member.local.name} cannot store copies of output: {error.strerror}") from None
        response = pb.StoreLogsResponse()
        if request.is_handed_over:
            for task_id, number in filter(self._is_missing, attempts):
                response.incomplete.add(task_id=task_id, number=number)
        return response

    async def _filter_handoff(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Return the attempts whose output this node takes from a member that is being removed."""
        await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        member = self._member.state.member(sender)
        if member is None or not member.departing:
            raise Refused(
                f"store {hex_id(sender)} hands over output, but is not a member that is being removed"
            )
        # The end of the sender's own attempt may still be on its way to the log.
        return {
            key
            for key in filter(self._is_missing, attempts)
            if (attempt := self._attempt(*key))
            and (attempt.outcome is not None or attempt.node == member.name)
        }

    def _is_missing(self, key: AttemptKey) -> bool:
        try:
            self._open(*key)
        except LogsGone:
            return True
        return False

    async def _filter_by_sender(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Return the attempts that the sender has run. Raises ``Refused`` if a third node has run one."""
        if any(self._attempt(*key) is None for key in attempts):
            await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        for task_id, number in sorted(attempts):
            attempt = self._attempt(task_id, number)
            node = None if attempt is None else self._member.members.node(attempt.node)
            if node is None:
                attempts.remove((task_id, number))
            elif node.store_id != sender:
                raise Refused(
                    f"store {hex_id(sender)} sends output of {task_name(task_id)}, but {node.name} ran attempt {number}"
                )
        return attempts

    async def read(self, request: pb.LogsRequest, context: Context) -> AsyncIterator[pb.LogsResponse]:
        """Yield the output of one attempt. If a later attempt has replaced it, each piece is marked as superseded.

        With ``follow``, wait until the attempt begins.

        Raises:
            TaskNotFound: the task does not exist.
            Refused: it belongs to another owner.
            LogsGone: the attempt does not exist, or no node has its output.
            PeerUnreachable: a node that may have the output cannot be reached.
            RaftdError: this node does not know the attempt, and could not update its state in time.
        """
        task_id = parse_id(request.task_id, "t")
        if request.consume:  # the task then waits for this reader
            permissions.check(current_principal().role, "Scheduler/ConfirmOutput")
        await ownership.check(self._member, request.task_id, context)
        # The output of a task can outlive the record that names its owner.
        if request.local_only and not ownership.is_restricted():
            output = self._open(task_id, request.attempt)
            async for response in serve_logs(output, self._member.local.name, request.attempt, request):
                yield response
                del response  # see ``raftd.rpc.stream_limits``
            return
        attempt = await self._require_attempt(task_id, request.attempt, context)
        backoff = ExponentialBackoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            try:
                async for response in self._read_chunks(task_id, attempt, request, context):
                    latest = self._attempt(task_id, 0)
                    response.superseded = latest is not None and latest.number > attempt.number
                    yield response
                    del response  # see ``raftd.rpc.stream_limits``
                return
            except LogsGone:
                # The scheduler has given the task to a node, which may not have begun it yet.
                if not request.follow or attempt.outcome is not None:
                    raise
            await asyncio.sleep(backoff.next_delay())
            attempt = await self._require_attempt(task_id, attempt.number, context)

    def _open(self, task_id: int, number: int) -> OutputReader:
        """Return the output of an attempt that this node has run, or this node's copy. Raises ``LogsGone``."""
        with suppress(LogsGone):
            return self._member.executor.logs.open(task_id, number)
        return self._member.output_replicas.open(task_id, number)

    async def _read_chunks(
        self, task_id: int, attempt: Attempt, request: pb.LogsRequest, context: Context
    ) -> AsyncIterator[pb.LogsResponse]:
        """Yield the output of an attempt, from this node or from the first other node that has it."""
        if attempt.measured.silent:
            return
        try:
            output = self._open(task_id, attempt.number)
        except LogsGone:
            pass
        else:
            async for response in serve_logs(output, attempt.node, attempt.number, request):
                yield response
                del response  # see ``raftd.rpc.stream_limits``
            return
        query = pb.LogsRequest(
            task_id=task_name(task_id),
            attempt=attempt.number,
            follow=request.follow,
            local_only=True,
            consume=request.consume,
        )
        # A running attempt may write nothing for a long time. Its output is only on the node that runs it, so wait for
        # this node without a limit.
        timeout_s = None if attempt.outcome is None else FIRST_RESPONSE_S
        unreachable = []
        for node in self._candidates(attempt):
            sent = False
            try:
                async with aclosing(self._read_remote(node, query, context, timeout_s)) as responses:
                    async for response in responses:
                        if self._member.members.node(node.name) is None:
                            raise PeerUnreachable(f"{node.name} has left the cluster")
                        sent = True
                        response.node = attempt.node
                        yield response
                        del response  # see ``raftd.rpc.stream_limits``
                return
            except LogsGone:
                continue
            except PeerUnreachable:
                if sent:
                    raise  # the client asks again, and continues where it stopped
                if not self._member.members.is_removed(node.store_id):  # it is listed until its lease ends
                    unreachable.append(node.name)
                elif attempt.outcome is None:
                    raise LogsGone(
                        f"{node.name} was removed while it ran attempt {attempt.number} of {task_name(task_id)}",
                        try_=f"raftctl task info {task_name(task_id)}",
                    ) from None
        raise _not_found(task_id, attempt, unreachable)

    def _candidates(self, attempt: Attempt) -> list[MemberView]:
        """Return the other nodes that may have the output of an attempt, in the order in which to ask them.

        Nodes that are up are first. Among them, the node that ran the attempt is first.
        """
        nodes = {node.name: node for node in self._member.members.all() if attempt.outcome is not None}
        origin = self._member.members.node(attempt.node)
        if origin is not None:
            nodes[origin.name] = origin
        nodes.pop(self._member.local.name, None)
        known = self._member.state.nodes

        def order(node: MemberView) -> tuple[bool, bool]:
            return node.name in known and known[node.name].health is not Health.UP, node.name != attempt.node

        return sorted(nodes.values(), key=order)

    async def _read_remote(
        self, node: MemberView, query: pb.LogsRequest, context: Context, timeout_s: float | None
    ) -> AsyncGenerator[pb.LogsResponse, None]:
        """Yield the output that another node has.

        Args:
            timeout_s: how long that node may take to begin its answer; None: no limit.

        Raises:
            LogsGone: it has no output of this attempt.
            PeerUnreachable: it cannot be reached, or does not answer.
            RpcFailed: its error, if it refuses the call for another reason.
        """
        stream = self._member.peer_client.stream(
            node.remote,
            "/raftd.v1.Scheduler/Logs",
            query.SerializeToString(),
            Purpose.COMPLETE_OUTPUT if query.consume else Purpose.LOGS,
            context.time_remaining(),
        )
        try:
            with sanitize_errors(node):
                async with aclosing(stream):
                    async with asyncio.timeout(timeout_s):
                        data = await anext(stream, None)
                    while data is not None:
                        yield _parse_chunk(data, query.attempt)
                        del data
                        data = await anext(stream, None)
        except TimeoutError:
            raise PeerUnreachable(f"{node.name} does not answer") from None
        except RpcFailed as failed:
            if failed.code is grpc.StatusCode.UNAVAILABLE:
                raise PeerUnreachable(failed.details) from None
            error = failed.error()
            if isinstance(error, LogsGone):
                raise error from None
            raise

    async def _require_attempt(self, task_id: int, number: int, context: Context) -> Attempt:
        """Return an attempt; if ``number`` is 0, the latest one.

        If this node does not know the attempt, wait until its state is up to date, and look again.
        """
        attempt = self._attempt(task_id, number)
        if attempt is None:
            await self._member.node.read_barrier(timeout=min(remaining_s(context), LOOKUP_TIMEOUT_S))
            attempt = self._attempt(task_id, number)
        if attempt is not None:
            return attempt
        if self._member.state.tasks.get(task_id) is None:
            raise TaskNotFound(f"task {task_name(task_id)} does not exist", try_="raftctl task list")
        raise LogsGone(f"{task_name(task_id)} has no attempt {number or 'yet'}")

    def _attempt(self, task_id: int, number: int) -> Attempt | None:
        task = self._member.state.tasks.get(task_id)
        if task is None:
            return None
        matches = [attempt for attempt in task.attempts if number in (0, attempt.number)]
        return matches[-1] if matches else None


def _parse_chunk(data: bytes, attempt: int) -> pb.LogsResponse:
    """Return a piece of output that another node has sent. Raises ``DecodeError``."""
    chunk = pb.LogsResponse.FromString(data)
    if chunk.stream not in (pb.LOG_STREAM_STDOUT, pb.LOG_STREAM_STDERR):
        raise DecodeError
    chunk.attempt = attempt
    return chunk


def _not_found(task_id: int, attempt: Attempt, unreachable: Sequence[str]) -> RaftdError:
    """Return the error for output that was not found.

    Args:
        silent: the names of the nodes that did not answer.
    """
    task = task_name(task_id)
    output = f"the output of attempt {attempt.number} of {task}"
    if unreachable:
        return PeerUnreachable(
            f"{output} can only be on {' or '.join(unreachable)}, which cannot be reached",
            try_=f"raftctl node start {' '.join(unreachable)}; without raftctl: start raftd there",
        )
    if attempt.outcome is None:
        return LogsGone(f"attempt {attempt.number} of {task} has not begun yet")
    return LogsGone(
        f"no node has {output}: the attempt has not begun, or its output was removed or lost with {attempt.node}",
        try_=f"raftctl task info {task}",
    )
