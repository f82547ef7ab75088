"""The I/O driver for `CallCore`, running on the client's event loop.

The loop unpickles only results of built-in types. Other results can run arbitrary code, so they are unpickled on the
result thread. See ``raftctl.client.connection`` for a diagram.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import random
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

from raftctl.base.text import pluralize
from raftctl.client import wire
from raftctl.client.calls import core as call_core
from raftctl.client.calls import futures
from raftctl.client.calls.blob_store import CallBlobStore
from raftctl.client.calls.core import Action, Call, CallCore, Request, Stage
from raftctl.client.calls.crash_warnings import CrashWarner
from raftctl.client.calls.futures import Completer, Future
from raftctl.client.calls.output.forwarding import OutputForwarder
from raftctl.client.calls.releases import Releaser
from raftctl.client.calls.run_stream import RunStream
from raftctl.client.calls.unretrieved import DroppedCalls
from raftctl.client.calls.wait_monitor import WaitMonitor
from raftctl.client.models import Accepted, Task, TaskState
from raftctl.client.routing.retry import retry
from raftctl.client.routing.rpc_errors import select_error
from raftctl.client.routing.sender import Sender
from raftctl.client.routing.wait_notifier import WaitNotifier
from raftctl.client.serialization import pickling
from raftctl.discovery.endpoints import Endpoints
from raftd import errors
from raftd.errors.futures import ClusterLost
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.python.reporting import call_warnings

log = logging.getLogger(__name__)  # warnings go to stderr by default

T = TypeVar("T")

JOIN_TIMEOUT_S = 5.0  # bounds the wait for callbacks on close, since one may hang
MAX_IN_FLIGHT = 10_000
UNREACHABLE_TIMEOUT_S = 120.0
CANCEL_BATCH_SIZE = 10_000  # the server's limit
MIN_EXPIRY_INTERVAL_S = 0.02  # between scans for timed-out requests
FLUSH_TIMEOUT_S = 5.0  # how long `close` and Ctrl-C wait for outstanding cancellations

_PENDING_ARGUMENTS_NOTE = (
    "note: this task was stopped, but is waiting for the future arguments of %s, because named calls "
    "outlive it; they are not sent if its grace period ends first"
)


class CallDriver:
    """Executes the core's actions and completes the futures. Implements `StreamObserver` and `FutureOwner`.

    Args:
        on_finished: called when a call's task finishes.
        max_in_flight: see `Client`.
        unreachable_timeout_s: see `Client`.

    Attributes:
        loop: the client's event loop. Defaults to the loop that makes the first call.
        on_lost: called when the unreachable timeout expires, before the futures fail.
        used_nodes: the nodes on which calls have finished, and an empty name if one never started.
    """

    def __init__(
        self,
        sender: Sender,
        blobs: CallBlobStore,
        on_finished: Callable[[Call, pb.TaskFinished], None],
        endpoints: Endpoints,
        max_in_flight: int,
        unreachable_timeout_s: float,
    ) -> None:
        self._sender = sender
        self.blobs = blobs
        self._on_finished = on_finished
        self._title = endpoints.title
        self._core = CallCore(max_in_flight, self.blobs.are_stored, lambda: random.uniform(0.5, 1.5))
        self._stream = RunStream(sender, self)
        self.notifier = WaitNotifier(sender.router, self.on_fatal_error)
        self.current_attempt = sender.router.current_attempt
        self._unreachable_timeout_s = unreachable_timeout_s
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread_id = 0  # of the thread that runs `loop`
        self._completer = Completer()
        self.run_on_result_thread = self._completer.run
        self.output = OutputForwarder(sender.router, self._completer.run, self.call_soon, self.queue_cancel)
        self._releaser = Releaser(sender, blobs, lambda: self._core.calls)
        self.crashes = CrashWarner()
        self.dropped = DroppedCalls()
        self._inbox: deque[Call] = deque()  # calls from any thread, not yet passed to the core
        self._wakeup_pending = False  # whether `_process_inbox` is scheduled
        self._tasks: set[asyncio.Task[None]] = set()
        self._expiry_timer: asyncio.TimerHandle | None = None  # runs `_expire` at `_expiry_s`
        self._expiry_s = math.inf
        self._last_contact_s = 0.0
        self._to_cancel: list[str] = []  # task and job ids, until the cluster confirms
        # False from an abandoned wait until the cluster confirms a cancellation.
        self.waits_for_cancels = True
        self._cancel_task: asyncio.Task[None] | None = None
        self.changed = asyncio.Event()  # set whenever a call may have been acknowledged or finished
        self._closed = False
        self.wait_monitor = WaitMonitor(sender, endpoints)
        self.wait_monitor.sources.append(lambda: self.unfinished)
        self._close_lock = threading.RLock()  # keeps calls from starting during `close`
        self.on_lost: Callable[[ClusterLost], None] | None = None
        self.used_nodes: set[str] = set()
        self._handlers: dict[type[Action], Callable[[Any], object]] = {
            call_core.Send: lambda action: self._stream.write(action.message),
            call_core.UploadBlobs: lambda action: self._spawn(self._upload(action.calls)),
            call_core.InvalidateBlobs: lambda action: self.blobs.invalidate(action.digests),
            call_core.ReportStatus: self._report_status,
            call_core.ReportCrash: self._report_crash,
            call_core.FinishCall: self._finish_call,
            call_core.Resolve: lambda action: self._resolve(action.operation, action.outcome),
            call_core.CancelTask: lambda action: self.queue_cancel(action.task_id),
            call_core.SetTimer: lambda action: asyncio.get_running_loop().call_at(action.at_s, self.send),
            call_core.Reconnect: lambda action: self._stream.reconnect(action.error),
        }

    @property
    def pending_count(self) -> int:
        """The number of unfinished calls."""
        return len(self._inbox) + len(self._core.calls) + self.output.pending_count

    @property
    def unfinished(self) -> list[Future[Any]]:
        """The futures of the unfinished calls, oldest first."""
        return [call.future for call in (*self._core.calls, *self._inbox)]

    @property
    def unreachable_timeout_s(self) -> float:
        """See `Client`."""
        return self._unreachable_timeout_s

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def __str__(self) -> str:
        state = "closed" if self._closed else f"{pluralize(self.pending_count, 'call')} in flight"
        return f"{self._title}: {state}"

    def start(self, call: Call) -> None:
        """Send a call once its future arguments are done. Non-blocking and thread-safe."""
        if self.loop is None:
            self.loop, self.thread_id = asyncio.get_running_loop(), threading.get_ident()
        futures.bind_to_thread(call.future, self.thread_id)
        if call.arguments:
            self.start_threads()
        self._enqueue(call, self.loop)

    def start_threads(self) -> None:
        """Start the result and callback threads early, because Python 3.12 cannot once the program is exiting."""
        self._completer.start()

    def adopt(self, map_futures: Iterable[Future[Any]]) -> bool:
        """Bind a named map's futures to the event loop, like `start`. Return whether this is the loop's thread."""
        if self.loop is None:
            self.loop, self.thread_id = asyncio.get_running_loop(), threading.get_ident()
        for future in map_futures:
            futures.bind_to_thread(future, self.thread_id)
        return threading.get_ident() == self.thread_id

    async def attach(self, task: Task) -> Future[Any]:
        """Return a future for an existing task outside any job. It is done if the task has finished."""
        future = futures.AttachedFuture[Any](self)
        future.task_id = task.task_id
        self.adopt([future])
        if task.state.terminal:
            data = await self._read_result(task)
            self.check_open()
            self._completer.run(partial(futures.set_outcome, future, wire.encode_finished(task), data))
            await futures.wait_all([future], return_exceptions=True, timeout_s=None)
            return future
        self.check_open()
        if (known := self._core.rejoin(task.request_id)) is None:
            self._execute(
                self._core.attach(future, task.request_id, is_running=task.state is TaskState.RUNNING)
            )
            self.send()
            return future
        if known.future.task_id not in (None, task.task_id):  # the stream reports results by request id
            raise errors.Rejected(
                f"this client is already waiting for {known.future.task_id}, which has {task.task_id}'s request id",
                "a separate client for each owner",
            )
        return futures.attach_to(known.future, task.task_id)

    async def _read_result(self, task: Task) -> bytes:
        wire.reject_released(task)
        if task.result is None:
            return b""
        if (blob := task.result.blob) is not None:
            return await self.blobs.fetch(blob.digest, blob.size_bytes)
        return task.result.inline or b""

    def check_open(self) -> None:
        """Raise ClientClosed if `close` was called."""
        if self._closed:
            raise errors.ClientClosed("the client is closed")

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a callback on the event loop, if there is one. Thread-safe."""
        if self.loop is not None:
            with contextlib.suppress(RuntimeError):  # the client and its loop are closed
                self.loop.call_soon_threadsafe(callback)

    def _enqueue(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        with self._close_lock:
            if not self._closed:
                self._inbox.append(call)
                if not self._wakeup_pending:  # coalesce wakeups
                    self._wakeup_pending = True
                    loop.call_soon_threadsafe(self._process_inbox)
                return
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future is already done
            call.future.set_exception(_closed_error(call))

    def _process_inbox(self) -> None:
        self._drain_inbox()
        self.send()

    def _drain_inbox(self) -> None:
        self._wakeup_pending = False  # clear first, so that a concurrent `_enqueue` schedules another wakeup
        while self._inbox:
            call = self._inbox.popleft()
            if call.future.done():  # cancelled, or an argument failed
                self._core.remove(call)
                continue
            self._core.add(call)
            if call.arguments:
                self._await_arguments(call)

    async def submit(
        self, submissions: Iterable[pb.Submission], timeout_s: float
    ) -> list[Accepted | Exception]:
        """Submit tasks and job arrays. Return the ids or the rejection for each.

        Raises:
            Overloaded, Unavailable: the timeout expired.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        requests = []
        for submission in submissions:
            requests.append(request := Request(loop.create_future(), submission, deadline_s))
            self._core.add(request)
        if deadline_s < self._expiry_s:
            self._expire_at(deadline_s)
        # One response wakes many callers, which often submit again. Defer sending to the next loop iteration, or the
        # first new request would go out alone and hold up the rest for a round trip.
        if not self._wakeup_pending:
            self._wakeup_pending = True
            loop.call_soon(self._process_inbox)
        outcomes: list[Accepted | Exception] = []
        try:
            for request in requests:
                if (outcome := await request.future) is None:
                    error = self._core.last_error or errors.NodeUnreachable("no node responded in time")
                    if outcomes or (len(requests) > 1 and self._core.last_error is None):
                        note = f"some of the {len(requests)} submissions may have been accepted"
                        raise errors.OutcomeUnknown(f"{error.message}; {note}")
                    raise error
                outcomes.append(outcome)
        except BaseException:
            for request in requests:
                self._core.remove(request)
            raise
        return outcomes

    def _expire_at(self, at_s: float) -> None:
        """Set the timer that all requests share. Per-request timers would be a fifth of a submission's cost."""
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_s = at_s
        self._expiry_timer = (
            asyncio.get_running_loop().call_at(at_s, self._expire) if at_s < math.inf else None
        )

    def _expire(self) -> None:
        """Wake the callers whose deadline has passed."""
        now_s, next_s = self._now_s(), math.inf
        for request in self._core.requests:
            if request.deadline_s > now_s:
                next_s = min(next_s, request.deadline_s)
            elif not request.future.done():
                request.future.set_result(None)
        self._expire_at(max(next_s, now_s + MIN_EXPIRY_INTERVAL_S))

    def join(self, timeout_s: float | None = JOIN_TIMEOUT_S) -> None:
        """Wait for the callback thread to drain. Call this after `close`, and never on the event loop."""
        self._completer.join(timeout_s)

    def expedite(self, call_futures: list[Future[Any]]) -> None:
        """Send these calls, and those that they take as arguments, without waiting for ``max_in_flight``."""
        self._drain_inbox()
        self._core.expedite(reversed(self.find_ancestors(call_futures)))
        self.send()

    def warn_of_pending_arguments(self, call_futures: list[Future[Any]]) -> None:
        """Explain why a stopped task has not finished, if any of these named calls is waiting for a future."""
        if calls := self._list_blocked(call_futures):
            log.warning(_PENDING_ARGUMENTS_NOTE, calls[0].template.name)

    def cancel_blocked(self, call_futures: list[Future[Any]]) -> None:
        """Cancel those of a failed task's named calls that are waiting for a future, which may never finish."""
        if calls := self._list_blocked(call_futures):
            log.warning(
                "%s (%s) will not run, because this task failed while a future argument was unfinished\n"
                "try: wait for the argument before raising",
                pluralize(len(calls), "named call"),
                ", ".join(sorted({call.template.name for call in calls})),
            )
            self.abort(call.future for call in calls)

    def _list_blocked(self, call_futures: list[Future[Any]]) -> list[Call]:
        selected = set(call_futures)
        return [
            call
            for call in (*self._core.calls, *self._inbox)
            if call.future in selected and not all(argument.done() for argument in call.arguments)
        ]

    async def wait_until_acknowledged(self, call_futures: list[Future[Any]]) -> None:
        """Wait until each call has become a task or is done, as it is after the unreachable timeout."""
        while call_futures:
            if futures.is_unacknowledged(call_futures[-1]):
                self.changed.clear()
                await self.changed.wait()
            else:
                call_futures.pop()

    async def close(self) -> None:
        """Fail all pending futures. Their tasks continue unless they were cancelled."""
        if self._closed:
            return
        with self._close_lock:
            self._closed = True
        try:
            await self.flush_cancels()
            await self.output.drain()
            await self.flush_releases()
        finally:  # every future must complete, even after Ctrl-C
            self._fail_all(_closed_error)
            stopped = self._stop()
            self.notifier.close()
            self._completer.close()
        for task in stopped:
            with contextlib.suppress(asyncio.CancelledError, errors.RaftdError):
                await task

    # --- futures as arguments -----------------------------------------------------------------------------------------

    def find_ancestors(self, arguments: Iterable[object]) -> list[Future[Any]]:
        """Return the unfinished calls that these future arguments are, or are waiting for. Thread-safe."""
        needed, ancestors = set(map(futures.source_of, arguments)), []
        for call in reversed((*self._core.calls, *self._inbox)) if needed else ():  # arguments are older
            if call.future in needed:
                ancestors.append(call.future)
                needed.update(map(futures.source_of, call.arguments))
        return ancestors

    def _await_arguments(self, call: Call) -> None:
        """Send a call once its future arguments are done."""
        loop = asyncio.get_running_loop()
        waiting = [call]  # emptied by `on_done`, because a future never releases its callbacks

        def on_done(_: concurrent.futures.Future[Any]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so all calls have already failed
                loop.call_soon_threadsafe(self._await_arguments, waiting.pop())

        pending = next((future for future in call.arguments if not future.done()), None)
        if pending is None:
            self._completer.run(partial(self._bind_arguments, call, loop))
        else:
            futures.add_inline_callback(pending, on_done)

    def _bind_arguments(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        """Substitute results for a call's future arguments and send it, or propagate an argument's failure."""
        error = next((error for error in map(futures.peek_error, call.arguments) if error is not None), None)
        if error is None and any(future.cancelled() for future in call.arguments):
            call.future.cancel()
        elif error is None:
            try:
                call.pickled = call.pickled.with_values([future.result() for future in call.arguments])
                call.arguments = ()
            except BaseException as unpicklable:  # pickling runs user code, which can raise anything
                error = unpicklable
        if error is not None and not call.future.done():
            if isinstance(error, errors.ClientClosed) or self.dropped.includes(error):
                self.dropped.record(error, futures.submit_time_s(call.future))
            futures.pass_on_failures(call.arguments, call.future)
            with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future was cancelled
                call.future.set_exception(error)
        self._enqueue(call, loop)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self) -> None:
        """Send whatever the core has ready. Call this after any event that may unblock it."""
        try:
            while self._stream.is_writable and (actions := self._core.send(self._now_s())):
                self._execute(actions)
        except Exception as error:  # in a callback, asyncio would only log it, and the futures would hang
            self.on_fatal_error(error)
        if self._core.is_idle:
            self.notifier.end_calls()
            self.output.flush()
        else:
            self._stream.start()
        self.changed.set()

    def _execute(self, actions: Iterable[Action]) -> None:
        for action in actions:
            self._handlers[type(action)](action)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _upload(self, calls: Sequence[Call]) -> None:
        """Upload the input blobs that these calls share."""
        # After a release has deleted a call's arguments once, a second one must not.
        is_releasable = all(call.is_tied and not call.was_reuploaded for call in calls)
        arguments = calls[0].parts if is_releasable else ()
        try:
            await self._retry(partial(self.blobs.store, calls[0].input_blobs(), arguments))
        except Exception as error:  # any error must reach the futures, or they would hang
            for call in calls:
                self._core.remove(call)
                self.fail(call.future, error)
        else:
            for call in calls:
                self._core.on_uploaded(call)
        # Other calls waiting for these blobs resume in this loop iteration. Defer sending to batch them.
        asyncio.get_running_loop().call_soon(self.send)

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation while the cluster is unavailable.

        Raises:
            ClusterLost: the unreachable timeout expired, and all futures have failed.
            DiskFull: too many nodes are out of disk space.
            RaftdError: the operation failed permanently.
        """
        since_s = self._now_s()

        def should_retry(error: errors.RaftdError) -> bool:
            if not isinstance(error, errors.Unavailable) or isinstance(error, errors.DiskFull):
                return False
            if isinstance(error, errors.BlobUnreadable):  # the cluster is responding, so fail only this call
                return self._now_s() - since_s < self._unreachable_timeout_s
            if self._now_s() - max(since_s, self._last_contact_s) >= self._unreachable_timeout_s:
                raise self._declare_lost(error) from error
            return True

        result = await retry(operation, should_retry)
        self.on_contact()
        return result

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()

    # --- cancellation -------------------------------------------------------------------------------------------------

    def on_cancelled(self, future: Future[Any]) -> None:
        """See `FutureOwner`."""
        self.call_soon(partial(self._cancel, future))

    def run_callback(self, fn: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """See `FutureOwner`."""
        self._completer.run_callback(fn, future)

    def _cancel(self, future: Future[Any]) -> None:
        futures.notify_cancelled(future)
        self._cancel_call(future)
        self.send()

    def _cancel_call(self, future: Future[Any]) -> None:
        if (call := self._core.find_call(future)) is not None:
            self._releaser.on_cancelled(call)
        self._execute(self._core.cancel(future))

    def abort(self, call_futures: Iterable[Future[Any]]) -> None:
        """Cancel calls even if they are running, and complete their futures now. Call this on the event loop."""
        for future in call_futures:
            self._completer.abort(future)
            self.output.discard(future.task_id or "")
            self._cancel_call(future)
        self._process_inbox()

    @property
    def unconfirmed_cancels(self) -> list[str | None]:
        """The ids whose cancellation the cluster has not confirmed. None stands for an unacknowledged call."""
        return [*self._to_cancel, *(call.future.task_id for call in self._core.calls if call.future.done())]

    async def flush_cancels(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for the cluster to confirm all local cancellations."""
        with contextlib.suppress(TimeoutError):  # the cluster is unreachable
            async with asyncio.timeout(FLUSH_TIMEOUT_S if self.waits_for_cancels else 0):
                # A call that was never sent has no task to cancel, and may remain here until the client has closed.
                while any(call.request_id and call.future.done() for call in self._core.calls):
                    self.changed.clear()
                    await self.changed.wait()
                if self._cancel_task is not None:
                    await asyncio.wait([self._cancel_task])

    async def flush_releases(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for the cluster to free the blobs of delivered and cancelled calls."""
        await self._releaser.flush(FLUSH_TIMEOUT_S if self.waits_for_cancels else 0)

    def queue_cancel(self, ident: str) -> None:
        """Cancel a task or job in the background; `close` flushes the queue. Call this on the event loop."""
        self._to_cancel.append(ident)
        if self._cancel_task is None:
            self._cancel_task = asyncio.create_task(self._send_cancels())

    async def _send_cancels(self) -> None:
        try:
            while self._to_cancel:
                request = pb.CancelRequest(ids=self._to_cancel[:CANCEL_BATCH_SIZE])
                await self._retry(partial(self._sender.call, lambda s: s.scheduler.Cancel, request))
                del self._to_cancel[: len(request.ids)]
                self.waits_for_cancels = True
        except ClusterLost:
            return  # all futures have already failed, and the ids remain unconfirmed
        except errors.RaftdError as error:
            log.warning("cannot cancel %s: %s", pluralize(len(self._to_cancel), "task"), error)
        finally:
            if self._cancel_task is asyncio.current_task():
                self._cancel_task = None

    # --- stream events ------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """See `StreamObserver`."""
        return self._core.is_idle

    def on_connected(self) -> None:
        """See `StreamObserver`."""
        self._core.on_connected()
        self.send()

    def on_response(self, response: pb.RunResponse) -> bool:
        """See `StreamObserver`."""
        actions = self._core.on_response(response, self._now_s())
        made_progress = bool(response.finished or response.replies or response.responses) and not any(
            isinstance(action, call_core.Reconnect) for action in actions
        )
        if made_progress:
            self.on_contact()
        self._execute(actions)
        self.send()
        return made_progress

    def on_disconnected(self) -> None:
        """See `StreamObserver`."""
        self._core.on_disconnected()

    def on_contact(self) -> None:
        """Restart the unreachable timeout."""
        self._last_contact_s = self._now_s()

    def on_unavailable(self, error: errors.Unavailable) -> None:
        """Record the error, and fail all futures if the unreachable timeout has expired."""
        self._core.last_error = select_error(self._core.last_error, error)
        if self._now_s() - self._last_contact_s >= self._unreachable_timeout_s:
            self._declare_lost(error)

    def on_fatal_error(self, error: Exception) -> None:
        """Fail all futures after a permanent error, such as an invalid token."""
        self._fail_all(lambda _: error)
        self._stop()  # failed calls must not be sent later

    # --- results ------------------------------------------------------------------------------------------------------

    def _report_crash(self, action: call_core.ReportCrash) -> None:
        self.crashes.warn(action.call.future, action.crash.task_id, action.crash)

    def _report_status(self, action: call_core.ReportStatus) -> None:
        if action.is_running:
            futures.mark_running(action.call.future)
        else:
            self.wait_monitor.start()
        if action.call.future.running():  # a follower may report the start before the task id
            self.output.follow(action.call.future)
        # Inside a task, notify the node that the task is blocked, so that it can run another one, possibly this call.
        # Notifying before the call is accepted could start an unrelated task instead. Short calls finish without being
        # reported, and need no notification.
        self.notifier.begin_calls()

    def _resolve(self, op: Call | Request, outcome: Accepted | Exception) -> None:
        if isinstance(op, Request):
            if not op.future.done():  # otherwise the caller was cancelled
                op.future.set_result(outcome)
        elif isinstance(outcome, Exception):
            self.fail(op.future, outcome)

    def _finish_call(self, action: call_core.FinishCall) -> None:
        """Complete a call's future, first fetching the result if it is a blob."""
        self.used_nodes.add(action.end.node)
        if not action.call.is_attached:
            self._on_finished(action.call, action.end)
        if action.call.stage is Stage.FETCHING:
            self._spawn(self._fetch(action.call, action.end))
        else:
            self._deliver(action.call, action.end, action.end.inline)

    def _deliver(self, call: Call, end: pb.TaskFinished, data: bytes) -> None:
        call.future._result_bytes = len(data)  # noqa: SLF001  # see `futures.result_bytes`
        self._releaser.on_delivered(call, end, len(data) or end.blob.size_bytes)
        self.complete(call.future, end, data)

    def complete(self, future: Future[Any], end: pb.TaskFinished, data: bytes) -> None:
        """Complete a future with a pickled result or exception, after its output. Call this on the event loop."""
        future.node = end.node
        self.wait_monitor.has_progress = True
        if end.may_have_output:
            self.output.finish(future, end, data)
            return
        self.output.discard(end.task_id)
        if end.state == pb.TASK_STATE_SUCCEEDED and not data.startswith(call_warnings.MARK):
            # Fast path for built-in types. `load_plain` rejects anything that could run user code, which falls through
            # to the result thread.
            with contextlib.suppress(Exception):
                self._completer.succeed(future, pickling.load_plain(data))
                return
        self._completer.run(partial(futures.set_outcome, future, end, data))

    def fail(self, future: Future[Any], error: BaseException) -> None:
        """Complete a future with an error. Call this on the event loop."""
        # A closing client warns about its own unacknowledged calls.
        if futures.is_unacknowledged(future) and not isinstance(error, errors.ClientClosed):
            self.dropped.record(error, futures.submit_time_s(future), futures.count_calls([future]))
        self._completer.fail(future, error)
        self.changed.set()

    async def _fetch(self, call: Call, end: pb.TaskFinished) -> None:
        try:
            data = await self._retry(partial(self.blobs.fetch, end.blob.digest, end.blob.size_bytes))
        except Exception as error:  # any error must reach the future, or it would hang
            self._completer.fail(call.future, error)
        else:
            self._deliver(call, end, data)
        finally:
            self._core.remove(call)

    # --- closing ------------------------------------------------------------------------------------------------------

    def _declare_lost(self, cause: errors.Unavailable) -> ClusterLost:
        error = ClusterLost(
            f"cluster unreachable for {self._unreachable_timeout_s:g} s: {cause.message}. Accepted calls "
            "keep running; to wait through outages, use Client.map with name=",
            cause.hint,
        )
        if self.on_lost is not None:
            self.on_lost(error)
        self._fail_all(lambda call: error)
        self._stop()  # the next call reconnects with a fresh timeout
        return error

    def _stop(self) -> list[asyncio.Task[Any]]:
        """Cancel and return all background tasks except the current one."""
        tasks = (self._cancel_task, *self._tasks)
        self._cancel_task = None
        stopped = [
            task
            for task in tasks
            if task is not None and not task.done() and task is not asyncio.current_task()
        ]
        for task in stopped:
            task.cancel()
        stopped += self._releaser.stop()
        return [*stopped, *self._stream.stop(), *self.output.stop(), *self.wait_monitor.stop()]

    def _fail_all(self, make_error: Callable[[Call | Request], Exception]) -> None:
        self._drain_inbox()
        for op in self._core.remove_all():
            self._resolve(op, make_error(op))
        self._expire_at(math.inf)
        self.notifier.end_calls()


def _closed_error(op: Call | Request) -> errors.ClientClosed:
    if isinstance(op, Request):
        return errors.ClientClosed("the client was closed before the cluster responded")
    if task_id := op.future.task_id:
        return errors.ClientClosed(f"the client was closed before {task_id} finished")
    return errors.ClientClosed(
        "the client was closed before the call was acknowledged, so it may not run",
        "close the client normally, which waits for the acknowledgement",
    )
