"""The two threads that keep user code off the event loop: unpickling results, and done callbacks."""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from raftctl.calls.futures import (
    Future,
    notify_cancelled,
)
from raftd.errors.futures import TaskCancelled

log = logging.getLogger(__name__)  # warnings go to stderr by default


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
        """Start both threads before their first use, because Python 3.12 cannot while it exits. Thread-safe."""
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
