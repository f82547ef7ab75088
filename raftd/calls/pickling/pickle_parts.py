"""An intern table for the large parts of pickled calls.

Many calls often pass the same array. The program can mutate it at any time, so every call must read all of its bytes,
but comparing them with an earlier part is several times faster than copying and hashing them.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

SAMPLE_BYTES = 61
"""The approximate size of the strided sample that selects the one candidate for a full comparison."""


class Part:
    """A large piece of a pickled call, shared between calls to save memory.

    Attributes:
        digest: the blob digest of ``data``.
        is_counted: whether a call containing this part has been sent.
    """

    __slots__ = ("__weakref__", "data", "digest", "is_counted")

    def __init__(self, data: bytes, digest: str) -> None:
        self.data = data
        self.digest = digest
        self.is_counted = False


_by_digest: WeakValueDictionary[str, Part] = WeakValueDictionary()
_by_sample: WeakValueDictionary[tuple[int, bytes], Part] = WeakValueDictionary()


def _sample(data: bytes | memoryview) -> tuple[int, bytes]:
    # Use an odd stride: in an array of small numbers, an even one could hit only zero bytes.
    return len(data), bytes(data[:: len(data) // SAMPLE_BYTES | 1])


def known_part(data: bytes | memoryview) -> Part | None:
    """Look up an interned part with these bytes, without copying or hashing them. Return None on a miss."""
    part = _by_sample.get(_sample(data))
    # The lengths already match. `==` compares a memoryview element by element, which is slower than hashing it.
    return part if part is not None and (part.data is data or part.data.startswith(data)) else None


def part_of(data: bytes) -> Part:
    """Intern ``data``. The entry lives as long as the returned part is referenced."""
    from raftd.base.digests import digest_of  # lazy: a task's Python may not have blake3

    if (part := known_part(data)) is None:
        digest = digest_of(data)
        part = _by_sample[_sample(data)] = _by_digest.setdefault(digest, Part(data, digest))
    return part
