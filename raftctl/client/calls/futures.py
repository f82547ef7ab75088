"""Futures for remote function calls, and helpers to complete and wait for them.

`Future` subclasses ``concurrent.futures.Future``, so it works with ``wait`` and ``as_completed``. It is also awaitable.
"""

# ruff: noqa: SLF001  # the functions here would be methods of `Future` if that class were not public

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import logging
import queue
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Any, NoReturn, Protocol, TypeVar

from raftctl.base.arguments import Duration, to_s
from raftctl.client.calls import task_callbacks
from raftctl.client.calls.unread_failures import UnreadFailures
from raftctl.client.calls.unretrieved import mark_retrieved
from raftctl.client.reasons import failure_error, int_field
from raftctl.client.serialization import pickling
from raftd import errors
from raftd.errors.futures import TaskCancelled
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import ReasonCode
from raftd.tasks.environment.runtime_env import own_modules
from raftd.tasks.python.reporting import call_warnings
from raftd.tasks.python.reporting.locations import ITEM_ATTRIBUTE
from raftd.tasks.python.reporting.missing_packages import IN_PROJECT_ATTRIBUTE, USE_PROJECT
from raftd.tasks.python.runners.call_parts import FutureValue

T = TypeVar("T")

add_inline_callback = concurrent.futures.Future.add_done_callback
"""Add an internal callback that bypasses the callback thread. It may run on the event loop, so it must not block."""

interrupted_waits: weakref.WeakSet[Future[Any]] = weakref.WeakSet()
"""The futures that the program was waiting for when Ctrl-C arrived, unless it has made another call since."""


class FutureOwner(Protocol):
    """The interface through which a future reaches its client."""

    def on_cancelled(self, future: Future[Any]) -> None:
        """Cancel the task behind a locally cancelled future. Thread-safe."""

    def run_callback(self, fn: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """Run a done callback without blocking the event loop."""


class Future(concurrent.futures.Future[T]):
    """The eventual result of a function call on the cluster.

    Example::

        future = client.call(divmod, 17, 5)
        quotient, remainder = future.result(timeout=60)

    ``result()`` returns the function's value or raises its exception, with the remote traceback as ``__cause__``. In a
    coroutine, ``await`` the future instead. ``cancel()`` works until the call starts; ``client.cancel(future)`` also
    stops a running call.

    Attributes:
        task_id: the call's task id, or None until the cluster accepts it.
        node: the node that ran the call. Empty until it finishes, or if unknown.
        reason_code: `Task.reason_code`, once the cluster reports that the task failed or was cancelled.
    """

    task_id: str | None = None
    node = ""
    reason_code: str | None = None
    _result_bytes = 0  # the size of the pickled outcome
    _is_named = False
    _is_cancel_requested = False  # through `Client.cancel`
    _is_cleanup = False  # see `mark_cleanup`
    _write_error: OSError | None = None
    _attached: Future[T] | None = None  # see `attach_to`
    _failures: UnreadFailures | None = None  # see `watch_failure`
    _on_read: Callable[[], None] | None = None  # see `on_read`

    def __init__(
        self, owner: FutureOwner | None = None, items: Sequence[int] = (), forward_output: bool = False
    ) -> None:
        super().__init__()
        self._items = items  # the indexes of the `map` items that it covers
        self._cancel_was_notified = False  # whether `concurrent.futures.wait` has been notified
        self._owner = owner
        self._loop_thread = 0
        self._output_context = contextvars.copy_context() if forward_output else None
        self._submitted_s = time.monotonic()

    def __repr__(self) -> str:
        text = super().__repr__()
        return text if self.task_id is None else text.replace(f"at {id(self):#x}", f"of {self.task_id}", 1)

    def __reduce__(self) -> NoReturn:
        raise errors.InvalidArguments(
            "cannot send a future nested in a list or other object",
            "pass future.result(), or pass the future as a top-level argument",
        )

    def cancel(self) -> bool:
        """Cancel the call unless it has started. Return whether it is cancelled."""
        if not super().cancel():
            return False
        if self._owner is not None and not self._cancel_was_notified:
            self._owner.on_cancelled(self)
        return True

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[T]], object]) -> None:
        """Call ``fn(future)`` when the future is done, or immediately if it already is."""
        fn = task_callbacks.track(fn, self)
        if self._owner is not None:
            fn = partial(self._owner.run_callback, fn)
        super().add_done_callback(fn)

    def __await__(self) -> Generator[Any, None, T]:
        return self._wait_async().__await__()

    async def _wait_async(self) -> T:
        """Wait for the result on the running event loop.

        ``asyncio.wrap_future`` would hang if the function raised StopIteration, which asyncio futures cannot hold.
        """
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()

        def wake(_: concurrent.futures.Future[T]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so there is no waiter
                loop.call_soon_threadsafe(_wake, waiter)

        add_inline_callback(self, wake)
        try:
            await waiter
        except asyncio.CancelledError:
            remove_inline_callback([self], wake)
            if not self._is_named:
                self.cancel()  # as with an asyncio task, cancelling the wait cancels the call
            raise
        if self.cancelled():
            raise asyncio.CancelledError
        return self.result()

    def result(self, timeout: Duration | None = None) -> T:
        """Wait for the call and return its result.

        Args:
            timeout: seconds to wait. None waits forever.

        Raises:
            TimeoutError: the wait timed out. The call continues.
            concurrent.futures.CancelledError: the call was cancelled. It is a `TaskCancelled` with the reason, unless
                this client cancelled the call before it started.
            TaskFailed: the call timed out, or its process crashed repeatedly.
            DeserializationError, ClusterLost, ClientClosed: the result cannot be retrieved.
            OSError: the call's output could not be written to this program's stdout.
            Exception: whatever the function raised.
        """
        self._check_deadlock()
        try:
            value = super().result(to_s(timeout))
        except BaseException as error:
            if error is self._exception:
                self._mark_error_read(error)
                if isinstance(error, SystemExit):  # Python would exit without printing its cause or notes
                    notes = "\n".join(getattr(error, "__notes__", ()))
                    log.warning("a call exited%s\n%s", error.__cause__, notes)
            elif isinstance(error, TimeoutError):
                add_running_note(error, self)
            elif isinstance(error, KeyboardInterrupt):
                record_interrupted_wait([self], error)
            raise
        if self._on_read is not None:
            self._on_read()
        return value

    def _mark_error_read(self, error: BaseException) -> None:
        mark_read(error, self._failures)
        # An error of the client or the connection means that the outcome did not arrive.
        if self._on_read is not None and self.reason_code:
            self._on_read()

    def exception(self, timeout: Duration | None = None) -> BaseException | None:
        """Wait for the call and return its exception, or None if it succeeded. See `result` for `timeout`."""
        self._check_deadlock()
        super().exception(to_s(timeout))
        return self.error

    @property
    def error(self) -> BaseException | None:
        """The exception if the call has failed, or None. Unlike `exception`, this never blocks or raises."""
        if self._exception is not None:
            self._mark_error_read(self._exception)
        return self._exception

    def _check_deadlock(self) -> None:
        if threading.get_ident() == self._loop_thread and not self.done():
            raise RuntimeError("this would deadlock the event loop; await the future or use its callback")


class AttachedFuture(Future[T]):
    """The future of an existing task, which several readers may share. None of them cancels the task by giving up."""

    _is_named = True

    def cancel(self) -> bool:
        """Return False. ``asyncio.wrap_future`` calls this on a timeout, so only ``client.cancel`` stops the task."""
        return False


class _MirrorFuture(AttachedFuture[T]):
    """Follows the future of one of this client's own calls."""

    def __init__(self, source: Future[T], task_id: str) -> None:
        super().__init__(source._owner)
        self.task_id, self._loop_thread = task_id, source._loop_thread
        self._source = source

    def running(self) -> bool:
        """Return whether the call is running."""
        return self._source.running()

    def _copy_outcome(self, _: object) -> None:
        source = self._source
        source._attached = None  # a reference cycle would keep the result alive
        self.node, self.reason_code = source.node, source.reason_code
        if source.cancelled():
            self.set_exception(TaskCancelled(f"{self.task_id} was cancelled by this client"))
        elif (error := peek_error(source)) is not None:
            self.set_exception(error)
        else:
            self.set_result(source.result())


def attach_to(future: Future[T], task_id: str) -> Future[T]:
    """Return a future with the same outcome that cannot cancel the task. All readers share it."""
    if isinstance(future, AttachedFuture):
        return future
    if (attached := future._attached) is not None:
        return attached
    future._attached = mirror = _MirrorFuture(future, task_id)
    add_inline_callback(future, mirror._copy_outcome)
    return mirror


def on_read(future: Future[Any], callback: Callable[[], None] | None) -> None:
    """Run a callback whenever the program reads the outcome of a future or, for a chunk, of one of its items."""
    future._on_read = callback


def source_of(future: object) -> object:
    """Return the future that `attach_to` wrapped, or any other value unchanged."""
    return future._source if isinstance(future, _MirrorFuture) else future


def extract_futures(
    args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any], list[concurrent.futures.Future[Any]]]:
    """Replace future arguments with `FutureValue` placeholders. Return the new arguments and the futures."""
    futures: list[concurrent.futures.Future[Any]] = []

    def substitute(argument: Any) -> Any:
        if not isinstance(argument, concurrent.futures.Future):
            return argument
        futures.append(argument)
        return FutureValue(len(futures) - 1)

    return tuple(map(substitute, args)), {name: substitute(value) for name, value in kwargs.items()}, futures


def remove_inline_callback(futures: Iterable[Future[Any]], callback: Callable[[Any], object]) -> None:
    """Undo `add_inline_callback` after an abandoned wait, or polling would accumulate callbacks."""
    for future in futures:
        with future._condition:
            if not future.done():  # otherwise another thread may be iterating over them
                vars(future)["_done_callbacks"].remove(callback)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


async def iter_completed(
    futures: Iterable[Future[T]], timeout_s: float | None = None
) -> AsyncGenerator[Future[T], None]:
    """Yield futures as they complete. Raises WaitTimedOut after `timeout_s` seconds."""
    loop = asyncio.get_running_loop()
    done: deque[Future[T]] = deque()
    wakeup = asyncio.Event()
    pending = set(futures)
    count = len(pending)
    wakeup_pending = False  # whether `wake` is scheduled

    def wake() -> None:
        nonlocal wakeup_pending
        wakeup_pending = False
        wakeup.set()

    def on_done(future: concurrent.futures.Future[T]) -> None:
        nonlocal wakeup_pending
        assert isinstance(future, Future)
        done.append(future)
        if not wakeup_pending:
            wakeup_pending = True
            with contextlib.suppress(RuntimeError):  # the loop is closed, so there is no waiter
                loop.call_soon_threadsafe(wake)

    if not pending:
        return
    for future in pending:
        add_inline_callback(future, on_done)
    del futures, future  # this frame must not keep consumed results alive
    deadline = None if timeout_s is None else loop.time() + timeout_s
    try:
        while pending:
            while not done:
                wakeup.clear()
                try:
                    async with asyncio.timeout_at(deadline):
                        await wakeup.wait()
                except TimeoutError:
                    raise errors.WaitTimedOut(
                        f"{len(pending)} of {count} calls did not finish within {timeout_s:g} s"
                    ) from None
            pending.discard(done[0])
            yield done.popleft()
    finally:
        remove_inline_callback(pending, on_done)


async def wait_all(
    futures: Sequence[Future[Any]], *, return_exceptions: bool, timeout_s: float | None
) -> Sequence[Future[Any]]:
    """Wait for all futures and return them. Without `return_exceptions`, return early with just the first failure."""
    async with contextlib.aclosing(iter_completed(futures, timeout_s)) as done:
        async for future in done:
            if not return_exceptions and (future.cancelled() or future.exception() is not None):
                return (future,)
    return futures


def collect_results(futures: Sequence[Future[Any]], *, return_exceptions: bool) -> list[Any]:
    """Return the results of done futures. Exceptions are raised unless `return_exceptions` is set."""
    return [_outcome(future) if return_exceptions else future.result() for future in futures]


def _outcome(future: Future[Any]) -> Any:
    if future.cancelled():
        return concurrent.futures.CancelledError()
    error = future.exception()
    return future.result() if error is None else error


log = logging.getLogger(__name__)


class WorkerThread:
    """A lazily started thread that runs user code. It is a daemon, so that hung code cannot keep the process alive."""

    def __init__(self, name: str) -> None:
        self._work_queue: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._started = threading.Lock()  # never released
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)

    def run(self, work: Callable[[], object]) -> None:
        """Queue a function, in FIFO order. Thread-safe."""
        self.start()
        self._work_queue.put(work)

    def start(self) -> None:
        """Start the thread unless it has started. Thread-safe."""
        if self._started.acquire(blocking=False):
            self.thread.start()

    def close(self) -> None:
        """Stop the thread once its queue is drained."""
        self._work_queue.put(None)

    def _run(self) -> None:
        while (work := self._work_queue.get()) is not None:
            try:
                work()
            except BaseException:  # including SystemExit: other futures still need this thread
                log.exception("exception in a future callback")
            del work  # release its result before blocking on the queue


class Completer:
    """Completes futures, and keeps user code off the event loop.

    User classes are unpickled on the result thread. Done callbacks run on another, so that they can wait for results.
    Only the event loop may call `succeed`, `fail` and `abort`.
    """

    def __init__(self) -> None:
        self._results, self._callbacks = WorkerThread("raftctl-futures"), WorkerThread("raftctl-callbacks")
        self.run = self._results.run
        # The id of the thread inside `succeed` or `fail`, or 0. See `run_callback`.
        self._completing_thread = 0

    def start(self) -> None:
        """Start both threads, which otherwise start on first use. Thread-safe."""
        self._results.start()
        self._callbacks.start()

    def succeed(self, future: Future[Any], value: object) -> None:
        """Set a future's result unless it is done. Its callbacks run on the callback thread."""
        self._completing_thread = threading.get_ident()
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            future.set_result(value)
        self._completing_thread = 0

    def fail(self, future: Future[Any], error: BaseException) -> None:
        """Set a future's exception unless it is done. Its callbacks run on the callback thread."""
        self._completing_thread = threading.get_ident()
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            future.set_exception(error)
        self._completing_thread = 0

    def abort(self, future: Future[Any]) -> None:
        """Cancel a future, or fail it with `TaskCancelled` if it is running. Its owner is not notified."""
        self._completing_thread = threading.get_ident()
        is_cancelled = concurrent.futures.Future.cancel(future)
        self._completing_thread = 0
        if is_cancelled:
            notify_cancelled(future)
        else:
            self.fail(future, TaskCancelled(f"{future.task_id or 'the call'} was cancelled by an interrupt"))

    def run_callback(self, fn: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """Run a done callback inline, or on the callback thread if the client completed the future."""
        if (
            threading.get_ident() == self._completing_thread
            or threading.current_thread() is self._results.thread
        ):
            self._callbacks.run(partial(fn, future))
        else:
            fn(future)

    def close(self) -> None:
        """Stop both threads once their queues are drained."""
        if self._results.thread.ident is None:
            self._callbacks.close()
        else:
            self.run(self._callbacks.close)  # queued results may still trigger callbacks
        self._results.close()

    def join(self, timeout_s: float | None) -> None:
        """Wait up to `timeout_s` seconds for each thread to exit."""
        for thread in (self._results.thread, self._callbacks.thread):
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(timeout_s)


def bind_to_thread(future: Future[Any], thread_id: int) -> None:
    """Record which thread's event loop completes the future, so that `result` raises instead of deadlocking."""
    future._loop_thread = thread_id


def mark_named(future: Future[Any]) -> None:
    """Record that another program can find the call by its name, so that an interrupt does not cancel it."""
    future._is_named = True


def result_bytes(future: Future[Any]) -> int:
    """Return the size of a finished call's pickled result or exception."""
    return future._result_bytes


def is_named(future: Future[Any]) -> bool:
    """See `mark_named`."""
    return future._is_named


def mark_cleanup(future: Future[Any]) -> None:
    """Record that an interrupt's handler needs this call, although its submission time does not show that."""
    future._is_cleanup = True


def is_cleanup(future: Future[Any], interrupt: BaseException | None) -> bool:
    """Return whether a call was submitted in response to an interrupt, which therefore does not cancel it."""
    return interrupt is not None and (future._is_cleanup or future._submitted_s >= first_seen_s(interrupt))


def first_seen_s(interrupt: BaseException) -> float:
    """Return the monotonic time at which this function was first called with an interrupt."""
    seen_s: float = vars(interrupt).setdefault("_raftctl_seen_s", time.monotonic())
    return seen_s


def record_interrupted_wait(futures: Iterable[Future[Any]], interrupt: KeyboardInterrupt) -> None:
    """Record that Ctrl-C ended a wait for these futures."""
    first_seen_s(interrupt)
    interrupted_waits.update(futures)


def mark_cancel_requested(future: Future[Any]) -> None:
    """Record that this client is cancelling the call's task, so that the future counts as cancelled, not failed."""
    future._is_cancel_requested = True


def is_unacknowledged(future: Future[Any]) -> bool:
    """Return whether an unfinished call has yet to become a task."""
    return future.task_id is None and not future.done()


def peek_error(future: concurrent.futures.Future[Any]) -> BaseException | None:
    """Return a future's exception, if any, without counting it as retrieved by the program."""
    return future._exception


def watch_failure(future: Future[Any], failures: UnreadFailures | None) -> None:
    """Count a call in `failures` if it fails, or has failed, and keep that record alive while this can matter."""
    future._failures = failures
    add_inline_callback(future, _record_failure)


def _record_failure(future: concurrent.futures.Future[Any]) -> None:
    assert isinstance(future, Future)
    if future._exception is None:
        future._failures = None
    elif future._failures is not None:
        future._failures.record(future._exception, future._submitted_s)


def pass_on_failures(arguments: Iterable[object], dependent: Future[Any]) -> None:
    """Count the failures of a call's arguments from another executor as read, since the call inherits their error."""
    for argument in arguments:
        failures = (
            argument._failures if isinstance(argument, Future) and argument._exception is not None else None
        )
        if failures is not None and failures is not dependent._failures:
            failures.mark_read()


def unread_failures(future: Future[Any]) -> UnreadFailures | None:
    """See `watch_failure`."""
    return future._failures


def mark_read(error: BaseException, failures: UnreadFailures | None) -> None:
    """Record that the program has received a call's error. Learning of a cancellation covers no failure."""
    mark_retrieved(error)
    if failures is not None and not isinstance(error, concurrent.futures.CancelledError):
        failures.mark_read()


def mark_running(future: Future[Any]) -> None:
    """Mark a future as running unless it is done.

    Must run on the same thread as `notify_cancelled`, because they share `_cancel_was_notified` without a lock.
    """
    if not future.running() and not future.done() and not future.set_running_or_notify_cancel():
        future._cancel_was_notified = True


def running_task_id(future: Future[Any]) -> str | None:
    """Return the id of the task that is running this call or its chunk, if any."""
    return future.task_id if future.running() else None


def add_running_note(error: TimeoutError, future: Future[Any]) -> None:
    """Tell the user how to inspect the call that a wait timed out on, if it is running."""
    if task_id := running_task_id(future):
        error.add_note(f"{task_id} is still running\ntry: raftctl task stack {task_id}")


def output_context(future: Future[Any]) -> contextvars.Context | None:
    """Return the context in which the call was submitted, or None if its output is not forwarded."""
    return future._output_context


def submit_time_s(future: Future[Any]) -> float:
    """Return the monotonic time at which a call was submitted."""
    return future._submitted_s


def write_error(future: Future[Any]) -> OSError | None:
    """Return why a finished call's stdout could not be forwarded, or None if it was."""
    return future._write_error


def set_write_error(future: Future[Any], error: OSError) -> None:
    """Record that a call's stdout could not be forwarded. Call this before completing its future."""
    future._write_error = error


def inherit_submission(chunk: Future[Any], template: Future[Any]) -> None:
    """Make a chunk count as submitted when its ``map`` was, although the event loop creates it later."""
    chunk._submitted_s, chunk._is_cleanup = template._submitted_s, template._is_cleanup


def add_note(error: BaseException, note: str) -> None:
    """Like ``error.add_note``, which fails if the class forbids attribute assignment."""
    vars(error)["__notes__"] = [*vars(error).get("__notes__", ()), note]


def notify_cancelled(future: Future[Any]) -> None:
    """Wake a cancelled future's waiters. Idempotent."""
    if future.cancelled() and not future._cancel_was_notified:
        future._cancel_was_notified = True
        future.set_running_or_notify_cancel()


def set_outcome(future: Future[Any], task: pb.TaskFinished, data: bytes) -> None:
    """Complete a future from its task's outcome and pickled result (`data`, possibly empty), unless it is done.

    This may run user code, through callbacks and unpickling.
    """
    if task.reason_code:
        future.reason_code = task.reason_code
    # Anyone else's cancellation is a failure. As a bare CancelledError, it would silently end an awaiting asyncio task.
    if task.state == pb.TASK_STATE_CANCELLED and future._is_cancel_requested and future.cancel():
        return
    with contextlib.suppress(concurrent.futures.InvalidStateError):
        try:
            if report := call_warnings.issue(data):
                from raftd.tasks.python.reporting.package_versions import check_report  # lazy: slow to import

                for subject, text in check_report(*report):
                    call_warnings.issue_once(subject, text)
        except Exception as warning:  # an "error" filter, or a failing ``showwarning``
            fail_call(future, warning, task)
            return
        try:
            if task.state == pb.TASK_STATE_SUCCEEDED:
                future.set_result(pickling.load_value(task.task_id, data))
                return
            error = _decode_error(task, data)
        except errors.DeserializationError as unreadable:
            error = unreadable
        fail_call(future, error, task)


def map_items(future: Future[Any]) -> Sequence[int]:
    """Return the indexes of the ``map`` items that a future covers."""
    return future._items


def count_calls(futures: Iterable[Future[Any]]) -> int:
    """Return the number of calls that these futures cover, counting each item of a chunk."""
    return sum(len(future._items) or 1 for future in futures)


def fail_call(future: Future[Any], error: BaseException, task: pb.TaskFinished | None = None) -> None:
    """Set a call's exception, with a note that names its ``map`` item, task and node as far as they are known."""
    items = [vars(error).pop(ITEM_ATTRIBUTE)] if ITEM_ATTRIBUTE in vars(error) else future._items
    details = []
    if len(items) == 1:
        details.append(f"item {items[0]} of the map")
    elif items:
        details.append(f"a chunk of {len(items)} map items between {min(items)} and {max(items)}")
    if task is not None:
        details.append(f"task {task.task_id} on node {task.node}" if task.node else f"task {task.task_id}")
    if details:
        add_note(error, f"in {', '.join(details)}")
    if (unwritten := future._write_error) is not None:
        add_note(error, "\n".join([f"in addition: {unwritten}", *unwritten.__notes__]))
    future.set_exception(error)


def _decode_error(task: pb.TaskFinished, data: bytes) -> BaseException:
    if data:
        error = pickling.load_error(task.task_id, data)
        module = error.name if isinstance(error, ModuleNotFoundError) else None
        is_local_module = module is not None and module in own_modules(sys.modules)
        if task.reason_code == ReasonCode.MISSING_MODULE:
            nodes = task.reason_fields.get("nodes", task.node)
            if other_nodes := task.reason_fields.get("other_nodes"):
                nodes += f", and another one on {other_nodes}"
            error.args = (f"{error}; the module is missing on {nodes}",)
            if not is_local_module and IN_PROJECT_ATTRIBUTE not in vars(error):
                hint = f"send your packages with {USE_PROJECT}; or install it there"
                error.args = (f"{error.args[0]}; try: {hint}",)
            if isinstance(error, ImportError):
                error.msg = error.args[0]
        if is_local_module:
            error.add_note(
                f"{module} is a local module, and those are not sent with project= or send_modules=False\n"
                "try: install it on the nodes, or move it into the project and make sure that git does not ignore it"
            )
        return error
    suffix = f": {task.reason}" if task.reason else ""
    if task.state == pb.TASK_STATE_CANCELLED:
        error = TaskCancelled(f"{task.task_id} cancelled{suffix}", f"raftctl logs {task.task_id}")
    else:
        error = failure_error(f"{task.task_id} failed{suffix}", task.task_id, task)
    if (item := int_field(task, "item")) is not None:
        vars(error)[ITEM_ATTRIBUTE] = item
    return error
