"""Everything that a client submits: the tasks of function calls, and the submissions of its callers.

`CallDriver` works on the client's event loop. `core` decides what to send, and `connection` keeps the connection. The event
loop unpickles only results of built-in types. Unpickling others can execute any code, so it happens on another thread
(`futures.Completer`).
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
from raftctl.client import errors, pickling
from raftctl.client.calls import core as call_core
from raftctl.client.calls import futures
from raftctl.client.calls.blob_store import CallBlobStore
from raftctl.client.calls.core import Action, Call, CallCore, Request, Stage
from raftctl.client.calls.futures import Completer, Future
from raftctl.client.calls.run_stream import RunStream
from raftctl.client.models import Accepted
from raftctl.client.routing.retry import retry
from raftctl.client.routing.rpc_errors import select_error
from raftctl.client.routing.sender import Sender
from raftctl.client.routing.wait_notifier import WaitNotifier
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.resources import WAITS_FOR_PYTHON
from raftd.tasks import call_warnings

log = logging.getLogger(__name__)  # without other settings, Python prints its warnings to stderr

T = TypeVar("T")

JOIN_TIMEOUT_S = 5.0  # how long a client that is closed waits for callbacks, because one may never return
MAX_IN_FLIGHT = 10_000
UNREACHABLE_TIMEOUT_S = 120.0
CANCEL_BATCH_SIZE = 10_000  # the most that nodes accept
MIN_EXPIRY_INTERVAL_S = 0.02  # look for requests whose timeout has passed at most this often
FLUSH_TIMEOUT_S = 5.0  # how long `close` waits for the cluster to cancel the last calls


class CallDriver:
    """Sends what one client submits, and completes the futures.

    Args:
        sender: sends the requests of the client.
        title: names the cluster in ``repr``.
        max_in_flight: how many calls may be in the cluster at a time; others wait in this process.
        unreachable_timeout_s: if no node answers for this many seconds, all futures fail.
    """

    def __init__(
        self,
        sender: Sender,
        blobs: CallBlobStore,
        on_finished: Callable[[Call, pb.TaskEnd], None],
        title: str,
        max_in_flight: int,
        unreachable_timeout_s: float,
    ) -> None:
        self._sender = sender
        self.blobs = blobs
        self._on_finished = on_finished
        self._title = title
        self._core = CallCore(max_in_flight, self.blobs.are_stored, lambda: random.uniform(0.5, 1.5))
        self._stream = RunStream(sender.router, self)
        self.notifier = WaitNotifier(sender.router, self.on_fatal_error)
        self._unreachable_timeout_s = unreachable_timeout_s
        self.loop: asyncio.AbstractEventLoop | None = None
        self._completer = Completer()
        self._inbox: deque[Call] = deque()  # calls from all threads that the core does not know yet
        self._wakeup_pending = False  # whether the event loop is going to run `_process_inbox`
        self._tasks: set[asyncio.Task[None]] = set()
        self._expiry_timer: asyncio.TimerHandle | None = None  # runs `_expire` at `_expiry_s`
        self._expiry_s = math.inf
        self._last_contact_s = 0.0  # when a node last answered
        self._to_cancel: list[str] = []  # ids of tasks to cancel
        self._cancel_task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()  # set whenever a call may have ended
        self._closed = False
        self._checked_labels: set[frozenset[tuple[str, str]]] = set()  # see `check_python_version`
        self._close_lock = threading.RLock()  # held so that no call starts while `close` runs
        self.on_lost: Callable[[errors.ClusterLost], None] | None = None
        self._handlers: dict[type[Action], Callable[[Any], object]] = {
            call_core.Send: lambda action: self._stream.write(action.message),
            call_core.UploadBlobs: lambda action: self._spawn(self._upload(action.calls)),
            call_core.InvalidateBlobs: lambda action: self.blobs.invalidate(action.digests),
            call_core.ReportStatus: self._report_status,
            call_core.FinishCall: self._finish_call,
            call_core.Resolve: lambda action: self._resolve(action.operation, action.outcome),
            call_core.CancelTask: lambda action: self.queue_cancel(action.task_id),
            call_core.SetTimer: lambda action: asyncio.get_running_loop().call_at(action.at_s, self.send),
            call_core.Reconnect: lambda action: self._stream.reconnect(action.error),
        }

    @property
    def pending_count(self) -> int:
        """How many calls have not ended."""
        return len(self._inbox) + len(self._core.calls)

    def __str__(self) -> str:
        state = "closed" if self._closed else f"{pluralize(self.pending_count, 'call')} under way"
        return f"{self._title}: {state}"

    def start(self, call: Call) -> None:
        """Send a call, after the futures among its arguments have ended. Returns at once; safe to call from any thread.

        Raises RaftdError in a fork of the process that created the client.
        """
        if self.loop is None:
            self.loop = asyncio.get_running_loop()
        if asyncio._get_running_loop() is self.loop:  # noqa: SLF001  # the variant that never raises
            futures.bind_to_thread(call.future)
        self._enqueue(call, self.loop)

    def adopt(self, map_futures: Iterable[Future[Any]]) -> bool:
        """Do what `start` does, for futures that have no `Call`. Return whether this thread runs the event loop."""
        self.loop = self.loop or asyncio.get_running_loop()
        is_on_loop = asyncio._get_running_loop() is self.loop  # noqa: SLF001  # the variant that never raises
        for future in map_futures if is_on_loop else ():
            futures.bind_to_thread(future)
        return is_on_loop

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run a function on the event loop, if there is one. Safe to call from any thread."""
        if self.loop is not None:
            with contextlib.suppress(RuntimeError):  # the client and its loop are closed
                self.loop.call_soon_threadsafe(callback)

    def _enqueue(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        with self._close_lock:
            if not self._closed:
                self._inbox.append(call)
                if not self._wakeup_pending:  # wake the loop only once, for all new calls
                    self._wakeup_pending = True
                    loop.call_soon_threadsafe(self._process_inbox)
                return
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future is already done
            call.future.set_exception(_closed_error(call))

    def _process_inbox(self) -> None:
        self._drain_inbox()
        self.send()

    def _drain_inbox(self) -> None:
        self._wakeup_pending = (
            False  # set this first: `_enqueue` must schedule `_process_inbox` again for later calls
        )
        while self._inbox:
            call = self._inbox.popleft()
            if call.future.done():  # it was cancelled, or one of its arguments has failed
                self._core.remove(call)
                continue
            self._core.add(call)
            if call.arguments:
                self._await_arguments(call)

    async def submit(
        self, submissions: Iterable[pb.Submission], timeout_s: float
    ) -> list[Accepted | Exception]:
        """Submit tasks and arrays. Return for each its ids, or why it was refused.

        Raises:
            Overloaded, Unavailable: no answer came in time.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        requests = []
        for submission in submissions:
            requests.append(request := Request(loop.create_future(), submission, deadline_s))
            self._core.add(request)
        if deadline_s < self._expiry_s:
            self._expire_at(deadline_s)
        # The answers to one message wake all its callers, which often submit again. So send in the next turn of the
        # event loop. Otherwise the first new request would be sent alone, and the others would wait for its answer.
        if not self._wakeup_pending:
            self._wakeup_pending = True
            loop.call_soon(self._process_inbox)
        outcomes = []
        try:
            for request in requests:
                if (outcome := await request.future) is None:
                    raise self._core.last_error or errors.NodeUnreachable("no node answered in time")
                outcomes.append(outcome)
        except BaseException:
            for request in requests:
                self._core.remove(request)
            raise
        return outcomes

    def _expire_at(self, at_s: float) -> None:
        """Set the one timer of all requests. A timer for each would be a fifth of the cost of a submission."""
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_s = at_s
        self._expiry_timer = (
            asyncio.get_running_loop().call_at(at_s, self._expire) if at_s < math.inf else None
        )

    def _expire(self) -> None:
        """Wake the callers whose timeout has passed."""
        now_s, next_s = self._now_s(), math.inf
        for request in self._core.requests:
            if request.deadline_s > now_s:
                next_s = min(next_s, request.deadline_s)
            elif not request.future.done():
                request.future.set_result(None)
        self._expire_at(max(next_s, now_s + MIN_EXPIRY_INTERVAL_S))

    def join(self, timeout_s: float | None = JOIN_TIMEOUT_S) -> None:
        """Wait until every future has been completed. Call it after `close`, and not on the event loop."""
        self._completer.join(timeout_s)

    async def close(self) -> None:
        """Fail all futures that have not ended. Their tasks continue, except those that were cancelled."""
        if self._closed:
            return
        with self._close_lock:
            self._closed = True
        try:
            with contextlib.suppress(TimeoutError):  # no node answers, so nothing can be cancelled
                async with asyncio.timeout(FLUSH_TIMEOUT_S):
                    await self._flush_cancels()
        finally:  # also after Ctrl-C: every future must end
            self._fail_all(_closed_error)
            stopped = self._stop()
            self.notifier.close()
            self._completer.close()
        for task in stopped:
            with contextlib.suppress(asyncio.CancelledError, errors.RaftdError):
                await task

    # --- futures as arguments -----------------------------------------------------------------------------------------

    def _await_arguments(self, call: Call) -> None:
        """Send a call when the futures among its arguments have ended."""
        loop = asyncio.get_running_loop()

        def on_done(_: concurrent.futures.Future[Any]) -> None:
            with contextlib.suppress(RuntimeError):  # if the loop is closed, all calls have failed already
                loop.call_soon_threadsafe(self._await_arguments, call)

        pending = next((future for future in call.arguments if not future.done()), None)
        if pending is None:
            self._completer.run(partial(self._bind_arguments, call, loop))
        else:
            futures.add_inline_callback(pending, on_done)

    def _bind_arguments(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        """Replace the futures among a call's arguments by their results, and send the call.

        If one of these futures has failed, the call fails with the same error.
        """
        try:
            call.pickled = call.pickled.with_values([future.result() for future in call.arguments])
            call.arguments = ()
        except concurrent.futures.CancelledError:
            call.future.cancel()
        except BaseException as error:  # a call can raise anything, also SystemExit
            with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future was cancelled
                call.future.set_exception(error)
        self._enqueue(call, loop)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self) -> None:
        """See `connection.Observer`. Also call this after every event that can allow the core to send something."""
        while self._stream.is_writable and (actions := self._core.send(self._now_s())):
            self._execute(actions)
        if self._core.is_idle:
            self.notifier.end_calls()
        else:
            self._stream.start()
        self._changed.set()

    def _execute(self, actions: Iterable[Action]) -> None:
        for action in actions:
            self._handlers[type(action)](action)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _upload(self, calls: Sequence[Call]) -> None:
        """Store the blobs of these calls before they are sent. All of them read the same blobs."""
        first = calls[0]
        blobs = {**first.blobs, **{digest: part.data for digest, part in first.pickled.parts.items()}}
        try:
            await self._retry(partial(self.blobs.store, blobs))
        except Exception as error:  # of any type: otherwise the future would never end
            for call in calls:
                self._core.remove(call)
                self._completer.fail(call.future, error)
        else:
            for call in calls:
                self._core.on_uploaded(call)
        # Other calls that read the same blobs continue in this turn of the event loop. Send all of them together.
        asyncio.get_running_loop().call_soon(self.send)

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request until the cluster answers.

        Raises:
            ClusterLost: no node has answered for `unreachable_timeout_s` seconds; all futures have failed.
            DiskFull: the disks of too many nodes are full.
            RaftdError: a node has refused the request, and would refuse a repetition too.
        """
        since_s = self._now_s()

        def should_retry(error: errors.RaftdError) -> bool:
            if not isinstance(error, errors.Unavailable) or isinstance(error, errors.DiskFull):
                return False
            if self._now_s() - max(since_s, self._last_contact_s) >= self._unreachable_timeout_s:
                raise self._declare_lost(error) from error
            return True

        result = await retry(operation, should_retry)
        self.on_contact()
        return result

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()

    # --- cancelling ---------------------------------------------------------------------------------------------------

    def on_cancelled(self, future: Future[Any]) -> None:
        """Cancel the task of a future that was cancelled in this process. Safe to call from any thread."""
        self.call_soon(partial(self._cancel, future))

    def run_callback(self, fn: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """Run a callback of a future that has ended, but never on the event loop."""
        self._completer.run_callback(fn, future)

    def _cancel(self, future: Future[Any]) -> None:
        futures.notify_cancelled(future)
        self._execute(self._core.cancel(future))
        self.send()

    def queue_cancel(self, ident: str) -> None:
        """Cancel a task or job, at the latest in `close`. Call this on the event loop."""
        self._to_cancel.append(ident)
        if self._cancel_task is None:
            self._cancel_task = asyncio.create_task(self._send_cancels())

    async def _send_cancels(self) -> None:
        try:
            while self._to_cancel:
                request = pb.CancelRequest(ids=self._to_cancel[:CANCEL_BATCH_SIZE])
                del self._to_cancel[:CANCEL_BATCH_SIZE]
                with contextlib.suppress(errors.ClusterLost):  # every future has failed already
                    await self._retry(partial(self._sender.call, lambda s: s.scheduler.Cancel, request))
        finally:
            if self._cancel_task is asyncio.current_task():
                self._cancel_task = None

    # --- connection.Observer -------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """See `connection.Observer`."""
        return self._core.is_idle

    def on_connected(self) -> None:
        """See `connection.Observer`."""
        self._core.on_connected()
        self.send()

    def on_response(self, response: pb.RunResponse) -> bool:
        """See `connection.Observer`."""
        actions = self._core.on_response(response, self._now_s())
        made_progress = bool(response.ended or response.replies or response.answers) and not any(
            isinstance(action, call_core.Reconnect) for action in actions
        )
        if made_progress:
            self.on_contact()
        self._execute(actions)
        self.send()
        return made_progress

    def on_disconnected(self) -> None:
        """See `connection.Observer`."""
        self._core.on_disconnected()

    def on_contact(self) -> None:
        """Store the time at which a node has answered, for `on_unavailable`."""
        self._last_contact_s = self._now_s()

    def on_unavailable(self, error: errors.Unavailable) -> None:
        """Fail all futures if no node has answered for `unreachable_timeout_s` seconds."""
        self._core.last_error = select_error(self._core.last_error, error)
        if self._now_s() - self._last_contact_s >= self._unreachable_timeout_s:
            self._declare_lost(error)

    def on_fatal_error(self, error: errors.RaftdError) -> None:
        """Fail all futures, because the cluster refuses to serve this client, for example because of a wrong token."""
        self._fail_all(lambda _: error)
        self._stop()  # calls whose futures have failed must not be sent later

    # --- results ------------------------------------------------------------------------------------------------------

    def _report_status(self, action: call_core.ReportStatus) -> None:
        if action.is_running:
            futures.mark_running(action.call.future)
        else:
            self.check_python_version(action.call.future.task_id or "", action.call.template)
        # If this program runs in a task, tell its node that the task waits for a call. The node can then run another
        # task, for example the call itself. So tell it only now, when the cluster has accepted the call. Earlier, the
        # node might have started an unrelated task. Short calls need no notice: they end before they are reported.
        self.notifier.begin_calls()

    def check_python_version(self, task_id: str, template: pb.Submission) -> None:
        """Print a note if no node has the Python for an accepted call. Ask once for each set of required labels."""
        labels = frozenset(template.require.items() if template.require else ())
        if labels not in self._checked_labels:
            self._checked_labels.add(labels)
            self._spawn(self._warn_python_mismatch(pb.ExplainRequest(task_id=task_id)))

    async def _warn_python_mismatch(self, request: pb.ExplainRequest) -> None:
        with contextlib.suppress(errors.RaftdError):  # the call does not depend on the note
            response = await self._sender.call(lambda s: s.scheduler.Explain, request)
            if WAITS_FOR_PYTHON in response.summary:
                log.warning("note: %s; try: start such a worker, or use their version", response.summary)

    def _resolve(self, op: Call | Request, outcome: Accepted | Exception) -> None:
        if isinstance(op, Request):
            if not op.future.done():  # otherwise the caller was cancelled
                op.future.set_result(outcome)
        elif isinstance(outcome, Exception):
            self._completer.fail(op.future, outcome)

    def _finish_call(self, action: call_core.FinishCall) -> None:
        """Set the result of a call. If the result was stored as a blob, fetch the blob first."""
        self._on_finished(action.call, action.end)
        if action.call.stage is Stage.FETCHING:
            self._spawn(self._fetch(action.call, action.end))
        else:
            self.complete(action.call.future, action.end, action.end.inline)

    def complete(self, future: Future[Any], end: pb.TaskEnd, data: bytes) -> None:
        """Complete a future with a pickled result or exception. Call this on the event loop."""
        if end.state == pb.TASK_STATE_SUCCEEDED and not data.startswith(call_warnings.MARK):
            # Unpickle results of built-in types here, which is quick. `load_plain` fails for all others. Unpickling
            # them can run the user's code, so `futures.set_outcome` does it on the callback thread.
            with contextlib.suppress(Exception):
                self._completer.succeed(future, pickling.load_plain(data))
                return
        self._completer.run(partial(futures.set_outcome, future, end, data))

    def fail(self, future: Future[Any], error: BaseException) -> None:
        """Complete a future with an error. Call this on the event loop."""
        self._completer.fail(future, error)

    async def _fetch(self, call: Call, end: pb.TaskEnd) -> None:
        try:
            data = await self._retry(partial(self.blobs.fetch, end.blob.digest, end.blob.size_bytes))
        except Exception as error:  # of any type: otherwise the future would never end
            self._completer.fail(call.future, error)
        else:
            self.complete(call.future, end, data)
        finally:
            self._core.remove(call)

    # --- closing ------------------------------------------------------------------------------------------------------

    def _declare_lost(self, cause: errors.Unavailable) -> errors.ClusterLost:
        error = errors.ClusterLost(
            f"no node has answered for {self._unreachable_timeout_s:g} s: {cause.message}. The calls that the cluster "
            "has accepted go on, but this program no longer waits for them; a map with name= would wait",
            cause.try_,
        )
        if self.on_lost is not None:
            self.on_lost(error)
        self._fail_all(lambda call: error)
        self._stop()  # the next call starts again with a new connection and the full timeout
        return error

    def _stop(self) -> list[asyncio.Task[Any]]:
        """Cancel the asyncio tasks that send and receive calls, except the current one. Return them."""
        tasks = (self._cancel_task, *self._tasks)
        self._cancel_task = None
        stopped = [
            task
            for task in tasks
            if task is not None and not task.done() and task is not asyncio.current_task()
        ]
        for task in stopped:
            task.cancel()
        return [*stopped, *self._stream.stop()]

    async def _flush_cancels(self) -> None:
        """Wait until the cluster has cancelled all calls that were cancelled in this process."""
        while any(call.future.cancelled() for call in self._core.calls):
            self._changed.clear()
            await self._changed.wait()
        if self._cancel_task is not None:
            await asyncio.shield(self._cancel_task)

    def _fail_all(self, make_error: Callable[[Call | Request], errors.RaftdError]) -> None:
        self._drain_inbox()
        for op in self._core.remove_all():
            self._resolve(op, make_error(op))
        self._expire_at(math.inf)
        self.notifier.end_calls()


def _closed_error(op: Call | Request) -> errors.ClientClosed:
    if isinstance(op, Request):
        return errors.ClientClosed("the client was closed before the cluster had answered")
    if task_id := op.future.task_id:
        return errors.ClientClosed(f"the client was closed before {task_id} ended")
    return errors.ClientClosed(
        "the client was closed before the cluster acknowledged a call, so it may not run",
        "wait for the result before closing the client, or use a map with name=",
    )
