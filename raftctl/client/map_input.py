"""The input format of a named ``map``: the function and all arguments, packed into a few blobs.

The blobs form one byte sequence, addressed by *spans* (offset and length). Each pickle is stored as its pieces,
followed by a list of their spans. Pieces are deduplicated, because many calls may share a large argument. A trailing
table holds the span of each list: first the function's, then one per call.

Task processes also import this module, so it must stay cheap to import.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from functools import cache, lru_cache
from itertools import groupby
from typing import Any

from raftctl.client import pickling
from raftd.tasks.call_parts import PART_BYTES
from raftd.tasks.context import current_context
from raftd.tasks.failure import reading_input
from raftd.tasks.pickle_parts import part_of

MAX_BLOBS = 32
"""Kept small because every message about a task lists all its blobs."""

_SPAN = struct.Struct("<QQ")


class MapInput:
    """Packs pickles into blobs: first the function, then each call's arguments."""

    def __init__(self) -> None:
        self._offsets: dict[bytes, int] = {}
        self._size_bytes = 0
        self._table: list[bytes] = []

    def add(self, pieces: Iterable[bytes]) -> None:
        """Append a pickle."""
        self._table.append(self._put(b"".join(map(self._put, pieces))))

    def _put(self, piece: bytes) -> bytes:
        if piece not in self._offsets:
            self._offsets[piece] = self._size_bytes
            self._size_bytes += len(piece)
        return _SPAN.pack(self._offsets[piece], len(piece))

    def finish(self) -> tuple[bytes, dict[str, bytes]]:
        """Return the payload that all tasks share, and the blobs by digest."""
        table, _ = _SPAN.unpack(self._put(b"".join(self._table)))
        blob_bytes = max(PART_BYTES, self._size_bytes // MAX_BLOBS + 1)
        digests, blobs = {}, {}
        for _, group in groupby(self._offsets, key=lambda piece: self._offsets[piece] // blob_bytes):
            pieces = list(group)
            part = part_of(b"".join(pieces))
            digests[self._offsets[pieces[0]]], blobs[part.digest] = part.digest, part.data
        return pickling.dump_call(run_row, (digests, table), {}), blobs


@lru_cache(maxsize=3)  # for the function, the table and the arguments
def _read_small_blob(digest: str) -> bytes | None:
    """Return a blob's contents, or None if it is large. Cached, because a node request would slow down short calls."""

    path = current_context().input(digest)
    with reading_input():
        return path.read_bytes() if path.stat().st_size <= 2 * PART_BYTES else None


def run_row(digests: Mapping[int, str], table: int) -> Any:
    """Run the call at this task's array index. `digests` maps offsets to blobs; `table` is the span table's offset."""
    from raftd.tasks.main_program import load

    context = current_context()
    assert context.array_index is not None, "a named map is an array"
    blob_path = cache(context.input)

    def read(offset: int, length: int) -> bytes:
        start = max(base for base in digests if base <= offset)
        if (content := _read_small_blob(digests[start])) is not None:
            return content[offset - start : offset - start + length]
        with reading_input(), blob_path(digests[start]).open("rb") as file:
            file.seek(offset - start)
            return file.read(length)

    def unpickle(index: int) -> Any:
        spans = read(*_SPAN.unpack(read(table + index * _SPAN.size, _SPAN.size)))
        return load(b"".join(read(*span) for span in _SPAN.iter_unpack(spans)))

    function = unpickle(0)
    return function(*unpickle(context.array_index + 1))
