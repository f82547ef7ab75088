"""The sorted set that the indexes are built from.

sortedcontainers lacks two of its operations: inserting a run of ids as a block, and skipping subsets by binary search.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Generic, Protocol, TypeVar, cast


class Comparable(Protocol):
    """A type that supports ``<``."""

    def __lt__(self, other: Any, /) -> bool: ...


K = TypeVar("K", bound=Comparable)

_BLOCK = 512


class OrderedKeys(Generic[K]):  # noqa:PLW1641  # mutable, hence unhashable
    """A sorted set, stored as a list of short sorted blocks.

    Operations take nearly constant time. Removal leaves no tombstones, so an index rebuilt from a snapshot equals the
    original.

    Invariants: no block is empty or longer than ``2 * _BLOCK``; ``_maxes[i]`` is the last key of block i.
    """

    __slots__ = ("_blocks", "_count", "_maxes")

    def __init__(self, keys: Iterable[K] = ()) -> None:
        self._blocks: list[list[K]] = []
        self._maxes: list[K] = []
        ordered = sorted(keys)
        self._count = len(ordered)
        for start in range(0, len(ordered), _BLOCK):
            block = ordered[start : start + _BLOCK]
            self._blocks.append(block)
            self._maxes.append(block[-1])

    def __len__(self) -> int:
        return self._count

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OrderedKeys) and list(self) == list(other)

    def __iter__(self) -> Iterator[K]:
        for block in self._blocks:
            yield from block

    def __reversed__(self) -> Iterator[K]:
        for block in reversed(self._blocks):
            yield from reversed(block)

    def __contains__(self, key: K) -> bool:
        i = bisect_left(self._maxes, key)
        return i < len(self._blocks) and self._blocks[i][bisect_left(self._blocks[i], key)] == key

    def has_above(self, key: K) -> bool:
        """Return whether any key is greater than ``key``."""
        return key < self._maxes[-1] if self._maxes else False

    def between(self, low: K, high: K, limit: int | None = None) -> list[K]:
        """Return up to ``limit`` keys from the closed interval [``low``, ``high``], in ascending order."""
        keys: list[K] = []
        for i in range(bisect_left(self._maxes, low), len(self._blocks)):
            block = self._blocks[i]
            start, end = bisect_left(block, low), bisect_right(block, high)
            keys += block[start:end]
            if end < len(block) or (limit is not None and len(keys) >= limit):
                break
        return keys[:limit]

    def last_below(self, key: K) -> K | None:
        """Return the largest key less than ``key``, or None."""
        i = bisect_left(self._maxes, key)
        if i < len(self._blocks) and (offset := bisect_left(self._blocks[i], key)):
            return self._blocks[i][offset - 1]
        return self._maxes[i - 1] if i else None

    def count_below(self, key: K) -> int:
        """Return the number of keys less than ``key``."""
        i = bisect_left(self._maxes, key)
        below = sum(map(len, self._blocks[:i]))
        return below if i == len(self._blocks) else below + bisect_left(self._blocks[i], key)

    def difference_above(self, low: K, subsets: Collection[OrderedKeys[K]]) -> Iterator[K]:
        """Yield the keys greater than ``low`` that are in none of ``subsets``, which must be disjoint subsets.

        A run of omitted keys costs one binary search, whatever its length.
        """

        def count_kept_below(rank: int) -> int:
            key = self._key_at(rank)
            return rank - sum([subset.count_below(key) for subset in subsets])

        rank = self.count_below(low) + (low in self)
        while rank < self._count:
            if any(self._key_at(rank) in subset for subset in subsets):
                # The count stays the same up to and including the next key that is kept.
                rank = (
                    bisect_right(range(self._count), count_kept_below(rank), rank, key=count_kept_below) - 1
                )
            key = self._key_at(rank)
            if not any(key in subset for subset in subsets):  # the last key may be an omitted one
                yield key
            rank += 1

    def _key_at(self, rank: int) -> K:
        for block in self._blocks:
            if rank < len(block):
                return block[rank]
            rank -= len(block)
        raise IndexError(rank)

    @property
    def first(self) -> K | None:
        """The smallest key, or None."""
        return self._blocks[0][0] if self._blocks else None

    def add(self, key: K, count: int = 1) -> None:
        """Insert a key, or ``count`` consecutive integers starting at ``key``. They must not already be present."""
        self._count += count
        if count == 1 and self._blocks and (block := self._blocks[-1])[0] < key and len(block) < 2 * _BLOCK:
            insort(block, key)  # fast path: most keys are timestamps or ids, which land near the end
            self._maxes[-1] = block[-1]
            return
        if not self._blocks:
            self._blocks.append([])
            self._maxes.append(key)
        i = bisect_left(self._maxes, key, 0, len(self._maxes) - 1)  # the last block takes all higher keys
        block = self._blocks[i]
        if count == 1:
            insort(block, key)
        else:
            offset, first = bisect_left(block, key), cast("int", key)
            block[offset:offset] = cast("Iterable[K]", range(first, first + count))
        self._maxes[i] = block[-1]
        while len(self._blocks[i]) > 2 * _BLOCK:
            self._split(i)
            i += 1

    def remove(self, key: K) -> None:
        """Remove a key.

        Raises:
            KeyError: the key is not in the set.
        """
        i = bisect_left(self._maxes, key)
        if i == len(self._blocks):
            raise KeyError(key)
        block = self._blocks[i]
        offset = bisect_left(block, key)
        if block[offset] != key:
            raise KeyError(key)
        del block[offset]
        self._count -= 1
        if not block:
            del self._blocks[i]
            del self._maxes[i]
        elif offset == len(block):
            self._maxes[i] = block[-1]

    def _split(self, i: int) -> None:
        block = self._blocks[i]
        tail = block[_BLOCK:]
        del block[_BLOCK:]
        self._blocks.insert(i + 1, tail)
        self._maxes[i] = block[-1]
        self._maxes.insert(i + 1, tail[-1])
