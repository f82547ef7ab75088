"""The large parts of pickled calls that this process has in memory, with their digests.

Many calls often contain the same array. The program may change it at any time, so each call must look at all of its
bytes. But comparing them with those of an earlier call is several times faster than copying and hashing them.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

SAMPLE_BYTES = 61
"""About this many bytes, spread over a part, choose the one earlier part with which it is compared."""


class Part:
    """A part of a pickled call. Equal parts of several calls are one object, to save memory.

    Attributes:
        data: the bytes.
        digest: their digest as a blob.
        is_counted: whether a call that was sent contains this part.
    """

    __slots__ = ("__weakref__", "data", "digest", "is_counted")

    def __init__(self, data: bytes, digest: str) -> None:
        self.data = data
        self.digest = digest
        self.is_counted = False


_by_digest: WeakValueDictionary[str, Part] = WeakValueDictionary()
_by_sample: WeakValueDictionary[tuple[int, bytes], Part] = WeakValueDictionary()


def _sample(data: bytes | memoryview) -> tuple[int, bytes]:
    # An odd step, because in an array of small numbers, the same bytes of each item are always 0.
    return len(data), bytes(data[:: len(data) // SAMPLE_BYTES | 1])


def known_part(data: bytes | memoryview) -> Part | None:
    """Return a part with exactly these bytes; None if none is found. This neither copies nor hashes them."""
    part = _by_sample.get(_sample(data))
    # The lengths are equal. `==` would compare a memoryview item by item, which is slower than hashing it.
    return part if part is not None and (part.data is data or part.data.startswith(data)) else None


def part_of(data: bytes) -> Part:
    """Return the part with these bytes. Later calls find it as long as something refers to it."""
    from raftd.base.digests import digest_of  # not at the top: the Python of a task may lack blake3

    if (part := known_part(data)) is None:
        digest = digest_of(data)
        part = _by_sample[_sample(data)] = _by_digest.setdefault(digest, Part(data, digest))
    return part
