"""A `CallSession` with its own event loop thread, for `Client` and executors."""

from __future__ import annotations

import sys
import threading
import warnings
from contextlib import suppress
from functools import partial

from raftctl.calls.session import IDLE_POLL_S, CallSession
from raftctl.client.process.loop_thread import LoopThread

JOIN_TIMEOUT_S = 5.0  # bounds the wait for callbacks on close, since one may hang

_inherited: list[BlockingSession] = []  # never freed: gRPC can hang if a forked child destroys a channel


class BlockingSession:
    """Binds a session to a thread, and closes both."""

    def __init__(self, calls: CallSession, thread: LoopThread) -> None:
        self.calls = calls
        self.thread = thread
        calls.driver.inbox.loop, calls.driver.inbox.thread_id = thread.loop, thread.ident
        # These versions cannot start a thread once the main thread has finished, and gRPC crashes if it has to.
        if (3, 12) <= sys.version_info < (3, 12, 3):
            thread.run(self._start_threads())

    async def _start_threads(self) -> None:
        self.calls.driver.completer.start()
        self.calls.driver.files.thread.start()
        router = self.calls.connection.router
        router.stubs(router.nodes.best)

    def close(self) -> None:
        """Close the session and stop its threads."""
        self.thread.close(self.calls.close, partial(self.calls.driver.completer.join, JOIN_TIMEOUT_S))

    def abandon(self) -> None:
        """Close a garbage-collected client once its futures are done. Runs on any thread, so it must not block."""
        if not self.calls.fork_guard.is_owner:
            _inherited.append(self)
        elif not self.thread.loop.is_closed():  # Ctrl-C during `close` leaves the finalizer attached
            self.calls.driver.inbox.call_soon(self._close_when_idle)
            warnings.warn(f"unclosed <Client {self.calls}>", ResourceWarning, stacklevel=3)

    def _close_when_idle(self) -> None:
        if self.calls.is_busy:
            self.thread.loop.call_later(IDLE_POLL_S, self._close_when_idle)
        else:
            with suppress(RuntimeError):  # the interpreter is exiting
                threading.Thread(target=self.close, name="raftctl-closing", daemon=True).start()
