"""Sans-I/O state machine for client submissions.

`CallCore` consumes events and returns actions to execute in order, so tests can explore any interleaving. `CallDriver`
connects it to futures, blobs and the cluster.

There are two kinds of *operation*. A *call* runs a function and completes with its result. A *request* submits a task
or job array and completes with the assigned ids. Each moves through these stages::

    call:     WAITING -> QUEUED <-> UPLOADING
                         QUEUED <-> SENT -> ACCEPTED -> FETCHING -> FINISHED
    request:             QUEUED <-> SENT                         -> FINISHED

After a disconnect, unacknowledged operations are resent with the same request ids, so the cluster deduplicates them.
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

from raftctl.client import wire
from raftctl.client.calls.futures import Future, is_named
from raftctl.client.calls.requests import RequestBudget, new_request_id, set_request_age
from raftctl.client.models import Accepted
from raftctl.client.serialization.parts import NO_CALL, PickledCall
from raftd import errors
from raftd.base.backoff import ExponentialBackoff
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.file_names import PINNED_PREFIX

INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 2.0
OVERLOAD_BACKOFF_S = 1.0  # before jitter
MAX_IN_FLIGHT_BYTES = 4 * 1024**3  # beyond this, calls queue locally
MAX_WAIT_FOR_IDS = 10_000  # per message
LINGER_PER_CALL_S = 0.0001  # below the cluster's time per call, so that it never starves
MAX_LINGER_S = 0.05
TIMER_PRECISION_S = 0.001  # shorter waits are skipped, and timers may fire this early


class Stage(IntEnum):
    """An operation's lifecycle stage. From UPLOADING to ACCEPTED, a call counts as in flight."""

    WAITING = 0
    """Waiting for the futures among its arguments."""
    QUEUED = 1
    """Waiting to be sent."""
    UPLOADING = 2
    """Its input blobs are being uploaded."""
    SENT = 3
    """Sent, but not yet acknowledged."""
    ACCEPTED = 4
    """Acknowledged, and waiting for its task to finish."""
    FETCHING = 5
    """Its result blob is being downloaded."""
    FINISHED = 6


_IN_FLIGHT = frozenset((Stage.UPLOADING, Stage.SENT, Stage.ACCEPTED))


class Call(Struct, eq=False):
    """A function call.

    Attributes:
        template: the task submission, without payload and request id.
        pickled: the pickled call. Released once the cluster accepts it.
        blobs: additional input blobs shared with other calls, by digest.
        arguments: futures passed as arguments, which must complete before the call is sent.
        request_id: the idempotency key. Empty until the call is first sent.
        stored_bytes: the cluster storage that this call adds, excluding data shared with earlier calls.
        refs: objects to keep alive until the call finishes.
        was_reuploaded: whether the call has used its one retry after a missing blob.
        is_attached: whether it only awaits an existing task, and so does not count as in flight.
        parent: the task id and attempt number whose failure cancels the call.
        may_be_retried: whether the next reported failure may predate a retry. See `CallCore.rejoin`.
        parts: the digests in `pickled`, from when the call is first in flight.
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
    is_attached: bool = False
    parent: tuple[str, int] | None = None
    may_be_retried: bool = False
    parts: tuple[str, ...] = ()

    @property
    def is_tied(self) -> bool:
        """Whether only this client collects the outcome, so that it may release the call's blobs."""
        return bool(self.template.edition) and not self.is_attached and not is_named(self.future)

    def digests(self) -> Iterator[str]:
        """Yield the digests of all input blobs."""
        yield from self.blobs
        yield from self.pickled.parts

    def input_blobs(self) -> dict[str, bytes]:
        """Return the contents of all input blobs, by digest."""
        return {**self.blobs, **{digest: part.data for digest, part in self.pickled.parts.items()}}

    def encode(self) -> pb.Submission:
        """Build the message to send or resend."""
        submission = pb.Submission()
        submission.CopyFrom(self.template)
        if self.request_id:
            submission.request_id = self.request_id
            set_request_age(submission)
        else:
            # Generate the id as late as possible: it contains a timestamp, and the cluster rejects expired ids.
            submission.request_id = self.request_id = new_request_id()
            submission.request_age_ms = 0
        submission.payload = self.pickled.payload()
        if self.parent is not None:
            submission.parent_id, submission.parent_attempt = self.parent
        for digest in self.pickled.parts:
            submission.files[PINNED_PREFIX + digest] = digest
        return submission


class Request(Struct, eq=False):
    """A task or job array submission.

    Attributes:
        future: resolves to the ids or the rejection, or to None at `deadline_s`.
    """

    future: asyncio.Future[Accepted | Exception | None]
    submission: pb.Submission
    deadline_s: float = math.inf
    stage: Stage = Stage.WAITING

    def encode(self) -> pb.Submission:
        """Return the message to send or resend."""
        set_request_age(self.submission)
        return self.submission


Operation = TypeVar("Operation", bound="Call | Request")


# --- actions ----------------------------------------------------------------------------------------------------------


class Send(Struct, frozen=True):
    """Write a message to the stream."""

    message: pb.RunRequest


class UploadBlobs(Struct, frozen=True):
    """Upload the blobs that these calls share, then pass each call to `CallCore.on_uploaded` or `CallCore.remove`."""

    calls: Sequence[Call]


class InvalidateBlobs(Struct, frozen=True):
    """Drop these blobs from the upload cache, because the cluster is missing one of them."""

    digests: Sequence[str]


class ReportStatus(Struct, frozen=True):
    """Report that a call was accepted or has started. Skipped for calls that finish immediately."""

    call: Call
    is_running: bool


class ReportCrash(Struct, frozen=True):
    """Report that a call has crashed and will rerun."""

    call: Call
    crash: pb.TaskCrashed


class FinishCall(Struct, frozen=True):
    """Complete a call's future. If the result is a blob, fetch it first and then call `CallCore.remove`."""

    call: Call
    end: pb.TaskFinished


class Resolve(Struct, frozen=True):
    """Complete a request's future, or fail a call's future."""

    operation: Call | Request
    outcome: Accepted | Exception


class CancelTask(Struct, frozen=True):
    """Cancel the task behind a cancelled future."""

    task_id: str


class SetTimer(Struct, frozen=True):
    """Call `CallCore.send` at this time."""

    at_s: float


class Reconnect(Struct, frozen=True):
    """Fail over to another node, because this one cannot accept tasks."""

    error: errors.Unavailable


Action: TypeAlias = (
    Send
    | UploadBlobs
    | InvalidateBlobs
    | ReportStatus
    | ReportCrash
    | FinishCall
    | Resolve
    | CancelTask
    | SetTimer
    | Reconnect
)


class CallCore:
    """Batching, flow control and retries for one client's operations.

    Args:
        max_in_flight: the maximum number of calls in the cluster.
        are_stored: returns whether these blobs are known to be in the cluster.
        jitter: returns a random backoff factor, to avoid a thundering herd on an overloaded leader.

    Attributes:
        last_error: the most informative reason why requests are stalled, or None after a response.
    """

    def __init__(
        self, max_in_flight: int, are_stored: Callable[[Iterable[str]], bool], jitter: Callable[[], float]
    ) -> None:
        self._max_in_flight = max_in_flight
        self._are_stored = are_stored
        self._jitter = jitter
        self.last_error: errors.RaftdError | None = None
        self._operations: dict[object, Call | Request] = {}  # all unfinished operations, by future
        # The following collections index `_operations`. The queues are in send order, and finished entries are dropped
        # from them lazily.
        self._sent: dict[str, Call] = {}  # calls sent at least once, by request id
        self._calls: deque[Call] = deque()
        self._uploaded: deque[Call] = deque()  # sent ahead of `_calls`
        self._expedited: dict[Call, None] = {}  # an ordered set; they also stay in their queues
        self._requests: deque[Request] = deque()
        self._sent_requests: list[Request] = []  # the one unacknowledged batch
        self._in_flight_count = 0
        self._in_flight_bytes = 0
        # The congestion window, in calls. It becomes finite when the cluster's queue is full, which avoids repeatedly
        # resending every queued call with its inputs.
        self._window = math.inf
        self._is_connected = False
        self._unwatched_ids: list[str] = []  # accepted tasks that the current stream is not yet waiting for
        self._backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        self._send_calls_at_s = 0.0  # calls back off until then after a full queue
        self._send_at_s = 0.0  # everything backs off until then after an overload
        self._linger_from_s = -math.inf  # when calls were last sent without leaving a backlog
        self._linger_until_s = -math.inf  # when the latest linger timer fires
        self._actions: list[Action] = []

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def calls(self) -> list[Call]:
        """All unfinished calls."""
        return [op for op in tuple(self._operations.values()) if isinstance(op, Call)]

    @property
    def requests(self) -> list[Request]:
        """All unfinished requests."""
        return [op for op in self._operations.values() if isinstance(op, Request)]

    @property
    def is_idle(self) -> bool:
        """Whether all operations have finished."""
        return not self._operations

    def find_call(self, future: object) -> Call | None:
        """Return a future's call, unless it has finished."""
        op = self._operations.get(future)
        return op if isinstance(op, Call) else None

    # --- caller events ------------------------------------------------------------------------------------------------

    def add(self, op: Call | Request) -> None:
        """Queue an operation. A call with future arguments waits until it is added again with their values."""
        if not self._operations:
            self.last_error = None
        self._operations[op.future] = op
        if isinstance(op, Request):
            op.stage = Stage.QUEUED
            self._requests.append(op)
        elif not op.arguments:
            op.stage = Stage.QUEUED
            self._calls.append(op)

    def rejoin(self, request_id: str) -> Call | None:
        """Return the call that awaits the outcome of the unfinished task with this request id, if any.

        The task may have been retried, with its earlier failure still on the way, so the call will confirm a failure.
        """
        call = self._sent.get(request_id)
        if call is None or call.stage is Stage.FETCHING:
            return None
        call.may_be_retried = call.stage is Stage.ACCEPTED
        return call

    def attach(self, future: Future[Any], request_id: str, *, is_running: bool) -> list[Action]:
        """Await the existing task that `future` names, if `rejoin` found no call for it."""
        assert future.task_id is not None
        call = Call(
            future, pb.Submission(), NO_CALL, stage=Stage.ACCEPTED, request_id=request_id, is_attached=True
        )
        self._operations[future] = self._sent[request_id] = call
        self._unwatched_ids.append(future.task_id)
        return [ReportStatus(call, is_running)]

    def expedite(self, futures: Iterable[object]) -> None:
        """Send these calls ahead of all others, regardless of the in-flight limits."""
        for future in futures:
            if isinstance(call := self._operations.get(future), Call):
                self._expedited[call] = None

    def cancel(self, future: object) -> list[Action]:
        """Handle a cancelled future, cancelling its task if the cluster has accepted it."""
        op = self._operations.get(future)
        if isinstance(op, Call) and op.request_id in self._sent and op.stage is not Stage.FETCHING:
            if op.stage is Stage.ACCEPTED:
                self._cancel_task(op)
            # Otherwise the task may or may not exist, so wait for the reply.
        elif op is not None:
            self.remove(op)
        return self._take_actions()

    def remove(self, op: Call | Request) -> None:
        """Remove an operation whose future is done."""
        if self._operations.pop(op.future, None) is not None:
            self._transition(op, Stage.FINISHED)
            if isinstance(op, Call):
                if self._sent.get(op.request_id) is op:  # `attach` can replace a call that is fetching
                    del self._sent[op.request_id]
                self._expedited.pop(op, None)

    def remove_all(self) -> Sequence[Call | Request]:
        """Remove and return all operations."""
        ops = tuple(self._operations.values())
        for op in ops:
            self.remove(op)
        return ops

    # --- stream events ------------------------------------------------------------------------------------------------

    def on_connected(self) -> None:
        """Resume sending, and resubscribe to the results of accepted tasks."""
        self._is_connected = True
        self._unwatched_ids = [
            call.future.task_id
            for call in self._sent.values()
            if call.stage is Stage.ACCEPTED and call.future.task_id is not None
        ]

    def on_disconnected(self) -> None:
        """Requeue all unacknowledged operations."""
        self._is_connected = False
        self._requeue(self._calls, [call for call in self._sent.values() if call.stage is Stage.SENT])
        self._requeue(self._requests, self._sent_requests)
        self._sent_requests.clear()

    def on_response(self, response: pb.RunResponse, now_s: float) -> list[Action]:
        """Handle a response from the cluster."""
        for batch in response.responses:
            self._on_request_replies(batch.replies, now_s)
        for crash in response.crashed:
            if crash.request_id in self._sent:
                self._emit(ReportCrash(self._sent[crash.request_id], crash))
        for end in response.finished:
            self._on_task_finished(end)
        if rejected := [
            call for reply in response.replies if (call := self._on_call_reply(reply)) is not None
        ]:
            self._requeue(self._calls, rejected)
            self._window = max(self._in_flight_count, 1)
            self._send_calls_at_s = now_s + self._backoff.next_delay()
            self._emit(SetTimer(self._send_calls_at_s))
        elif response.finished or response.replies:
            self._backoff.reset()
            if self._window < math.inf:
                self._window += max(self._window // 8, 1)  # probe for more capacity
        for request_id in response.running:
            if request_id in self._sent:
                self._emit(ReportStatus(self._sent[request_id], is_running=True))
        if response.missing:
            self._fail_evicted(frozenset(response.missing))
        return self._take_actions()

    def on_uploaded(self, call: Call) -> None:
        """Queue a call whose `UploadBlobs` action has completed."""
        if call.stage is Stage.UPLOADING:
            self._transition(call, Stage.QUEUED)
            self._uploaded.append(call)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, now_s: float) -> list[Action]:
        """Return the next messages, uploads and timers. Call repeatedly until the result is empty."""
        if not self._is_connected:
            return []
        if self._unwatched_ids:
            self._emit(Send(pb.RunRequest(wait_for=self._unwatched_ids[:MAX_WAIT_FOR_IDS])))
            del self._unwatched_ids[:MAX_WAIT_FOR_IDS]
        elif now_s >= self._send_at_s:
            # Requests accumulate while a batch is outstanding, so a thousand separate submissions cost little more than
            # one.
            if not self._sent_requests:
                self._sent_requests = self._send(1, self._requests)
            if (self._calls or self._uploaded) and now_s >= self._send_calls_at_s and not self._linger(now_s):
                self._send_calls(now_s)
        return self._take_actions()

    def _linger(self, now_s: float) -> bool:
        """Return whether to hold queued calls back for batching, and if so, ensure that a timer is set.

        Each message becomes a log entry, which costs as much as several calls. The delay between messages therefore
        grows with the number of calls in flight.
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
        if calls := self._send(0, deque(self._expedited), self._uploaded, self._calls):
            self._sent.update((call.request_id, call) for call in calls)
            has_more = (self._calls or self._uploaded) and not self._is_full
            self._linger_from_s = -math.inf if has_more else now_s

    def _send(self, number: int, *queues: deque[Operation]) -> list[Operation]:
        """Send as many operations as fit in one message, and return them.

        Calls are held back if they need an upload or would exceed the in-flight limits.
        """
        if not any(queues):
            return []
        message = pb.RunRequest(correlation_id=number)
        sent: list[Operation] = []
        to_upload: list[Call] = []
        budget = RequestBudget()
        while (queue := next(filter(None, queues), None)) is not None:
            op = queue[0]
            if op.stage is Stage.QUEUED:
                if isinstance(op, Call) and self._is_full and op not in self._expedited:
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
        # All calls in a program's first `map` wait for the same blob, the runtime environment.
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
        """Return operations to the front of their queue, preserving their order."""
        for op in reversed(ops):
            if op.stage is not Stage.FINISHED:
                self._transition(op, Stage.QUEUED)
                queue.appendleft(op)

    def _transition(self, op: Call | Request, stage: Stage) -> None:
        """Change an operation's stage and update the in-flight totals."""
        if isinstance(op, Call) and not op.is_attached:
            was_in_flight, is_in_flight = op.stage in _IN_FLIGHT, stage in _IN_FLIGHT
            if is_in_flight != was_in_flight:
                delta = 1 if is_in_flight else -1
                if is_in_flight:
                    op.stored_bytes = op.stored_bytes or op.pickled.count_new_bytes()
                    op.parts = tuple(op.pickled.parts)
                self._in_flight_count += delta
                self._in_flight_bytes += delta * op.stored_bytes
        op.stage = stage

    # --- responses ----------------------------------------------------------------------------------------------------

    def _on_request_replies(self, replies: Sequence[pb.SubmitReply], now_s: float) -> None:
        """Handle the replies to the outstanding request batch."""
        outcomes = [wire.decode_reply(reply) for reply in replies]
        if unavailable := [result for result in outcomes if isinstance(result, errors.Unavailable)]:
            self._emit(Reconnect(unavailable[0]))
            return
        requests, self._sent_requests = self._sent_requests, []
        if type(outcomes[0]) is errors.Overloaded:  # unlike its subclass, this rejects the whole batch
            self.last_error = outcomes[0]
            self._requeue(self._requests, requests)
            self._send_at_s = now_s + OVERLOAD_BACKOFF_S * self._jitter()
            self._emit(SetTimer(self._send_at_s))
            return
        self.last_error = None
        for request, outcome in zip(requests, outcomes, strict=True):
            if request.stage is Stage.SENT:  # otherwise the caller has stopped waiting
                self.remove(request)
                self._emit(Resolve(request, outcome))

    def _on_call_reply(self, reply: pb.SubmitReply) -> Call | None:
        """Handle a call's reply. Return the call if it must be resent after a backoff."""
        call = self._sent.get(reply.request_id)
        if call is None or call.stage is not Stage.SENT:
            return None
        if reply.HasField("accepted"):
            call.future.task_id = reply.accepted.task_id
            call.pickled = NO_CALL  # free the memory
            self._transition(call, Stage.ACCEPTED)
            if call.future.done():  # cancelled or aborted
                self._cancel_task(call)
            else:
                self._emit(ReportStatus(call, is_running=False))
            return None
        error = wire.decode_error(reply.error)
        if isinstance(error, errors.Unavailable):
            self._emit(Reconnect(error))
        elif error.retryable:
            return call
        elif isinstance(error, errors.BlobNotFound) and not call.was_reuploaded:
            # The blob was lost, or garbage collected while this process was suspended.
            call.was_reuploaded = True
            self._emit(InvalidateBlobs(tuple(call.digests())))
            # The queue is not full, so no backoff is needed.
            self._transition(call, Stage.QUEUED)
            self._uploaded.append(call)
        else:
            self._fail(call, error)
        return None

    def _on_task_finished(self, end: pb.TaskFinished) -> None:
        """Handle a finished task, ignoring duplicate reports."""
        call = self._sent.get(end.request_id)
        if call is None or call.stage is Stage.FETCHING:
            return
        if call.is_attached and call.future.task_id != end.task_id:  # another owner's equal request id
            return
        if call.may_be_retried and end.state != pb.TASK_STATE_SUCCEEDED:
            call.may_be_retried = False
            self._unwatched_ids.append(end.task_id)  # subscribing is a linearizable read
            return
        call.future.task_id = end.task_id
        if end.HasField("blob") and not call.future.cancelled():
            self._transition(call, Stage.FETCHING)
        else:
            self.remove(call)
        self._emit(FinishCall(call, end))

    def _fail_evicted(self, task_ids: frozenset[str]) -> None:
        """Fail the calls whose tasks the cluster has evicted."""
        for call in [call for call in self._sent.values() if call.future.task_id in task_ids]:
            message = f"{call.future.task_id} was evicted or purged, along with its result"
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
