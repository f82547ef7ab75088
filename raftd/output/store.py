"""The output of attempts: the beginning and the end of stdout and stderr, in files below ``<data>/attempts``.

A stream is cut into segments. The first segment stays. Of the others only the newest two stay, so a long output loses
its middle. An attempt that writes nothing has no files.

There is no index: it would cost another write for each attempt, and after a crash it could disagree with the files.
So the files themselves record all that must survive a restart, and ``OutputStore.load`` reads it from the directory:

    fact                                     where it is recorded
    ---------------------------------------  ------------------------------------------------------------------------
    the position of a segment in its stream  the name of its file: ``t17.2.stdout.524288`` (``OutputStore.path``)
    the attempt has ended                    the last file of each stream is read-only (``OutputStore._add``)
    the order in which the attempts ended    the modification time of these files, which only rises (``FinishedOutput``)
    a client still needs all of the output   a stream has more than three segments, and no file is read-only
    what another node has a copy of          the modification time of ``copied-to-STORE_ID`` (``batches.Outbox``)

If the node crashes before it has marked an attempt as ended, the next start does that, as if it had ended just then.
"""

from __future__ import annotations

import asyncio
import errno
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
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from raftd.errors import LogsGone
from raftd.scheduler.state.file_names import STDOUT_RESULT_BYTES

log = logging.getLogger(__name__)

STDOUT = "stdout"
STDERR = "stderr"
STREAMS = (STDOUT, STDERR)

_ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|.)?")
_MAX_LINE = 200
_TAIL_SEGMENTS = 2
_MAX_LINE_BYTES = 4096
MAX_ATTEMPTS = 10_000
MAX_BYTES = 256 * 1024 * 1024
CLIENT_TIMEOUT_S = 600.0
"""How long a program waits for a client that does not read its complete output.

If a client is stopped with Ctrl-Z, gRPC closes its connection after about 80 s, because the client answers no pings.
And a machine may sleep or be without a network for some minutes.
"""

MAX_UNREAD_OUTPUTS = 1_000
UNREAD_FACTOR = 4
"""After its end, an attempt's complete output waits for its client. At most 1,000 of them wait without a reader, and
their size is at most four times the limit of a single one."""

RESERVED_BYTES = 1024 * 1024 * 1024
"""Complete outputs do not use the last part of the disk."""

_NAME = re.compile(r"t([0-9]+)\.([0-9]+)\.(stdout|stderr)(?:\.([0-9]+))?")

AttemptKey = tuple[int, int]
"""Task id and attempt number."""


@dataclass(slots=True)
class Segment:
    """A part of a stream.

    Attributes:
        start: the position of its first byte in the stream.
        size: its size in bytes. 0 only if it marks the end of a stream whose last bytes could not be written.
    """

    start: int
    size: int = 0

    @property
    def end(self) -> int:
        """The position after its last byte."""
        return self.start + self.size


SegmentPath = Callable[[int], Path]
"""Returns the file of the segment that starts at a position."""


class SegmentWriter:
    """Writes a stream to segments. Of a long stream, only the beginning and the end are kept.

    Args:
        get_path: returns the file of a segment.
        limit_bytes: the size of all files together.
        segments: what an earlier run of this node has written.

    Attributes:
        segments: the segments on disk, in order. Readers use this same list.
        position: the length of the stream so far, including the parts that were dropped.
    """

    __slots__ = ("_fd", "_get_path", "_limit", "_retain_from", "position", "segments")

    def __init__(
        self, get_path: SegmentPath, limit_bytes: int, segments: list[Segment] | None = None
    ) -> None:
        self.segments = segments or []
        self.position = self.segments[-1].end if self.segments else 0
        self._get_path = get_path
        self._limit = limit_bytes
        self._retain_from = math.inf
        self._fd = -1

    def retain_from(self, position: float) -> None:
        """Keep everything from this position on, even if it is more than ``limit_bytes``; infinity ends this."""
        self._retain_from = position
        self._remove_middle()

    def write(self, data: bytes) -> None:
        """Append to the stream.

        Raises:
            OSError: a part of the data was not written. Later calls can succeed, for example when the disk has space
                again.
        """
        start = 0
        while start < len(data):
            try:
                size, is_full = self._append(data, start)
            except OSError:
                self.position += len(data) - start
                self._close_segment()
                raise
            self.position += size
            start += size
            if is_full:
                self._close_segment()
            self._remove_middle()

    def close(self) -> None:
        """Finish the stream.

        If the last write failed, for example on a full disk, the files end before the stream does. Then add an empty
        segment. The name of its file contains the position at which the stream ends.

        Raises:
            OSError: that empty segment cannot be created.
        """
        self._close_segment()
        if self.position > (self.segments[-1].end if self.segments else 0):
            self._get_path(self.position).touch(0o600)
            self.segments.append(Segment(self.position))

    def _remove_middle(self) -> None:
        while len(self.segments) > 1 + _TAIL_SEGMENTS and self.segments[1].end <= self._retain_from:
            self._get_path(self.segments.pop(1).start).unlink(missing_ok=True)

    def _append(self, data: bytes, start: int) -> tuple[int, bool]:
        """Write the part of the data that belongs to the current segment.

        Returns:
            The size of that part, and whether the segment is then complete.
        """
        if self._fd < 0:
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW
            self._fd = os.open(self._get_path(self.position), flags, 0o600)
            self.segments.append(Segment(self.position))
        size, is_full = self._split(data, start)
        written = os.write(self._fd, memoryview(data)[start : start + size])
        self.segments[-1].size += written
        if written < size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return size, is_full

    def _close_segment(self) -> None:
        """Close the current segment, and remove it if it is empty."""
        if self._fd < 0:
            return
        os.close(self._fd)
        self._fd = -1
        if not self.segments[-1].size:
            self._get_path(self.segments.pop().start).unlink(missing_ok=True)

    def _split(self, data: bytes, start: int) -> tuple[int, bool]:
        """Return how much of the data belongs to the current segment, and whether the segment is then complete.

        A full segment still gets the rest of its last line. So ``write`` removes only whole lines when it later deletes
        a segment.
        """
        slack = min(_MAX_LINE_BYTES, self._limit // 16)
        capacity = self._limit // (2 if len(self.segments) == 1 else 2 * _TAIL_SEGMENTS) - slack
        free = capacity - self.segments[-1].size
        if len(data) - start <= free:
            return len(data) - start, False
        first, last = start + max(free - 1, 0), start + free + slack
        for separator in (b"\n", b"\r"):  # a progress bar may contain only "\r"
            index = data.find(separator, first, last)
            if index >= 0:
                return index + 1 - start, True
        return min(last, len(data)) - start, last <= len(data)


SegmentMap = Mapping[str, list[Segment]]
"""The segments of each stream that are on disk."""


class FinishedOutput(NamedTuple):
    """The output of an attempt that has ended.

    Attributes:
        kept: its segments; they do not change any more.
        ended_ns: the latest modification time of its files, in ns since 1970. If another attempt ended later, its value
            is higher, even if the clock was set back.
    """

    segments: SegmentMap
    ended_ns: int


class AttemptOutput:
    """The output of a running attempt; ``OutputStore.begin`` creates it. It costs little until something is written."""

    __slots__ = (
        "_changed",
        "_failed",
        "_limit",
        "_on_exceeded",
        "_quota_bytes",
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
        self._quota_bytes = 0  # how many more bytes may be written before _on_exceeded is called
        self._on_exceeded: Callable[[], object] | None = None

    @property
    def segments(self) -> SegmentMap:
        """The segments of each stream on disk. While the attempt writes, new segments are added to these lists."""
        return {stream: self._writer(stream).segments for stream in STREAMS}

    @property
    def is_empty(self) -> bool:
        """Whether nothing was written so far."""
        return not any(writer.position for writer in self._writers.values())

    @property
    def is_full(self) -> bool:
        """Whether the program must wait for its client. See ``CompleteOutput``."""
        return False

    def pause_if_full(self, callback: Callable[[], None]) -> bool:
        """Return whether raftd must not read more output now, so that the program waits. See ``CompleteOutput``.

        If so, call ``callback`` once, when this may have changed, or the attempt has ended.
        """
        return False

    def reading(self) -> AbstractContextManager[None]:
        """Return a context manager for the time in which the client of ``CompleteOutput`` reads."""
        return nullcontext()

    def set_quota(self, limit_bytes: int, callback: Callable[[], object]) -> None:
        """Call ``callback`` once, as soon as both streams together are longer than ``limit_bytes``."""
        self._quota_bytes, self._on_exceeded = limit_bytes, callback

    def write(self, stream: str, data: bytes) -> None:
        """Append output to a stream. If it cannot be written to disk, log that and go on."""
        self._tails[stream] = (self.tail(stream) + data[-STDOUT_RESULT_BYTES:])[-STDOUT_RESULT_BYTES:]
        try:
            self._writer(stream).write(data)
        except OSError as error:
            self._log_failure(error)
        if self._changed is not None:
            self._changed.set()
        self._quota_bytes -= len(data)
        if self._quota_bytes < 0 and self._on_exceeded is not None:
            callback, self._on_exceeded = self._on_exceeded, None
            callback()

    def is_over_limit(self, stream: str) -> bool:
        """Return whether this stream is longer than the limit, so that only a part of it is kept."""
        return stream in self._writers and self._writers[stream].position > self._limit

    def tail(self, stream: str) -> bytes:
        """Return the last 4 KiB of a stream, also if they could not be written to disk."""
        return self._tails.get(stream, b"")

    def end(self) -> None:
        """Finish the files of stdout and stderr."""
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
        """Let the store keep the output like that of other attempts that have ended."""
        self._store.on_ended(self)

    def _writer(self, stream: str) -> SegmentWriter:
        writer = self._writers.get(stream)
        if writer is None:
            get_path = partial(self._store.path, self.key, stream)
            writer = self._writers[stream] = SegmentWriter(get_path, self._limit)
        return writer

    async def changed(self) -> None:
        """Wait until there is more output, or the attempt has ended."""
        if self.ended:
            return
        if self._changed is None or self._changed.is_set():
            self._changed = asyncio.Event()
        await self._changed.wait()

    def _log_failure(self, error: OSError) -> None:
        """Log the first error only. The task goes on without this part of its output."""
        if not self._failed:
            self._failed = True
            log.warning("dropping output of t%d, attempt %d: %s", *self.key, error)


class CompleteOutput(AttemptOutput):
    """The output of an attempt whose client wants all of it (``TaskSpec.complete_output``).

    What the client has not confirmed stays on disk, also after the attempt has ended. If it reaches a limit, the
    program waits for the client, as with a pipe.

    The client is gone if it has not read for ``CLIENT_TIMEOUT_S``. Then the program does not wait any more, and only
    the beginning and the end are kept. If the client comes back, everything from then on is kept again.

    Args:
        found: the output that an earlier run of this node has left; the attempt has ended with that run.
    """

    __slots__ = (
        "_confirmed",
        "_has_client",
        "_is_finalized",
        "_is_released",
        "_reader_count",
        "_timer",
        "_waiters",
    )

    def __init__(
        self,
        store: OutputStore,
        key: AttemptKey,
        limit_bytes: int,
        on_disk: SegmentMap = MappingProxyType({}),
    ) -> None:
        super().__init__(store, key, limit_bytes)
        self._confirmed = dict.fromkeys(STREAMS, 0)
        self._has_client = True
        self._is_released = False
        self._is_finalized = False
        self._reader_count = 0
        self._waiters: list[Callable[[], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        for stream, segments in on_disk.items():
            # The first segment always stays. The client has confirmed what is missing after it.
            if len(segments) > 1 and segments[1].start > segments[0].end:
                self._confirmed[stream] = segments[1].start
            self._writers[stream] = SegmentWriter(partial(store.path, key, stream), limit_bytes, segments)
            self._writers[stream].retain_from(self._confirmed[stream])
        self.ended = bool(on_disk)
        self._start_client_timer()

    @property
    def unread_bytes(self) -> int:
        """How much the client has not confirmed. Output that could not be written to disk does not count."""
        return sum(
            max(writer.segments[-1].end - self._confirmed[stream], 0)
            for stream, writer in self._writers.items()
            if writer.segments
        )

    @property
    def has_reader(self) -> bool:
        """Whether a client reads it now."""
        return self._reader_count > 0

    @property
    def is_awaited(self) -> bool:
        """Whether a client reads it now, or may come back to read it."""
        return self.has_reader or not self._is_released

    @property
    def is_full(self) -> bool:
        """Whether the program must wait for the client."""
        unread_bytes = self.unread_bytes if self._has_client else 0
        return unread_bytes >= self._store.unread_limit_bytes or (
            unread_bytes > self._limit and self._store.disk_is_nearly_full()
        )

    def is_over_limit(self, stream: str) -> bool:
        """Return whether only a part of this stream is kept."""
        return not self._has_client and super().is_over_limit(stream)

    def pause_if_full(self, callback: Callable[[], None]) -> bool:
        """See ``AttemptOutput.pause_if_full``."""
        if self._is_released and self.is_full:
            self.drop_client()
        is_full = self.is_full
        if is_full:
            self._waiters.append(callback)
        return is_full

    @contextmanager
    def reading(self) -> Iterator[None]:
        """During the ``with`` block, the client reads, or will do so when it has time."""
        self._reader_count += 1
        if self._timer is not None:
            self._timer.cancel()
        if not self._has_client and not self._is_finalized:
            self._has_client = True
            for stream, writer in self._writers.items():
                writer.retain_from(self._confirmed[stream])
        try:
            yield
        finally:
            self._reader_count -= 1
            if not self._reader_count and not self._is_finalized:
                self._start_client_timer()

    def confirm(self, positions: Mapping[str, int]) -> None:
        """Record up to which position of each stream the client has the output, and remove what it does not need."""
        for stream, writer in self._writers.items():
            confirmed = min(max(positions[stream], self._confirmed[stream]), writer.position)
            self._confirmed[stream] = confirmed
            if self._has_client:
                writer.retain_from(confirmed)
        self._finalize()

    def release(self) -> None:
        """Never let the program wait for the client again, because the client has ended. Idempotent.

        Keep the output as long as there is room: a user whose terminal was closed may still fetch it.
        """
        self._is_released = True
        if self.is_full:
            self.drop_client()

    def drop_client(self) -> None:
        """Stop waiting for the client."""
        self._has_client = False
        for writer in self._writers.values():
            writer.retain_from(math.inf)
        self._finalize()

    def _finalize(self) -> None:
        """Let the program go on. If the attempt has ended and the client has everything, keep only the usual parts."""
        callbacks, self._waiters = self._waiters, []
        for callback in callbacks:
            callback()
        if not self.ended or self._is_finalized:
            return
        if self._has_client and self.unread_bytes:
            self._store.on_unread()
            return
        self._is_finalized = True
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


Locator = Callable[[str, int], tuple[Path, int]]
"""Returns the file of a segment and its position in this file, given the stream and the start of the segment."""


class OutputReader:
    """Reads the output of one attempt, also while it runs; ``OutputStore.open`` creates it."""

    def __init__(
        self, key: AttemptKey, segment_map: SegmentMap, locate: Locator, output: AttemptOutput | None
    ) -> None:
        self._key = key
        self._segments = segment_map
        self._locate = locate
        self._output = output

    @property
    def ended(self) -> bool:
        """Whether the output is complete."""
        return self._output is None or self._output.ended

    def end(self, stream: str) -> int:
        """Return the position after the last byte of a stream that is on disk."""
        segments = self._segments.get(stream)
        return segments[-1].end if segments else 0

    def read(self, stream: str, offset: int, limit_bytes: int = 65_536) -> tuple[int, bytes]:
        """Read ``stdout`` or ``stderr``, starting at a position.

        Returns:
            The position of the data, and the data, which is empty at the current end of the stream. The position is
            higher than ``offset`` if the output between the two was dropped.

        Raises:
            LogsGone: the output has been removed meanwhile.
        """
        segments = self._segments.get(stream, ())
        # A complete output can have thousands of segments. An empty one counts as one byte, so that it is found.
        number = bisect_right(segments, offset, key=lambda item: item.start + max(item.size, 1))
        if number == len(segments):
            return offset, b""
        segment = segments[number]
        start = max(offset, segment.start)
        size = min(limit_bytes, segment.end - start)
        return start, self._read_file(stream, segment.start, start - segment.start, size)

    def _read_file(self, stream: str, start: int, offset: int, size: int) -> bytes:
        path, file_offset = self._locate(stream, start)
        try:
            with path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), size, file_offset + offset)
        except FileNotFoundError:
            raise LogsGone(
                f"the output of t{self._key[0]}, attempt {self._key[1]}, has been removed"
            ) from None

    def reading(self) -> AbstractContextManager[None]:
        """Return a context manager for the client that wants the complete output. See ``CompleteOutput.reading``."""
        return nullcontext() if self._output is None else self._output.reading()

    async def changed(self) -> None:
        """Wait until there is more to read, or the attempt has ended.

        First read until there is no more data, then check ``ended``, then call this method. Do not await anything else
        between these steps: this method does not report output that arrived before the call.
        """
        if self._output is not None:
            await self._output.changed()


class OutputStore:
    """The output of attempts, in the files of one directory.

    Args:
        directory: the directory of the files.
        limit_bytes: how much of one stream of one attempt is kept.
        max_attempts, max_bytes: how many ended attempts, and how many bytes of their output, are kept. The oldest output
            is removed first.
        unread_limit_bytes: how much of a complete output may wait for its client before the program waits, too.
        client_timeout_s: after this time without a reader, the client of a complete output is gone.
        free_bytes: returns the free space of the disk.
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
        self._free_bytes = free_bytes
        self._limit = limit_bytes
        self._max_attempts = max_attempts
        self._max_bytes = max_bytes
        self._running: dict[AttemptKey, AttemptOutput] = {}
        self._ended: OrderedDict[AttemptKey, FinishedOutput] = OrderedDict()  # in the order of `ended_ns`
        self._silent: OrderedDict[AttemptKey, None] = (
            OrderedDict()
        )  # ended attempts that have written nothing
        self._total_bytes = 0
        self._latest_ns = 0  # the latest modification time of all files

    def load(self) -> None:
        """Find the output from earlier runs of this node.

        If an attempt was still running when the node stopped, treat its output as if the attempt had ended just now.
        """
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
                self._ended[key] = FinishedOutput(recovered[key], mtimes[key])
                self._total_bytes += _total_size(recovered[key])
            elif any(len(segments) > 1 + _TAIL_SEGMENTS for segments in recovered[key].values()):
                self._running[key] = CompleteOutput(self, key, self._limit, recovered[key])
            else:
                self._add(key, recovered[key])
        self._evict_oldest()

    def begin(self, task_id: int, attempt: int, *, complete: bool = False) -> AttemptOutput:
        """Create the output of an attempt that is about to run."""
        key = (task_id, attempt)
        self._remove(key)
        output = (CompleteOutput if complete else AttemptOutput)(self, key, self._limit)
        self._running[key] = output
        return output

    def open(self, task_id: int, attempt: int) -> OutputReader:
        """Return the output of an attempt that runs or ran on this node.

        Raises:
            LogsGone: this node has no output of this attempt.
        """
        key = (task_id, attempt)
        running = self._running.get(key)
        if running is not None:
            segments = running.segments
        elif key in self._silent:
            segments = {}
        elif key in self._ended:
            segments = self._ended[key].segments
        else:
            raise LogsGone(f"this node has no output of t{task_id}, attempt {attempt}")
        return OutputReader(key, segments, partial(self.locate, key), running)

    def locate(self, key: AttemptKey, stream: str, start: int) -> tuple[Path, int]:
        """Return the file of a segment, and its position in this file."""
        return self.path(key, stream, start), 0

    def is_silent(self, task_id: int, attempt: int) -> bool:
        """Return whether an attempt has run on this node, and has ended without any output."""
        return (task_id, attempt) in self._silent

    def confirm(self, task_id: int, attempt: int, stdout_bytes: int, stderr_bytes: int) -> None:
        """Record up to which position of each stream a client has the complete output of an attempt.

        If the output is not complete any more, there is nothing to do.
        """
        output = self._running.get((task_id, attempt))
        if isinstance(output, CompleteOutput):
            output.confirm({STDOUT: stdout_bytes, STDERR: stderr_bytes})

    def release(self, task_id: int, attempt: int) -> None:
        """Record that the client of a complete output reads no more; see ``CompleteOutput.release``."""
        output = self._running.get((task_id, attempt))
        if isinstance(output, CompleteOutput):
            output.release()

    @property
    def unread(self) -> list[CompleteOutput]:
        """The complete outputs of ended attempts that their clients do not have yet. They are not copied until then."""
        return [item for item in self._running.values() if isinstance(item, CompleteOutput) and item.ended]

    def disk_is_nearly_full(self) -> bool:
        """Return whether the rest of the disk is needed for other things, such as the log."""
        return self._free_bytes(self.directory) < RESERVED_BYTES

    def on_unread(self) -> None:
        """Limit the output that waits for clients after its attempt has ended.

        Give up the clients that do not read now, the oldest first, until the others are within the limits.
        """
        waiting = [output for output in self.unread if not output.has_reader]
        total_bytes = sum(output.unread_bytes for output in waiting)
        while len(waiting) > MAX_UNREAD_OUTPUTS or total_bytes > UNREAD_FACTOR * self.unread_limit_bytes:
            oldest = waiting.pop(0)
            total_bytes -= oldest.unread_bytes
            oldest.drop_client()

    def on_ended(self, output: AttemptOutput) -> None:
        """Keep the output of an attempt that has ended; ``AttemptOutput.end`` calls this."""
        self._running.pop(output.key, None)
        if output.is_empty:  # thousands of attempts without output must not displace the output of others
            self._silent[output.key] = None
            if len(self._silent) > self._max_attempts:
                self._silent.popitem(last=False)
            return
        self._add(output.key, {stream: segments for stream, segments in output.segments.items() if segments})

    def _add(self, key: AttemptKey, segment_map: SegmentMap) -> None:
        """Keep the output of an attempt that has ended, and make the last file of each stream read-only.

        These files get a later modification time than all others, even if the clock was set back. ``load`` sorts by
        these times. So the oldest output is removed first, also after a restart.
        """
        self._latest_ns = max(self._latest_ns + 1, time.time_ns())
        for stream, segments in segment_map.items():
            path = self.path(key, stream, segments[-1].start)
            with suppress(OSError):
                os.utime(path, ns=(self._latest_ns, self._latest_ns))
                os.chmod(path, 0o400)
        self._ended[key] = FinishedOutput(segment_map, self._latest_ns)
        self._total_bytes += _total_size(segment_map)
        self._evict_oldest()

    @property
    def latest_ended_ns(self) -> int:
        """The highest ``ended_ns`` of all output; 0 if there is none."""
        return self._ended[next(reversed(self._ended))].ended_ns if self._ended else 0

    def ended_after(self, ended_ns: int) -> list[tuple[AttemptKey, FinishedOutput]]:
        """Return the output with a higher ``ended_ns`` than this, in the order in which the attempts ended."""
        newer = []
        for key in reversed(self._ended):
            if self._ended[key].ended_ns <= ended_ns:
                break
            newer.append((key, self._ended[key]))
        return newer[::-1]

    def path(self, key: AttemptKey, stream: str, start: int) -> Path:
        """Return the file of a segment: ``t17.2.stdout`` for the first one, ``t17.2.stdout.524288`` for a later one."""
        name = f"t{key[0]}.{key[1]}.{stream}"
        return self.directory / (f"{name}.{start}" if start else name)

    def _evict_oldest(self) -> None:
        while self._ended and (len(self._ended) > self._max_attempts or self._total_bytes > self._max_bytes):
            self._remove(next(iter(self._ended)))

    def _remove(self, key: AttemptKey) -> None:
        ended = self._ended.pop(key, None)
        if ended is None:
            return
        self._total_bytes -= _total_size(ended.segments)
        for stream, segments in ended.segments.items():
            for segment in segments:
                self.path(key, stream, segment.start).unlink(missing_ok=True)


def _total_size(segment_map: SegmentMap) -> int:
    return sum(segment.size for segments in segment_map.values() for segment in segments)


def _parse_name(name: str) -> tuple[AttemptKey, str, int] | None:
    """Parse a file name into attempt, stream and the position of the first byte; None for another kind of file."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    task, attempt, stream, start = match.groups()
    return (int(task), int(attempt)), stream, int(start or 0)


def last_lines(stdout: bytes, stderr: bytes, limit: int) -> bytes:
    """Return the last lines of both streams, together at most `limit` bytes. Those of stderr come last."""
    errors = _tail_lines(stderr, limit // 2 if stdout else limit)
    return _tail_lines(stdout, limit - len(errors)) + errors


def _tail_lines(data: bytes, limit: int) -> bytes:
    """Return the last whole lines of some output that fit into the limit, or the end of a line that is longer."""
    if len(data) <= limit:
        return data
    end = data[len(data) - limit :]
    return end.partition(b"\n")[2] or end


def last_line(stderr: bytes) -> str:
    """Return the last line with any text, because that line usually says why a program has failed.

    The line has no escape sequences or control characters, and at most 200 characters. It is empty if no line has text.
    """
    for line in reversed(_ESCAPE_SEQUENCE.sub("", stderr.decode("utf-8", "replace")).splitlines()):
        text = " ".join("".join(char if char.isprintable() else " " for char in line).split())
        if text:
            return text if len(text) <= _MAX_LINE else text[: _MAX_LINE - 3] + "..."
    return ""
