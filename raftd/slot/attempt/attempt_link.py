"""A running attempt's connection to raftd: stop requests, progress reports and blob access.

The slot uses it for programs, and interpreters use it for Python tasks. They share one socket to raftd, and only the
process that is running the attempt reads from it.
"""

from __future__ import annotations

import errno
import os
import signal
import socket
import stat
import time
from _thread import allocate_lock, get_ident
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftd.base.tree_removal import remove_tree
from raftd.slot.attempt.work_dirs import WorkDir
from raftd.slot.patches import debugging
from raftd.slot.patches.sigterm import RecordingHandler
from raftd.slot.protocol.channel import Channel
from raftd.slot.protocol.frames import (
    AttemptReport,
    BlobResponse,
    FetchBlob,
    FilePhase,
    Frame,
    OutputsKept,
    PartialFiles,
    ProgressReport,
    RunRequest,
    SignalRequest,
    SpaceClaimed,
    StopRequest,
    StoreBlob,
    StoringPartial,
)
from raftd.slot.protocol.reports import describe_error, shorten
from raftd.spec.attempt_stats import STORING
from raftd.spec.checkpoints import ResumePoint
from raftd.tasks.context import AttemptCancelled, AttemptFailed, BlobUnavailable, TaskContext
from raftd.tasks.failure import NoDiskSpace

_THROTTLE_S = 0.1
_EARLY_STORE_BYTES = 256 * 1024  # larger files are stored one at a time, to bound memory and disk use
_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
_DISK_ERRNOS = (*_FULL_ERRNOS, errno.EIO, errno.EROFS, errno.ESTALE)

_FDS_CLOSED = "the task closed its slot's file descriptors"


class OutputsNotStored(AttemptFailed):
    """The task's code succeeded, but storing its outputs raised this exception's ``__cause__``."""


class AttemptLink:
    """Implements ``raftd.tasks.context.Link`` over the socket to raftd.

    Args:
        run_dir: this process's scratch directory.
        workdir: provides the attempts' working directories. By default they are created in ``run_dir``.

    Attributes:
        in_setup: whether the current attempt's task code has yet to start.
        stopped: whether the current attempt has received a stop request.
        kill_at_ms: that request's ``StopRequest.kill_at_ms``.
        handler_was_replaced: whether the last attempt left its own SIGTERM handler installed, or ever ignored SIGTERM.
        checkpoint_dir: see ``CheckpointContext.scratch_dir``.
        has_used_checkpoint: whether the last attempt restored or saved a checkpoint. ``clean_workdir`` sets it.
    """

    def __init__(self, channel: Channel, run_dir: Path, workdir: WorkDir | None = None) -> None:
        self.channel = channel
        self.run_dir = run_dir
        self.in_setup = True
        self.stopped = False
        self.kill_at_ms = 0
        self.handler_was_replaced = False
        self.checkpoint_dir = b""
        self.has_used_checkpoint = False
        self._handler = RecordingHandler(self._on_sigterm)
        self._token = ""
        self._keeps_partial_files = False
        self._has_complete_outputs = False  # whether its code succeeded after its run timeout
        self._is_storing_partial = False
        self._claimed_bytes = 0
        self._context: TaskContext | None = None
        self._workdir = workdir or WorkDir(run_dir)
        self._phase = ""
        self._interruptible = False
        self._sigterm_pending = False
        self._progress_at, self._done_sent = 0.0, False
        self._main_thread = get_ident()
        self._send_lock = allocate_lock()  # held by non-main threads while they send
        self._masked_threads: set[int] = set()  # forking threads that already had SIGTERM blocked
        self._blob_request_count = 0
        self._early_requests: dict[Path, str] = {}  # see `_start_storing`
        self._early_responses: dict[str, BlobResponse] = {}

    def begin_attempt(self, request: RunRequest) -> TaskContext:
        """Reset the per-attempt state and return the new attempt's context."""
        self._token = request.token
        self.checkpoint_dir = os.fsencode(f"{self.run_dir}/{request.token}.checkpoint")
        self._keeps_partial_files, self._has_complete_outputs = request.keeps_partial_files, False
        self._is_storing_partial, self._claimed_bytes = False, 0
        self.in_setup = True
        self.stopped = False
        RecordingHandler.was_received = RecordingHandler.was_ignored = False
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
            _layout=request.layout,
        )
        return self._context

    def diagnose(self, report: AttemptReport, error: BaseException | None = None) -> AttemptReport:
        """Record in a failure report whether the node is to blame. ``error`` must not come from task code."""
        if report.outcome == "failed":
            report.in_setup = self.in_setup
            cause = error.__cause__ if isinstance(error, OutputsNotStored) else error
            number = cause.errno if isinstance(cause, OSError) else None
            # Lenient: an unreadable directory is a disk error too.
            report.disk_error |= number in _DISK_ERRNOS or not os.path.isdir(self.run_dir)
            report.disk_full |= number in _FULL_ERRNOS
        return report

    def finish_attempt(self) -> None:
        """Mute progress from lingering threads, which could interleave with a large ``AttemptReport``."""
        with self._send_lock:
            self._token = ""

    # --- files ------------------------------------------------------------------------------------------------------

    @contextmanager
    def announce_phase(self, phase: str) -> Iterator[None]:
        """Tell raftd that the block is one of the ``PHASES``, which may nest. Interrupts must be disabled."""
        outer_phase, self._phase = self._phase, phase
        self.channel.send(FilePhase(phase))
        try:
            yield
        finally:
            self._phase = outer_phase
            self.channel.send(FilePhase(outer_phase))

    def store_outputs(self, request: RunRequest, context: TaskContext) -> None:
        """Store the outputs of a task whose code has succeeded, or else keep them on this node.

        After a run timeout, the attempt fails anyway, so they are left to ``store_partial_files``.

        Raises:
            AttemptFailed: the task did not produce an output. Nothing is kept.
            OutputsNotStored: they cannot be stored.
            AttemptCancelled: the attempt was stopped.
        """
        from raftd.slot.attempt.outputs import StoringMarker  # lazy: most tasks have no outputs

        self.disable_interrupts()  # blob requests still notice a stop request
        if self._keeps_partial_files and (self.stopped or self._has_pending_timeout()):
            self.consume_stop()  # sets `stopped`, so that the attempt cannot succeed without its outputs
            self._has_complete_outputs = True
            context._output_files.clear()
            return
        files, kept_name = context.files, os.fsdecode(os.path.basename(request.kept_dir))
        with StoringMarker(self.run_dir, kept_name, context.workdir) as marker, self.announce_phase(STORING):
            try:
                outputs = files._find_outputs(request.outputs, context.workdir)
                marker.set_outputs(outputs)
                files._add_all(outputs, is_declared=bool(request.outputs), announce=self._start_storing)
            except AttemptFailed:
                raise
            except AttemptCancelled as error:
                raise AttemptCancelled(f"{error}{self._keep_outputs(request, context)}") from None
            except Exception as error:
                raise OutputsNotStored(f"{error}{self._keep_outputs(request, context)}") from error
            finally:
                self._early_requests, self._early_responses = {}, {}

    def _start_storing(self, paths: Iterable[Path]) -> None:
        """Request small files' uploads ahead of `store_blob`, so that they share their commits and replica writes."""
        for path in paths:
            if stat.S_ISREG((status := path.stat()).st_mode) and status.st_size <= _EARLY_STORE_BYTES:
                self._early_requests[path] = request_id = self._new_request_id()
                self.channel.send(StoreBlob(request_id, bytes(path.absolute()), is_temporary=False))

    def _has_pending_timeout(self) -> bool:
        """Return whether the request to stop after a timeout is unread, as it is if the task handles SIGTERM."""
        if self.channel.intact:
            self._drain_socket()
        return any(stop.is_timeout and stop.token == self._token for stop in self.channel.peek(StopRequest))

    def has_partial_files(self, report: AttemptReport) -> bool:
        """Return whether to call ``store_partial_files``: the task's code ran and failed, and no outputs are stored."""
        is_failure = report.outcome in ("failed", "stopped") and not self.in_setup
        return self._keeps_partial_files and is_failure and not report.output_files

    def store_partial_files(self, request: RunRequest, report: AttemptReport) -> None:
        """Store the outputs that exist. raftd bounds the time, and uses ``report`` whatever happens."""
        context = self._context
        assert context is not None
        self._is_storing_partial = True
        self.channel.send(StoringPartial(report))
        errors: list[str] = []
        with self.announce_phase(STORING):
            try:
                for error in context.files._add_partial(request.outputs, context.workdir):
                    errors += [error] if error else []
                    self.channel.send(PartialFiles(context._output_files, shorten("; ".join(errors))))
            except AttemptCancelled as error:
                errors.append(str(error))
            except Exception as error:
                errors.append(describe_error(error))
            if errors and self._has_complete_outputs:
                errors[-1] += self._keep_outputs(request, context)
            self.channel.send(PartialFiles(context._output_files, shorten("; ".join(errors))))

    def _keep_outputs(self, request: RunRequest, context: TaskContext) -> str:
        """Move the outputs out of the working directory. Return a note if that fails, or else ""."""
        from raftd.slot.attempt.outputs import keep_outputs  # lazy: most tasks have no outputs

        self._keeps_partial_files = False  # another upload would fail in the same way
        names = None
        with suppress(OSError, AttemptFailed, RecursionError):
            names = context.files._find_outputs(request.outputs, context.workdir)
        try:
            keep_outputs(context.workdir, names, Path(os.fsdecode(request.kept_dir)))
        except OSError as error:
            return f"; the outputs could not be kept either: {error}"
        self.channel.send(OutputsKept())
        return ""

    # --- stopping ---------------------------------------------------------------------------------------------------

    def install_sigterm_handler(self) -> None:
        """Install the handler that turns a stop request into ``AttemptCancelled``."""
        self.handler_was_replaced = self._handler.install()

    def poll_stop(self) -> None:
        """Set ``stopped`` if a stop request arrived, even if the task handled, ignored or blocked SIGTERM."""
        if self.channel.intact:
            self._drain_socket()
            if self.channel.has_frames:
                self.consume_stop()

    def prepare_for_forks(self) -> None:
        """Give forked children the default SIGTERM action, as multiprocessing expects, and keep them off the socket.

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
        # Only ``_main_thread`` reads the socket, and no thread has id 0. This also mutes the child's progress reports,
        # since it cannot tell whether the attempt is still running.
        self._main_thread = 0

    def enable_interrupts(self) -> None:
        """Allow stop requests to interrupt the task, and deliver any that is pending.

        Raises:
            AttemptCancelled: a stop request was pending.
        """
        self._interruptible = True
        if self._sigterm_pending or self.channel.has_frames:
            self._on_sigterm()

    def disable_interrupts(self) -> None:
        """Defer stop requests until the next ``enable_interrupts``."""
        self._interruptible = False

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
            while self.channel.receive(socket.MSG_DONTWAIT):
                continue
        except BlockingIOError:
            return

    def consume_stop(self) -> bool:
        """Consume buffered stop requests. If one targets the current attempt, set ``stopped`` and return True.

        If the task has closed the socket, no request can arrive, so SIGTERM alone counts as one.
        """
        should_stop = not self.channel.intact
        while (stop := self.channel.pop(StopRequest)) is not None:
            # A timeout may have been on its way when the task failed. It concerns the task's code, not the upload.
            if stop.token == self._token and not (stop.is_timeout and self._is_storing_partial):
                should_stop, self.kill_at_ms = True, stop.kill_at_ms
                self._keeps_partial_files &= stop.is_timeout
        if should_stop:
            self.stopped = True
            if self._context is not None:
                self._context.cancelled = True
        return should_stop

    def consume_signals(self) -> list[int]:
        """Consume buffered signal requests and return the signals meant for the current attempt."""
        signals = []
        while (request := self.channel.pop(SignalRequest)) is not None:
            if request.token == self._token:
                signals.append(request.number)
        return signals

    # --- called by the task's context (raftd.tasks.context.Link) ----------------------------------------------------

    def progress(self, fraction: float, message: str) -> None:
        """Report progress, throttled to once per 100 ms. The first report of completion is always sent."""
        now = time.monotonic()
        done = fraction >= 1
        if not self._main_thread or (now - self._progress_at < _THROTTLE_S and (self._done_sent or not done)):
            return
        self._progress_at, self._done_sent = now, done
        # Coerce here, so that a bad value raises in the task and raftd only ever sees a float and valid UTF-8.
        frame = ProgressReport(self._token, float(fraction), shorten(message))
        if get_ident() != self._main_thread:
            with self._send_lock:
                if self._token:
                    self.channel.send(frame)  # only the main thread can be interrupted
            return
        self._send_whole(frame)

    def report_claim(self, size_bytes: int) -> None:
        """Tell raftd how much disk space the attempt has claimed. Only the main thread stages inputs."""
        self._claimed_bytes += size_bytes
        self._send_whole(SpaceClaimed(size_bytes))

    def check_restore_space(self, point: ResumePoint) -> None:
        """Raise ``NoDiskSpace`` unless the attempt's checkpoint fits on the disk, beside its staged inputs."""
        # lazy: few tasks resume
        from raftd.base.blob_files import HEADROOM_BYTES
        from raftd.tasks import staging

        if not staging.has_space(self.run_dir, point.restore_bytes):
            available_bytes = max(staging.free_bytes(self.run_dir) - HEADROOM_BYTES, 0)
            raise NoDiskSpace(
                self._claimed_bytes + point.restore_bytes, self._claimed_bytes + available_bytes
            )

    def _send_whole(self, frame: Frame) -> None:
        # An interrupt during the send could leave a torn frame on the socket.
        was_interruptible, self._interruptible = self._interruptible, False
        self.channel.send(frame)
        if was_interruptible:
            self.enable_interrupts()

    def fetch_blob(self, digest: str) -> Path:
        """Block until raftd has fetched a blob, and return its local path."""
        self._require_main_thread()
        response = self._request_blob(lambda request_id: FetchBlob(request_id, digest), f"blob {digest}: ")
        return Path(os.fsdecode(response.path))

    def store_blob(self, source: bytes | Path, *, is_intermediate: bool = False) -> str:
        """Block until raftd has stored a blob, and return its digest."""
        self._require_main_thread()
        if isinstance(source, Path):
            try:
                return self._store_file(source, is_temporary=False)
            except OSError as error:
                raise type(error)(f"blob {source}: {error}") from error
        # The name is unique, because raftd may still claim the file of an interrupted request.
        path = self.run_dir / f"{self._token}.{self._blob_request_count}.blob"
        try:
            path.write_bytes(source)
            return self._store_file(path, is_temporary=True, is_intermediate=is_intermediate)
        finally:
            path.unlink(missing_ok=True)

    def _store_file(self, path: Path, *, is_temporary: bool, is_intermediate: bool = False) -> str:
        file, early_id = bytes(path.absolute()), self._early_requests.pop(path, None)
        return self._request_blob(
            early_id or (lambda request_id: StoreBlob(request_id, file, is_temporary, is_intermediate))
        ).digest

    def _require_main_thread(self) -> None:
        if get_ident() != self._main_thread:
            raise RuntimeError("a task can use blobs only in its main thread")

    def _new_request_id(self) -> str:
        self._blob_request_count += 1
        return f"{self._token}/{self._blob_request_count}"

    def _request_blob(self, request: Callable[[str], Frame] | str, prefix: str = "") -> BlobResponse:
        """Send a blob request and wait for its response. An error message starts with ``prefix``.

        Args:
            request: builds the request from its id. If it was already sent, its id.
        """
        was_interruptible, self._interruptible = self._interruptible, False
        request_id = request if isinstance(request, str) else self._new_request_id()
        connected = isinstance(request, str) or self.channel.send(request(request_id))
        while True:
            response = self._early_responses.pop(request_id, None) or self.channel.pop(BlobResponse)
            if response is not None and response.request_id == request_id:
                break
            if response is not None:
                if self._early_requests:  # otherwise, it is left over from an interrupted request
                    self._early_responses[response.request_id] = response
            else:
                if not connected:
                    self._interruptible = was_interruptible
                    raise OSError(prefix + _FDS_CLOSED)
                if self.consume_stop():
                    debugging.answer_request()  # SIGTERM may not have arrived yet
                    raise AttemptCancelled("the attempt was stopped")
                connected = self.channel.receive()
        if was_interruptible:
            self.enable_interrupts()
        if response.error:
            error_type = BlobUnavailable if response.retryable else OSError
            raise error_type(prefix + response.error)
        return response

    def make_workdir(self) -> Path:
        """Return the attempt's private directory."""
        return self._workdir.get_or_create(self._token)

    def clean_workdir(self) -> str:
        """Discard the attempt's private directory and ``checkpoint_dir``. See ``WorkDir.clean`` for the result."""
        self.has_used_checkpoint = os.access(self.checkpoint_dir, os.F_OK)
        if self.has_used_checkpoint:
            remove_tree(Path(os.fsdecode(self.checkpoint_dir)))
        return self._workdir.clean()
