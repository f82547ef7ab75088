"""Put the logs of the remaining nodes together, after a majority of the disks is lost.

First, entries that contradict a commit index or a snapshot are left out. Of the other logs, the one that would win an
election gives the last entry: highest last term, then highest index. That alone would not be enough. The paper shows
that the winner has all committed entries only if it has won against a majority (§5.4, figure 8).

Going back from the last entry, a damaged entry may be taken from another log only if that log contains the same later
entry: then everything before it is equal, too (§5.3). Never join logs by index alone. A leader that was cut off has
entries that were replaced later.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain

from raftd.backup.salvage_log import START, EntryId, SalvagedLog
from raftd.raft.types import Entry


@dataclass(frozen=True, slots=True)
class MergedLog:
    """What to apply to get the latest state.

    Attributes:
        base: the entry whose snapshot to begin with; ``START`` for the empty state.
        entries: the entries after it, in order.
        lost_index: the last entry that is missing or damaged in all logs, and without which later entries cannot be
            applied; 0 if there is none. Then ``entries`` ends before it.
        end_index: the last entry that any of the logs is known to have had.
    """

    base: EntryId
    entries: tuple[Entry, ...]
    lost_index: int
    end_index: int

    @property
    def last(self) -> EntryId:
        """The last entry whose effect can be restored."""
        return EntryId(self.entries[-1].term, self.entries[-1].index) if self.entries else self.base

    def ids(self) -> set[EntryId]:
        """Return the ids of the base and of all entries."""
        return {self.base, *(EntryId(entry.term, entry.index) for entry in self.entries)}


def merge_logs(logs: Sequence[SalvagedLog], snapshots: Collection[EntryId]) -> MergedLog:
    """Return the log that would win an election, of those that can contain all committed entries.

    Args:
        logs: the logs of the remaining nodes, at least one.
        snapshots: the last entries of the intact snapshots. Snapshots contain only committed entries.
    """
    graph = _EntryGraph(logs, snapshots)
    last = max([*graph.committed.values(), *(log.last for log in logs if graph.is_viable(log.last))])
    base, entries = graph.path_to(last)
    if base in graph.roots:
        return MergedLog(base, entries, 0, last.index)
    # The entries after the damage cannot be applied. What is left of the logs are earlier states of them, so the same
    # rule finds the one with all committed entries. Leave out entries that were replaced in all logs. Their term can be
    # higher than that of the entries that have replaced them, and that can be committed (figure 8 of the paper).
    candidates = graph.roots | set(filter(graph.is_viable, _surviving_entries(logs)))
    best = max(key for key in graph.replayable() if key.index < base.index and key in candidates)
    return MergedLog(*graph.path_to(best), base.index, last.index)


def _surviving_entries(logs: Sequence[SalvagedLog]) -> set[EntryId]:
    """Return the intact entries that were not replaced in at least one of the logs."""
    return {
        key
        for log in logs
        for entry, _ in chain(log.entries, log.corrected)
        if (key := EntryId(entry.term, entry.index)) not in log.replaced
    }


class _EntryGraph:
    """All intact entries of all logs, and their order."""

    def __init__(self, logs: Sequence[SalvagedLog], snapshots: Collection[EntryId]) -> None:
        self.roots = {START, *snapshots}
        self._entries: dict[EntryId, Entry] = {}
        self._predecessors: dict[EntryId, EntryId] = {}
        self.committed = {key.index: key for key in self.roots}
        for log in logs:
            self.committed.update(log.committed)
        for entry, previous in chain(*(log.entries for log in logs), *(log.corrected for log in logs)):
            key = EntryId(entry.term, entry.index)
            self._entries.setdefault(key, entry)
            if previous is not None:
                self._predecessors.setdefault(key, previous)
        self._last_committed = {key.term: key.index for key in sorted(self.committed.values())}
        """For each term, the highest index of an entry that is known to be committed."""
        self._term_bounds = [*self._last_committed.items()]
        """Terms and indexes: no committed entry up to this index has a higher term."""
        # If the entry at the commit index of a log is damaged, its term is at most that of the last entry.
        self._term_bounds += [(log.last.term, log.commit_index) for log in logs if not log.is_truncated]
        self._first_conflict: dict[int, int] = {}
        """For each term, the lowest index of an entry that is impossible, or follows an impossible one."""
        for key in sorted(self._entries, key=lambda key: key.index):
            if not (self.is_viable(key) and self.is_viable(self._predecessor(key) or key)):
                self._first_conflict.setdefault(key.term, key.index)

    def is_viable(self, key: EntryId) -> bool:
        """Return whether an entry can be in one log with all committed entries, as far as that is known."""
        # A leader never replaces its own entries. So if one of them is impossible, its later ones are, too.
        if key.term in self._first_conflict and key.index >= self._first_conflict[key.term]:
            return False
        # In a log, the terms never decrease.
        if any(key.index <= index and key.term > term for term, index in self._term_bounds):
            return False
        return not any(key.index >= index and key.term < term for term, index in self._last_committed.items())

    def path_to(self, last: EntryId) -> tuple[EntryId, tuple[Entry, ...]]:
        """Return the entries up to ``last``, and what is before them: a snapshot, or an entry that is damaged."""
        entries: list[Entry] = []
        key = last
        while key not in self.roots and key in self._entries:
            entries.append(self._entries[key])
            key = self._predecessor(key) or EntryId(0, key.index - 1)
        return key, tuple(reversed(entries))

    def replayable(self) -> set[EntryId]:
        """Return all entries up to which nothing is missing."""
        result = set(self.roots)
        for key in sorted(self._entries, key=lambda key: key.index):
            if self._predecessor(key) in result:
                result.add(key)
        return result

    def _predecessor(self, key: EntryId) -> EntryId | None:
        """Return the entry before this one in every log that contains this one; None if that is not known."""
        if key in self._predecessors:
            return self._predecessors[key]
        # A leader never replaces its own entries. So an entry of the same leader must be the one.
        same_leader = EntryId(key.term, key.index - 1)
        if same_leader in self._entries or same_leader in self.roots:
            return same_leader
        return self.committed.get(key.index - 1)
