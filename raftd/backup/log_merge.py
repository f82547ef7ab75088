"""Merging the surviving logs after a permanent loss of quorum.

Entries that contradict a commit index or a snapshot are discarded first. The most up-to-date remaining log (highest
last term, then highest index) determines the last entry. That election rule alone would not be enough: the winner is
guaranteed to have all committed entries only if it was compared with a majority (paper, §5.4 and figure 8).

Walking backwards from there, a corrupt entry may be taken from another log only if the two logs share a later entry
(the Log Matching Property, §5.3). Never merge by index alone: a partitioned leader has entries that were later
overwritten.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain

from raftd.backup.salvage_log import START, EntryId, SalvagedLog
from raftd.raft.types import Entry


@dataclass(frozen=True, slots=True)
class MergedLog:
    """The snapshot and entries to replay for the latest recoverable state.

    Attributes:
        base: the last entry of the snapshot to start from; ``START`` for the empty state.
        entries: the entries after it, in order.
        lost_index: the last entry that is missing or corrupt in every log and blocks the replay of later ones; 0 if
            there is none. ``entries`` stops before it.
        end_index: the last entry that any log is known to have contained.
    """

    base: EntryId
    entries: tuple[Entry, ...]
    lost_index: int
    end_index: int

    @property
    def last(self) -> EntryId:
        """The last recoverable entry."""
        return EntryId(self.entries[-1].term, self.entries[-1].index) if self.entries else self.base

    def ids(self) -> set[EntryId]:
        """Return the ids of the base and of all entries."""
        return {self.base, *(EntryId(entry.term, entry.index) for entry in self.entries)}


def merge_logs(logs: Sequence[SalvagedLog], snapshots: Collection[EntryId]) -> MergedLog:
    """Return the most up-to-date log that is consistent with all known commits.

    Args:
        logs: the surviving logs; at least one.
        snapshots: the last entry of each intact snapshot. Snapshots contain only committed entries.
    """
    graph = _EntryGraph(logs, snapshots)
    last = max([*graph.committed.values(), *(log.last for log in logs if graph.is_viable(log.last))])
    base, entries = graph.path_to(last)
    if base in graph.roots:
        return MergedLog(base, entries, 0, last.index)
    # Nothing past the gap can be replayed. Each replayable prefix is an earlier state of its log, so the same rule
    # finds the one with all committed entries. Exclude entries that were overwritten in every log: they can have a
    # higher term than their replacements, which may be committed (paper, figure 8).
    candidates = graph.roots | set(filter(graph.is_viable, _surviving_entries(logs)))
    best = max(key for key in graph.replayable() if key.index < base.index and key in candidates)
    return MergedLog(*graph.path_to(best), base.index, last.index)


def _surviving_entries(logs: Sequence[SalvagedLog]) -> set[EntryId]:
    """Return the intact entries that at least one log has not overwritten."""
    return {
        key
        for log in logs
        for entry, _ in chain(log.entries, log.corrected)
        if (key := EntryId(entry.term, entry.index)) not in log.overwritten
    }


class _EntryGraph:
    """The intact entries of all logs, linked to their predecessors."""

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
        """The highest index known to be committed in each term."""
        self._term_bounds = [*self._last_committed.items()]
        """(Term, index) pairs: no committed entry up to that index has a higher term."""
        # Even if the entry at a log's commit index is corrupt, the log's last term is an upper bound for its term.
        self._term_bounds += [(log.last.term, log.commit_index) for log in logs if not log.is_truncated]
        self._first_conflict: dict[int, int] = {}
        """The lowest index in each term whose entry, or its predecessor, is not viable."""
        for key in sorted(self._entries, key=lambda key: key.index):
            if not (self.is_viable(key) and self.is_viable(self._predecessor(key) or key)):
                self._first_conflict.setdefault(key.term, key.index)

    def is_viable(self, key: EntryId) -> bool:
        """Return whether an entry can share a log with all entries known to be committed."""
        # A leader never overwrites its own entries, so a conflict also rules out the rest of its term.
        if key.term in self._first_conflict and key.index >= self._first_conflict[key.term]:
            return False
        # Terms never decrease within a log.
        if any(key.index <= index and key.term > term for term, index in self._term_bounds):
            return False
        return not any(key.index >= index and key.term < term for term, index in self._last_committed.items())

    def path_to(self, last: EntryId) -> tuple[EntryId, tuple[Entry, ...]]:
        """Walk back from ``last``. Return where the walk stopped (a root or a lost entry) and the entries after it."""
        entries: list[Entry] = []
        key = last
        while key not in self.roots and key in self._entries:
            entries.append(self._entries[key])
            key = self._predecessor(key) or EntryId(0, key.index - 1)
        return key, tuple(reversed(entries))

    def replayable(self) -> set[EntryId]:
        """Return all entries that are reachable from a root without a gap."""
        result = set(self.roots)
        for key in sorted(self._entries, key=lambda key: key.index):
            if self._predecessor(key) in result:
                result.add(key)
        return result

    def _predecessor(self, key: EntryId) -> EntryId | None:
        """Return an entry's predecessor, which is the same in every log, or None if it is unknown."""
        if key in self._predecessors:
            return self._predecessors[key]
        # A leader never overwrites its own entries, so a preceding entry of the same term must be the predecessor.
        same_leader = EntryId(key.term, key.index - 1)
        if same_leader in self._entries or same_leader in self.roots:
            return same_leader
        return self.committed.get(key.index - 1)
