"""Serves ``Logs`` on a member, by asking the nodes that may have the output concurrently."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing

from google.protobuf.message import DecodeError

from raftd.base.backoff import ExponentialBackoff
from raftd.base.cancellation import cancel_and_wait
from raftd.codec.api import task_name
from raftd.errors import OutputLost, PeerUnreachable, RaftdError, TaskNotFound
from raftd.node.member_directory import MemberView
from raftd.output.reader import OutputReader
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc import permissions
from raftd.rpc.principal import current_principal
from raftd.scheduler.state.model import Attempt, Health
from raftd.services import ownership
from raftd.services.member_service import ServingMember
from raftd.services.scheduler.output_reads.attempt import AttemptRead, encode_error, task_status
from raftd.services.scheduler.output_reads.local import (
    CHUNK_BYTES,
    STREAM_NAMES,
    batch_updates,
    check_request,
    read_local,
)
from raftd.services.scheduler.output_reads.merge import STORED
from raftd.transport.peer_client import Purpose, RpcFailed
from raftd.wire.proto_mapper import parse_id

log = logging.getLogger(__name__)

FIRST_RESPONSE_S = 1.5
"""How long to wait for a peer's first response before trying the next node."""

NEXT_RESPONSE_S = 10.0
"""The timeout for each later response, unless a running attempt is being followed."""

BARRIER_TIMEOUT_S = 1.5
"""Short, because a client starts its next poll only after this one."""

MIN_BACKOFF_S = 0.005
MAX_BACKOFF_S = 0.5
"""Backoff bounds while a followed attempt has not started, or its outcome is not committed yet."""

MAX_OFFSET = 2**63
"""Bounds the offsets that a peer reports, so that adding a chunk's size cannot overflow a field."""

Responses = AsyncGenerator[pb.LogsResponse, None]


class LogsRead:
    """One ``Logs`` RPC.

    Args:
        open_output: opens this member's copy by task id and attempt number, or raises ``OutputLost``.
    """

    def __init__(
        self, member: ServingMember, open_output: Callable[[int, int], OutputReader], request: pb.LogsRequest
    ) -> None:
        self._member = member
        self._open_output = open_output
        self._request = request
        self._reads: dict[int, AttemptRead] = {}
        self._candidates: dict[tuple[str, bool], list[str]] = {}
        self._sources: dict[asyncio.Future[pb.LogsResponse | None], Responses] = {}

    def responses(self) -> Responses:
        """Return the response stream. An error that affects only one cursor is part of its update.

        Raises:
            InvalidRequest: there are too many cursors, or a task id is malformed.
            PermissionDenied: the caller may not consume output.
        """
        check_request(self._request)
        if self._request.consume:  # a consumer can block the task
            permissions.check_role(current_principal().role, "Scheduler/AckOutput")
        # Restricted callers cannot skip the lookup: output can outlive the task record that identifies its owner.
        if self._request.local_only and not ownership.is_restricted():
            return read_local(self._open_output, self._request)
        return self._follow() if self._request.follow else self._read_all()

    async def _follow(self) -> Responses:
        """Read the only cursor repeatedly, until its attempt's recorded end."""
        backoff = ExponentialBackoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            has_sent = False
            async with aclosing(self._read_all()) as responses:
                async for response in responses:
                    is_last = response.updates[-1].complete or response.updates[-1].HasField("error")
                    if is_last or response.updates[0].chunks:
                        has_sent = True
                        yield response
                    del response  # see ``raftd.rpc.stream_limits``
                    if is_last:
                        return
            if has_sent and self._request.consume:
                backoff.reset()
                yield pb.LogsResponse()  # prompts the acknowledgement that a finished program waits for
            self._request.cursors[0].CopyFrom(self._reads[0].cursor)
            self._candidates.clear()
            await asyncio.sleep(delay_s := backoff.next_delay())
            if delay_s >= MAX_BACKOFF_S:  # a partitioned member would wait for the outcome forever
                await self._member.node.read_barrier(timeout=BARRIER_TIMEOUT_S)

    async def _read_all(self) -> Responses:
        """Read every cursor once. Sources run concurrently, each at most one response ahead of the client."""
        self._add_source(self._start())
        try:
            while self._sources:
                await asyncio.wait(self._sources, return_when=asyncio.FIRST_COMPLETED)
                # Oldest first, so that a fast source cannot starve the others.
                ready = next(future for future in self._sources if future.done())
                if (response := ready.result()) is not None:
                    yield response
                    self._add_source(self._sources[ready])
                del self._sources[ready], ready, response  # see ``raftd.rpc.stream_limits``
        finally:
            await cancel_and_wait(*self._sources)
            for source in self._sources.values():
                await source.aclose()

    def _add_source(self, source: Responses) -> None:
        async def next_response() -> pb.LogsResponse | None:
            return await anext(source, None)

        # Awaited with the other sources.
        self._sources[asyncio.create_task(next_response())] = source

    async def _start(self) -> Responses:
        """Start the reads. Failed lookups are repeated after a read barrier, in case this member is lagging."""
        reads, failures = self._look_up_all(range(len(self._request.cursors)))
        self._add_source(self._dispatch(reads))
        if not failures:
            return
        try:
            await self._member.node.read_barrier(timeout=BARRIER_TIMEOUT_S)
        except RaftdError as error:
            for failure in failures:
                failure.error.CopyFrom(encode_error(error))
        else:
            reads, failures = self._look_up_all(failure.cursor_index for failure in failures)
            self._add_source(self._dispatch(reads))
        for response in batch_updates(failures):
            yield response

    def _look_up_all(self, indexes: Iterable[int]) -> tuple[list[AttemptRead], list[pb.LogUpdate]]:
        reads, failures = [], []
        for index in indexes:
            result = self._look_up(index)
            if isinstance(result, AttemptRead):
                self._reads[index] = result
                reads.append(result)
            else:
                failures.append(result)
        return reads, failures

    def _look_up(self, index: int) -> AttemptRead | pb.LogUpdate:
        """Authorize a cursor and find its attempt. Return its read, or an update with the error."""
        cursor, state = self._request.cursors[index], self._member.state
        task_id = parse_id(cursor.task_id, "t")
        name = task_name(task_id)
        if (rejection := ownership.validate_access(state, name)) is not None:
            return pb.LogUpdate(cursor_index=index, error=encode_error(rejection.to_error()))
        if (task := state.tasks.get(task_id)) is None:
            error = TaskNotFound(f"task {name} not found", hint="raftctl task list")
            return pb.LogUpdate(cursor_index=index, error=encode_error(error))
        for attempt in reversed(task.attempts):
            if cursor.attempt in (0, attempt.number):
                key = attempt.node, attempt.outcome is None
                if key not in self._candidates:
                    self._candidates[key] = self._find_candidates(attempt)
                return AttemptRead(index, cursor, task, attempt, self._candidates[key])
        update = task_status(index, task, cursor.attempt)
        update.error.CopyFrom(encode_error(OutputLost(f"{name} has no attempt {cursor.attempt or 'yet'}")))
        return update

    def _find_candidates(self, attempt: Attempt) -> list[str]:
        """Return the nodes that may have an attempt's output: this one, then live ones, starting with its origin."""
        members, table, local = self._member.members, self._member.state.nodes, self._member.local.name
        nodes = [members.node(attempt.node)]
        if attempt.outcome is not None:  # only finished output is replicated
            nodes += members.all()

        def rank(name: str) -> tuple[bool, bool, bool, str]:
            is_down = name in table and table[name].health is not Health.UP
            return name != local, is_down, name != attempt.node, name

        return sorted({node.name for node in nodes if node is not None}, key=rank)

    async def _dispatch(self, reads: list[AttemptRead]) -> Responses:
        """Group reads by the next node to ask, and finish those that have none left."""
        groups: defaultdict[str, list[AttemptRead]] = defaultdict(list)

        def advance(read: AttemptRead) -> pb.LogUpdate | None:
            node, update = read.advance()
            if node is not None:
                groups[node].append(read)
            return update

        for response in batch_updates(filter(None, map(advance, reads))):
            yield response
        for node, group in groups.items():
            self._add_source(self._read_stored(group) if node == STORED else self._read_from(node, group))

    async def _read_stored(self, reads: list[AttemptRead]) -> Responses:
        """Continue reads from their tasks' stored stdout, then dispatch those that need more."""
        for read in reads:
            ref, end = read.stored_stdout, read.attempt.stats.stdout_bytes
            assert ref is not None
            assert end is not None
            offset = end - ref.size_bytes
            try:
                async with aclosing(await self._member.blobs.fetcher.open(ref.digest)) as blob:
                    while data := await blob.read(CHUNK_BYTES):
                        chunk = pb.LogChunk(stream=pb.LOG_STREAM_STDOUT, offset=offset, data=data)
                        offset += len(data)
                        if update := read.on_update(STORED, pb.LogUpdate(chunks=[chunk])):
                            yield pb.LogsResponse(updates=[update])
            except RaftdError as error:
                read.on_stored_error(error)
        if remaining := [read for read in reads if not read.is_done]:
            self._add_source(self._dispatch(remaining))

    async def _read_from(self, node: str, reads: list[AttemptRead]) -> Responses:
        """Continue reads from one node's copies, then dispatch those that need more."""
        query = pb.LogsRequest(
            cursors=[read.cursor for read in reads],
            follow=self._request.follow and reads[0].attempt.outcome is None,
            local_only=True,
            consume=self._request.consume,
        )
        is_local = node == self._member.local.name
        responses = read_local(self._open_output, query) if is_local else self._read_remote(node, query)
        try:
            async with aclosing(responses):
                async for response in responses:
                    response = _merge_response(node, reads, response)  # noqa: PLW2901  # frees the original
                    if response.updates:
                        yield response
                    del response  # see ``raftd.rpc.stream_limits``
        except (RaftdError, RpcFailed, DecodeError, TimeoutError) as error:
            # Never relay the error: the client trusts this member, but the node may be an untrusted worker.
            log.debug("cannot read task output from %s: %r", node, error)
            peer = self._member.members.node(node)  # a removed node is listed until its lease expires
            is_removed = peer is None or self._member.members.is_removed(peer.store_id)
            for read in reads:
                read.on_failure(node, is_removed=is_removed)
        if remaining := [read for read in reads if not read.is_done]:
            self._add_source(self._dispatch(remaining))

    async def _read_remote(self, name: str, query: pb.LogsRequest) -> Responses:
        """Stream a peer's validated responses."""
        stream = self._member.peer_client.stream(
            self._require_peer(name).remote,
            "/raftd.v2.Scheduler/Logs",
            query.SerializeToString(),
            Purpose.COMPLETE_OUTPUT if query.consume else Purpose.LOGS,
            None,
        )
        timeout_s = FIRST_RESPONSE_S
        async with aclosing(stream):
            while True:
                # A followed attempt may be quiet for a long time, and has no replica to fall back on.
                async with asyncio.timeout(None if query.follow else timeout_s):
                    data = await anext(stream, None)
                if data is None:
                    return
                self._require_peer(name)
                yield _parse_response(data, len(query.cursors))
                del data  # see ``raftd.rpc.stream_limits``
                timeout_s = NEXT_RESPONSE_S

    def _require_peer(self, name: str) -> MemberView:
        node = self._member.members.node(name)
        if node is None:
            raise PeerUnreachable(f"{name} has left the cluster")
        return node


def _merge_response(node: str, reads: list[AttemptRead], response: pb.LogsResponse) -> pb.LogsResponse:
    updates = (reads[update.cursor_index].on_update(node, update) for update in response.updates)
    return pb.LogsResponse(updates=filter(None, updates))


def _parse_response(data: bytes, cursor_count: int) -> pb.LogsResponse:
    """Parse and validate a peer's response. Raises ``DecodeError``."""
    response = pb.LogsResponse.FromString(data)
    for update in response.updates:
        if update.cursor_index >= cursor_count:
            raise DecodeError("unknown cursor")
        if any(chunk.stream not in STREAM_NAMES or chunk.offset > MAX_OFFSET for chunk in update.chunks):
            raise DecodeError("invalid chunk")
    return response
