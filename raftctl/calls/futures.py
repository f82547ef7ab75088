"""Futures for remote function calls.

`Future` subclasses ``concurrent.futures.Future``, so it works with ``wait`` and ``as_completed``. It is also awaitable.
"""

# ruff: noqa: SLF001  # the functions here would be methods of `Future` if that class were not public

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import logging
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NoReturn, Protocol, TypeVar

from raftctl.base.arguments import Duration, to_s
from raftctl.calls import task_callbacks
from raftctl.calls.call_state import CallState, first_seen_s
from raftctl.calls.unread_failures import UnreadFailures
from raftctl.calls.unretrieved import mark_retrieved
from raftd import errors
from raftd.calls.wrappers.call_parts import FutureValue
from raftd.errors.futures import TaskCancelled

log = logging.getLogger(__name__)  # warnings go to stderr by default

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
    _attached: Future[T] | None = None  # see `attach_to`

    def __init__(
        self, owner: FutureOwner | None = None, items: Sequence[int] = (), forward_output: bool = False
    ) -> None:
        super().__init__()
        self._call = CallState(
            items, contextvars.copy_context() if forward_output else None, time.monotonic()
        )
        self._cancel_was_notified = False  # whether `concurrent.futures.wait` has been notified
        self._owner = owner
        self._loop_thread = 0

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
            if not self._call.is_named:
                self.cancel()  # as with an asyncio task, cancelling the wait cancels the call
            raise
        if self.cancelled():
            raise asyncio.CancelledError
        return self.result()

    def result(self, timeout: Duration | None = None) -> T:
        """Wait for the call and return its result.

        If stdout fails, an automatic chunk of a map fails as a whole. A failing stderr fails no call, and neither does
        output that has expired or is unreachable for five seconds. A node keeps unread output for ten minutes, if it
        fits.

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
        if self._call.on_read is not None:
            self._call.on_read()
        return value

    def _mark_error_read(self, error: BaseException) -> None:
        mark_read(error, self._call.failures)
        # An error of the client or the connection means that the outcome did not arrive.
        if self._call.on_read is not None and self.reason_code:
            self._call.on_read()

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


state_of: Callable[[Future[Any]], CallState] = attrgetter("_call")
"""Return the client's bookkeeping for a future's call."""


class AttachedFuture(Future[T]):
    """The future of an existing task, which several readers may share. None of them cancels the task by giving up."""

    def __init__(self, owner: FutureOwner | None, task_id: str) -> None:
        super().__init__(owner)
        self.task_id, self._call.is_named = task_id, True

    def cancel(self) -> bool:
        """Return False. ``asyncio.wrap_future`` calls this on a timeout, so only ``client.cancel`` stops the task."""
        return False


class _MirrorFuture(AttachedFuture[T]):
    """Follows the future of one of this client's own calls."""

    def __init__(self, source: Future[T], task_id: str) -> None:
        super().__init__(source._owner, task_id)
        self._loop_thread = source._loop_thread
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


def bind_to_thread(future: Future[Any], thread_id: int) -> None:
    """Record which thread's event loop completes the future, so that `result` raises instead of deadlocking."""
    future._loop_thread = thread_id


def record_interrupted_wait(futures: Iterable[Future[Any]], interrupt: KeyboardInterrupt) -> None:
    """Record that Ctrl-C ended a wait for these futures."""
    first_seen_s(interrupt)
    interrupted_waits.update(futures)


def is_unacknowledged(future: Future[Any]) -> bool:
    """Return whether an unfinished call has yet to become a task."""
    return future.task_id is None and not future.done()


def peek_error(future: concurrent.futures.Future[Any]) -> BaseException | None:
    """Return a future's exception, if any, without counting it as retrieved by the program."""
    return future._exception


def watch_failure(future: Future[Any], failures: UnreadFailures | None) -> None:
    """Count a call in `failures` if it fails, or has failed, and keep that record alive while this can matter."""
    future._call.failures = failures
    add_inline_callback(future, _record_failure)


def _record_failure(future: concurrent.futures.Future[Any]) -> None:
    assert isinstance(future, Future)
    if future._exception is None:
        future._call.failures = None
    elif future._call.failures is not None:
        future._call.failures.record(future._exception, future._call.submitted_s)


def pass_on_failures(arguments: Iterable[object], dependent: Future[Any]) -> None:
    """Count the failures of a call's arguments from another executor as read, since the call inherits their error."""
    for argument in arguments:
        failures = (
            argument._call.failures
            if isinstance(argument, Future) and argument._exception is not None
            else None
        )
        if failures is not None and failures is not dependent._call.failures:
            failures.mark_read()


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


def notify_cancelled(future: Future[Any]) -> None:
    """Wake a cancelled future's waiters. Idempotent."""
    if future.cancelled() and not future._cancel_was_notified:
        future._cancel_was_notified = True
        future.set_running_or_notify_cancel()


def count_calls(futures: Iterable[Future[Any]]) -> int:
    """Return the number of calls that these futures cover, counting each item of a chunk."""
    return sum(len(future._call.items) or 1 for future in futures)
