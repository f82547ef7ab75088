"""Run: one stream that submits tasks and sends back their results.

The stream is served by any node. A follower forwards the submissions, and reads the results from its own state.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from contextvars import copy_context
from itertools import islice
from typing import Any, TypeAlias

from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.ref import SMALL_BLOB_BYTES
from raftd.codec.api import encode_rejection, encode_task_end
from raftd.errors import InvalidRequest, RaftdError, TaskNotFound, Unavailable
from raftd.node.change_feed import TaskNotifier
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import (
    Context,
    caller_version,
    check_fields,
    local_context,
    to_rejection,
)
from raftd.rpc.principal import Principal, current_principal
from raftd.scheduler.rules.request_ids import strip_owner
from raftd.scheduler.state.model import Task
from raftd.services import ownership
from raftd.services.member_service import ServingMember
from raftd.services.scheduler.submissions import SubmissionHandler
from raftd.wire.proto_mapper import parse_id
from raftd.wire.stream import respond

PROGRESS_S = 0.05
"""How long to wait before telling the client that a task was accepted or has started. Most tasks end earlier. Then only
their results are sent."""

MAX_IN_FLIGHT = 4_000
PAYLOAD_BYTES_AT_ONCE = 16 * 1024 * 1024
"""With this many unanswered submissions of one stream, or this many bytes of them, further requests wait in
the stream."""

TOGETHER_BYTES = 4096
TOGETHER_MAX = 32
"""Requests with a single task and up to ``TOGETHER_BYTES`` are submitted together if they arrive at the same time, but
at most ``TOGETHER_MAX`` of them."""

RESPONSE_BYTES = 1024 * 1024
"""When a response has reached this size, further results go into the next one."""

_END_BYTES = 100  # the approximate size of the message about a task's end, without its result and reason


class RunStream:
    """One stream: the tasks whose ends the client waits for, and the responses that must still be sent.

    ``raftd.node.change_feed`` calls it when a task starts or ends.
    """

    def __init__(self, awaited: TaskNotifier, blobs: ClusterBlobs) -> None:
        self._awaited = awaited
        self._blobs = blobs
        self._unanswered_count = 0
        """Unanswered requests plus their submissions (``MAX_IN_FLIGHT``)."""
        self._unanswered_bytes = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._open: set[str] = set()  # the request ids of tasks that have not ended, as the log has them
        self._ended: list[Task] = []
        self._replies: list[pb.SubmitReply] = []
        self._answers: list[pb.SubmitResponse] = []
        self._missing: list[str] = []
        self._accepted: list[pb.SubmitReply] = []
        """Replies that wait for a moment. If the task ends in this time, the client gets only the ended task."""
        self._started: list[str] = []
        self._running: list[str] = []
        self._context = copy_context()
        """Has the caller. ``started`` is called outside of its call."""
        self._reporting: asyncio.TimerHandle | None = None
        self._more = asyncio.Event()
        self._writing = asyncio.Lock()
        self._answered = asyncio.Event()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the stream must end. It has the error if the stream has failed."""

    # --- raftd.node.change_feed.Waiter ------------------------------------------------------------------------------

    def started(self, task: Task) -> None:
        """See ``Waiter``."""
        self._started.append(task.request_id)
        self._report_soon()

    def finished(self, task: Task) -> None:
        """See ``Waiter``."""
        self._open.discard(task.request_id)
        self._ended.append(task)
        self._more.set()

    def interrupted(self) -> None:
        """See ``Waiter``."""
        self.fail(Unavailable("this node may have missed the end of a task", try_="open another stream"))

    def found(self, task: Task) -> None:
        """Wait for a task that was accepted earlier. If it has already ended, report its end at once."""
        if task.state.terminal:
            self._awaited.remove((task.request_id,), self)
            self.finished(task)
        else:
            self.wait_for((task.request_id,))

    # --- answers ------------------------------------------------------------------------------------------------

    def wait_for(self, request_ids: Sequence[str]) -> None:
        """Wait for the tasks of these requests, unless the stream has ended meanwhile."""
        if self.closed.done():
            return
        self._open.update(request_ids)
        self._awaited.add(request_ids, self)

    def answer_number(self, number: int, replies: Iterable[pb.SubmitReply]) -> None:
        """Send the replies to the request with this number, which the client has chosen."""
        self._answers.append(pb.SubmitResponse(number=number, replies=replies))
        self._more.set()

    def answer(self, replies: Sequence[pb.SubmitReply]) -> None:
        """Send the replies to submissions: refusals now, acceptances with the next report of progress."""
        refused = [reply for reply in replies if reply.HasField("refusal")]
        if refused:
            request_ids = [ownership.private(reply.request_id) for reply in refused]
            self._open.difference_update(request_ids)
            self._awaited.remove(request_ids, self)
            self._replies += refused
            self._more.set()
        self._accepted += filter(self._is_open, replies)
        if self._accepted:
            self._report_soon()

    def report_missing(self, task_id: str, request_id: str) -> None:
        """Tell the client that a task does not exist any more.

        If ``request_id`` is not empty, the client has just submitted this task again. Then refuse the submission.
        """
        if request_id:
            gone = TaskNotFound(f"{task_id} was accepted before, and its record has been deleted")
            self.answer([pb.SubmitReply(request_id=request_id, refusal=encode_rejection(to_rejection(gone)))])
        else:
            self._missing.append(task_id)
            self._more.set()

    def fail(self, error: BaseException) -> None:
        """End the stream with an error."""
        if not self.closed.done():
            self.closed.set_exception(error)

    def close(self) -> None:
        """Stop handling requests, and stop waiting for tasks. Idempotent."""
        for task in self._tasks:
            task.cancel()
        self._awaited.remove(self._open, self)
        if self._reporting is not None:
            self._reporting.cancel()
        if not self.closed.done():
            self.closed.set_result(None)
        elif not self.closed.cancelled():
            self.closed.exception()  # retrieve the exception, so that asyncio does not log it

    def _is_open(self, reply: pb.SubmitReply) -> bool:
        return ownership.private(reply.request_id) in self._open

    def _report_soon(self) -> None:
        if self._reporting is None:
            self._reporting = asyncio.get_running_loop().call_later(
                PROGRESS_S, self._report, context=self._context
            )

    def _report(self) -> None:
        """Tell the client which of its unfinished tasks were accepted or have started."""
        self._reporting = None
        self._replies += filter(self._is_open, self._accepted)
        self._running += (strip_owner(request_id) for request_id in self._started if request_id in self._open)
        self._accepted.clear()
        self._started.clear()
        if self._replies or self._running:
            self._more.set()

    # --- requests -----------------------------------------------------------------------------------------------

    def begin(self, request: pb.RunRequest) -> None:
        """Count a request that is being handled now. Earlier requests may still be in progress."""
        self._unanswered_count += 1 + len(request.submit.submissions)
        self._unanswered_bytes += request.ByteSize()

    def end(self, request: pb.RunRequest) -> None:
        """Record that a request was handled."""
        self._unanswered_count -= 1 + len(request.submit.submissions)
        self._unanswered_bytes -= request.ByteSize()
        self._answered.set()

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine. If it fails, the stream ends. If the stream ends, the coroutine is cancelled."""
        if self.closed.done():
            work.close()
            return
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    async def room(self) -> None:
        """Wait while this stream has enough to do, or while its client does not read the responses."""
        while self._unanswered_count >= MAX_IN_FLIGHT or self._unanswered_bytes >= PAYLOAD_BYTES_AT_ONCE:
            self._answered.clear()
            await self._answered.wait()
        async with self._writing:
            pass

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    # --- responses ----------------------------------------------------------------------------------------------

    async def write(self, context: Context) -> None:
        """Send responses until cancelled. Everything that happens during a write is in the next response."""
        while True:
            await self._more.wait()
            self._more.clear()
            while response := await self._take():
                async with self._writing:
                    await respond(context, response)

    async def _take(self) -> pb.RunResponse | None:
        """Return the next response, or None if there is nothing to send."""
        if not (self._ended or self._answers or self._replies or self._running or self._missing):
            return None
        count = size = 0
        small: list[str] = []
        while count < len(self._ended) and size < RESPONSE_BYTES:
            result = self._ended[count].result
            size += _END_BYTES + len(self._ended[count].reason.encode())
            if isinstance(result, bytes):
                size += len(result)
            elif result is not None and result.size_bytes <= SMALL_BLOB_BYTES:
                size += result.size_bytes
                small.append(result.digest)
            count += 1
        ended = self._ended[:count]
        del self._ended[:count]
        # Add these results here, so that the client need not ask for each of them.
        results = await self._blobs.read(small) if small else {}
        response = pb.RunResponse(
            replies=self._replies,
            ended=[encode_task_end(ownership.shown(task), results) for task in ended],
            running=self._running,
            missing=self._missing,
            answers=self._answers,
        )
        self._replies, self._running, self._missing = [], [], []
        self._answers = []
        return response


Request: TypeAlias = tuple[RunStream, pb.RunRequest]
"""A request, and the stream on which it has arrived."""


class Runs:
    """Serves the call ``Run``: a stream that submits tasks and returns their results."""

    def __init__(self, member: ServingMember, submissions: SubmissionHandler) -> None:
        self._member = member
        self._submissions = submissions
        self._together: dict[Principal, list[Request]] = {}
        """For each caller, the small requests of its streams that have arrived in this turn of the event loop. They are
        submitted together, which takes half as much time as one after the other."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, requests: AsyncIterator[pb.RunRequest], context: Context) -> None:
        """Serve one stream until the client closes it, or until it fails."""
        await context.send_initial_metadata(())
        stream = RunStream(self._member.awaited, self._member.blobs)
        try:
            stream.run(stream.write(context))
            stream.run(self._read(stream, requests, caller_version(context)))
            await stream.closed
        finally:
            stream.close()

    async def _read(self, stream: RunStream, requests: AsyncIterator[pb.RunRequest], version: str) -> None:
        # gRPC delivers at most one request of a stream in each turn of the event loop. So a client that sends thousands
        # of them does not delay Raft's messages.
        async for request in requests:
            check_fields(request, version)
            self._begin(stream, request)
            await stream.room()
        stream.close()

    def _begin(self, stream: RunStream, request: pb.RunRequest) -> None:
        """Begin to handle a request."""
        stream.begin(request)
        if request.wait_for or not _is_single_task(request.submit) or request.ByteSize() > TOGETHER_BYTES:
            stream.run(self._handle(stream, request))
            return
        together = self._together.setdefault(current_principal(), [])
        if not together:
            task = asyncio.create_task(self._submit_together(together))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        together.append((stream, request))
        if len(together) == TOGETHER_MAX:
            del self._together[current_principal()]

    async def _handle(self, stream: RunStream, request: pb.RunRequest) -> None:
        """Handle one request. If its stream ends, this is cancelled."""
        try:
            if request.wait_for:
                await self._look_up(stream, dict.fromkeys(request.wait_for, ""))
            if request.number or request.HasField("submit"):
                _check(request)
                await self._submit([(stream, request)])
        finally:
            stream.end(request)

    async def _submit_together(self, requests: list[Request]) -> None:
        """Handle small requests of several streams. If one of the streams ends, the others still get their answers."""
        if requests is self._together.get(current_principal()):
            del self._together[current_principal()]  # requests that arrive from now on are submitted later
        valid = []
        for stream, request in requests:
            try:
                _check(request)
            except InvalidRequest as error:
                stream.fail(error)
            else:
                valid.append((stream, request))
        try:
            if valid:
                await self._submit(valid)
        except Exception as error:
            for stream, _ in requests:
                stream.fail(error)
        finally:
            for stream, request in requests:
                stream.end(request)

    async def _submit(self, requests: Sequence[Request]) -> None:
        """Submit the tasks of these requests together, and answer each request."""
        for stream, request in requests:
            if not request.number:
                # Begin to wait before submitting: a task may end before this node has received the reply.
                stream.wait_for([ownership.private(one.request_id) for one in request.submit.submissions])
        replies = iter(await self._replies(requests))
        for stream, request in requests:
            own = list(islice(replies, len(request.submit.submissions)))
            if request.number:
                stream.answer_number(request.number, own)
                continue
            stream.answer(own)
            # The cluster already knew these tasks. They may have ended before this stream waited for them.
            known = {reply.accepted.task_id: reply.request_id for reply in own if reply.accepted.duplicate}
            if known:
                stream.run(self._look_up(stream, known))

    async def _replies(self, requests: Sequence[Request]) -> Sequence[pb.SubmitReply]:
        """Return the replies to all submissions of these requests, in order."""
        together = pb.SubmitRequest()
        for _, request in requests:
            together.MergeFrom(request.submit)
        try:
            return (await self._submissions.submit(together, local_context(), len(requests))).replies
        except RaftdError as error:
            if isinstance(error, InvalidRequest) and len(requests) > 1:
                # Submit each request alone, so that an invalid one does not refuse the tasks of other clients.
                alone = await asyncio.gather(*(self._replies([one]) for one in requests))
                return [reply for replies in alone for reply in replies]
            refusal = encode_rejection(to_rejection(error))
            submissions = [one for _, request in requests for one in request.submit.submissions]
            return [pb.SubmitReply(request_id=one.request_id, refusal=refusal) for one in submissions]

    async def _look_up(self, stream: RunStream, accepted: Mapping[str, str]) -> None:
        """Wait for tasks that the cluster accepted earlier. Some of them may have ended already.

        Args:
            accepted: the ids of the tasks, each with its request id or an empty text.
        """
        numbers = {parse_id(task_id, "t"): request_id for task_id, request_id in accepted.items()}

        await self._member.forwarder.read_barrier(local_context())
        for number, request_id in numbers.items():
            task = self._member.state.tasks.get(number)
            if task is None:
                stream.report_missing(f"t{number}", request_id)
            elif ownership.is_hidden(task.spec):  # this stream would replace the one on which the owner waits
                await ownership.check(self._member, f"t{number}", local_context())
            elif task.job_id is not None:
                raise InvalidRequest(f"t{number} belongs to a job", try_="watch the job")
            else:
                stream.found(task)


def _is_single_task(request: pb.SubmitRequest) -> bool:
    return len(request.submissions) == 1 and not request.submissions[0].HasField("array")


def _check(request: pb.RunRequest) -> None:
    """Raise InvalidRequest if the stream cannot serve a request. This ends the stream."""
    for submission in request.submit.submissions:
        if not submission.request_id:
            raise InvalidRequest(
                "the Run stream needs a request id for each submission", try_="choose one, or call Submit"
            )
        if submission.HasField("array") and not request.number:
            raise InvalidRequest(
                "the Run stream waits only for single tasks, not for arrays",
                try_="to submit arrays without waiting for them, set RunRequest.number",
            )
