"""Linearizable reads without a log entry: ReadIndex (thesis §6.4).

A read waits until the leader has committed an entry in its own term, and then for a *round*: a sequence number that the
leader attaches to its messages and followers echo. Once a quorum acknowledges a round that started after the read
arrived, this node is known to have been leader at that time, and the commit index at the start of the round covers the
read. All waiting reads are batched into one round.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from raftd.raft.ready import ReadState
from raftd.raft.types import ReadContext


@dataclass(frozen=True, slots=True)
class _Round:
    number: int
    index: int
    contexts: tuple[ReadContext, ...]


class ReadOnly:
    """A node's pending reads. The next Ready drains ``confirmed`` and ``dropped``."""

    __slots__ = ("_pending", "_rounds", "confirmed", "dropped", "urgent", "waiting")

    def __init__(self) -> None:
        self.waiting: list[ReadContext] = []
        """Reads queued for the next round."""
        self.urgent = False
        """Whether the next round must start without waiting for a heartbeat."""
        self._rounds: deque[_Round] = deque()
        self._pending: set[ReadContext] = set()
        """The contexts of all unconfirmed reads."""
        self.confirmed: list[ReadState] = []
        self.dropped: list[ReadContext] = []

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, context: ReadContext) -> bool:
        return context in self._pending

    def add(self, context: ReadContext, *, urgent: bool) -> None:
        """Queue a read. An urgent read does not wait for the next heartbeat."""
        self.waiting.append(context)
        self.urgent = self.urgent or urgent
        self._pending.add(context)

    def begin(self, number: int, commit: int) -> None:
        """Start round ``number`` for all queued reads."""
        self._rounds.append(_Round(number, commit, tuple(self.waiting)))
        self.waiting.clear()
        self.urgent = False

    def confirm(self, number: int) -> None:
        """Confirm the reads in all rounds up to ``number``, which a quorum has acknowledged."""
        while self._rounds and self._rounds[0].number <= number:
            round_ = self._rounds.popleft()
            self._pending.difference_update(round_.contexts)
            self.confirmed.extend(ReadState(context, round_.index) for context in round_.contexts)

    def drop_all(self) -> None:
        """Drop all pending reads after losing leadership."""
        for round_ in self._rounds:
            self.dropped.extend(round_.contexts)
        self.dropped.extend(self.waiting)
        self._rounds.clear()
        self.waiting.clear()
        self.urgent = False
        self._pending.clear()
