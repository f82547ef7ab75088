"""Writes the input of a named ``map``, in the format of ``raftd.calls.wrappers.map_input``."""

from collections.abc import Iterable
from itertools import groupby

from raftctl.calls.serialization import pickling
from raftd.calls.pickling.pickle_parts import part_of
from raftd.calls.wrappers.call_parts import PART_BYTES
from raftd.calls.wrappers.map_input import SPAN, run_row

MAX_BLOBS = 32
"""Kept small because every message about a task lists all its blobs."""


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
        return SPAN.pack(self._offsets[piece], len(piece))

    def finish(self) -> tuple[bytes, dict[str, bytes]]:
        """Return the payload that all tasks share, and the blobs by digest."""
        table, _ = SPAN.unpack(self._put(b"".join(self._table)))
        blob_bytes = max(PART_BYTES, self._size_bytes // MAX_BLOBS + 1)
        digests, blobs = {}, {}
        for _, group in groupby(self._offsets, key=lambda piece: self._offsets[piece] // blob_bytes):
            pieces = list(group)
            part = part_of(b"".join(pieces))
            digests[self._offsets[pieces[0]]], blobs[part.digest] = part.digest, part.data
        return pickling.dump_call(run_row, (digests, table), {}), blobs
