"""The protocol between raftd and a slot: length-prefixed MessagePack frames over a socket pair.

A task can write garbage to the socket, so each frame starts with ``MAGIC`` and the decoder resynchronizes on it. Paths
are bytes because they need not be valid UTF-8.

Attempts are dispatched through a separate queue (``QueueWriter``).
"""

from __future__ import annotations

import os
import socket
import struct
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypeAlias, TypeVar

import msgspec

from raftd.base.replacing import replacing
from raftd.slot.system.stdio import ReservedFd
from raftd.slot.system.syscalls import LINUX, ProcessId
from raftd.spec.arrays import SLURM_TASK_ID
from raftd.spec.attempt_stats import NO_STATS, AttemptStats
from raftd.spec.file_names import (
    BACKGROUND_JOB,
    PROJECT,
    RELOADS_VARIABLE,
    RUNTIME_ENV_VARIABLE,
    SINGLE_CALL_VARIABLE,
    input_files,
)
from raftd.spec.reasons import Reason, ReasonCode

MAGIC = bytes.fromhex("f5a37c0e91d84b26")
_SIZE = struct.Struct("!I")
_HEADER_BYTES = len(MAGIC) + _SIZE.size

# Bounded because a task can forge these values, and they must fit in the node's own messages.
_Mode: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=0o777)]
_TimeNs: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class Frame(msgspec.Struct, array_like=True, gc=False):
    """Base class of all messages."""


# --- from raftd ------------------------------------------------------------------------------------------------------


class RunRequest(Frame, tag=1):
    """Start an attempt.

    Attributes:
        token: the formatted fencing token, which identifies the attempt in all other frames.
        deadline_ms: the lease expiry (``syscalls.boottime_ms``). The slot will not start the attempt after it.
        inline_bytes: the result size limit for kinds with ``result="inline"``.
        result_limit_bytes: the result size limit for all kinds. Exceeding either limit fails the attempt.
        node_limit_bytes: the node's memory limit per task, or 0.
        credentials: environment variables that identify the node and let the task's clients connect to the cluster.
        files, outputs, submitter_id: as in ``TaskSpec``.
        runtime_env: the digest of the runtime environment blob, if any.
        slots: the number of slots that the attempt occupies.
        reported_bytes: larger results are passed through a file.
        leftover_wait_ms: how long a program's descendants may outlive it.
        allows_code: whether the node allows programs or Python functions. If not, no submitter code may run at all.
        gpus, memory_bytes, grace_ms, crashes, stdout, stderr: as in ``Assignment``.
        gpu_variable: the environment variable that exposes ``gpus``.
        stop_first: idle interpreters, in any slot, that must exit before the attempt starts.
        exit_grace_ms: the grace period for an idle interpreter's shutdown.
    """

    task_id: int
    attempt: int
    token: str
    kind: str
    args: tuple[str, ...]
    payload: bytes
    env: dict[str, str]
    array_index: int | None
    deadline_ms: int
    inline_bytes: int
    result_limit_bytes: int
    node_limit_bytes: int = 0
    credentials: dict[str, str] = {}
    files: dict[str, str] = {}
    outputs: tuple[str, ...] = ()
    runtime_env: str = ""
    submitter_id: str = ""
    slots: int = 1
    reported_bytes: int = 256 * 1024
    leftover_wait_ms: int = 0
    allows_code: bool = True
    gpus: tuple[str, ...] = ()
    gpu_variable: str = ""
    memory_bytes: int = 0
    grace_ms: int = 0
    stop_first: tuple[ProcessId, ...] = ()
    crashes: int = 0
    stdout: str = ""
    stderr: str = ""
    exit_grace_ms: int = 0

    def environment(self, submitter_env: Mapping[bytes, bytes]) -> dict[str, str]:
        """Return the variables to add to the attempt's runtime environment.

        Args:
            submitter_env: the submitter's variables, which take precedence. For example, a submitter that
                set ``RAFTCTL_TOKEN`` for another cluster keeps that token.
        """
        variables = self.credentials | self.env
        env = {name: value for name, value in variables.items() if name.encode() not in submitter_env}
        if submitter_env.get(b"RAFTCTL_TOKEN", b"").startswith(b"attempt-"):
            env |= self.credentials  # a task has passed on its own environment, which identifies that task
        env.pop(SINGLE_CALL_VARIABLE, None)
        env.pop(RUNTIME_ENV_VARIABLE, None)  # holds a key, and programs may print their environment
        env["RAFTD_TASK_ID"] = f"t{self.task_id}"
        env["RAFTD_ATTEMPT"] = str(self.attempt)
        env["RAFTD_FENCING_TOKEN"] = self.token
        if self.array_index is not None:
            env["RAFTD_ARRAY_INDEX"] = str(self.array_index)
            if self.kind == "shell" and SLURM_TASK_ID not in self.env:  # keep a value set with --env
                env[SLURM_TASK_ID] = str(self.array_index)
        if limits := [limit for limit in (self.memory_bytes, self.node_limit_bytes) if limit]:
            env["RAFTD_MEMORY_MIB"] = str(min(limits) >> 20)
        return env


class InterpreterOwner(NamedTuple):
    """The key for interpreter reuse: attempts share an interpreter only if their keys are equal.

    Attributes:
        kind: the task kind, so that a render never sees state left by a Python function.
        submitter_id: the submitting program.
        slots: slots per attempt. Numeric libraries read their thread count only once.
        project: the Python project's digest, if any.
        gpus: the assigned GPUs. CUDA reads them only once.
        memory_bytes: the memory request. Memory retained from earlier attempts counts against it.
        token: the fencing token, if the attempt needs a dedicated interpreter.
        reloads: see ``RELOADS_VARIABLE``. Reloading in place would leave stale code in variables, objects and importing
            modules.
        is_job: whether it runs background jobs. Their failures end it, which must not cost other calls their state.
    """

    kind: str
    submitter_id: str
    slots: int
    project: str
    gpus: tuple[str, ...]
    memory_bytes: int
    token: str
    reloads: str
    is_job: bool = False


def interpreter_owner(request: RunRequest) -> InterpreterOwner:
    """Return the key of the interpreter that may run this attempt.

    Calls in a Python project normally share an interpreter and a copy of the project, unless:

    - The task has input files, since they are copied into the project when its interpreter starts.
    - The task has output files, since it could return files written by an earlier task.
    - The node sets a memory limit, since usage is measured per process.
    """
    project = request.files.get(PROJECT, "")
    is_dedicated = not request.submitter_id or (
        project and (len(input_files(request.files)) > 1 or request.outputs or request.node_limit_bytes)
    )
    token = request.token if is_dedicated else ""
    reloads = request.env.get(RELOADS_VARIABLE, "")
    return InterpreterOwner(
        request.kind,
        request.submitter_id,
        request.slots,
        project,
        request.gpus,
        request.memory_bytes,
        token,
        reloads,
        request.env.get(SINGLE_CALL_VARIABLE) == BACKGROUND_JOB,
    )


class StopRequest(Frame, tag=2):
    """Stop this attempt if it is running."""

    token: str


class BlobResponse(Frame, tag=3):
    """The response to ``FetchBlob`` or ``StoreBlob``.

    Attributes:
        request_id: the request id, echoed from the request.
        path: the local path of a fetched blob.
        error: the error message; empty on success.
        retryable: whether the request may succeed later or on another node.
    """

    request_id: str
    digest: str = ""
    path: bytes = b""
    error: str = ""
    retryable: bool = False


class Continue(Frame, tag=4):
    """Allow the slot to dequeue the next attempt.

    raftd sends this once it has drained a finished attempt's output or handled a ``ProcessExited``.
    """


class OomResponse(Frame, tag=7):
    """The response to ``OomQuery``."""

    are_victims_known: bool


class LargeRequest(Frame, tag=5):
    """A placeholder for a ``RunRequest`` that is too large for the queue. The slot responds with ``FetchRequest``."""

    token: str


class SignalRequest(Frame, tag=6):
    """Send a signal to this attempt's program if it is running."""

    token: str
    number: int


# --- from the slot ---------------------------------------------------------------------------------------------------


class SlotReady(Frame, tag=16):
    """The slot is ready for attempts, which will run under ``run_dir``."""

    run_dir: bytes


class ProgressReport(Frame, tag=17):
    """The running attempt's progress. ``fraction`` is between 0 and 1, or negative if unknown."""

    token: str
    fraction: float
    message: str


class FilePhase(Frame, tag=26):
    """The running attempt has begun ``STAGING`` or ``STORING``, or has ended it if ``name`` is empty."""

    name: str


class FetchBlob(Frame, tag=18):
    """Fetch a blob to this node."""

    request_id: str
    digest: str


class StoreBlob(Frame, tag=19):
    """Store a file as a blob. raftd may rename or delete a temporary file, and copies any other."""

    request_id: str
    path: bytes
    is_temporary: bool = False


class FetchRequest(Frame, tag=20):
    """Request the full ``RunRequest`` behind a ``LargeRequest``."""


class ProcessExited(Frame, tag=22):
    """The interpreter that was consuming the queue exited without a report.

    Only raftd can tell which attempt crashed with it, if any: it drains the queue and sees which one is missing. The
    slot waits for ``Continue`` before it dequeues again.

    Attributes:
        status: the wait status, or None if another process reaped the interpreter.
    """

    status: int | None


class StopAcknowledged(Frame, tag=24):
    """The slot has received ``syscalls.STOP_SIGNAL``, and every process that it signalled in turn has exited."""


class OomQuery(Frame, tag=25):
    """Ask whether other attempts died of these OOM kills. `kills` is as in ``AttemptReport.oom_kills``."""

    kills: tuple[int, int]


class OutputPipes(Frame, tag=23):
    """Carries a new interpreter's stdout, stderr and dump file descriptors as ancillary data."""

    kind: str
    submitter_id: str
    interpreter: ProcessId


Outcome: TypeAlias = Literal["succeeded", "failed", "stopped", "not_started"]
"""An attempt's outcome as the slot sees it. ``stopped`` means that a stop request arrived while it was running."""


class AttemptReport(Frame, tag=21):
    """An attempt has finished. Even a failed attempt can have a result.

    Attributes:
        reason: why it did not succeed, or a note on its success. The text is one line.
        result: the result's location: ``none``, ``inline`` (in ``data``), ``file`` (at ``path``, which raftd
            deletes) or ``stdout`` (the tail of the output that raftd captured).
        started_at_ms, finished_at_ms: in ``syscalls.boottime_ms``; both 0 if the attempt never started.
        sigterm: the attempt received SIGTERM, from raftd or elsewhere.
        sigkill: the process, or the program that its shell ran, died of a SIGKILL unrelated to a limit.
        only_status: the reason is a bare exit status, so raftd appends the last line of stderr.
        has_output: the pipes still hold output. The slot waits for ``Continue``, because nothing in a pipe marks the
            boundary between attempts.
        output_files: the ``BlobRef`` fields of each output file, by name. The blobs are already stored.
        killed: a one-line list of the leftover processes that the slot killed. raftd appends it to stderr and to the
            reason, regardless of the outcome.
        stats: forwarded to the leader.
        interpreter: the interpreter that ran the attempt, if it has released the queue and stays alive.
        disk_error: the attempt failed because the slot's own I/O did, or because its directory was deleted.
        in_setup: the attempt failed before any task code ran.
        wants_exit: the interpreter must be replaced, but may run its exit handlers first.
        oom_kills: the kernel's OOM kill counter before and after a program, if it rose.
    """

    token: str
    outcome: Outcome
    reason: Reason | None = None
    result: Literal["none", "inline", "file", "stdout"] = "none"
    data: bytes = b""
    path: bytes = b""
    started_at_ms: int = 0
    finished_at_ms: int = 0
    sigterm: bool = False
    sigkill: bool = False
    only_status: bool = False
    has_output: bool = False
    output_files: dict[str, tuple[str, int, _Mode, _TimeNs]] = {}
    killed: str = ""
    stats: AttemptStats = NO_STATS
    interpreter: ProcessId | None = None
    disk_error: bool = False
    in_setup: bool = False
    wants_exit: bool = False
    oom_kills: tuple[int, int] | None = None


# --- between a slot and its interpreters -----------------------------------------------------------------------------


# An interpreter receives its first ``RunRequest`` from the slot, then consumes the queue directly. It releases the
# queue by sending ``Idle``, ``CommandLine``, an ``AttemptReport`` to forward, or another program's ``RunRequest``.


class Idle(Frame, tag=32):
    """The interpreter timed out on an empty queue."""


class CommandLine(Frame, tag=33):
    """The attempt's kind produced a command line for the slot to run."""

    argv: tuple[str, ...]


class Isolated(Frame, tag=34):
    """The interpreter is dedicated to this attempt, so its exit fails the attempt. This does not release the queue."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(
    RunRequest
    | StopRequest
    | BlobResponse
    | Continue
    | SignalRequest
    | SlotReady
    | ProgressReport
    | FilePhase
    | FetchBlob
    | StoreBlob
    | FetchRequest
    | ProcessExited
    | StopAcknowledged
    | OomQuery
    | OomResponse
    | OutputPipes
    | AttemptReport
    | Idle
    | CommandLine
    | Isolated
)


def encode(frame: Frame) -> bytes:
    """Serialize a frame, including its header."""
    data = _encoder.encode(frame)
    return b"".join((MAGIC, _SIZE.pack(len(data)), data))


class Decoder:
    """An incremental frame decoder."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Frame]:
        """Buffer ``data`` and return all complete frames."""
        buffer = self._buffer
        buffer += data
        frames: list[Frame] = []
        start = 0
        while len(buffer) - start >= _HEADER_BYTES:
            if not buffer.startswith(MAGIC, start):
                position = buffer.find(MAGIC, start)
                # Keep the tail, which may be a prefix of the next MAGIC.
                start = position if position >= 0 else len(buffer) - len(MAGIC) + 1
                continue
            body_start = start + _HEADER_BYTES
            end = body_start + _SIZE.unpack_from(buffer, start + len(MAGIC))[0]
            if len(buffer) < end:
                break
            frames.append(_decoder.decode(buffer[body_start:end]))
            start = end
        del buffer[:start]
        return frames


_CHUNK_BYTES = 262_144

F = TypeVar("F", bound=Frame)


class Channel:
    """A blocking, framed connection over the socket ``fd``.

    If a task closes or replaces the descriptor, ``send`` and ``receive`` return False.
    """

    def __init__(self, fd: int) -> None:
        self._reserved = ReservedFd(fd)
        self._sock = socket.socket(fileno=self._reserved.fd)
        self._decoder = Decoder()
        self._frames: deque[Frame] = deque()

    def fileno(self) -> int:
        """The socket's descriptor, for ``poll``."""
        return self._reserved.fd

    def close(self) -> None:
        """Close the socket."""
        self._sock.close()

    def stop_receiving(self) -> None:
        """Make ``receive`` return False from now on, even if it is already blocked."""
        self._sock.shutdown(socket.SHUT_RD)

    @property
    def intact(self) -> bool:
        """False if the task has closed or replaced the socket."""
        return self._reserved.intact

    @property
    def has_frames(self) -> bool:
        """Whether any received frames are buffered."""
        return bool(self._frames)

    def receive(self, flags: int = 0) -> bool:
        """Read once from the socket and buffer the decoded frames.

        Returns:
            False if either end is closed.

        Raises:
            BlockingIOError: ``flags`` include MSG_DONTWAIT and no data is available.
        """
        try:
            data = self._sock.recv(_CHUNK_BYTES, flags)
        except BlockingIOError:
            raise
        except OSError:  # raftd exited, or the task closed or replaced the socket
            return False
        self._frames.extend(self._decoder.feed(data))
        return bool(data)

    def pop(self, frame_type: type[F]) -> F | None:
        """Pop the first buffered frame of this type, if any."""
        for frame in self._frames:
            if isinstance(frame, frame_type):
                self._frames.remove(frame)
                return frame
        return None

    def wait_for(self, frame_type: type[F]) -> F | None:
        """Block until a frame of this type arrives, and pop it. Return None if the socket is closed."""
        while (frame := self.pop(frame_type)) is None:
            if not self.receive():
                return None
        return frame

    def clear(self) -> None:
        """Discard all buffered frames."""
        self._frames.clear()

    def send(self, frame: Frame, fds: Sequence[int] = ()) -> bool:
        """Send a frame, with ``fds`` as ancillary data. Return False if either end is closed."""
        data = encode(frame)
        try:
            self._sock.sendall(data[socket.send_fds(self._sock, [data], fds) :] if fds else data)
        except OSError:
            return False
        return True


# --- results and reports ----------------------------------------------------------------------------------------------


def add_result(report: AttemptReport, result: Any, mode: str, request: RunRequest, run_dir: Path) -> None:
    """Attach the task's return value to its report, or fail the attempt if it is too large or of the wrong type.

    Args:
        mode: ``TaskKind.result``: ``auto``, ``inline`` or ``blob``.
        run_dir: where large results are spilled.
    """
    if result is None and mode != "blob":
        return
    if isinstance(result, str):
        result = result.encode()
    if not isinstance(result, bytes | bytearray | memoryview):
        expected = "bytes" if mode == "blob" else "bytes, str or None"
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.TASK_ERROR, f"TypeError: the task returned {type(result).__name__}, not {expected}"
        )
        return
    data = bytes(result)
    if len(data) > request.result_limit_bytes:
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.RESULT_TOO_LARGE,
            "write it to a file in outputs",
            size_bytes=len(data),
            limit_bytes=request.result_limit_bytes,
        )
    elif len(data) > request.inline_bytes and mode == "inline":
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.RESULT_TOO_LARGE, size_bytes=len(data), limit_bytes=request.inline_bytes
        )
    else:
        _add_data(report, data, mode == "blob", request, run_dir)


def add_failure_result(report: AttemptReport, data: bytes, request: RunRequest, run_dir: Path) -> None:
    """Attach a failed task's result to its report. An oversized result is dropped, preserving the failure reason."""
    if 0 < len(data) <= request.result_limit_bytes:
        _add_data(report, data, False, request, run_dir)


def _add_data(report: AttemptReport, data: bytes, as_blob: bool, request: RunRequest, run_dir: Path) -> None:
    if len(data) <= request.reported_bytes and not as_blob:
        report.result, report.data = "inline", data
        return
    path = run_dir / f"{request.token}.result"
    try:
        path.write_bytes(data)
    except OSError:
        path.unlink(missing_ok=True)  # a full disk leaves a partial file
        raise
    report.result, report.path = "file", bytes(path)


_REPORT_FILE = "report"


def write_report(run_dir: Path, report: AttemptReport) -> None:
    """Write the report to a file, for the slot to read after this process exits."""
    with replacing(run_dir / _REPORT_FILE, durable=False) as file:  # never read after a reboot
        file.write(encode(report))


def read_report(run_dir: Path) -> AttemptReport | None:
    """Return the report left by ``write_report``, if any."""
    try:
        (report,) = Decoder().feed((run_dir / _REPORT_FILE).read_bytes())
    except FileNotFoundError:
        return None
    assert isinstance(report, AttemptReport)
    return report


_MAX_LINE_CHARS = 500


def describe_error(error: BaseException) -> str:
    """Format an exception as a one-line reason (see ``shorten``)."""
    try:
        text = str(error)
    except Exception as str_error:  # a user-defined __str__ can raise anything
        text = f"(its str() raised {type(str_error).__name__})"
    return shorten(f"{type(error).__name__}: {text}")


def shorten(text: str) -> str:
    """Collapse ``text`` to one line and truncate it to fit in ``_MAX_LINE_CHARS``."""
    text = " ".join(text.split()).removesuffix(":")
    text = text if len(text) <= _MAX_LINE_CHARS else text[: _MAX_LINE_CHARS - 3] + "..."
    return text.encode("utf-8", "replace").decode()


# --- the attempt queue ------------------------------------------------------------------------------------------------


# A slot dequeues the next attempt as soon as the previous one finishes. This saves a round trip between short tasks and
# lets raftd process completions in batches.
#
# The queue is a socket pair that carries one message per attempt. raftd also holds the read end, so it can retract
# attempts by reading them itself. The kernel delivers each message to exactly one reader, so the slot never starts a
# retracted attempt.

_MAX_MESSAGE_BYTES = 65_536
"""The OS limits the message size on a socket, so a larger ``RunRequest`` is queued as a ``LargeRequest``."""
_BUFFER_BYTES = 262_144
"""The requested socket buffer size, enough for about 300 small requests. The OS may grant less."""

_queue_decoder = msgspec.msgpack.Decoder(RunRequest | LargeRequest)


class QueueWriter:
    """raftd's end of the attempt queue.

    Args:
        writer: the write end.
        reader: the read end, shared between the slot and ``drain_queue``.
    """

    def __init__(self, writer: socket.socket, reader: socket.socket) -> None:
        self._writer = writer
        self._reader = reader
        writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        if not LINUX:  # on macOS, a datagram must fit into the receiver's buffer, by default 4 KiB
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        writer.setblocking(False)
        reader.shutdown(socket.SHUT_WR)  # task processes hold this end and must not write to it

    def put(self, request: RunRequest) -> bool:
        """Enqueue an attempt. Return False if the queue is full."""
        data = _encoder.encode(request)
        if len(data) > _MAX_MESSAGE_BYTES:
            data = _encoder.encode(LargeRequest(request.token))
        try:
            self._writer.send(data)
        except OSError:
            return False
        return True

    def drain_queue(self) -> frozenset[str]:
        """Retract all queued attempts and return their tokens.

        This races with the slot, so the result can have gaps: with 4, 5 and 6 queued, we may retract 4 and 6 while the
        slot dequeues and runs 5.
        """
        tokens: set[str] = set()
        while True:
            try:
                data = self._reader.recv(_MAX_MESSAGE_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return frozenset(tokens)
            tokens.add(_queue_decoder.decode(data).token)

    def close(self) -> None:
        """Close both ends."""
        self._writer.close()
        self._reader.close()


IDLE_TIMEOUT_S = 1
"""How long ``QueueReader.pop`` waits for an attempt."""


class QueueReader:
    """The slot's end of the attempt queue."""

    def __init__(self, fd: int) -> None:
        self._sock = socket.socket(fileno=ReservedFd(fd).fd)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", IDLE_TIMEOUT_S, 0))
        self._buffer = memoryview(bytearray(_MAX_MESSAGE_BYTES))

    def fileno(self) -> int:
        """The socket's descriptor, for ``poll``."""
        return self._sock.fileno()

    def detach(self) -> None:
        """Make ``pop`` return None in this process from now on, including a call that a signal just interrupted."""
        with open(os.devnull, "rb") as devnull:
            os.dup2(devnull.fileno(), self.fileno(), inheritable=False)

    def pop(self, *, wait: bool = True) -> RunRequest | LargeRequest | None:
        """Dequeue the next attempt, or return None if raftd has closed the queue.

        Args:
            wait: whether to block for up to ``IDLE_TIMEOUT_S``.

        Raises:
            BlockingIOError: the queue is empty.
        """
        try:
            size = self._sock.recv_into(self._buffer, 0, 0 if wait else socket.MSG_DONTWAIT)
        except BlockingIOError:
            raise
        except OSError:
            return None
        return _queue_decoder.decode(self._buffer[:size]) if size else None


def dequeue_request(queue: QueueReader, channel: Channel, *, wait: bool = True) -> RunRequest | None:
    """Like ``QueueReader.pop``, but resolve a ``LargeRequest`` over ``channel``.

    Return None if raftd has closed the queue or the channel.
    """
    channel.clear()  # drop the previous attempt's stop requests and blob responses
    request = queue.pop(wait=wait)
    if isinstance(request, LargeRequest):
        channel.send(FetchRequest())
        return channel.wait_for(RunRequest)
    return request
