"""Storage for the unread outcomes of a ``RaftExecutor.map``, at eight bytes per item plus the result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftctl.calls.futures import Future

BLOCK_SIZE = 4096


class Deferred(NamedTuple):
    """Stands in for a result that must come from a future, because the call is unfinished or has failed."""

    future: Future[Any]


class Outcomes:
    """A queue of results and `Deferred` values, in which unread items can be replaced by their map index.

    Items are stored in blocks, so that an endless map needs constant memory. One thread may append and one may pop,
    while others replace items.

    Attributes:
        count: the number of items appended so far, and thus the next one's index.
        read_count: likewise, for popped items.
        result_bytes: the total size of the results and files that chunk drivers have stored.
    """

    def __init__(self) -> None:
        self.count = self.read_count = self.result_bytes = 0
        self._blocks: dict[int, list[Any]] = {}

    def __getitem__(self, index: int) -> Any:
        return self._blocks[index // BLOCK_SIZE][index % BLOCK_SIZE]

    def __setitem__(self, index: int, outcome: object) -> None:
        if block := self._blocks.get(index // BLOCK_SIZE):  # otherwise nobody will read it
            block[index % BLOCK_SIZE] = outcome

    def items_at(self, index: int) -> Sequence[int]:
        """Return the indexes of the map items that the call at this index covers.

        If there are several, its outcome is a list of their results. The receiver resends the items that are missing.
        """
        return (index,)

    def append(self, outcome: object) -> None:
        """Add the next item."""
        if not self.count % BLOCK_SIZE:
            self._blocks[self.count // BLOCK_SIZE] = [None] * BLOCK_SIZE
        self[self.count] = outcome
        self.count += 1

    def pop(self) -> Any:
        """Remove and return the first unread item."""
        number, offset = divmod(self.read_count, BLOCK_SIZE)
        block = self._blocks.pop(number) if offset == BLOCK_SIZE - 1 else self._blocks[number]
        outcome, block[offset] = block[offset], None
        self.read_count += 1
        return outcome

    def clear(self) -> None:
        """Release all items, and ignore their later replacements."""
        self._blocks.clear()
