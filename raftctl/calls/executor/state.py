"""An executor's unfinished calls, and its shutdown: on request, after Ctrl-C and at exit."""

from __future__ import annotations

import concurrent.futures
import contextlib
import copy
import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from raftctl.calls import (
    at_exit,  # noqa: F401  # its exit hooks must be registered first, to run after ours
    interrupts,
)
from raftctl.calls.blocking_session import BlockingSession
from raftctl.calls.call import Call
from raftctl.calls.call_state import first_seen_s
from raftctl.calls.capture.setup import InterpreterSetup
from raftctl.calls.executor.keepalive import KeepaliveThread
from raftctl.calls.futures import (
    Future,
    add_inline_callback,
    count_calls,
    mark_read,
    state_of,
    watch_failure,
)
from raftctl.calls.interpreters import stop_interpreters
from raftctl.calls.maps.chunk_core import Forecast
from raftctl.calls.maps.chunks import ChunkDriver
from raftctl.calls.maps.outcomes import Outcomes
from raftctl.calls.session import IDLE_POLL_S
from raftctl.calls.submitter import CallSubmitter
from raftctl.calls.unread_failures import FailureWatcher
from raftctl.client.process import weak_sets
from raftctl.client.process.exit import register_exit_hook
from raftd.errors import DirectoryError, RaftdError, Unavailable
from raftd.errors.futures import ClusterLost
from raftd.tasks.context import FINISH_CALLBACKS

log = logging.getLogger(__name__)  # warnings go to stderr by default

T = TypeVar("T")

CLOSE_TIMEOUT_S = 0.8  # how long Ctrl-C waits for the client's threads, which may be running callbacks


class ExecutorState:
    """An executor's state, kept separate so that the executor can be garbage collected while calls run.

    Args:
        client: the session's owner, which must stay alive until this object closes the session.
        client_id: if set, the cluster cancels the calls when its keepalives stop.
        on_shut_down: called with this object, at least once.
    """

    def __init__(
        self,
        client: object,
        blocking: BlockingSession,
        submitter: CallSubmitter,
        max_in_flight: int,
        setup: InterpreterSetup | None,
        client_id: str,
        on_shut_down: Callable[[object], None],
    ) -> None:
        self._client = client
        self._blocking = blocking
        self.thread = blocking.thread
        self.session = blocking.calls
        self.submitter = submitter
        self.session.driver.files.is_breakable = True
        # Calls that must survive an interrupt cannot wait in this process.
        has_lock = 1 in submitter.template.limits.values() and not submitter.survives_interrupt
        self._is_serial = max_in_flight == 1 or has_lock
        self._max_in_flight = max_in_flight
        self._on_shut_down = on_shut_down
        self._created_s = time.monotonic()
        self.cancel_uncollected = self.session.canceller.cancel_uncollected
        self.report_unretrieved = self.session.report_unretrieved
        self._condition = threading.Condition()
        self._pending: set[Future[Any]] = set()
        self._failure_watcher = FailureWatcher()
        self.is_shut_down = False
        self._setup = setup
        self._closer: threading.Thread | None = None
        self._interrupted = False
        self._is_terminated = False  # like `Pool.terminate`, do not wait for the calls' threads
        self._keepalive = KeepaliveThread(self.session.connection.sender, self.thread, client_id)
        self._is_closing = False
        _executors.add(self)

    @property
    def _error(self) -> BaseException | None:
        """Why the executor is broken, if it is."""
        driver = self.session.driver
        return driver.lost_error or driver.setup_error or driver.install_error or driver.files.broken_error

    def __str__(self) -> str:
        with self._condition:
            futures = list(self._pending)
        running, total = sum(future.running() for future in futures), len(futures)
        for future in futures:
            if isinstance(future, ChunkDriver):
                running += count_calls(future.running_tasks)
                total += future.call_count - future.finished_count - 1
        state = ", broken" if self._error else ", shut down" if self.is_shut_down else ""
        return (
            f"{self.session.connection.endpoints.title}: {running} running, {total - running} pending{state}"
        )

    def submit(
        self, fn: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], items: Sequence[int] = ()
    ) -> Future[T]:
        """See `RaftExecutor.submit`."""
        call = self.submitter.prepare(fn, args, kwargs, items)
        self.track(call.future)
        return self.submitter.send(call)

    @property
    def allows_chunking(self) -> bool:
        """Whether calls may share a task, which ``max_tasks_per_child`` would count as one."""
        return self.submitter.allows_chunking and not (self._setup and self._setup.max_tasks)

    def create_chunker(self, function: Call, outcomes: Outcomes, forecast: Forecast | None) -> ChunkDriver:
        """Return a chunk driver for one ``map``'s prepared function. Raises like `track`."""
        driver = self.session.driver
        chunker = ChunkDriver(
            driver, function, self._max_in_flight, outcomes, may_chunk=self.allows_chunking, forecast=forecast
        )
        self.track(chunker)
        return chunker

    def track(self, future: Future[T]) -> Future[T]:
        """Track a future until it is done, and return it. Raises like `RaftExecutor.submit`."""
        self.session.fork_guard.check()
        with self._condition:
            if (error := self._error) is not None:
                mark_read(error, self._failure_watcher.current())
                raise copy.copy(error) from error.__cause__
            if _exiting.is_set():
                raise RuntimeError("cannot schedule new futures after interpreter shutdown")
            if self.is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self.session.driver.files.is_serial = self._is_serial
            self._pending.add(future)
            self.watch(future)
            self._keepalive.start()
        add_inline_callback(future, self._on_done)
        return future

    def watch(self, future: Future[Any]) -> None:
        """Warn if a call fails and nobody reads its error."""
        with self._condition:
            watch_failure(future, self._failure_watcher.current())

    def shut_down(self, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and close the client after the last one finishes."""
        self._on_shut_down(self)
        if not self.session.fork_guard.is_owner:
            return  # after a fork, the calls belong to the parent
        with self._condition:
            self.is_shut_down = True
            pending = list(self._pending)
        for future in pending:
            if cancel_futures:
                future.cancel()
            elif isinstance(future, ChunkDriver):
                future.close()  # a map with a `buffersize` may be waiting for more input
        self._close_if_done()

    def cancel_all(self) -> None:
        """Like `shut_down`, but cancel all calls. If none is running, the processes can still exit normally."""
        self._is_terminated = True
        self.shut_down(cancel_futures=True)
        pending = self._pending.copy()
        if any(
            future.running_tasks if isinstance(future, ChunkDriver) else future.running()
            for future in pending
        ):
            self.interrupt()  # a call in native code would delay `wait` for its whole grace period
        elif pending:
            self.cancel_uncollected()

    def wait(self) -> None:
        """Wait for all calls and, after `shut_down`, for the client to close. Does nothing after `interrupt`."""
        if self._interrupted or not self.session.fork_guard.is_owner:
            return
        with self._condition:
            self._condition.wait_for(lambda: not self._pending)
        self._close_if_done()
        if not self.is_shut_down or self._interrupted:
            return
        if (closer := self._closer) is None:
            self._close_client()
        elif closer is not threading.current_thread():
            closer.join()
        self.session.driver.completer.join(None)  # callbacks may still be saving results

    def flush(self) -> None:
        """Let the calls that the current task leaves behind finish without this client. Waits for its chunked maps."""
        if not self.session.fork_guard.is_owner:
            return
        self.session.driver.files.is_serial = False  # they may need a limit that the task holds until it ends
        with self._condition:
            chunked = [future for future in self._pending if isinstance(future, ChunkDriver)]
        for future in chunked:
            while future.needs_client and not self.session.canceller.is_from_earlier_task(future):
                concurrent.futures.wait([future], IDLE_POLL_S)

    def interrupt(self, interrupt: BaseException | None = None) -> None:
        """Cancel all unnamed calls, including running ones, and close the client.

        Calls that were submitted after `interrupt` continue, and the executor then shuts down normally.
        """
        if self._interrupted or not self.session.fork_guard.is_owner:
            return
        with self._condition:
            abandoned = {future for future in self._pending if not state_of(future).responds_to(interrupt)}
            is_newer = interrupt is not None and self._created_s >= first_seen_s(interrupt)
            # Set this first, so that `wait` returns immediately after a second Ctrl-C.
            self._interrupted = not is_newer and abandoned == self._pending
            # Ctrl-C may have struck between tracking a call and sending it, so some may never finish.
            self._pending -= abandoned
            self.is_shut_down = True
        try:
            # The driver does not know a map's calls until they are assigned to a chunk.
            for future in abandoned:
                if isinstance(future, ChunkDriver):
                    future.abandon()
            self.cancel_uncollected(interrupt=interrupt)
        finally:
            closer = self._close() if self._interrupted else None
        if closer is not None:
            closer.join(CLOSE_TIMEOUT_S)

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        assert isinstance(future, Future)
        self.session.driver.note_setup_failure(future)
        with self._condition:
            self._pending.discard(future)
            if not self._pending:
                self._condition.notify_all()
                self._close_if_done()

    def _close_if_done(self) -> None:
        with self._condition:
            if self.is_shut_down and not self._pending and not self._interrupted:
                self._close()

    def _stop_interpreters(self) -> None:
        """Stop this executor's dedicated interpreters, so that they flush their files."""
        connection, setup = self.session.connection, self._setup
        nodes = self.session.driver.stream.used_nodes - {""}
        has_retries = bool(self.submitter.template.retries)
        if setup and nodes and not (self._interrupted or isinstance(self._error, ClusterLost)):
            try:
                self.thread.run(
                    stop_interpreters(
                        connection.router,
                        setup.submitter_id,
                        nodes,
                        has_retries=has_retries,
                        waits_for_threads=lambda: not (self._interrupted or self._is_terminated),
                    )
                )
            except DirectoryError as error:
                self.session.driver.files.losses.record(error, math.inf)
            except RaftdError as error:
                # Processes that cannot be reached exit later. Without setup code, they rarely keep files open.
                is_minor = isinstance(error, Unavailable) and not setup.runs_code
                log.log(
                    logging.INFO if is_minor else logging.WARNING,
                    "executor processes may not have closed their files: %s\ntry: %s",
                    error.message,
                    error.hint or self.session.connection.endpoints.command("status"),
                )

    def _close(self) -> threading.Thread | None:
        """Start closing the client, and return the thread that does so, if one can be started.

        This needs a new thread, because the current one may belong to the client or be running a finalizer.
        """
        with self._condition:
            if self._closer is None:
                closer = threading.Thread(target=self._close_client, name="raftctl-closing", daemon=True)
                with contextlib.suppress(RuntimeError):  # Python 3.12 is exiting; `wait` closes it instead
                    closer.start()
                    self._closer = closer
            return self._closer

    def _close_client(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._keepalive.stop()
            self._stop_interpreters()
            self._blocking.close()  # `Client.close` would raise its errors on this thread
            if self._setup is not None:
                self._setup.release()


_executors: weakref.WeakSet[ExecutorState] = weakref.WeakSet()
_exiting = threading.Event()


def wait_at_exit() -> None:
    """Wait for all calls at interpreter exit, like the standard library's executors. Idempotent.

    Ctrl-C cancels them instead, whether it caused the exit or arrives during it.
    """
    _exiting.set()
    interrupts.run_exit_wait(_wait_for_executors)


def _wait_for_executors(interrupt: BaseException | None) -> None:
    executors = weak_sets.to_list(_executors)
    if interrupt is not None:
        for executor in executors:
            executor.interrupt(interrupt)
        interrupts.cancel_all_uncollected(interrupt=interrupt)
    for executor in executors:
        executor.shut_down()
        executor.wait()


def _flush_executors(has_returned: bool) -> None:
    if has_returned:
        for executor in weak_sets.to_list(_executors):
            executor.flush()


# This must precede the callback in `at_exit`, after which all calls belong to an earlier task.
FINISH_CALLBACKS.insert(0, _flush_executors)
# Like a process pool, wait before the atexit handlers run: they may read results or delete the calls' inputs.
register_exit_hook(wait_at_exit)
