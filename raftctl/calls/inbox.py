"""Hands calls over from the program's threads to the client's event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from raftctl.calls import futures
from raftctl.calls.call import Call
from raftctl.calls.futures import Future
from raftd import errors


class Inbox:
    """The queue between the threads and the event loop. Thread-safe, except for `drain`.

    Args:
        on_ready: scheduled on the event loop when calls have arrived.

    Attributes:
        loop: the client's event loop. Defaults to the loop that makes the first call.
        thread_id: that of the thread that runs `loop`.
    """

    def __init__(self, on_ready: Callable[[], None]) -> None:
        self._on_ready = on_ready
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread_id = 0
        self.calls: deque[Call] = deque()
        self.is_closed = False
        self._close_lock = threading.RLock()  # keeps calls from starting during `close`
        self._wakeup_pending = False  # whether `on_ready` is scheduled

    def bind(self) -> None:
        """Use the running event loop."""
        self.loop, self.thread_id = asyncio.get_running_loop(), threading.get_ident()

    def adopt(self, call_futures: Iterable[Future[Any]]) -> bool:
        """Bind futures to the event loop. Return whether this is the loop's thread."""
        if self.loop is None:
            self.bind()
        for future in call_futures:
            futures.bind_to_thread(future, self.thread_id)
        return threading.get_ident() == self.thread_id

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a callback on the event loop, if there is one. Thread-safe."""
        if self.loop is not None:
            with contextlib.suppress(RuntimeError):  # the client and its loop are closed
                self.loop.call_soon_threadsafe(callback)

    def put(self, call: Call) -> None:
        """Queue a call, or fail it if the client is closed."""
        assert self.loop is not None
        with self._close_lock:
            if not self.is_closed:
                self.calls.append(call)
                if not self._wakeup_pending:  # coalesce wakeups
                    self._wakeup_pending = True
                    self.loop.call_soon_threadsafe(self._on_ready)
                return
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future is already done
            call.future.set_exception(closed_error(call))

    def drain(self, receive: Callable[[Call], None]) -> None:
        """Pass on the queued calls. Call this on the event loop."""
        self._wakeup_pending = False  # clear first, so that a concurrent `put` schedules another wakeup
        while self.calls:
            receive(self.calls.popleft())

    def check_open(self) -> None:
        """Raise ClientClosed if `close` was called."""
        if self.is_closed:
            raise errors.ClientClosed("the client is closed")

    def close(self) -> None:
        """Reject further calls."""
        with self._close_lock:
            self.is_closed = True


def closed_error(call: Call) -> errors.ClientClosed:
    """Return the error for a call that its client has left behind."""
    if task_id := call.future.task_id:
        return errors.ClientClosed(f"the client was closed before {task_id} finished")
    return errors.ClientClosed(
        "the client was closed before the call was acknowledged, so it may not run",
        "close the client normally, which waits for the acknowledgement",
    )
