"""Reads one copy of an attempt's output, from segment files or batch files."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Protocol

from raftd.output.segments import StoredOutput, read_range


class LiveOutput(Protocol):
    """The subset of ``store.AttemptOutput`` that a reader uses."""

    finished: bool

    @property
    def needs_ack(self) -> bool:
        """Whether the client should acknowledge what it has read."""

    def reading(self) -> AbstractContextManager[None]:
        """Register a reader for the duration of the block."""

    async def changed(self) -> None:
        """Wait until more output arrives or the attempt finishes."""


class OutputReader:
    """Reads a running or finished attempt's output. Created by ``OutputStore.open`` and ``ReplicaStore.open``.

    Disk errors and power failures can leave a copy short. Compare it with the lengths in the task record.

    Args:
        find: returns the output's current location, which changes when it is moved into a batch.
        output: the sink, while the attempt is running or its output is buffered for a client.
    """

    def __init__(self, find: Callable[[], StoredOutput], output: LiveOutput | None = None) -> None:
        self._find = find
        self._output = output

    @property
    def finished(self) -> bool:
        """Whether the attempt has finished, so that no more output will arrive."""
        return self._output is None or self._output.finished

    @property
    def needs_ack(self) -> bool:
        """Whether the client should acknowledge what it has read. See ``CompleteOutput``."""
        return self._output is not None and self._output.needs_ack

    def end(self, stream: str) -> int:
        """Return the end offset of a stream's data on disk."""
        segments = self._find().segments.get(stream)
        return segments[-1].end if segments else 0

    def read(self, stream: str, offset: int, limit_bytes: int = 65_536) -> tuple[int, bytes]:
        """Read ``stdout`` or ``stderr`` from ``offset``.

        Returns:
            (actual offset, data). The actual offset is greater than ``offset`` if output was dropped in between. The
                data is empty at the current end of the stream, or if the output has been evicted.

        Raises:
            OSError: see ``read_range``.
        """
        stored = self._find()
        segments = stored.segments.get(stream, [])
        first = bisect_right(segments, offset, key=lambda segment: segment.end)  # there can be thousands
        for segment in islice(segments, first, None):  # a deleted or truncated file must not hide later ones
            start = max(offset, segment.start)
            size = min(limit_bytes, segment.end - start)
            path, file_offset = stored.locate(stream, segment.start)
            if data := read_range(path, file_offset + start - segment.start, size):
                return start, data
        return offset, b""

    def reading(self) -> AbstractContextManager[None]:
        """Register as the consumer of lossless output. See ``CompleteOutput.reading``."""
        return nullcontext() if self._output is None else self._output.reading()

    async def changed(self) -> None:
        """Wait until more output arrives or the attempt finishes.

        This is edge-triggered. To avoid a lost wakeup, read until no data is left, check ``finished``, and call this
        method with no ``await`` in between.
        """
        if self._output is not None:
            await self._output.changed()
