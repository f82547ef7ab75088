"""Sans-I/O state machine for the tasks whose results a client awaits.

`StreamCore` consumes events and returns actions to execute in order, so tests can explore any interleaving.
`TaskStream` connects it to blobs and the cluster. Each task moves through these stages::

    WAITING -> QUEUED <-> UPLOADING
               QUEUED <-> SENT -> ACCEPTED -> FETCHING -> FINISHED

After a disconnect, unacknowledged tasks are resent with the same request ids, so the cluster deduplicates them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import groupby
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from msgspec import Struct

from raftctl.client import wire
from raftctl.client.blobs.spooled import BlobData
from raftctl.client.submit.batches import RequestBudget
from raftd import errors
from raftd.base.backoff import ExponentialBackoff
from raftd.pb import scheduler_pb2 as pb

INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 2.0
MAX_IN_FLIGHT_BYTES = 4 * 1024**3  # beyond this, tasks queue locally
MAX_WAIT_FOR_IDS = 10_000  # per message
LINGER_PER_TASK_S = 0.0001  # below the cluster's time per task, so that it never starves
MAX_LINGER_S = 0.05
TIMER_PRECISION_S = 0.001  # shorter waits are skipped, and timers may fire this early


class Stage(IntEnum):
    """A task's lifecycle stage. From UPLOADING to ACCEPTED, a task counts as in flight."""

    WAITING = 0
    """Its submitter has yet to complete its payload."""
    QUEUED = 1
    """Waiting to be sent."""
    UPLOADING = 2
    """Its input blobs are being uploaded."""
    SENT = 3
    """Sent, but not yet acknowledged."""
    ACCEPTED = 4
    """Acknowledged, but not finished."""
    FETCHING = 5
    """Its result blob is being downloaded."""
    FINISHED = 6


_IN_FLIGHT = frozenset((Stage.UPLOADING, Stage.SENT, Stage.ACCEPTED))


class Handle(Protocol):
    """What a task's submitter waits on. Any thread may complete or cancel it."""

    task_id: str | None

    def done(self) -> bool:
        """Return whether nobody waits for the result any more."""

    def cancelled(self) -> bool:
        """Return whether it was cancelled before the task started."""


class AwaitedTask(Protocol):
    """A task with an opaque payload.

    Attributes:
        template: the submission, without payload and request id.
        request_id: the idempotency key. Empty until the task is first sent.
        stored_bytes: the cluster storage that it adds, excluding data shared with earlier tasks.
        was_reuploaded: whether it has used its one retry after a missing blob.
        is_attached: whether it already existed, and so does not count as in flight.
        may_be_retried: whether the next reported failure may predate a retry. See `StreamCore.rejoin`.
    """

    template: pb.Submission
    stage: Stage
    request_id: str
    stored_bytes: int
    was_reuploaded: bool
    is_attached: bool
    may_be_retried: bool

    @property
    def future(self) -> Handle:
        """Identifies the task, and receives its id."""

    @property
    def is_tied(self) -> bool:
        """Whether only this client collects the outcome."""

    def digests(self) -> Iterator[str]:
        """Yield the digests of all input blobs."""

    def input_blobs(self) -> dict[str, BlobData]:
        """Return the contents of all input blobs, by digest."""

    def list_releasable(self) -> list[str]:
        """Return the digests of the input blobs that a release may delete."""

    def measure(self) -> None:
        """Set `stored_bytes`."""

    def drop_payload(self) -> None:
        """Free the payload, which the cluster has accepted."""

    def encode(self) -> pb.Submission:
        """Build the message to send or resend, and set `request_id`."""


T = TypeVar("T", bound=AwaitedTask)


# --- actions ----------------------------------------------------------------------------------------------------------


class Send(Struct, frozen=True):
    """Write a message to the stream."""

    message: pb.RunRequest


class UploadBlobs(Struct, Generic[T], frozen=True):
    """Upload the blobs that these tasks share, then pass each to `StreamCore.on_uploaded` or `StreamCore.remove`."""

    tasks: Sequence[T]


class InvalidateBlobs(Struct, frozen=True):
    """Drop these blobs from the upload cache, because the cluster is missing one of them."""

    digests: Sequence[str]


class ReportStatus(Struct, Generic[T], frozen=True):
    """Report that a task was accepted or has started. Skipped for tasks that finish immediately."""

    task: T
    is_running: bool


class ReportCrash(Struct, Generic[T], frozen=True):
    """Report that a task has crashed and will rerun."""

    task: T
    crash: pb.TaskCrashed


class FinishTask(Struct, Generic[T], frozen=True):
    """Deliver a task's outcome. If the result is a blob, fetch it first and then call `StreamCore.remove`."""

    task: T
    end: pb.TaskFinished


class FailTask(Struct, Generic[T], frozen=True):
    """Report that a task was rejected or evicted."""

    task: T
    error: Exception


class CancelTask(Struct, frozen=True):
    """Cancel the task behind a cancelled future."""

    task_id: str


class SetTimer(Struct, frozen=True):
    """Call `StreamCore.send` at this time."""

    at_s: float


class Reconnect(Struct, frozen=True):
    """Fail over to another node, because this one cannot accept tasks."""

    error: errors.Unavailable


Action: TypeAlias = (
    Send
    | UploadBlobs[Any]
    | InvalidateBlobs
    | ReportStatus[Any]
    | ReportCrash[Any]
    | FinishTask[Any]
    | FailTask[Any]
    | CancelTask
    | SetTimer
    | Reconnect
)


class StreamCore(Generic[T]):
    """Batching, flow control and retries for one client's awaited tasks.

    Args:
        max_in_flight: the maximum number of tasks in the cluster.
        are_stored: returns whether these blobs are known to be in the cluster.
    """

    def __init__(self, max_in_flight: int, are_stored: Callable[[Iterable[str]], bool]) -> None:
        self._max_in_flight = max_in_flight
        self._are_stored = are_stored
        self._tasks: dict[object, T] = {}  # all unfinished tasks, by future
        # The following collections index `_tasks`. The queues are in send order, and finished entries are dropped
        # from them lazily.
        self._sent: dict[str, T] = {}  # tasks sent at least once, by request id
        self._queue: deque[T] = deque()
        self._uploaded: deque[T] = deque()  # sent ahead of `_calls`
        self._expedited: dict[T, None] = {}  # an ordered set; they also stay in their queues
        self._in_flight_count = 0
        self._in_flight_bytes = 0
        # The congestion window, in tasks. It becomes finite when the cluster's queue is full, which avoids repeatedly
        # resending every queued task with its inputs.
        self._window = math.inf
        self._is_connected = False
        self._unwatched_ids: list[str] = []  # accepted tasks that the current stream is not yet waiting for
        self._backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        self._send_at_s = 0.0  # tasks back off until then after a full queue
        self._linger_from_s = -math.inf  # when tasks were last sent without leaving a backlog
        self._linger_until_s = -math.inf  # when the latest linger timer fires
        self._actions: list[Action] = []

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def tasks(self) -> list[T]:
        """All unfinished tasks, oldest first. Thread-safe."""
        return list(self._tasks.values())

    @property
    def is_idle(self) -> bool:
        """Whether all tasks have finished."""
        return not self._tasks

    def find(self, future: object) -> T | None:
        """Return a future's task, unless it has finished."""
        return self._tasks.get(future)

    # --- caller events ------------------------------------------------------------------------------------------------

    def add(self, task: T, *, is_ready: bool = True) -> None:
        """Queue a task. One that is not ready waits until it is added again."""
        self._tasks[task.future] = task
        if is_ready:
            task.stage = Stage.QUEUED
            self._queue.append(task)

    def rejoin(self, request_id: str) -> T | None:
        """Return the unfinished task with this request id, if it is already awaited.

        The task may have been retried, with its earlier failure still on the way, so a failure will be confirmed.
        """
        task = self._sent.get(request_id)
        if task is None or task.stage is Stage.FETCHING:
            return None
        task.may_be_retried = task.stage is Stage.ACCEPTED
        return task

    def attach(self, task: T, *, is_running: bool) -> list[Action]:
        """Await an existing task, if `rejoin` did not find it."""
        assert task.future.task_id is not None
        task.stage, task.is_attached = Stage.ACCEPTED, True
        self._tasks[task.future] = self._sent[task.request_id] = task
        self._unwatched_ids.append(task.future.task_id)
        return [ReportStatus(task, is_running)]

    def expedite(self, futures: Iterable[object]) -> None:
        """Send these tasks ahead of all others, regardless of the in-flight limits."""
        for future in futures:
            if (task := self._tasks.get(future)) is not None:
                self._expedited[task] = None

    def cancel(self, future: object) -> list[Action]:
        """Handle a cancelled future, cancelling its task if the cluster has accepted it."""
        task = self._tasks.get(future)
        if task is not None and task.request_id in self._sent and task.stage is not Stage.FETCHING:
            if task.stage is Stage.ACCEPTED:
                self._cancel_task(task)
            # Otherwise the task may or may not exist, so wait for the reply.
        elif task is not None:
            self.remove(task)
        return self._take_actions()

    def remove(self, task: T) -> None:
        """Remove a task that is no longer awaited."""
        if self._tasks.pop(task.future, None) is not None:
            self._transition(task, Stage.FINISHED)
            if self._sent.get(task.request_id) is task:  # `attach` can replace a task that is fetching
                del self._sent[task.request_id]
            self._expedited.pop(task, None)

    # --- stream events ------------------------------------------------------------------------------------------------

    def on_connected(self) -> None:
        """Resume sending, and resubscribe to the results of accepted tasks."""
        self._is_connected = True
        self._unwatched_ids = [
            task.future.task_id
            for task in self._sent.values()
            if task.stage is Stage.ACCEPTED and task.future.task_id is not None
        ]

    def on_disconnected(self) -> None:
        """Requeue all unacknowledged tasks."""
        self._is_connected = False
        self._requeue([task for task in self._sent.values() if task.stage is Stage.SENT])

    def on_response(self, response: pb.RunResponse, now_s: float) -> list[Action]:
        """Handle a response from the cluster."""
        for crash in response.crashed:
            if crash.request_id in self._sent:
                self._emit(ReportCrash(self._sent[crash.request_id], crash))
        for end in response.finished:
            self._on_task_finished(end)
        if rejected := [task for reply in response.replies if (task := self._on_reply(reply)) is not None]:
            self._requeue(rejected)
            self._window = max(self._in_flight_count, 1)
            self._send_at_s = now_s + self._backoff.next_delay()
            self._emit(SetTimer(self._send_at_s))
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

    def on_uploaded(self, task: T) -> None:
        """Queue a task whose `UploadBlobs` action has completed."""
        if task.stage is Stage.UPLOADING:
            self._transition(task, Stage.QUEUED)
            self._uploaded.append(task)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, now_s: float) -> list[Action]:
        """Return the next messages, uploads and timers. Call repeatedly until the result is empty."""
        if not self._is_connected:
            return []
        if self._unwatched_ids:
            self._emit(Send(pb.RunRequest(wait_for=self._unwatched_ids[:MAX_WAIT_FOR_IDS])))
            del self._unwatched_ids[:MAX_WAIT_FOR_IDS]
        elif (self._queue or self._uploaded) and now_s >= self._send_at_s and not self._linger(now_s):
            self._send(now_s)
        return self._take_actions()

    def _linger(self, now_s: float) -> bool:
        """Return whether to hold queued tasks back for batching, and if so, ensure that a timer is set.

        Each message becomes a log entry, which costs as much as several tasks. The delay between messages therefore
        grows with the number of tasks in flight.
        """
        deadline_s = self._linger_from_s + min(self._in_flight_count * LINGER_PER_TASK_S, MAX_LINGER_S)
        earliest_s = now_s + TIMER_PRECISION_S
        if deadline_s <= earliest_s:
            return False
        if self._linger_until_s <= earliest_s:
            self._linger_until_s = deadline_s
            self._emit(SetTimer(deadline_s))
        return True

    def _send(self, now_s: float) -> None:
        """Send as many tasks as fit in one message, except those that need an upload or exceed the in-flight limits."""
        queues = deque(self._expedited), self._uploaded, self._queue
        message, budget = pb.RunRequest(), RequestBudget()
        to_upload: list[T] = []
        while (queue := next(filter(None, queues), None)) is not None:
            task = queue[0]
            if task.stage is Stage.QUEUED:
                if self._is_full and task not in self._expedited:
                    break
                if self._are_stored(task.digests()):
                    submission = task.encode()
                    if not budget.try_add(submission):
                        break
                    self._sent[task.request_id] = task
                    message.submit.submissions.append(submission)
                    self._transition(task, Stage.SENT)
                else:
                    self._transition(task, Stage.UPLOADING)
                    to_upload.append(task)
            queue.popleft()
        # A client's first tasks all wait for the same blob, the runtime environment.
        for _, tasks in groupby(to_upload, key=lambda task: tuple(task.digests())):
            self._emit(UploadBlobs(list(tasks)))
        if message.HasField("submit"):
            self._emit(Send(message))
            has_more = (self._queue or self._uploaded) and not self._is_full
            self._linger_from_s = -math.inf if has_more else now_s

    @property
    def _is_full(self) -> bool:
        limit = min(self._max_in_flight, self._window)
        return self._in_flight_count >= limit or self._in_flight_bytes >= MAX_IN_FLIGHT_BYTES

    def _requeue(self, tasks: Sequence[T]) -> None:
        """Return tasks to the front of the queue, preserving their order."""
        for task in reversed(tasks):
            if task.stage is not Stage.FINISHED:
                self._transition(task, Stage.QUEUED)
                self._queue.appendleft(task)

    def _transition(self, task: T, stage: Stage) -> None:
        """Change a task's stage and update the in-flight totals."""
        is_in_flight = stage in _IN_FLIGHT
        if is_in_flight != (task.stage in _IN_FLIGHT) and not task.is_attached:
            delta = 1 if is_in_flight else -1
            if is_in_flight:
                task.measure()
            self._in_flight_count += delta
            self._in_flight_bytes += delta * task.stored_bytes
        task.stage = stage

    # --- responses ----------------------------------------------------------------------------------------------------

    def _on_reply(self, reply: pb.SubmitReply) -> T | None:
        """Handle a task's reply. Return the task if it must be resent after a backoff."""
        task = self._sent.get(reply.request_id)
        if task is None or task.stage is not Stage.SENT:
            return None
        if reply.HasField("accepted"):
            task.future.task_id = reply.accepted.task_id
            task.drop_payload()
            self._transition(task, Stage.ACCEPTED)
            if task.future.done():  # cancelled or aborted
                self._cancel_task(task)
            else:
                self._emit(ReportStatus(task, is_running=False))
            return None
        error = wire.decode_error(reply.error)
        if isinstance(error, errors.Unavailable):
            self._emit(Reconnect(error))
        elif error.retryable:
            return task
        elif isinstance(error, errors.BlobNotFound) and not task.was_reuploaded:
            # The blob was lost, or garbage collected while this process was suspended.
            task.was_reuploaded = True
            self._emit(InvalidateBlobs(tuple(task.digests())))
            # The queue is not full, so no backoff is needed.
            self._transition(task, Stage.QUEUED)
            self._uploaded.append(task)
        else:
            self._fail(task, error)
        return None

    def _on_task_finished(self, end: pb.TaskFinished) -> None:
        """Handle a finished task, ignoring duplicate reports."""
        task = self._sent.get(end.request_id)
        if task is None or task.stage is Stage.FETCHING:
            return
        if task.is_attached and task.future.task_id != end.task_id:  # another owner's equal request id
            return
        if task.may_be_retried and end.state != pb.TASK_STATE_SUCCEEDED:
            task.may_be_retried = False
            self._unwatched_ids.append(end.task_id)  # subscribing is a linearizable read
            return
        task.future.task_id = end.task_id
        if end.HasField("blob") and not task.future.cancelled():
            self._transition(task, Stage.FETCHING)
        else:
            self.remove(task)
        self._emit(FinishTask(task, end))

    def _fail_evicted(self, task_ids: frozenset[str]) -> None:
        """Fail the tasks that the cluster has evicted."""
        for task in [task for task in self._sent.values() if task.future.task_id in task_ids]:
            message = f"{task.future.task_id} was evicted or purged, along with its result"
            self._fail(task, errors.TaskNotFound(message))

    def _cancel_task(self, task: T) -> None:
        assert task.future.task_id is not None, "the cluster has accepted the task"
        self._emit(CancelTask(task.future.task_id))
        self.remove(task)

    def _fail(self, task: T, error: Exception) -> None:
        self.remove(task)
        self._emit(FailTask(task, error))

    def _emit(self, action: Action) -> None:
        self._actions.append(action)

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions
