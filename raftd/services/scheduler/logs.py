"""The task output RPCs.

``Logs`` streams an attempt's output from local files, from the node that ran it, or from a replica. ``StoreLogs``
stores replicas, and ``HandOverLogs`` hands them off when this member is decommissioned.
"""

from __future__ import annotations

import asyncio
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
from raftd.storage.errors import is_disk_full
from raftd.transport.channels import hex_id
from raftd.transport.peer_client import Purpose, RpcFailed
from raftd.wire.proto_mapper import parse_id

LOOKUP_TIMEOUT_S = 5.0

FIRST_RESPONSE_S = 1.5
"""How long to wait for the first chunk of a finished attempt's output before trying the next node."""

MIN_BACKOFF_S = 0.005
MAX_BACKOFF_S = 0.5
"""Backoff bounds when polling for the output of an attempt that has not started."""


class LogsHandler(MemberService):
    """Serves the task output RPCs on a member."""

    _handoff: OutputHandoff | None = None

    async def hand_off(self, request: pb.HandOverLogsRequest) -> AsyncIterator[pb.HandOverLogsResponse]:
        """Send this member's output and replicas to the voters of the next configuration."""
        member = self._member
        if not all(map(member.members.by_name, request.voters)):
            await member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        if self._handoff is None or not request.is_repeated:
            self._handoff = OutputHandoff(member.executor.logs, member.output_replicas, member.peer_client)
        voters = [node.remote for node in map(member.members.by_name, request.voters) if node is not None]
        async for response in self._handoff.run(voters, request.wanted_count):
            yield response

    async def store(self, request: pb.StoreLogsRequest, sender: NodeId) -> pb.StoreLogsResponse:
        """Store replicas of the output that store ``sender`` has sent.

        Attempts whose node is unknown are skipped. Usually they have been evicted, but a node could also forge output
        for a future attempt, which clients would then receive instead of the real output.

        Raises:
            Refused: an attempt ran on a different node, or the sender of a handoff is not being decommissioned.
            DiskFull, StorageError: the replicas cannot be written.
            InvalidRequest: the batch is malformed.
            RaftdError: an attempt is unknown, and the read barrier failed.
        """
        select = self._filter_handoff if request.is_handed_over else self._filter_by_sender
        attempts = await select(batch_attempts(request.batch), sender)
        try:
            await self._member.output_replicas.store(
                filter_batch(request.batch, attempts), is_handed_over=request.is_handed_over
            )
        except OSError as error:
            cls = DiskFull if is_disk_full(error) else StorageError
            raise cls(f"{self._member.local.name} cannot store output replicas: {error.strerror}") from None
        response = pb.StoreLogsResponse()
        if request.is_handed_over:
            for task_id, number in filter(self._is_missing, attempts):
                response.incomplete.add(task_id=task_id, number=number)
        return response

    async def _filter_handoff(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Select the attempts whose output to accept from a member that is being decommissioned."""
        await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        member = self._member.state.member(sender)
        if member is None or not member.departing:
            raise Refused(f"output handoff from store {hex_id(sender)}, which is not being decommissioned")
        # The outcome of the sender's own attempts may not be committed yet.
        return {
            key
            for key in filter(self._is_missing, attempts)
            if (attempt := self._get_attempt(*key))
            and (attempt.outcome is not None or attempt.node == member.name)
        }

    def _is_missing(self, key: AttemptKey) -> bool:
        try:
            self._open(*key)
        except LogsGone:
            return True
        return False

    async def _filter_by_sender(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Select the attempts that the sender ran. Raises ``Refused`` if one ran on a different node."""
        if any(self._get_attempt(*key) is None for key in attempts):
            await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        for task_id, number in sorted(attempts):
            attempt = self._get_attempt(task_id, number)
            node = None if attempt is None else self._member.members.node(attempt.node)
            if node is None:
                attempts.remove((task_id, number))
            elif node.store_id != sender:
                raise Refused(
                    f"store {hex_id(sender)} sends output of {task_name(task_id)}, but {node.name} ran attempt {number}"
                )
        return attempts

    async def read(self, request: pb.LogsRequest, context: Context) -> AsyncIterator[pb.LogsResponse]:
        """Stream an attempt's output. Chunks are marked as superseded if the task has a later attempt.

        With ``follow``, wait for the attempt to start.

        Raises:
            TaskNotFound: the task does not exist.
            Refused: the task belongs to another owner.
            LogsGone: the attempt does not exist, or no node has its output.
            PeerUnreachable: a node that may have the output is unreachable.
            RaftdError: the attempt is unknown, and the read barrier failed.
        """
        task_id = parse_id(request.task_id, "t")
        if request.consume:  # a consumer can block the task
            permissions.check_role(current_principal().role, "Scheduler/ConfirmOutput")
        await ownership.authorize(self._member, request.task_id, context)
        # Restricted callers cannot skip the lookup: output can outlive the task record that identifies its owner.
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
                    latest = self._get_attempt(task_id, 0)
                    response.superseded = latest is not None and latest.number > attempt.number
                    yield response
                    del response  # see ``raftd.rpc.stream_limits``
                return
            except LogsGone:
                # The attempt is assigned, but its node may not have started it yet.
                if not request.follow or attempt.outcome is not None:
                    raise
            await asyncio.sleep(backoff.next_delay())
            attempt = await self._require_attempt(task_id, attempt.number, context)

    def _open(self, task_id: int, attempt: int) -> OutputReader:
        """Open a local attempt's output, or the local replica. Raises ``LogsGone``."""
        with suppress(LogsGone):
            return self._member.executor.logs.open(task_id, attempt)
        return self._member.output_replicas.open(task_id, attempt)

    async def _read_chunks(
        self, task_id: int, attempt: Attempt, request: pb.LogsRequest, context: Context
    ) -> AsyncIterator[pb.LogsResponse]:
        """Stream an attempt's output from this node, or else from the first peer that has it."""
        if not attempt.measured.may_have_output:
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
        # No timeout for a running attempt: it may be quiet for a long time, and has no replica to fall back on.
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
                    raise  # the client retries and resumes where it left off
                if not self._member.members.is_removed(node.store_id):  # listed until its lease expires
                    unreachable.append(node.name)
                elif attempt.outcome is None:
                    raise LogsGone(
                        f"{node.name} was removed while it ran attempt {attempt.number} of {task_name(task_id)}",
                        hint=f"raftctl task info {task_name(task_id)}",
                    ) from None
        raise _not_found_error(task_id, attempt, unreachable)

    def _candidates(self, attempt: Attempt) -> list[MemberView]:
        """Return the peers that may have an attempt's output, in order of preference.

        Live nodes come first, starting with the one that ran the attempt.
        """
        nodes = {node.name: node for node in self._member.members.all() if attempt.outcome is not None}
        origin = self._member.members.node(attempt.node)
        if origin is not None:
            nodes[origin.name] = origin
        nodes.pop(self._member.local.name, None)
        table = self._member.state.nodes

        def rank(node: MemberView) -> tuple[bool, bool]:
            return node.name in table and table[node.name].health is not Health.UP, node.name != attempt.node

        return sorted(nodes.values(), key=rank)

    async def _read_remote(
        self, node: MemberView, query: pb.LogsRequest, context: Context, timeout_s: float | None
    ) -> AsyncGenerator[pb.LogsResponse, None]:
        """Stream output from a peer.

        Args:
            timeout_s: the timeout for the first response, or None.

        Raises:
            LogsGone: the peer has no output for this attempt.
            PeerUnreachable: the peer is unreachable or timed out.
            RpcFailed: any other error from the peer.
        """
        stream = self._member.peer_client.stream(
            node.remote,
            "/raftd.v2.Scheduler/Logs",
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
            raise PeerUnreachable(f"{node.name} is not responding") from None
        except RpcFailed as failure:
            if failure.code is grpc.StatusCode.UNAVAILABLE:
                raise PeerUnreachable(failure.details) from None
            error = failure.error()
            if isinstance(error, LogsGone):
                raise error from None
            raise

    async def _require_attempt(self, task_id: int, attempt_number: int, context: Context) -> Attempt:
        """Look up an attempt (0 = the latest). On a miss, retry after a read barrier."""
        attempt = self._get_attempt(task_id, attempt_number)
        if attempt is None:
            await self._member.node.read_barrier(timeout=min(remaining_s(context), LOOKUP_TIMEOUT_S))
            attempt = self._get_attempt(task_id, attempt_number)
        if attempt is not None:
            return attempt
        if self._member.state.tasks.get(task_id) is None:
            raise TaskNotFound(f"task {task_name(task_id)} not found", hint="raftctl task list")
        raise LogsGone(f"{task_name(task_id)} has no attempt {attempt_number or 'yet'}")

    def _get_attempt(self, task_id: int, attempt_number: int) -> Attempt | None:
        task = self._member.state.tasks.get(task_id)
        if task is None:
            return None
        matches = [attempt for attempt in task.attempts if attempt_number in (0, attempt.number)]
        return matches[-1] if matches else None


def _parse_chunk(data: bytes, attempt: int) -> pb.LogsResponse:
    """Parse and validate an output chunk from a peer. Raises ``DecodeError``."""
    chunk = pb.LogsResponse.FromString(data)
    if chunk.stream not in (pb.LOG_STREAM_STDOUT, pb.LOG_STREAM_STDERR):
        raise DecodeError
    chunk.attempt = attempt
    return chunk


def _not_found_error(task_id: int, attempt: Attempt, unreachable: Sequence[str]) -> RaftdError:
    """Build the error for missing output. ``unreachable`` names the nodes that did not respond."""
    task = task_name(task_id)
    output = f"the output of attempt {attempt.number} of {task}"
    if unreachable:
        return PeerUnreachable(
            f"{output} can only be on {' or '.join(unreachable)}, which cannot be reached",
            hint=f"raftctl node start {' '.join(unreachable)}; without raftctl: start raftd there",
        )
    if attempt.outcome is None:
        return LogsGone(f"attempt {attempt.number} of {task} has not started")
    return LogsGone(
        f"no node has {output}: it never started, or the output was deleted or lost with {attempt.node}",
        hint=f"raftctl task info {task}",
    )
