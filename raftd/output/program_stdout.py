"""A program's stdout, which is its result: the part of the attempt's log that must not be rotated until it is stored.

``raftd.executor.stdout_storage`` stores it.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

from raftd.base.blob_files import HEADROOM_BYTES
from raftd.base.paths import exists
from raftd.output.segments import SegmentWriter, read_range
from raftd.spec.limits import ALWAYS_STORED_STDOUT_BYTES
from raftd.spec.resources import MIB


class ProgramStdout:
    """Pins the stdout that still needs a copy, and bounds its disk usage.

    Args:
        is_redirected: the program writes it to a file.
        on_overflow: called if it outgrows the disk.

    Attributes:
        start: the offset of the first byte to store. An attached client or the file has those before it.
        error: why it outgrew the disk; empty unless it has.
    """

    __slots__ = ("_is_redirected", "_keeps_all", "_on_overflow", "_writer", "error", "start")

    def __init__(
        self, writer: SegmentWriter, on_overflow: Callable[[], None], *, is_redirected: bool
    ) -> None:
        self.start = 0
        self.error = ""
        self._writer = writer
        self._on_overflow = on_overflow
        self._is_redirected = is_redirected
        self._keeps_all = False
        writer.pin(0)

    @property
    def size_bytes(self) -> int:
        """How much there is to store."""
        return self._writer.position - self.start

    @property
    def may_skip(self) -> bool:
        """Whether the bytes that a client acknowledges need no copy. It also acknowledges holes."""
        is_intact = self._writer.last_errno is None and not self.error
        return self._writer.position > ALWAYS_STORED_STDOUT_BYTES and is_intact and not self._keeps_all

    def keep_all(self) -> None:
        """Store the remaining bytes even if a client acknowledges them."""
        self._keeps_all = True

    def on_acked(self, offset: int) -> None:
        """Record that a client has received everything before ``offset``."""
        if self.may_skip and offset > max(ALWAYS_STORED_STDOUT_BYTES, self.start):
            self._skip_to(offset)

    def on_written(self, free_bytes: Callable[[], int], *, has_client: bool) -> None:
        """Give up once the stream exceeds the free space, so that endless output takes at most half of it.

        Args:
            has_client: whether a client's backpressure already bounds the unacknowledged bytes.
        """
        if self._writer.position <= ALWAYS_STORED_STDOUT_BYTES or self.error:
            return
        if self._is_redirected:
            self._skip_to(self._writer.position)
        elif not (has_client and self.may_skip) and self.size_bytes > free_bytes() - HEADROOM_BYTES:
            self.error = f"its stdout reached {self.size_bytes // MIB} MiB, half of the free disk space"
            self.unpin()
            self._on_overflow()

    def unpin(self) -> None:
        """Let the stream rotate like any log."""
        self._writer.pin(math.inf)

    def read(self) -> bytes:
        """Return the bytes to store, which must be few. Raises ``OSError``."""
        return b"".join(_read_exactly(*piece) for piece in self._pieces(self.start))

    async def frames(self, start: int) -> AsyncIterator[bytes]:
        """Yield the stream from ``start`` to its current end. Raises ``OSError``."""
        for piece in list(self._pieces(start)):
            yield await asyncio.to_thread(_read_exactly, *piece)

    def link_into(self, directory: Path) -> None:
        """Hard-link the segments as ``stdout``, or as numbered pieces. This needs no space. Raises ``OSError``."""
        segments = [segment for segment in self._writer.segments if segment.end > self.start]
        directory.mkdir(0o700, parents=True, exist_ok=True)
        for number, segment in enumerate(segments):
            source = self._writer.path(segment.start)
            target = directory / (f"stdout.{number:05}" if len(segments) > 1 else "stdout")
            if not (exists(target) and target.samefile(source)):
                os.link(source, target)

    def _skip_to(self, offset: int) -> None:
        self.start = offset
        self._writer.pin(offset)

    def _pieces(self, offset: int) -> Iterator[tuple[Path, int, int]]:
        """Yield the file, offset and size of each read. Raise the error of a write that left a hole."""
        for segment in self._writer.segments:
            while segment.start <= offset < segment.end:
                size_bytes = min(segment.end - offset, MIB)
                yield self._writer.path(segment.start), offset - segment.start, size_bytes
                offset += size_bytes
        if offset < self._writer.position:
            number = self._writer.last_errno or errno.EIO
            raise OSError(number, os.strerror(number))


def _read_exactly(path: Path, offset: int, size_bytes: int) -> bytes:
    if len(data := read_range(path, offset, size_bytes)) < size_bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return data
