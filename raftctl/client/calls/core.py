"""What a client submits, as a pure core: it decides what to send, and what the answers of the cluster mean.

`CallCore` gets events, and returns the actions that the client must carry out, in this order. It does no input or
output, so tests can try every order of events. `calls.Calls` connects it to futures, blobs and the cluster.

A *call* runs a function, and the client wants its result. A *request* submits a task or array, and the client wants
only the ids. All of them are in one dictionary, and each has a `Stage`:

    call:     WAITING -> QUEUED <-> STORING
                         QUEUED <-> SENT -> ACCEPTED -> FETCHING -> ENDED
    request:             QUEUED <-> SENT                         -> ENDED

If a connection breaks, the submissions without an answer return to the queue. The client sends them again with the same
request ids, so the cluster creates no task twice.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import groupby
from typing import Any, TypeAlias, TypeVar

from msgspec import Struct, field

from raftctl.client import errors, wire
from raftctl.client.calls.futures import Future
from raftctl.client.calls.requests import RequestBudget, new_request_id, set_request_age
from raftctl.client.models import Accepted
from raftctl.client.parts import NO_CALL, PickledCall
from raftd.base.backoff import ExponentialBackoff
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.files import PINNED_PREFIX

INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 2.0
OVERLOAD_BACKOFF_S = 1.0  # about how long to send nothing after an overloaded leader has refused something
MAX_IN_FLIGHT_BYTES = 4 * 1024**3  # with this many bytes in the cluster, further calls wait in this process
MAX_WAIT_FOR_IDS = 10_000  # one message can ask for the results of this many tasks
LINGER_PER_CALL_S = 0.0001  # less than the cluster needs for a call, so it does not run out of work
MAX_LINGER_S = 0.05
TIMER_PRECISION_S = 0.001  # a shorter wait is left out, and a timer may be this much too early


class Stage(IntEnum):
    """What happens to a call or request now. From STORING to ACCEPTED, a call uses room in the cluster."""

    WAITING = 0
    """It waits for the results of other calls, which are its arguments."""
    QUEUED = 1
    """It waits for a connection, and for its turn."""
    UPLOADING = 2
    """The blobs that its task reads are being stored."""
    SENT = 3
    """It was sent, and the cluster has not answered yet."""
    ACCEPTED = 4
    """The cluster has the task. Its end is awaited."""
    FETCHING = 5
    """The task has ended, and its result is being fetched."""
    FINISHED = 6


_IN_FLIGHT = frozenset((Stage.UPLOADING, Stage.SENT, Stage.ACCEPTED))


class Call(Struct, eq=False):
    """A function call.

    Attributes:
        template: the submission of the call's task, without the payload and the request id.
        pickled: the pickled call; empty after the cluster has accepted the call.
        blobs: further blobs that the task reads and that other calls share, by digest.
        arguments: futures whose results are arguments of the call. The call is sent when they have ended.
        request_id: the id of the submission; empty until it is sent.
        stored_bytes: how many bytes the cluster must store for this call, and for no earlier one.
        kept: objects that must exist until the call has ended.
        was_reuploaded: whether the cluster has refused it once because it lacked a blob.
    """

    future: Future[Any]
    template: pb.Submission
    pickled: PickledCall
    blobs: Mapping[str, bytes] = field(default_factory=dict)
    arguments: Sequence[concurrent.futures.Future[Any]] = ()
    stage: Stage = Stage.WAITING
    request_id: str = ""
    stored_bytes: int = 0
    refs: object = None
    was_reuploaded: bool = False

    def digests(self) -> Iterator[str]:
        """Yield the digests of all blobs that the task reads."""
        yield from self.blobs
        yield from self.pickled.parts

    def encode(self) -> pb.Submission:
        """Return the message for the next try."""
        submission = pb.Submission()
        submission.CopyFrom(self.template)
        if self.request_id:
            submission.request_id = self.request_id
            set_request_age(submission)
        else:
            # Create the id only now: it contains the current time, and the cluster refuses ids that are too old.
            submission.request_id = self.request_id = new_request_id()
            submission.request_age_ms = 0
        submission.payload = self.pickled.payload()
        for digest in self.pickled.parts:
            submission.files[PINNED_PREFIX + digest] = digest
        return submission


class Request(Struct, eq=False):
    """A task or array that a caller submits, and whose ids it wants.

    Attributes:
        future: gets None if there is no answer at the time ``deadline_s``.
    """

    future: asyncio.Future[Accepted | Exception | None]
    submission: pb.Submission
    deadline_s: float = math.inf
    stage: Stage = Stage.WAITING

    def encode(self) -> pb.Submission:
        """Return the message for the next try."""
        set_request_age(self.submission)
        return self.submission


Operation = TypeVar("Operation", bound="Call | Request")


# --- actions ----------------------------------------------------------------------------------------------------------


class Send(Struct, frozen=True):
    """Send this message over the connection."""

    message: pb.RunRequest


class UploadBlobs(Struct, frozen=True):
    """Store the blobs that all these calls read. Then pass each call to `CallCore.on_uploaded`, or to `CallCore.end`."""

    calls: Sequence[Call]


class InvalidateBlobs(Struct, frozen=True):
    """Do not rely on these blobs any more: the cluster lacks one of them."""

    digests: Sequence[str]


class ReportStatus(Struct, frozen=True):
    """Note that the cluster has a call whose task did not end at once.

    Attributes:
        is_running: whether the task has started.
    """

    call: Call
    is_running: bool


class FinishCall(Struct, frozen=True):
    """Complete the future of a call. If the result is a blob, fetch it first, and then call `CallCore.end`."""

    call: Call
    end: pb.TaskEnd


class Resolve(Struct, frozen=True):
    """Complete the future of a request, or let the future of a call fail."""

    operation: Call | Request
    outcome: Accepted | Exception


class CancelTask(Struct, frozen=True):
    """Cancel the task of a call that was cancelled."""

    task_id: str


class SetTimer(Struct, frozen=True):
    """Call `CallCore.send` at this time."""

    at_s: float


class Reconnect(Struct, frozen=True):
    """End the connection and use another node, because this one cannot accept tasks now."""

    error: errors.Unavailable


Action: TypeAlias = (
    Send
    | UploadBlobs
    | InvalidateBlobs
    | ReportStatus
    | FinishCall
    | Resolve
    | CancelTask
    | SetTimer
    | Reconnect
)


class CallCore:
    """Decides what happens to the calls and requests of a client.

    Args:
        max_in_flight: how many calls may be in the cluster at a time.
        are_stored: returns whether the cluster certainly has these blobs.
        jitter: returns a random factor, so that the clients of an overloaded leader do not all come back together.

    Attributes:
        why: the most useful reason why requests have not been answered; None if the last ones were.
    """

    def __init__(
        self,
        max_in_flight: int,
        are_stored: Callable[[Iterable[str]], bool],
        jitter: Callable[[], float],
    ) -> None:
        self._max_in_flight = max_in_flight
        self._are_stored = are_stored
        self._jitter = jitter
        self.last_error: errors.RaftdError | None = None
        self._operations: dict[object, Call | Request] = {}  # everything that has not ended, by its future
        # The following only find what is in `_operations`. The queues have the order in which to send. They may still
        # contain what has ended; it is skipped.
        self._sent: dict[str, Call] = {}  # by request id: calls that were sent at least once
        self._calls: deque[Call] = deque()
        self._uploaded: deque[Call] = deque()  # calls whose blobs have just been stored; they are sent first
        self._requests: deque[Request] = deque()
        self._sent_requests: list[
            Request
        ] = []  # the requests that were sent together, until they are answered
        self._in_flight_count = 0  # how many calls may be in the cluster
        self._in_flight_bytes = 0
        # How many calls may be in the cluster. It becomes finite when the cluster refuses calls because its queue is
        # full. Without it, all waiting calls would be sent again and again, with their inputs.
        self._window = math.inf
        self._is_connected = False
        self._unwatched_ids: list[str] = []  # accepted tasks whose ends this connection does not report yet
        self._backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        self._send_calls_at_s = 0.0  # the queue was full: send no calls before this time
        self._send_at_s = 0.0  # the leader was overloaded: send nothing before this time
        self._linger_from_s = -math.inf  # when the last calls were sent, if all fitted into the message
        self._linger_until_s = -math.inf  # the time of the last `SetTimer` for lingering calls
        self._actions: list[Action] = []

    # --- questions ----------------------------------------------------------------------------------------------------

    @property
    def calls(self) -> list[Call]:
        """All calls that have not ended."""
        return [op for op in tuple(self._operations.values()) if isinstance(op, Call)]

    @property
    def requests(self) -> list[Request]:
        """All requests that have not ended."""
        return [op for op in self._operations.values() if isinstance(op, Request)]

    @property
    def is_idle(self) -> bool:
        """Whether everything has ended."""
        return not self._operations

    # --- events from the callers --------------------------------------------------------------------------------------

    def add(self, op: Call | Request) -> None:
        """Send a call or request as soon as possible. A call with unknown arguments waits until it is added again."""
        if not self._operations:
            self.last_error = None
        self._operations[op.future] = op
        if isinstance(op, Request):
            op.stage = Stage.QUEUED
            self._requests.append(op)
        elif not op.arguments:
            op.stage = Stage.QUEUED
            self._calls.append(op)

    def cancel(self, future: object) -> list[Action]:
        """Handle that the caller has cancelled a future. If the cluster has the task of a call, cancel the task."""
        op = self._operations.get(future)
        if isinstance(op, Call) and op.request_id in self._sent and op.stage is not Stage.FETCHING:
            if op.stage is Stage.ACCEPTED:
                self._cancel_task(op)
            # Otherwise it is unknown whether the cluster has the task. The next answer says so.
        elif op is not None:
            self.remove(op)
        return self._take_actions()

    def remove(self, op: Call | Request) -> None:
        """Remove a call or request, because its future has ended."""
        if self._operations.pop(op.future, None) is not None:
            self._transition(op, Stage.FINISHED)
            if isinstance(op, Call):
                self._sent.pop(op.request_id, None)

    def remove_all(self) -> Sequence[Call | Request]:
        """Remove everything that has not ended, and return it."""
        ops = tuple(self._operations.values())
        for op in ops:
            self.remove(op)
        return ops

    # --- events from the connection -----------------------------------------------------------------------------------

    def on_connected(self) -> None:
        """Use a new connection: ask for the ends of all accepted tasks, and send everything else."""
        self._is_connected = True
        self._unwatched_ids = [
            call.future.task_id
            for call in self._sent.values()
            if call.stage is Stage.ACCEPTED and call.future.task_id is not None
        ]

    def on_disconnected(self) -> None:
        """Return everything that was not answered to the queue."""
        self._is_connected = False
        self._requeue(self._calls, [call for call in self._sent.values() if call.stage is Stage.SENT])
        self._requeue(self._requests, self._sent_requests)
        self._sent_requests.clear()

    def on_response(self, response: pb.RunResponse, now_s: float) -> list[Action]:
        """Handle a message of the cluster."""
        for batch in response.answers:
            self._on_request_replies(batch.replies, now_s)
        for end in response.ended:
            self._on_task_end(end)
        if rejected := [
            call for reply in response.replies if (call := self._on_call_reply(reply)) is not None
        ]:
            self._requeue(self._calls, rejected)
            self._window = max(self._in_flight_count, 1)
            self._send_calls_at_s = now_s + self._backoff.next_delay()
            self._emit(SetTimer(self._send_calls_at_s))
        elif response.ended or response.replies:
            self._backoff.reset()
            if self._window < math.inf:
                self._window += max(self._window // 8, 1)  # find out whether there is more room now
        for request_id in response.running:
            if request_id in self._sent:
                self._emit(ReportStatus(self._sent[request_id], is_running=True))
        if response.missing:
            self._fail_evicted(frozenset(response.missing))
        return self._take_actions()

    def on_uploaded(self, call: Call) -> None:
        """Handle the answer to `UploadBlobs`: the call can be sent."""
        if call.stage is Stage.UPLOADING:
            self._transition(call, Stage.QUEUED)
            self._uploaded.append(call)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, now_s: float) -> list[Action]:
        """Return the next message to send, and what must be done for later ones. Repeat this until nothing is left."""
        if not self._is_connected:
            return []
        if self._unwatched_ids:
            self._emit(Send(pb.RunRequest(wait_for=self._unwatched_ids[:MAX_WAIT_FOR_IDS])))
            del self._unwatched_ids[:MAX_WAIT_FOR_IDS]
        elif now_s >= self._send_at_s:
            # Until the last requests are answered, collect further ones. Then send them together. So a thousand tasks
            # that are submitted one by one cost little more than one task.
            if not self._sent_requests:
                self._sent_requests = self._send(1, self._requests)
            if (self._calls or self._uploaded) and now_s >= self._send_calls_at_s and not self._linger(now_s):
                self._send_calls(now_s)
        return self._take_actions()

    def _linger(self, now_s: float) -> bool:
        """Return whether the queued calls wait for further ones. If so, make sure that a `SetTimer` ends the wait.

        Each message becomes an entry of the log, which costs as much as several calls. So the more calls the cluster
        already has, the longer is the time between two messages.
        """
        deadline_s = self._linger_from_s + min(self._in_flight_count * LINGER_PER_CALL_S, MAX_LINGER_S)
        earliest_s = now_s + TIMER_PRECISION_S
        if deadline_s <= earliest_s:
            return False
        if self._linger_until_s <= earliest_s:
            self._linger_until_s = deadline_s
            self._emit(SetTimer(deadline_s))
        return True

    def _send_calls(self, now_s: float) -> None:
        if calls := self._send(0, self._uploaded, self._calls):
            self._sent.update((call.request_id, call) for call in calls)
            has_more = (self._calls or self._uploaded) and not self._is_full
            self._linger_from_s = -math.inf if has_more else now_s

    def _send(self, number: int, *queues: deque[Operation]) -> list[Operation]:
        """Send as many calls or requests as fit into one message with this number. Return them.

        Calls whose blobs are not stored are left out, and calls for which the cluster has no room.
        """
        if not any(queues):
            return []
        message = pb.RunRequest(number=number)
        sent: list[Operation] = []
        to_upload: list[Call] = []
        budget = RequestBudget()
        while (queue := next(filter(None, queues), None)) is not None:
            op = queue[0]
            if op.stage is Stage.QUEUED:
                if isinstance(op, Call) and self._is_full:
                    break
                if isinstance(op, Request) or self._are_stored(op.digests()):
                    submission = op.encode()
                    if not budget.try_add(submission):
                        break
                    sent.append(op)
                    message.submit.submissions.append(submission)
                    self._transition(op, Stage.SENT)
                else:
                    self._transition(op, Stage.UPLOADING)
                    to_upload.append(op)
            queue.popleft()
        # All calls of a program's first `map` wait for the same blob, its environment.
        for _, calls in groupby(to_upload, key=lambda call: tuple(call.digests())):
            self._emit(UploadBlobs(list(calls)))
        if sent:
            self._emit(Send(message))
        return sent

    @property
    def _is_full(self) -> bool:
        limit = min(self._max_in_flight, self._window)
        return self._in_flight_count >= limit or self._in_flight_bytes >= MAX_IN_FLIGHT_BYTES

    def _requeue(self, queue: deque[Operation], ops: Sequence[Operation]) -> None:
        """Return calls or requests to the front of their queue, in the same order."""
        for op in reversed(ops):
            if op.stage is not Stage.FINISHED:
                self._transition(op, Stage.QUEUED)
                queue.appendleft(op)

    def _transition(self, op: Call | Request, stage: Stage) -> None:
        """Change the stage of a call or request, and count what is in the cluster."""
        if isinstance(op, Call):
            was_in_flight, is_in_flight = op.stage in _IN_FLIGHT, stage in _IN_FLIGHT
            if delta := is_in_flight - was_in_flight:
                if is_in_flight:
                    op.stored_bytes = op.stored_bytes or op.pickled.count_new_bytes()
                self._in_flight_count += delta
                self._in_flight_bytes += delta * op.stored_bytes
        op.stage = stage

    # --- answers of the cluster ---------------------------------------------------------------------------------------

    def _on_request_replies(self, replies: Sequence[pb.SubmitReply], now_s: float) -> None:
        """Handle the replies to the requests of one message."""
        outcomes = [wire.decode_reply(reply) for reply in replies]
        if unavailable := [result for result in outcomes if isinstance(result, errors.Unavailable)]:
            self._emit(Reconnect(unavailable[0]))
            return
        requests, self._sent_requests = self._sent_requests, []
        if isinstance(outcomes[0], errors.Overloaded):  # an overloaded leader refuses all of them
            self.last_error = outcomes[0]
            self._requeue(self._requests, requests)
            self._send_at_s = now_s + OVERLOAD_BACKOFF_S * self._jitter()
            self._emit(SetTimer(self._send_at_s))
            return
        self.last_error = None
        for request, outcome in zip(requests, outcomes, strict=True):
            if request.stage is Stage.SENT:  # otherwise the caller does not wait any more
                self.remove(request)
                self._emit(Resolve(request, outcome))

    def _on_call_reply(self, reply: pb.SubmitReply) -> Call | None:
        """Handle the reply to a call. If the call must be sent again later, return it."""
        call = self._sent.get(reply.request_id)
        if call is None or call.stage is not Stage.SENT:
            return None
        if reply.HasField("accepted"):
            call.future.task_id = reply.accepted.task_id
            call.pickled = NO_CALL  # free the memory
            self._transition(call, Stage.ACCEPTED)
            if call.future.cancelled():
                self._cancel_task(call)
            else:
                self._emit(ReportStatus(call, is_running=False))
            return None
        error = wire.decode_refusal(reply.refusal)
        if isinstance(error, errors.Unavailable):
            self._emit(Reconnect(error))
        elif error.retryable:
            return call
        elif isinstance(error, errors.BlobNotFound) and not call.was_reuploaded:
            # A blob is lost, or the cluster has deleted it while this process was paused.
            call.was_reuploaded = True
            self._emit(InvalidateBlobs(tuple(call.digests())))
            # The queue is not full, so the call need not wait until another one ends.
            self._transition(call, Stage.QUEUED)
            self._uploaded.append(call)
        else:
            self._fail(call, error)
        return None

    def _on_task_end(self, end: pb.TaskEnd) -> None:
        """Handle the end of a call's task. It can be reported twice."""
        call = self._sent.get(end.request_id)
        if call is None or call.stage is Stage.FETCHING:
            return
        call.future.task_id = end.task_id
        if end.HasField("blob") and not call.future.cancelled():
            self._transition(call, Stage.FETCHING)
        else:
            self.remove(call)
        self._emit(FinishCall(call, end))

    def _fail_evicted(self, task_ids: frozenset[str]) -> None:
        """Fail the calls with these tasks, which the cluster does not know any more."""
        for call in [call for call in self._sent.values() if call.future.task_id in task_ids]:
            message = f"the record of {call.future.task_id} has been deleted, and its result with it"
            self._fail(call, errors.TaskNotFound(message))

    def _cancel_task(self, call: Call) -> None:
        assert call.future.task_id is not None, "the cluster has accepted the call"
        self._emit(CancelTask(call.future.task_id))
        self.remove(call)

    def _fail(self, call: Call, error: Exception) -> None:
        self.remove(call)
        self._emit(Resolve(call, error))

    def _emit(self, action: Action) -> None:
        self._actions.append(action)

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions
