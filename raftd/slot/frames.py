"""The messages between raftd and a slot: frames of MessagePack on a socket pair.

During an upgrade, the two ends can be of different versions, so the frames are frozen (docs/internals/formats.md). Each
frame begins with ``MAGIC``. A task can write to the socket, too, so the decoder skips what is between two frames. Paths
are bytes, because they need not be valid UTF-8.

Attempts are sent through a queue of their own (``QueueWriter``).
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

from raftd.base.measured import NOT_MEASURED, Measured
from raftd.base.replacing import replacing
from raftd.scheduler.state.file_names import PROJECT, RELOADS_VARIABLE, SURROUNDINGS_VARIABLE
from raftd.slot.resource_limits import NO_LIMITS, ResourceLimits
from raftd.slot.stdio import ReservedFd
from raftd.slot.syscalls import ProcessId

MAGIC = bytes.fromhex("f5a37c0e91d84b26")
_SIZE = struct.Struct("!I")
_HEADER_BYTES = len(MAGIC) + _SIZE.size

# A task can forge these numbers, and they must fit into the messages of its node.
_Mode: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=0o777)]
_TimeNs: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class Frame(msgspec.Struct, array_like=True, gc=False):
    """Base class of all messages."""


# --- from raftd ------------------------------------------------------------------------------------------------------


class RunRequest(Frame, tag=1):
    """Start an attempt.

    Attributes:
        token: the fencing token as text; it names the attempt in all other frames.
        deadline_ms: when the lease ends (``kernel.boottime_ms``). After this time, the slot does not start the attempt.
        inline_bytes: an attempt of a kind with the setting ``result="inline"`` fails if its result is larger.
        result_limit_bytes: an attempt with a larger result fails.
        credentials: environment variables from the node: where the task runs, and how its clients reach the cluster.
        files, outputs: as in the record of the task (``raftd.scheduler.state.model.TaskSpec``).
        surroundings: digest of the blob with the environment of the submitter; empty if there is none.
        program: as in ``raftd.scheduler.state.model.TaskSpec``.
        slots: how many slots of this node the attempt occupies.
        reported_bytes: larger results are passed in a file.
        leftover_wait_ms: after a program has ended, the processes that it has started may run for this long.
        is_last: as in ``raftd.scheduler.state.attach.Assignment``.
        limits_output: whether raftd lets the attempt fail if it prints too much. It may notice that after the end.
        allows_code: whether the node offers programs or functions. If not, nothing else may run code of the submitter.
        gpus, memory_bytes, grace_ms, crashes, stdout, stderr: as in ``raftd.scheduler.state.attach.Assignment``.
        gpu_variable: the environment variable that gets ``gpus``.
        end_first: idle interpreters of any slot that must have ended before the attempt begins.
        exit_grace_ms: how long an idle interpreter may take to exit.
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
    limits: ResourceLimits = NO_LIMITS
    credentials: dict[str, str] = {}
    files: dict[str, str] = {}
    outputs: tuple[str, ...] = ()
    surroundings: str = ""
    program: str = ""
    slots: int = 1
    reported_bytes: int = 256 * 1024
    leftover_wait_ms: int = 0
    is_last: bool = False
    limits_output: bool = False
    allows_code: bool = True
    gpus: tuple[str, ...] = ()
    gpu_variable: str = ""
    memory_bytes: int = 0
    grace_ms: int = 0
    end_first: tuple[ProcessId, ...] = ()
    crashes: int = 0
    stdout: str = ""
    stderr: str = ""
    exit_grace_ms: int = 0

    def environment(self, submitted: Mapping[bytes, bytes]) -> dict[str, str]:
        """Return the environment variables that the attempt gets in addition to those that its submitter has sent.

        Args:
            submitted: the variables that the submitter has sent as a blob. They replace those of this request.
                For example, if the submitter has set ``RAFTCTL_TOKEN`` to use another cluster, the attempt does not get
                a token for this one.
        """
        variables = self.credentials | self.env
        env = {name: value for name, value in variables.items() if name.encode() not in submitted}
        env.pop(SURROUNDINGS_VARIABLE, None)  # it contains a key, and programs may print their environment
        env["RAFTD_TASK_ID"] = f"t{self.task_id}"
        env["RAFTD_ATTEMPT"] = str(self.attempt)
        env["RAFTD_FENCING_TOKEN"] = self.token
        if self.array_index is not None:
            env["RAFTD_ARRAY_INDEX"] = str(self.array_index)
        if limits := [limit for limit in (self.memory_bytes, self.limits.memory_bytes) if limit]:
            env["RAFTD_MEMORY_MIB"] = str(min(limits) >> 20)
        return env


class InterpreterOwner(NamedTuple):
    """To whom an interpreter belongs. It runs only attempts for which ``interpreter_owner`` returns an equal value.

    Attributes:
        kind: the kind of the tasks. So a rendering does not see what a function has left.
        program: the program that submitted them.
        slots: how many slots each occupies. Numeric libraries read the number of their threads only once.
        project: the digest of their Python project; empty if there is none.
        gpus: their GPUs. CUDA reads them only once.
        memory_bytes: how much memory each has asked for. What earlier attempts have left counts for this limit.
        token: the fencing token, if the attempt needs an interpreter of its own.
        reloads: see ``RELOADS_VARIABLE``. A reload in the interpreter would leave the old code in variables, in
            objects, and in the modules that have imported names from it.
    """

    kind: str
    program: str
    slots: int
    project: str
    gpus: tuple[str, ...]
    memory_bytes: int
    token: str
    reloads: str


def interpreter_owner(request: RunRequest) -> InterpreterOwner:
    """Return to whom the interpreter for this attempt belongs.

    Most functions of a Python project share an interpreter and a copy of the project. There are two exceptions:

    - The task returns files. Otherwise it could return files that an earlier task has written.
    - The node limits what a task may use, for example memory. The use is measured for a whole process, so each task
      needs its own process.
    """
    project = request.files.get(PROJECT, "")
    is_exclusive = not request.program or (
        project and (len(request.files) > 1 or request.outputs or request.limits)
    )
    token = request.token if is_exclusive else ""
    reloads = request.env.get(RELOADS_VARIABLE, "")
    return InterpreterOwner(
        request.kind,
        request.program,
        request.slots,
        project,
        request.gpus,
        request.memory_bytes,
        token,
        reloads,
    )


class StopRequest(Frame, tag=2):
    """Stop this attempt, if it runs."""

    token: str


class BlobResponse(Frame, tag=3):
    """The answer to a ``FetchBlob`` or ``StoreBlob``.

    Attributes:
        question: the number of the answered request, from its field ``question``.
        path: the file of a fetched blob.
        error: why the request failed; empty after a success.
        retryable: whether the request may succeed later, or on another node.
    """

    question: str
    digest: str = ""
    path: bytes = b""
    error: str = ""
    retryable: bool = False


class Continue(Frame, tag=4):
    """The slot may take the next attempt.

    raftd sends this after it has read the output of an attempt that has ended, and after it has handled a
    ``ProcessExited``.
    """


class LargeRequest(Frame, tag=5):
    """Start an attempt whose ``RunRequest`` is too large for the queue; the slot asks for it with ``FetchRequest``."""

    token: str


class SignalRequest(Frame, tag=6):
    """Send a signal to the program of this attempt, if it runs."""

    token: str
    number: int


# --- from the slot ---------------------------------------------------------------------------------------------------


class SlotReady(Frame, tag=16):
    """Tell raftd that the slot accepts attempts. They run in directories below ``run_dir``."""

    run_dir: bytes


class ProgressReport(Frame, tag=17):
    """The progress of the running attempt: ``fraction`` from 0 to 1, or negative if unknown."""

    token: str
    fraction: float
    message: str


class FetchBlob(Frame, tag=18):
    """Ask raftd for the blob with this digest."""

    question: str
    digest: str


class StoreBlob(Frame, tag=19):
    """Ask raftd to store this file as a blob."""

    question: str
    path: bytes


class FetchRequest(Frame, tag=20):
    """Ask raftd for the ``RunRequest`` of the running attempt, which was too large for the queue."""


class ProcessExited(Frame, tag=22):
    """The process that takes the attempts of this slot from the queue has ended without a report.

    Only raftd can find out which attempt has crashed with it, if any: it takes back the queue, and the attempt that is
    missing has crashed. The slot takes the next attempt when raftd has answered with ``Continue``.

    Attributes:
        status: the wait status of the process; None if it is unknown, because another process has reaped it.
    """

    status: int | None


class OutputPipes(Frame, tag=23):
    """Comes with two descriptors: stdout and stderr of a new interpreter for this kind of task and this program."""

    kind: str
    program: str
    interpreter: ProcessId


LEASE_EXPIRED = "the lease had expired before the attempt reached its slot"

Outcome: TypeAlias = Literal["succeeded", "failed", "stopped", "not_started"]
"""How an attempt ended on its slot; ``stopped`` means that a stop reached it while it ran."""


class EndReport(Frame, tag=21):
    """The end of an attempt. A failure can have a result, too.

    Attributes:
        reason: why it did not succeed, in one line.
        result: where the result is: ``none``; ``inline``: in ``data``; ``file``: in the file at ``path``, which raftd
            removes; ``stdout``: the end of the task's stdout, which raftd has read itself.
        started_at_ms, ended_at_ms: as ``kernel.boottime_ms``; both 0 if the attempt was not started.
        sigterm: the attempt ended after a SIGTERM, from raftd or from outside.
        sigkill: SIGKILL has ended the process, or the program that its shell ran, and not because of a limit.
        only_status: the reason contains only the exit status, so raftd adds the last line of stderr.
        has_output: raftd has not read all output of this attempt. The slot waits for ``Continue``, because the pipes do
            not say where the output of the next attempt begins.
        output_files: the fields of a ``BlobRef`` for each file that the task returns, by name. They are stored already.
        traceback_bytes: as in ``raftd.tasks.context.TaskFailed``.
        killed: one line that names the processes that a program had left running, and that the slot has killed. raftd
            adds it to stderr and to the reason, whatever the outcome is.
        measured: raftd passes this on to the leader.
        interpreter: the interpreter that has run the attempt, if it stays and has given back the queue.
    """

    token: str
    outcome: Outcome
    reason: str = ""
    result: Literal["none", "inline", "file", "stdout"] = "none"
    data: bytes = b""
    path: bytes = b""
    started_at_ms: int = 0
    ended_at_ms: int = 0
    sigterm: bool = False
    sigkill: bool = False
    only_status: bool = False
    has_output: bool = False
    output_files: dict[str, tuple[str, int, _Mode, _TimeNs]] = {}
    traceback_bytes: int | None = None
    killed: str = ""
    measured: Measured = NOT_MEASURED
    interpreter: ProcessId | None = None

    @property
    def times(self) -> tuple[int, int]:
        """``started_at_ms`` and ``ended_at_ms``."""
        return self.started_at_ms, self.ended_at_ms


# --- between a slot and its interpreters -----------------------------------------------------------------------------


# An interpreter gets its first attempt from its slot, as a ``RunRequest``, and takes the next ones from the queue. It
# gives the queue back with one of the messages below, with an ``EndReport`` that the slot passes on, or with the
# ``RunRequest`` of another program.


class Idle(Frame, tag=32):
    """The queue was empty for a while."""


class CommandLine(Frame, tag=33):
    """The attempt is a program. The slot must run this command line for it."""

    argv: tuple[str, ...]


class Isolated(Frame, tag=34):
    """The interpreter runs only this attempt, so the slot checks what its processes use. It keeps the queue."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(
    RunRequest
    | StopRequest
    | BlobResponse
    | Continue
    | SignalRequest
    | SlotReady
    | ProgressReport
    | FetchBlob
    | StoreBlob
    | FetchRequest
    | ProcessExited
    | OutputPipes
    | EndReport
    | Idle
    | CommandLine
    | Isolated
)


def encode(frame: Frame) -> bytes:
    """Return the bytes of a frame."""
    data = _encoder.encode(frame)
    return b"".join((MAGIC, _SIZE.pack(len(data)), data))


class Decoder:
    """Splits received bytes into frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Frame]:
        """Return the frames that ``data`` completes."""
        buffer = self._buffer
        buffer += data
        frames: list[Frame] = []
        start = 0
        while len(buffer) - start >= _HEADER_BYTES:
            if not buffer.startswith(MAGIC, start):
                position = buffer.find(MAGIC, start)
                # Keep the last bytes: they may be the beginning of the next START.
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
    """The slot's end of its socket to raftd.

    A task can close or replace the socket. Then ``send`` and ``receive`` return False.

    Args:
        fd: the connected socket.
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
        """Let ``receive`` return False from now on, also if it waits already."""
        self._sock.shutdown(socket.SHUT_RD)

    @property
    def intact(self) -> bool:
        """False if the task has closed or replaced the socket."""
        return self._reserved.intact

    @property
    def has_frames(self) -> bool:
        """Whether there are received frames in the queue."""
        return bool(self._frames)

    def receive(self, flags: int = 0) -> bool:
        """Wait for data, and add the received frames to the queue.

        Returns:
            False if the socket is closed at either end.

        Raises:
            BlockingIOError: there is no data, and ``flags`` contain MSG_DONTWAIT.
        """
        try:
            data = self._sock.recv(_CHUNK_BYTES, flags)
        except BlockingIOError:
            raise
        except OSError:  # raftd has ended, or the task has closed or replaced the socket
            return False
        self._frames.extend(self._decoder.feed(data))
        return bool(data)

    def take(self, frame_type: type[F]) -> F | None:
        """Remove the first frame of this kind from the queue and return it; None if there is none."""
        for frame in self._frames:
            if isinstance(frame, frame_type):
                self._frames.remove(frame)
                return frame
        return None

    def wait_for(self, frame_type: type[F]) -> F | None:
        """Wait for a frame of this kind, remove it from the queue and return it; None if the socket is closed."""
        while (frame := self.take(frame_type)) is None:
            if not self.receive():
                return None
        return frame

    def clear(self) -> None:
        """Drop all received frames."""
        self._frames.clear()

    def send(self, frame: Frame, fds: Sequence[int] = ()) -> bool:
        """Send one frame, with copies of these descriptors; return False if the socket is closed at either end."""
        data = encode(frame)
        try:
            self._sock.sendall(data[socket.send_fds(self._sock, [data], fds) :] if fds else data)
        except OSError:
            return False
        return True


# --- the results of attempts -----------------------------------------------------------------------------------------


def add_result(report: EndReport, result: Any, mode: str, request: RunRequest, run_dir: Path) -> None:
    """Add what the task returned to its report. If that cannot be a result, change the outcome to ``failed``.

    Args:
        result: what the task returned.
        mode: the kind's ``result`` setting (``raftd.tasks.registry``): ``auto``, ``inline`` or ``blob``.
        run_dir: a large result is written to a file in this directory.
    """
    if result is None and mode != "blob":
        return
    if isinstance(result, str):
        result = result.encode()
    if not isinstance(result, bytes | bytearray | memoryview):
        expected = "bytes" if mode == "blob" else "bytes, str or None"
        report.outcome = "failed"
        report.reason = f"TypeError: the task returned {type(result).__name__}, not {expected}"
        return
    data = bytes(result)
    if len(data) > request.result_limit_bytes:
        report.outcome = "failed"
        report.reason = f"the result has {len(data)} bytes, the limit is {request.result_limit_bytes}"
    elif len(data) > request.inline_bytes and mode == "inline":
        report.outcome = "failed"
        report.reason = f"the result has {len(data)} bytes, the limit for this kind is {request.inline_bytes}"
    else:
        _add_data(report, data, mode == "blob", request, run_dir)


def add_failure_result(report: EndReport, data: bytes, request: RunRequest, run_dir: Path) -> None:
    """Add the result of a failed task to its report. If it is too large, drop it and keep the reason."""
    if 0 < len(data) <= request.result_limit_bytes:
        _add_data(report, data, False, request, run_dir)


def _add_data(report: EndReport, data: bytes, as_blob: bool, request: RunRequest, run_dir: Path) -> None:
    if len(data) <= request.reported_bytes and not as_blob:
        report.result, report.data = "inline", data
        return
    path = run_dir / f"{request.token}.result"
    try:
        path.write_bytes(data)
    except OSError:
        path.unlink(missing_ok=True)  # the part that was written before the disk was full
        raise
    report.result, report.path = "file", bytes(path)


_REPORT_FILE = "ended"


def write_report(run_dir: Path, report: EndReport) -> None:
    """Write the report of an attempt's end to a file. The slot reads the file when this process has ended."""
    with replacing(run_dir / _REPORT_FILE) as file:
        file.write(encode(report))


def read_report(run_dir: Path) -> EndReport | None:
    """Return the report that ``write_report`` has written into this directory; None if there is none."""
    try:
        (report,) = Decoder().feed((run_dir / _REPORT_FILE).read_bytes())
    except FileNotFoundError:
        return None
    assert isinstance(report, EndReport)
    return report


MAX_REASON = 500


def describe_error(error: BaseException, suffix: str = "") -> str:
    """Describe an exception in one line of at most ``MAX_REASON`` characters, plus ``suffix``."""
    try:
        text = str(error)
    except (
        Exception
    ) as str_error:  # the exception's class comes from the task, and its __str__ may raise anything
        text = f"(its str() raised {type(str_error).__name__})"
    return shorten(f"{type(error).__name__}: {text}", suffix)


def shorten(text: str, suffix: str = "") -> str:
    """Shorten a text to one line of at most ``MAX_REASON`` characters; ``suffix`` is appended and never cut."""
    text = " ".join(text.split()).removesuffix(":")
    max_chars = MAX_REASON - len(suffix) - 2 if suffix else MAX_REASON
    text = text if len(text) <= max_chars else text[: max_chars - 3] + "..."
    return (f"{text}: {suffix}" if suffix else text).encode("utf-8", "replace").decode()


# --- the queue of attempts -------------------------------------------------------------------------------------------


# A slot takes the next attempt as soon as the previous one has ended. So it need not wait for raftd between two short
# tasks, and raftd can handle the ends of many attempts at once.
#
# The queue is a socket pair. raftd writes one message for each attempt to one end, and the slot reads from the other
# end. raftd can read from that end, too, and so take back attempts. The kernel gives each message to only one reader.
# So the slot never begins an attempt that raftd has taken back.

_MAX_MESSAGE_BYTES = 65_536
"""The maximum size of one message in a slot's queue. The queue is a socket, and the operating system limits the size of
its messages. If a ``RunRequest`` is larger, a ``LargeRequest`` takes its place."""
_BUFFER_BYTES = 262_144
"""The size of the socket's buffer: enough for about 300 small requests. The system may allow less."""

_queue_decoder = msgspec.msgpack.Decoder(RunRequest | LargeRequest)


class QueueWriter:
    """raftd's end of a queue.

    Args:
        writer: the socket for new attempts.
        reader: the socket from which the slot reads. ``take_back`` also reads from it.
    """

    def __init__(self, writer: socket.socket, reader: socket.socket) -> None:
        self._writer = writer
        self._reader = reader
        writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        writer.setblocking(False)
        reader.shutdown(socket.SHUT_WR)  # the process of the task has this end, and must not write to it

    def put(self, request: RunRequest) -> bool:
        """Append an attempt; return False if the queue is full."""
        data = _encoder.encode(request)
        if len(data) > _MAX_MESSAGE_BYTES:
            data = _encoder.encode(LargeRequest(request.token))
        try:
            self._writer.send(data)
        except OSError:
            return False
        return True

    def take_back(self) -> frozenset[str]:
        """Remove all attempts from the queue, and return their tokens.

        The slot may take an attempt while this method runs. Example: the queue contains the attempts 4, 5 and 6. This
        method removes 4, the slot takes 5, and this method removes 6. So it returns 4 and 6, and the slot runs 5.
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
"""How long ``QueueReader.take`` waits for an attempt."""


class QueueReader:
    """The slot's end of its queue.

    Args:
        fd: the socket.
    """

    def __init__(self, fd: int) -> None:
        self._sock = socket.socket(fileno=ReservedFd(fd).fd)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", IDLE_TIMEOUT_S, 0))
        self._buffer = memoryview(bytearray(_MAX_MESSAGE_BYTES))

    def fileno(self) -> int:
        """The socket's descriptor, for ``poll``."""
        return self._sock.fileno()

    def detach(self) -> None:
        """Let ``take`` return None in this process from now on, also if a signal has just interrupted it."""
        with open(os.devnull, "rb") as devnull:
            os.dup2(devnull.fileno(), self.fileno(), inheritable=False)

    def take(self, *, wait: bool = True) -> RunRequest | LargeRequest | None:
        """Remove the next attempt from the queue and return it; return None if raftd has closed the queue.

        Args:
            wait: whether to wait for an attempt, for ``IDLE_TIMEOUT_S`` seconds.

        Raises:
            BlockingIOError: there is no attempt.
        """
        try:
            size = self._sock.recv_into(self._buffer, 0, 0 if wait else socket.MSG_DONTWAIT)
        except BlockingIOError:
            raise
        except OSError:
            return None
        return _queue_decoder.decode(self._buffer[:size]) if size else None


def take_request(queue: QueueReader, channel: Channel, *, wait: bool = True) -> RunRequest | None:
    """Take the next attempt from the queue; return None if raftd has closed the queue or the socket.

    Args:
        channel: the socket to raftd, through which large attempts are sent.
        wait: see ``QueueReader.take``, also for the errors.
    """
    channel.clear()  # drop messages for the previous attempt: requests to stop it, and blobs that it wanted
    request = queue.take(wait=wait)
    if isinstance(request, LargeRequest):
        channel.send(FetchRequest())
        return channel.wait_for(RunRequest)
    return request
