"""The input format of a named ``map``: the function and all arguments, packed into a few blobs.

The blobs form one byte sequence, addressed by *spans* (offset and length). Each pickle is stored as its pieces,
followed by a list of their spans. Pieces are deduplicated, because many calls may share a large argument. A trailing
table holds the span of each list: first the function's, then one per call.

``raftctl.calls.serialization.map_input`` writes this format.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import cache, lru_cache
from typing import Any

from raftd.calls.wrappers.call_parts import PART_BYTES
from raftd.tasks.context import current_context
from raftd.tasks.failure import reading_input
from raftd.tasks.pickled_names import pickled

SPAN = struct.Struct("<QQ")


@lru_cache(maxsize=3)  # for the function, the table and the arguments
def _read_small_blob(digest: str) -> bytes | None:
    """Return a blob's contents, or None if it is large. Cached, because a node request would slow down short calls."""

    path = current_context().input(digest)
    with reading_input():
        return path.read_bytes() if path.stat().st_size <= 2 * PART_BYTES else None


@pickled
def run_row(digests: Mapping[int, str], table: int) -> Any:
    """Run the call at this task's array index. `digests` maps offsets to blobs; `table` is the span table's offset."""
    from raftd.calls.state.main_program import PROCESS
    from raftd.calls.wrappers.map_function import load_once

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
        spans = read(*SPAN.unpack(read(table + index * SPAN.size, SPAN.size)))
        return PROCESS.load(b"".join(read(*span) for span in SPAN.iter_unpack(spans)))

    function = load_once((digests, table), lambda: unpickle(0))
    return function(*unpickle(context.array_index + 1))
