"""The connection between the running attempt of a slot and raftd: stops, progress and blobs.

Both processes that run attempts use it: the slot for programs, and interpreters for Python tasks. Only one of them
reads the socket to raftd at a time: the one that runs an attempt.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the standard library has no types for it
import os
import signal
import socket
import time
from _thread import allocate_lock, get_ident
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from raftd.slot.frames import (
    BlobResponse,
    Channel,
    FetchBlob,
    Frame,
    ProgressReport,
    RunRequest,
    SignalRequest,
    StopRequest,
    StoreBlob,
    shorten,
)
from raftd.slot.work_dirs import WorkDir
from raftd.tasks.context import BlobUnavailable, LimitExceeded, TaskCancelled, TaskContext

_PROGRESS_INTERVAL_S = 0.1

_FDS_CLOSED = "the task has closed the descriptors of its slot"


class AttemptLink:
    """Connects the running attempt with raftd. It implements ``raftd.tasks.context.Link``.

    Args:
        channel: the socket to raftd.
        run_dir: the directory for the files of this process.
        workdir: the working directories of the attempts; None: each gets a new one in ``run_dir``.

    Attributes:
        stopped: whether a stop has reached the current attempt.
        handler_was_replaced: whether the last attempt left its own SIGTERM handler installed.
        limit_error: the error text, if the attempt has used more CPU time than it may.
        without_file_limit: suspends the attempt's file size limit while this process itself writes a file.
    """

    def __init__(self, channel: Channel, run_dir: Path, workdir: WorkDir | None = None) -> None:
        self.channel = channel
        self.run_dir = run_dir
        self.stopped = False
        self.handler_was_replaced = False
        self.limit_error = ""
        self.without_file_limit: Callable[[], AbstractContextManager[None]] = nullcontext
        self._token = ""
        self._context: TaskContext | None = None
        self._workdir = workdir or WorkDir(run_dir)
        self._interruptible = False
        self._term_pending = False
        self._progress_at, self._done_sent = 0.0, False
        self._main_thread = get_ident()
        self._send_lock = allocate_lock()  # held by other threads than the main one while they send
        self._blocked_by_task: set[int] = set()  # threads that fork, and had blocked SIGTERM before
        self._blob_requests = 0  # the number of requests for blobs so far

    def begin(self, request: RunRequest) -> TaskContext:
        """Forget the previous attempt, and return the context of this one."""
        self._token = request.token
        self.stopped = False
        self.limit_error = ""
        self._progress_at, self._done_sent = 0.0, False
        self._context = TaskContext(
            self,
            task_id=f"t{request.task_id}",
            attempt=request.attempt,
            fencing_token=request.token,
            crashes=request.crashes,
            array_index=request.array_index,
            payload=request.payload,
            files=request.files,
        )
        return self._context

    def end(self) -> None:
        """Stop sending the progress of threads that stay. It could land in the middle of a large report."""
        with self._send_lock:
            self._token = ""

    # --- stopping ---------------------------------------------------------------------------------------------------

    def install_sigterm_handler(self) -> None:
        """Let SIGTERM interrupt the attempt if raftd has stopped it."""
        # This runs after each attempt. `signal.signal` does the same, but first tries to convert the function to a
        # member of an enum, which takes 5 us.
        self.handler_was_replaced = _signal.signal(signal.SIGTERM, self._on_term) != self._on_term

    def poll_stop(self) -> None:
        """Set ``stopped`` if raftd has sent a stop, even if the task has handled, ignored or blocked its SIGTERM."""
        if self.channel.intact:
            self._drain_socket()
            if self.channel.has_frames:
                self.take_stop()

    def prepare_for_forks(self) -> None:
        """Let SIGTERM end the processes that tasks fork, as multiprocessing needs. They do not use the socket.

        SIGTERM is blocked during the fork, because Python drops a signal that reaches the child before its handlers are
        reset. A ``Pool`` that ends a worker so early would wait for it forever.
        """
        os.register_at_fork(
            before=self._block_sigterm,
            after_in_parent=self._unblock_sigterm,
            after_in_child=self._reset_in_child,
        )

    def _block_sigterm(self) -> None:
        if signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
            self._blocked_by_task.add(get_ident())

    def _unblock_sigterm(self) -> None:
        if get_ident() in self._blocked_by_task:
            self._blocked_by_task.remove(get_ident())
        else:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _reset_in_child(self) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._unblock_sigterm()
        # Only the thread ``_main_thread`` reads the socket to raftd. No thread has the id 0, so the child never does.
        # It sends no progress either, because it cannot know whether the attempt has ended.
        self._main_thread = 0

    def enable_interrupts(self) -> None:
        """From now on, SIGTERM interrupts this process if there is a stop for the current attempt.

        Raises:
            TaskCancelled: the attempt was stopped before.
            LimitExceeded: see ``limit_error``.
        """
        self._interruptible = True
        if self._term_pending or self.channel.has_frames:
            self._on_term()
        if self.limit_error:
            raise LimitExceeded(self.limit_error)

    def disable_interrupts(self) -> None:
        """From now on, a stop waits for the next call of ``enable_interrupts``."""
        self._interruptible = False

    def expect_stop(self) -> None:
        """Look for a stop as soon as the attempt can be interrupted: another process may have got its signal."""
        self._term_pending = True

    @property
    def is_interruptible(self) -> bool:
        """Whether an exception in a signal handler reaches the task, and not the code around it."""
        return self._interruptible

    def _on_term(self, *_: object) -> None:
        """Read the socket, and raise ``TaskCancelled`` if there is a stop for the current attempt.

        raftd sends a stop and then SIGTERM. The signal itself does not end an attempt, so a late signal cannot end the
        next one. Python calls this in the main thread between two instructions of the task. A task that stays in native
        code is killed after the grace period.
        """
        if not self._interruptible:
            self._term_pending = True
            return
        self._interruptible = False
        self._term_pending = True
        while self._term_pending:  # another signal may arrive while this one is handled
            self._term_pending = False
            self._drain_socket()
        self._interruptible = True
        if self.take_stop():
            raise TaskCancelled("the attempt was stopped")

    def _drain_socket(self) -> None:
        try:
            while self.channel.receive(socket.MSG_DONTWAIT):
                continue
        except BlockingIOError:
            return

    def take_stop(self) -> bool:
        """Return whether a stop for the current attempt has arrived, and set ``stopped`` if so.

        If the task has closed the socket, no stop can arrive. Then SIGTERM counts as a stop.
        """
        should_stop = not self.channel.intact
        while (stop := self.channel.take(StopRequest)) is not None:
            should_stop = should_stop or stop.token == self._token
        if should_stop:
            self.stopped = True
            if self._context is not None:
                self._context.cancelled = True
        return should_stop

    def take_signals(self) -> list[int]:
        """Return the signals for the program of the current attempt that have arrived."""
        signals = []
        while (request := self.channel.take(SignalRequest)) is not None:
            if request.token == self._token:
                signals.append(request.number)
        return signals

    # --- called by the task's context (raftd.tasks.context.Link) ----------------------------------------------------

    def progress(self, fraction: float, message: str) -> None:
        """Send progress to raftd, at most every 100 ms. The first message with ``fraction`` 1 is always sent."""
        now = time.monotonic()
        done = fraction >= 1
        if not self._main_thread or (
            now - self._progress_at < _PROGRESS_INTERVAL_S and (self._done_sent or not done)
        ):
            return
        self._progress_at, self._done_sent = now, done
        # Convert here, so that a value of the wrong type fails in the task, and raftd gets only a number and valid
        # UTF-8.
        frame = ProgressReport(self._token, float(fraction), shorten(message))
        if get_ident() != self._main_thread:
            with self._send_lock:
                if self._token:
                    self.channel.send(frame)  # a stop can interrupt only the main thread
            return
        # Do not let a stop interrupt the sending: the exception could leave half a frame on the socket.
        was_interruptible, self._interruptible = self._interruptible, False
        self.channel.send(frame)
        if was_interruptible:
            self.enable_interrupts()

    def fetch_blob(self, digest: str) -> Path:
        """Ask raftd for a blob, wait for it, and return its path."""
        self._require_main_thread()
        response = self._request_blob(lambda request_id: FetchBlob(request_id, digest), f"blob {digest}")
        return Path(os.fsdecode(response.path))

    def store_blob(self, source: bytes | Path) -> str:
        """Ask raftd to store a blob, wait until it is stored, and return its digest."""
        self._require_main_thread()
        if isinstance(source, Path):
            file = bytes(source.absolute())
            return self._request_blob(lambda request_id: StoreBlob(request_id, file), f"blob {source}").digest
        path = self.run_dir / f"{self._token}.blob"
        try:
            with self.without_file_limit():
                path.write_bytes(source)
            return self.store_blob(path)
        finally:
            path.unlink(missing_ok=True)

    def _require_main_thread(self) -> None:
        if get_ident() != self._main_thread:
            raise RuntimeError("a task can use blobs only in its main thread")

    def _request_blob(self, make_request: Callable[[str], Frame], label: str) -> BlobResponse:
        """Send a request for a blob and return the answer."""
        self._blob_requests += 1
        was_interruptible, self._interruptible = self._interruptible, False
        request_id = f"{self._token}/{self._blob_requests}"
        connected = self.channel.send(make_request(request_id))
        while True:
            response = self.channel.take(BlobResponse)
            if response is not None and response.question == request_id:
                break  # other answers belong to earlier requests that were interrupted
            if response is None:
                if not connected:
                    self._interruptible = was_interruptible
                    raise OSError(f"{label}: {_FDS_CLOSED}")
                if self.take_stop():
                    raise TaskCancelled("the attempt was stopped")
                connected = self.channel.receive()
        if was_interruptible:
            self.enable_interrupts()
        if response.error:
            error_type = BlobUnavailable if response.retryable else OSError
            raise error_type(f"{label}: {response.error}")
        return response

    def make_workdir(self) -> Path:
        """Return the attempt's private directory."""
        return self._workdir.use(self._token)

    def clean_workdir(self) -> None:
        """Remove what is in the attempt's private directory."""
        self._workdir.clean()
