"""Turns raftd's stop request and the SIGTERM that follows it into ``AttemptCancelled``."""

from __future__ import annotations

import os
import signal
import socket
from _thread import get_ident

from raftd.slot.patches.sigterm import RecordingHandler
from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import (
    SignalRequest,
    StopRequest,
)
from raftd.tasks.context import AttemptCancelled, TaskContext


class StopListener:
    """Receives the stop and signal requests for a process's current attempt.

    Attributes:
        token: that attempt's fencing token; empty between attempts.
        stopped: whether it has received a stop request.
        kill_at_ms: that request's ``StopRequest.kill_at_ms``.
        has_only_timeouts: whether it has received no stop request other than for its run timeout.
        ignores_timeouts: set this once its code has finished.
        handler_was_replaced: whether the last attempt left its own SIGTERM handler installed, or ever ignored SIGTERM.
    """

    def __init__(self, channel: Channel) -> None:
        self.token = ""
        self.stopped = False
        self.kill_at_ms = 0
        self.has_only_timeouts = True
        self.ignores_timeouts = False
        self.handler_was_replaced = False
        self._channel = channel
        self._handler = RecordingHandler(self._on_sigterm)
        self._context: TaskContext | None = None
        self._interruptible = False
        self._sigterm_pending = False
        self._masked_threads: set[int] = set()  # forking threads that already had SIGTERM blocked

    def begin_attempt(self, context: TaskContext) -> None:
        """Reset the per-attempt state."""
        self._context, self.token = context, context.fencing_token
        self.stopped = self.ignores_timeouts = False
        self.has_only_timeouts = True
        RecordingHandler.was_received = RecordingHandler.was_ignored = False

    def install_sigterm_handler(self) -> None:
        """Install the handler that turns a stop request into ``AttemptCancelled``."""
        self.handler_was_replaced = self._handler.install()

    def poll_stop(self) -> None:
        """Set ``stopped`` if a stop request arrived, even if the task handled, ignored or blocked SIGTERM."""
        if self._channel.intact:
            self._drain_socket()
            if self._channel.has_frames:
                self.consume_stop()

    def prepare_for_forks(self) -> None:
        """Give forked children the default SIGTERM action, as multiprocessing expects.

        SIGTERM is blocked across the fork because Python drops a signal that reaches the child before its handlers are
        reset. A ``Pool`` that terminated a worker in that window would wait for it forever.
        """
        os.register_at_fork(
            before=self._block_sigterm, after_in_parent=self._unblock_sigterm, after_in_child=self._after_fork
        )

    def _block_sigterm(self) -> None:
        if signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
            self._masked_threads.add(get_ident())

    def _unblock_sigterm(self) -> None:
        if get_ident() in self._masked_threads:
            self._masked_threads.remove(get_ident())
        else:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _after_fork(self) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._unblock_sigterm()

    def enable_interrupts(self) -> None:
        """Allow stop requests to interrupt the task, and deliver any that is pending.

        Raises:
            AttemptCancelled: a stop request was pending.
        """
        self._interruptible = True
        if self._sigterm_pending or self._channel.has_frames:
            self._on_sigterm()

    def allow_interrupts(self) -> None:
        """Like ``enable_interrupts``, but leave a pending request to the next signal or poll."""
        self._interruptible = True

    def disable_interrupts(self) -> None:
        """Defer stop requests until the next ``enable_interrupts``."""
        self._interruptible = False

    def defer_interrupts(self) -> bool:
        """Like ``disable_interrupts``, but return whether they were enabled."""
        was_interruptible, self._interruptible = self._interruptible, False
        return was_interruptible

    def expect_stop(self) -> None:
        """Poll for a stop request once interrupts are enabled, in case another process received its signal."""
        self._sigterm_pending = True

    def _on_sigterm(self, *_: object) -> None:
        """Drain the socket and raise ``AttemptCancelled`` if it held a stop request for the current attempt.

        raftd sends the request first and SIGTERM second. Python runs this handler in the main thread between bytecodes;
        a task that is stuck in native code is killed after the grace period.
        """
        if not self._interruptible:
            self._sigterm_pending = True
            return
        self._interruptible = False
        self._sigterm_pending = True
        while self._sigterm_pending:  # another signal may arrive meanwhile
            self._sigterm_pending = False
            self._drain_socket()
        self._interruptible = True
        if self.consume_stop():
            raise AttemptCancelled("the attempt was stopped")

    def _drain_socket(self) -> None:
        try:
            while self._channel.receive(socket.MSG_DONTWAIT):
                continue
        except BlockingIOError:
            return

    def consume_stop(self) -> bool:
        """Consume buffered stop requests. If one targets the current attempt, set ``stopped`` and return True.

        If the task has closed the socket, no request can arrive, so SIGTERM alone counts as one.
        """
        should_stop = not self._channel.intact
        while (stop := self._channel.pop(StopRequest)) is not None:
            # A timeout may have been on its way when the task failed. It concerns the task's code, not the upload.
            if stop.token == self.token and not (stop.is_timeout and self.ignores_timeouts):
                should_stop, self.kill_at_ms = True, stop.kill_at_ms
                self.has_only_timeouts &= stop.is_timeout
        if should_stop:
            self.stopped = True
            if self._context is not None:
                self._context.cancelled = True
        return should_stop

    def consume_signals(self) -> list[int]:
        """Consume buffered signal requests and return the signals meant for the current attempt."""
        signals = []
        while (request := self._channel.pop(SignalRequest)) is not None:
            if request.token == self.token:
                signals.append(request.number)
        return signals

    def has_pending_timeout(self) -> bool:
        """Return whether the request to stop after a timeout is unread, as it is if the task handles SIGTERM."""
        if self._channel.intact:
            self._drain_socket()
        return any(stop.is_timeout and stop.token == self.token for stop in self._channel.peek(StopRequest))
