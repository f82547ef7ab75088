"""Local storage for task output: the head and tail of stdout and stderr, in files under ``<data>/attempts``.

Each stream is split into segment files. Rotation retains the first segment and the newest two, so long output is
truncated in the middle. An attempt with no output has no files.

There is no index file, which would cost an extra write per attempt and could be inconsistent after a crash. All
persistent state is encoded in file metadata instead, and ``OutputStore.load`` recovers it by scanning the directory:

    state                            encoding
    -------------------------------  ----------------------------------------------------------------
    a segment's stream offset        the file name: ``t17.2.stdout.524288`` (``OutputStore.path``)
    the attempt has finished         each stream's last file is read-only (``OutputStore._add``)
    completion order                 those files' strictly increasing mtimes (``FinishedOutput``)
    a client still needs all output  a stream has more than three segments, and no file is read-only
    a peer's replication progress    the mtime of ``copied-to-STORE_ID`` (``replicas.Outbox``)

Attempts that were still running at a crash are marked finished at the next startup.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import shutil
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from raftd.errors import LogsGone
from raftd.output.segments import TAIL_SEGMENTS, Segment, SegmentWriter, remove_or_warn
from raftd.scheduler.state.file_names import STDOUT_RESULT_BYTES

log = logging.getLogger(__name__)

STDOUT = "stdout"
STDERR = "stderr"
STREAMS = (STDOUT, STDERR)

_ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|.)?")
_MAX_LINE = 200
_RECHECK_S = 0.25  # how often a blocked ArrayOutput checks its job's backlog and stall timeout
MAX_ATTEMPTS = 10_000
MAX_BYTES = 256 * 1024 * 1024
CLIENT_TIMEOUT_S = 600.0
"""How long a disconnected client of a ``CompleteOutput`` may block the program.

The timeout is generous because gRPC drops a client that was suspended with Ctrl-Z after about 80 s of missed pings, and
a client machine may be asleep or offline for several minutes.
"""

ARRAY_STALL_S = 60.0
"""How long a job's tasks may be blocked on this node while their client reads none of them. See ``ArrayOutput``."""

MAX_UNREAD_OUTPUTS = 1_000
UNREAD_FACTOR = 4
"""Limits on finished ``CompleteOutput`` buffers with no reader: count, and total size in per-attempt limits."""

RESERVED_BYTES = 1024 * 1024 * 1024
"""Free disk space that ``CompleteOutput`` buffers must leave untouched."""

_NAME = re.compile(r"t([0-9]+)\.([0-9]+)\.(stdout|stderr)(?:\.([0-9]+))?")

AttemptKey = tuple[int, int]
"""Task id and attempt number."""


SegmentMap = Mapping[str, list[Segment]]
"""The on-disk segments by stream name."""


class FinishedOutput(NamedTuple):
    """A finished attempt's output.

    Attributes:
        segments: the segments, which are now immutable.
        finished_ns: the files' latest mtime, in nanoseconds since the epoch. Strictly increasing in completion order,
            even if the clock steps backwards.
    """

    segments: SegmentMap
    finished_ns: int


class AttemptOutput:
    """The output sink for a running attempt, created by ``OutputStore.begin``. Files are opened lazily."""

    __slots__ = (
        "_changed",
        "_failed",
        "_limit",
        "_store",
        "_tails",
        "_writers",
        "ended",
        "key",
    )

    def __init__(self, store: OutputStore, key: AttemptKey, limit_bytes: int) -> None:
        self.key = key
        self.ended = False
        self._store = store
        self._limit = limit_bytes
        self._writers: dict[str, SegmentWriter] = {}
        self._tails: dict[str, bytes] = {}
        self._failed = False
        self._changed: asyncio.Event | None = None

    @property
    def segments(self) -> SegmentMap:
        """A live view of each stream's on-disk segments."""
        return {stream: self._writer(stream).segments for stream in STREAMS}

    @property
    def is_empty(self) -> bool:
        """Whether nothing has been written."""
        return not self._writers or not any(writer.position for writer in self._writers.values())

    def length(self, stream: str) -> int:
        """Return a stream's length so far, including bytes that were truncated or could not be written to disk."""
        return self._writers[stream].position if stream in self._writers else 0

    def pause_if_full(self, callback: Callable[[], None]) -> bool:
        """Return whether the caller must stop reading the program's pipes. See ``CompleteOutput``.

        If so, ``callback`` is called once, when space may be available or the attempt finishes.
        """
        return False

    def reading(self) -> AbstractContextManager[None]:
        """Register a reader for the duration of the block. See ``CompleteOutput``."""
        return nullcontext()

    def write(self, stream: str, data: bytes) -> None:
        """Append to a stream. Disk errors are logged, not raised."""
        self._tails[stream] = (self.tail(stream) + data[-STDOUT_RESULT_BYTES:])[-STDOUT_RESULT_BYTES:]
        try:
            self._writer(stream).write(data)
        except OSError as error:
            self._log_failure(error)
        if self._changed is not None:
            self._changed.set()

    def is_over_limit(self, stream: str) -> bool:
        """Return whether this stream exceeds the retention limit and is being truncated."""
        return stream in self._writers and self._writers[stream].position > self._limit

    def tail(self, stream: str) -> bytes:
        """Return a stream's last 4 KiB, from memory, so that disk errors do not affect it."""
        return self._tails.get(stream, b"")

    def end(self) -> None:
        """Close both streams and wake any readers."""
        for writer in self._writers.values():
            try:
                writer.close()
            except OSError as error:
                self._log_failure(error)
        self.ended = True
        if self._changed is not None:
            self._changed.set()
        self._finalize()

    def _finalize(self) -> None:
        """Hand the output to the store for normal retention."""
        self._store.on_finished(self)

    def _writer(self, stream: str) -> SegmentWriter:
        writer = self._writers.get(stream)
        if writer is None:
            path = partial(self._store.path, self.key, stream)
            writer = self._writers[stream] = SegmentWriter(path, self._limit)
        return writer

    async def changed(self) -> None:
        """Wait until more output arrives or the attempt finishes."""
        if self.ended:
            return
        if self._changed is None or self._changed.is_set():
            self._changed = asyncio.Event()
        await self._changed.wait()

    def _log_failure(self, error: OSError) -> None:
        """Log only the first write error. The task keeps running, and the affected output is lost."""
        if not self._failed:
            self._failed = True
            log.warning("dropping output of t%d, attempt %d: %s", *self.key, error)


class CompleteOutput(AttemptOutput):
    """Lossless output for a client that requested all of it (``TaskSpec.complete_output``).

    Output is buffered on disk until the client acknowledges it, even after the attempt finishes. A full buffer blocks
    the program, as a pipe would (backpressure).

    A client that is absent for ``CLIENT_TIMEOUT_S`` is dropped: the program is unblocked, and only the head and tail
    are retained. If the client reconnects, lossless buffering resumes from that point.

    Args:
        stored: segments recovered after a node restart, which implies that the attempt has finished.
    """

    __slots__ = ("_acked", "_finalized", "_has_client", "_reader_count", "_released", "_timer", "_waiters")

    def __init__(
        self, store: OutputStore, key: AttemptKey, limit_bytes: int, stored: SegmentMap = MappingProxyType({})
    ) -> None:
        super().__init__(store, key, limit_bytes)
        self._acked = dict.fromkeys(STREAMS, 0)
        self._has_client = True
        self._released = False
        self._finalized = False
        self._reader_count = 0
        self._waiters: list[Callable[[], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        for stream, segments in stored.items():
            # The first segment is always retained, so a gap after it covers acknowledged output.
            if len(segments) > 1 and segments[1].start > segments[0].end:
                self._acked[stream] = segments[1].start
            self._writers[stream] = SegmentWriter(partial(store.path, key, stream), limit_bytes, segments)
            self._writers[stream].retain_from(self._acked[stream])
        self.ended = bool(stored)
        self._start_client_timer()

    @property
    def unread_bytes(self) -> int:
        """The number of unacknowledged bytes, excluding output that could not be written to disk."""
        return sum(
            max(writer.segments[-1].end - self._acked[stream], 0)
            for stream, writer in self._writers.items()
            if writer.segments
        )

    @property
    def _needs_buffer(self) -> bool:
        return self._has_client and self.unread_bytes > 0

    @property
    def has_reader(self) -> bool:
        """Whether a client is currently connected."""
        return self._reader_count > 0

    @property
    def is_awaited(self) -> bool:
        """Whether a client is connected or may reconnect."""
        return self.has_reader or not self._released

    @property
    def is_full(self) -> bool:
        """Whether the program must block until the client catches up."""
        unread_bytes = self.unread_bytes if self._has_client else 0
        return unread_bytes >= self._store.unread_limit_bytes or (
            unread_bytes > self._limit and self._store.disk_is_nearly_full()
        )

    def is_over_limit(self, stream: str) -> bool:
        """Return whether this stream is being truncated."""
        return not self._has_client and super().is_over_limit(stream)

    def pause_if_full(self, callback: Callable[[], None]) -> bool:
        """See ``AttemptOutput.pause_if_full``."""
        if self._released and self.is_full:
            self.drop_client()
        is_full = self.is_full
        if is_full:
            self._waiters.append(callback)
        return is_full

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Register a reader for the duration of the block. This suspends the client timeout, even for a slow one."""
        self._reader_count += 1
        if self._timer is not None:
            self._timer.cancel()
        if not self._has_client and not self._finalized:
            self._has_client = True
            for stream, writer in self._writers.items():
                writer.retain_from(self._acked[stream])
        try:
            yield
        finally:
            self._reader_count -= 1
            if not self._reader_count and not self._finalized:
                self._start_client_timer()

    def confirm(self, positions: Mapping[str, int]) -> None:
        """Record the client's acknowledged offset for each stream, and delete segments that are no longer needed."""
        for stream, writer in self._writers.items():
            offset = min(max(positions[stream], self._acked[stream]), writer.position)
            self._acked[stream] = offset
            if self._has_client:
                writer.retain_from(offset)
        self._finalize()

    def release(self) -> None:
        """Disable backpressure permanently because the client has exited. Idempotent.

        Output is still buffered while it fits, so that a user whose terminal was closed can fetch it later.
        """
        self._released = True
        if self.is_full:
            self.drop_client()

    def drop_client(self) -> None:
        """Stop buffering for the client and fall back to normal rotation."""
        self._has_client = False
        for writer in self._writers.values():
            writer.retain_from(math.inf)
        self._finalize()

    def _finalize(self) -> None:
        """Resume paused pipe readers, and switch to normal retention once finished output is no longer awaited."""
        callbacks, self._waiters = self._waiters, []
        for callback in callbacks:
            callback()
        if not self.ended or self._finalized:
            return
        if self._needs_buffer:
            self._store.enforce_unread_limits()
            return
        self._finalized = True
        if self._timer is not None:
            self._timer.cancel()
        for writer in self._writers.values():
            writer.retain_from(math.inf)
        super()._finalize()

    def _start_client_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._store.client_timeout_s, self.drop_client)

    def _writer(self, stream: str) -> SegmentWriter:
        is_new = stream not in self._writers
        writer = super()._writer(stream)
        if is_new and self._has_client:
            writer.retain_from(0)
        return writer


class ArrayOutput(CompleteOutput):
    """Lossless output for one task of a job, whose tasks all share one client.

    The job's finished, unread output also counts towards backpressure, or a series of short tasks would outrun a slow
    client. The tasks share one stall timeout, so a dead client delays the job once, not once per task.
    """

    __slots__ = ("_recheck", "job_id")

    def __init__(self, store: OutputStore, key: AttemptKey, limit_bytes: int, job_id: int) -> None:
        super().__init__(store, key, limit_bytes)
        self.job_id = job_id
        self._recheck: asyncio.TimerHandle | None = None

    @property
    def _needs_buffer(self) -> bool:
        # Normal retention holds thousands of short outputs, and replicates them without waiting for the client.
        return self._has_client and self.unread_bytes > self._limit // 64

    @property
    def is_full(self) -> bool:
        """Whether the program must block until the client catches up with this task or its job."""
        return super().is_full or (self._needs_buffer and self._store.is_backlogged(self.job_id))

    def pause_if_full(self, callback: Callable[[], None]) -> bool:
        """See ``AttemptOutput.pause_if_full``."""
        if not self.is_full:
            return False
        loop = asyncio.get_running_loop()
        if loop.time() >= self._store.stall_deadlines.setdefault(self.job_id, loop.time() + ARRAY_STALL_S):
            self.drop_client()
            return False
        if self._recheck is not None:
            self._recheck.cancel()
        self._recheck = loop.call_later(_RECHECK_S, self._finalize)
        self._waiters.append(callback)
        return True

    def confirm(self, positions: Mapping[str, int]) -> None:
        """Record the client's progress, which also resets the job's stall timeout."""
        self._store.stall_deadlines.pop(self.job_id, None)
        super().confirm(positions)

    def release(self) -> None:
        """Disable backpressure for the whole job, until a client acknowledges output again."""
        self._store.stall_deadlines[self.job_id] = -math.inf
        super().release()


Locator = Callable[[str, int], tuple[Path, int]]
"""Maps (stream, segment start) to (file, offset in the file)."""


class OutputReader:
    """Reads a running or finished attempt's output. Created by ``OutputStore.open`` and ``ReplicaStore.open``."""

    def __init__(
        self, key: AttemptKey, segment_map: SegmentMap, locate: Locator, output: AttemptOutput | None
    ) -> None:
        self._key = key
        self._segments = segment_map
        self._locate = locate
        self._output = output

    @property
    def ended(self) -> bool:
        """Whether the attempt has finished, so that no more output will arrive."""
        return self._output is None or self._output.ended

    def end(self, stream: str) -> int:
        """Return the end offset of a stream's data on disk."""
        segments = self._segments.get(stream)
        return segments[-1].end if segments else 0

    def read(self, stream: str, offset: int, limit_bytes: int = 65_536) -> tuple[int, bytes]:
        """Read ``stdout`` or ``stderr`` from ``offset``.

        Returns:
            (actual offset, data). The actual offset is greater than ``offset`` if output was dropped in between. The
                data is empty at the current end of the stream.

        Raises:
            LogsGone: the output has been evicted.
        """
        segments = self._segments.get(stream, ())
        # A CompleteOutput can have thousands of segments. Count an empty marker as one byte so that bisection finds it.
        index = bisect_right(segments, offset, key=lambda item: item.start + max(item.size, 1))
        if index == len(segments):
            return offset, b""
        segment = segments[index]
        start = max(offset, segment.start)
        size = min(limit_bytes, segment.end - start)
        return start, self._read_file(stream, segment.start, start - segment.start, size)

    def _read_file(self, stream: str, start: int, offset: int, size: int) -> bytes:
        path, file_offset = self._locate(stream, start)
        try:
            with path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), size, file_offset + offset)
        except FileNotFoundError:
            raise LogsGone(f"the output of t{self._key[0]}, attempt {self._key[1]}, was deleted") from None

    def reading(self) -> AbstractContextManager[None]:
        """Register as the consumer of lossless output. See ``CompleteOutput.reading``."""
        return nullcontext() if self._output is None else self._output.reading()

    async def changed(self) -> None:
        """Wait until more output arrives or the attempt finishes.

        This is edge-triggered. To avoid a lost wakeup, read until no data is left, check ``ended``, and call this
        method with no ``await`` in between.
        """
        if self._output is not None:
            await self._output.changed()


class OutputStore:
    """Stores the output of this node's attempts in one directory.

    Args:
        limit_bytes: the retention limit per stream and attempt.
        max_attempts, max_bytes: retention limits for all finished attempts. The oldest output is evicted first.
        unread_limit_bytes: how much a ``CompleteOutput`` buffers before it blocks the program.
        client_timeout_s: see ``CLIENT_TIMEOUT_S``.
        free_bytes: returns the free disk space.
    """

    def __init__(
        self,
        directory: Path,
        limit_bytes: int,
        max_attempts: int = MAX_ATTEMPTS,
        max_bytes: int = MAX_BYTES,
        *,
        unread_limit_bytes: int = MAX_BYTES,
        client_timeout_s: float = CLIENT_TIMEOUT_S,
        free_bytes: Callable[[Path], int] = lambda path: shutil.disk_usage(path).free,
    ) -> None:
        self.directory = directory
        self.unread_limit_bytes = unread_limit_bytes
        self.client_timeout_s = client_timeout_s
        self.stall_deadlines: dict[int, float] = {}  # by job id, in event loop time; see ArrayOutput
        self._free_bytes = free_bytes
        self._limit = limit_bytes
        self._max_attempts = max_attempts
        self._max_bytes = max_bytes
        self._running: dict[AttemptKey, AttemptOutput] = {}
        self._finished: OrderedDict[AttemptKey, FinishedOutput] = OrderedDict()  # sorted by `finished_ns`
        self._empty: OrderedDict[AttemptKey, None] = OrderedDict()  # finished attempts with no output
        self._total_bytes = 0
        self._latest_ns = 0  # the highest mtime of any file

    def load(self) -> None:
        """Rebuild the index from disk. Attempts that were running when the node stopped are marked finished now."""
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        recovered: dict[AttemptKey, dict[str, list[Segment]]] = {}
        mtimes: dict[AttemptKey, int] = {}
        finished: set[AttemptKey] = set()
        for entry in os.scandir(self.directory):
            parsed = _parse_name(entry.name)
            if parsed is not None:
                key, stream, start = parsed
                stat = entry.stat(follow_symlinks=False)
                mtimes[key] = max(mtimes.get(key, 0), stat.st_mtime_ns)
                if not stat.st_mode & 0o200:
                    finished.add(key)
                recovered.setdefault(key, {}).setdefault(stream, []).append(Segment(start, stat.st_size))
        self._latest_ns = max(mtimes.values(), default=0)
        for key in sorted(recovered, key=lambda key: (key not in finished, mtimes[key])):
            for segments in recovered[key].values():
                segments.sort(key=lambda segment: segment.start)
            if key in finished:
                self._finished[key] = FinishedOutput(recovered[key], mtimes[key])
                self._total_bytes += _total_size(recovered[key])
            elif any(len(segments) > 1 + TAIL_SEGMENTS for segments in recovered[key].values()):
                self._running[key] = CompleteOutput(self, key, self._limit, recovered[key])
            else:
                self._add(key, recovered[key])
        self._evict_oldest()

    def begin(
        self, task_id: int, attempt: int, *, complete: bool = False, job_id: int | None = None
    ) -> AttemptOutput:
        """Create the output sink for an attempt that is about to start."""
        key = (task_id, attempt)
        self._remove(key)
        if complete and job_id is not None:
            self._running[key] = ArrayOutput(self, key, self._limit, job_id)
        else:
            self._running[key] = (CompleteOutput if complete else AttemptOutput)(self, key, self._limit)
        return self._running[key]

    def open(self, task_id: int, attempt: int) -> OutputReader:
        """Return a reader for a local attempt's output.

        Raises:
            LogsGone: this node has no output for the attempt.
        """
        key = (task_id, attempt)
        running = self._running.get(key)
        if running is not None:
            segments = running.segments
        elif key in self._empty:
            segments = {}
        elif key in self._finished:
            segments = self._finished[key].segments
        else:
            raise LogsGone(f"this node has no output of t{task_id}, attempt {attempt}")
        return OutputReader(key, segments, partial(self.locate, key), running)

    def locate(self, key: AttemptKey, stream: str, start: int) -> tuple[Path, int]:
        """Return a segment's file and its offset in that file."""
        return self.path(key, stream, start), 0

    def confirm(self, task_id: int, attempt: int, stdout_bytes: int, stderr_bytes: int) -> None:
        """Record a client's acknowledged offsets. No-op unless the output is still buffered as a ``CompleteOutput``."""
        output = self._running.get((task_id, attempt))
        if isinstance(output, CompleteOutput):
            output.confirm({STDOUT: stdout_bytes, STDERR: stderr_bytes})

    def release(self, task_id: int, attempt: int) -> None:
        """Record that a client has stopped reading. See ``CompleteOutput.release``."""
        output = self._running.get((task_id, attempt))
        if isinstance(output, CompleteOutput):
            output.release()

    @property
    def unread(self) -> list[CompleteOutput]:
        """Finished outputs that are still buffered for their clients. They are not replicated until consumed."""
        return [item for item in self._running.values() if isinstance(item, CompleteOutput) and item.ended]

    def is_backlogged(self, job_id: int) -> bool:
        """Return whether a job's finished, unread output is approaching the limits at which it would be dropped."""
        outputs = [item for item in self.unread if isinstance(item, ArrayOutput) and item.job_id == job_id]
        total_bytes = sum(output.unread_bytes for output in outputs)
        return total_bytes >= self.unread_limit_bytes or len(outputs) * UNREAD_FACTOR >= MAX_UNREAD_OUTPUTS

    def disk_is_nearly_full(self) -> bool:
        """Return whether the remaining disk space is reserved for other data, such as the Raft log."""
        try:
            return self._free_bytes(self.directory) < RESERVED_BYTES
        except OSError:  # the health probe recreates the directory, or reports the disk
            return True

    def enforce_unread_limits(self) -> None:
        """Enforce the limits on finished, unread output by dropping disconnected clients, oldest first."""
        waiting = [output for output in self.unread if not output.has_reader]
        total_bytes = sum(output.unread_bytes for output in waiting)
        while len(waiting) > MAX_UNREAD_OUTPUTS or total_bytes > UNREAD_FACTOR * self.unread_limit_bytes:
            oldest = waiting.pop(0)
            total_bytes -= oldest.unread_bytes
            oldest.drop_client()

    def on_finished(self, output: AttemptOutput) -> None:
        """Move a finished attempt's output to normal retention. Called by ``AttemptOutput.end``."""
        self._running.pop(output.key, None)
        if output.is_empty:  # tracked separately, so that thousands of silent attempts evict no real output
            self._empty[output.key] = None
            if len(self._empty) > self._max_attempts:
                self._empty.popitem(last=False)
            return
        self._add(output.key, {stream: segments for stream, segments in output.segments.items() if segments})

    def _add(self, key: AttemptKey, segment_map: SegmentMap) -> None:
        """Index a finished output, and mark it on disk by making each stream's last file read-only.

        Those files get a strictly increasing mtime, even if the clock steps backwards. ``load`` sorts by it, so the
        eviction order survives restarts.
        """
        self._latest_ns = max(self._latest_ns + 1, time.time_ns())
        for stream, segments in segment_map.items():
            path = self.path(key, stream, segments[-1].start)
            with suppress(OSError):
                os.utime(path, ns=(self._latest_ns, self._latest_ns))
                os.chmod(path, 0o400)
        self._finished[key] = FinishedOutput(segment_map, self._latest_ns)
        self._total_bytes += _total_size(segment_map)
        self._evict_oldest()

    @property
    def last_finished_ns(self) -> int:
        """The highest ``finished_ns``; 0 if there is no finished output."""
        return self._finished[next(reversed(self._finished))].finished_ns if self._finished else 0

    def finished_after(self, finished_ns: int) -> list[tuple[AttemptKey, FinishedOutput]]:
        """Return the outputs that finished after ``finished_ns``, oldest first."""
        newer = takewhile(lambda item: item[1].finished_ns > finished_ns, reversed(self._finished.items()))
        return list(newer)[::-1]

    def path(self, key: AttemptKey, stream: str, start: int) -> Path:
        """Return a segment's path: ``t17.2.stdout`` for the first segment, ``t17.2.stdout.524288`` for a later one."""
        name = f"t{key[0]}.{key[1]}.{stream}"
        return self.directory / (f"{name}.{start}" if start else name)

    def _evict_oldest(self) -> None:
        while self._finished and (
            len(self._finished) > self._max_attempts or self._total_bytes > self._max_bytes
        ):
            self._remove(next(iter(self._finished)))

    def _remove(self, key: AttemptKey) -> None:
        output = self._finished.pop(key, None)
        if output is None:
            return
        self._total_bytes -= _total_size(output.segments)
        for stream, segments in output.segments.items():
            for segment in segments:
                remove_or_warn(self.path(key, stream, segment.start))


def _total_size(segment_map: SegmentMap) -> int:
    return sum(segment.size for segments in segment_map.values() for segment in segments)


def _parse_name(name: str) -> tuple[AttemptKey, str, int] | None:
    """Parse a segment file name into (attempt, stream, start offset). Return None for other files."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    task, attempt, stream, start = match.groups()
    return (int(task), int(attempt)), stream, int(start or 0)


def last_line(stderr: bytes) -> str:
    """Return the last non-blank line, which usually explains a failure, or an empty string.

    Escape sequences and control characters are stripped, and the line is truncated to 200 characters.
    """
    for line in reversed(_ESCAPE_SEQUENCE.sub("", stderr.decode("utf-8", "replace")).splitlines()):
        text = " ".join("".join(char if char.isprintable() else " " for char in line).split())
        if text:
            return text if len(text) <= _MAX_LINE else text[: _MAX_LINE - 3] + "..."
    return ""
