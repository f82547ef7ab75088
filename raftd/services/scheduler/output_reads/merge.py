"""Sans-I/O merging of the copies of one attempt's output.

Any copy may have holes or end early, after truncation, a disk error or a power failure. Only the lengths in the
attempt's record define what is complete.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from raftd.pb import scheduler_pb2 as pb

STORED = ""
"""Stands for a node's name if the copy is ``Task.stored_stdout``."""


class StreamMerge:
    """Turns chunks from several nodes into one contiguous stream, with a gap for each range that no node has.

    Ask one node at a time, for as long as one ``may_continue`` the stream: call ``begin``, ``add`` each of its chunks,
    and then call ``bridge``.

    Args:
        offset: where to start.
        length: the recorded length, or None if it is unknown.
        nodes: the nodes that may have a copy.
        stored_bytes: how much of the stream's end the source ``STORED`` has.
        tail: the stream's last bytes, if the task record has them.
    """

    def __init__(
        self,
        stream: pb.LogStream.ValueType,
        offset: int,
        length: int | None,
        nodes: Iterable[str],
        tail: bytes = b"",
        stored_bytes: int = 0,
    ) -> None:
        self.offset = offset
        self._stream = stream
        self._end = math.inf if length is None else length
        self._tail = tail
        # Each node has nothing between `offset` and this position.
        self._resumes_at: dict[str, float] = dict.fromkeys(nodes, 0)
        self._resumes_at[STORED] = self._end - stored_bytes if stored_bytes else math.inf

    @property
    def is_complete(self) -> bool:
        """Whether the stream has reached its recorded length."""
        return self.offset >= self._end

    def may_continue(self, node: str) -> bool:
        """Return whether a node may have the next byte."""
        return self._resumes_at[node] <= self.offset < self._end

    def begin(self, node: str) -> None:
        """Record that a node is asked for everything from ``offset``."""
        self._resumes_at[node] = math.inf

    def add(self, node: str, start: int, data: bytes) -> list[pb.LogChunk]:
        """Return the chunks to deliver for a node's data. Data after a hole is dropped if another node may fill it."""
        chunks = []
        if start > self.offset:
            self._resumes_at[node] = min(self._resumes_at[node], start)
            chunks = self.bridge()
            if start > self.offset:
                return chunks
            self._resumes_at[node] = math.inf
        return chunks + self._take(start, data)

    def bridge(self, *, may_recover: bool = False) -> list[pb.LogChunk]:
        """If no node has the next byte, return a gap up to the next available one, and the tail if that is next.

        Args:
            may_recover: a node that failed may have the rest, so do not give up on the end of the stream. A hole is
                still skipped: it is usually due to truncation, which all copies share.
        """
        resumes_at = min(self._resumes_at.values(), default=math.inf)
        if self.is_complete or resumes_at <= self.offset:
            return []
        chunks = []
        tail_start = self._end - len(self._tail)
        gap_end = min(resumes_at, tail_start)
        if self.offset < gap_end < math.inf and not (may_recover and resumes_at == math.inf):
            size = int(gap_end) - self.offset
            chunks.append(pb.LogChunk(stream=self._stream, offset=self.offset, gap_bytes=size))
            self.offset += size
        if self.offset >= tail_start:
            chunks += self._take(int(tail_start), self._tail)
        return chunks

    def _take(self, start: int, data: bytes) -> list[pb.LogChunk]:
        """Advance past the part of ``data`` that lies between the offset and the recorded length."""
        end = int(min(start + len(data), self._end))
        if end <= self.offset:
            return []
        chunk = pb.LogChunk(
            stream=self._stream, offset=self.offset, data=data[self.offset - start : end - start]
        )
        self.offset = end
        return [chunk]
