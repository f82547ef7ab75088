"""Rotating segment files, which retain the head and tail of an output stream.

Progress bars are not compacted, because readers and replicas verify output by its offset and length.
"""

import asyncio
import errno
import logging
import math
import os
import re
from bisect import bisect_right
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from raftd.base.expendable import remove_or_warn

log = logging.getLogger(__name__)

TAIL_SEGMENTS = 2
_MAX_LINE_BYTES = 4096
_MAX_SEGMENT_BYTES = 16 * 1024 * 1024
"""Segments grow with the pinned backlog up to this size, which keeps their number small."""
_NAME = re.compile(r"t([0-9]+)\.([0-9]+)\.(stdout|stderr)(?:\.([0-9]+))?")


@dataclass(slots=True)
class Segment:
    """A contiguous byte range of a stream.

    Attributes:
        start: the offset in the stream.
        size: the length in bytes.
    """

    start: int
    size: int = 0

    @property
    def end(self) -> int:
        """The exclusive end offset."""
        return self.start + self.size


SegmentPath = Callable[[int], Path]
"""Maps a segment's start offset to its file."""


AttemptKey = tuple[int, int]
"""Task id and attempt number."""

SegmentMap = Mapping[str, list[Segment]]
"""The on-disk segments by stream name."""


class StoredOutput(NamedTuple):
    """The location of an attempt's output on the local disk.

    Attributes:
        locate: maps (stream, segment start) to (file, offset in the file).
    """

    key: AttemptKey
    segments: SegmentMap
    locate: Callable[[str, int], tuple[Path, int]]

    @property
    def size_bytes(self) -> int:
        """The size of both streams, excluding gaps."""
        return sum(segment.size for segments in self.segments.values() for segment in segments)

    @property
    def paths(self) -> list[Path]:
        """Each segment's file."""
        return [
            self.locate(stream, segment.start)[0]
            for stream, segments in self.segments.items()
            for segment in segments
        ]

    def contains(self, stream: str, start: int, size: int) -> bool:
        """Return whether one segment covers a byte range."""
        segments = self.segments.get(stream, ())
        position = bisect_right(segments, start, key=lambda segment: segment.start)
        return position > 0 and start + size <= segments[position - 1].end


class SegmentWriter:
    """Writes a stream to rotating segment files, retaining only the head and tail.

    Args:
        limit_bytes: the maximum total size on disk, apart from what is retained or pinned.
        segments: segments recovered from a previous run.

    Attributes:
        segments: the segments on disk, in order. Readers share this list.
        position: the stream length so far, including dropped bytes.
        last_errno: why a write last dropped data; None if none has.
    """

    __slots__ = (
        "_capacity", "_fd", "_limit", "_pinned_from", "_retain_from", "last_errno", "path", "position", "segments",
    )  # fmt: skip

    def __init__(self, path: SegmentPath, limit_bytes: int, segments: list[Segment] | None = None) -> None:
        self.segments = segments or []
        self.position = self.segments[-1].end if self.segments else 0
        self.path = path
        self.last_errno: int | None = None
        self._limit = limit_bytes
        self._capacity = 0  # of the open segment
        self._retain_from = self._pinned_from = math.inf
        self._fd = -1

    def retain_from(self, position: float) -> None:
        """Retain everything from ``position`` on, even beyond ``limit_bytes``. Infinity restores normal rotation."""
        self._retain_from = position
        self._rotate()

    def pin(self, position: float) -> None:
        """Like ``retain_from``, for a second consumer. The earlier position counts."""
        self._pinned_from = position
        self._rotate()

    def shrink(self) -> None:
        """Cut a finished stream's tail down to its share of the limit, since pinned segments may have grown."""
        tail_bytes = self._limit // 2
        if sum(segment.size for segment in self.segments[1:]) <= tail_bytes:
            return
        start = self.segments[-1].end - tail_bytes
        index = bisect_right(self.segments, start, key=lambda segment: segment.end)
        cut, kept = self.segments[index], self.segments[index + 1 :]
        if cut.start >= start:
            kept.insert(0, cut)
        else:
            with suppress(OSError):  # on a full disk, the tail is shorter
                data = read_range(self.path(cut.start), start - cut.start, cut.end - start)
                if data := data[data.find(b"\n", 0, _MAX_LINE_BYTES) + 1 :]:
                    with open(self._create(cut.end - len(data)), "wb") as file:
                        file.write(data)
                    kept.insert(0, Segment(cut.end - len(data), len(data)))
        self._remove([segment for segment in self.segments[1:] if segment not in kept])
        self.segments[1:] = kept

    def write(self, data: bytes) -> None:
        """Append to the stream.

        Raises:
            OSError: some data was dropped. Later writes may succeed, for example once disk space is freed.
        """
        start = 0
        while start < len(data):
            try:
                size, is_full = self._append(data, start)
            except OSError as error:
                self.last_errno = error.errno
                self.position += len(data) - start
                self.close()
                raise
            self.position += size
            start += size
            if is_full:
                self.close()
            self._rotate()

    def _rotate(self) -> None:
        end, needed_from = 1, min(self._retain_from, self._pinned_from)
        while end < len(self.segments) - TAIL_SEGMENTS and self.segments[end].end <= needed_from:
            end += 1
        if end > 1:
            self._remove(self.segments[1:end])
            del self.segments[1:end]

    def _remove(self, segments: list[Segment]) -> None:
        paths = [self.path(segment.start) for segment in segments]
        if (
            sum(segment.size for segment in segments) > 4 * _MAX_SEGMENT_BYTES
        ):  # it could stall the event loop
            asyncio.get_running_loop().run_in_executor(None, remove_files, paths)
        else:
            remove_files(paths)

    def _create(self, start: int) -> int:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW
        return os.open(self.path(start), flags, 0o600)

    def _append(self, data: bytes, start: int) -> tuple[int, bool]:
        """Write as much of ``data[start:]`` as fits in the current segment. Returns the same as ``_split``."""
        if self._fd < 0:
            self._fd = self._create(self.position)
            backlog_bytes = int(self.position - min(self._pinned_from, self.position))
            share_bytes = self._limit // (2 * TAIL_SEGMENTS if self.segments else 2)
            self._capacity = max(share_bytes, min(backlog_bytes // 4, _MAX_SEGMENT_BYTES))
            self.segments.append(Segment(self.position))
        size, is_full = self._split(data, start)
        written = os.write(self._fd, memoryview(data)[start : start + size])
        self.segments[-1].size += written
        if written < size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return size, is_full

    def close(self) -> None:
        """Close the current segment, deleting it if it is empty. A later write starts a new one."""
        if self._fd < 0:
            return
        os.close(self._fd)
        self._fd = -1
        if not self.segments[-1].size:
            remove_or_warn(self.path(self.segments.pop().start))

    def _split(self, data: bytes, start: int) -> tuple[int, bool]:
        """Return how many bytes fit in the current segment, and whether they fill it.

        A full segment is extended to the next line break, so that rotation drops only whole lines.
        """
        slack = min(_MAX_LINE_BYTES, self._limit // 16)
        free = self._capacity - slack - self.segments[-1].size
        if len(data) - start <= free:
            return len(data) - start, False
        low, high = start + max(free - 1, 0), start + free + slack
        for separator in (b"\n", b"\r"):  # a progress bar may contain only "\r"
            index = data.find(separator, low, high)
            if index >= 0:
                return index + 1 - start, True
        return min(high, len(data)) - start, high <= len(data)


def remove_files(paths: list[Path]) -> None:
    """Delete segment files. Errors are logged."""
    for path in paths:
        remove_or_warn(path)


def parse_segment_name(name: str) -> tuple[AttemptKey, str, int] | None:
    """Parse a segment file name into (attempt, stream, start offset). Return None for other files."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    task, attempt, stream, start = match.groups()
    return (int(task), int(attempt)), stream, int(start or 0)


def read_range(path: Path, offset: int, size: int) -> bytes:
    """Read up to ``size`` bytes of a file. A deleted file or a bad sector reads as empty, and so becomes a gap.

    Raises:
        OSError: a retry may succeed, for example after too many open files.
    """
    try:
        with path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)
    except FileNotFoundError:
        return b""
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        log.warning("cannot read %s: %s", path, error.strerror)
        return b""
