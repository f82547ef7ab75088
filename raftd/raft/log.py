"""The Raft log: durable entries held by the host, followed by an unstable tail in memory."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Protocol

from raftd.raft.types import (
    ENTRY_OVERHEAD_BYTES,
    Entry,
    EntryType,
    InvariantViolation,
    LostEntries,
    Snapshot,
)


class LogReader(Protocol):
    """The durable part of the log, kept in memory by the host (``raftd.storage.writer_thread``).

    The host must add a Ready's entries before calling ``persisted`` for it, first truncating any existing entries from
    the first new index onward. A snapshot in a Ready replaces the whole log, which then continues after the snapshot's
    last index and retains that index's term. The host may compact entries at any time, provided one of its own
    snapshots covers them.
    """

    @property
    def first_index(self) -> int:
        """The lowest index in the log: 1 before any compaction, and ``last_index + 1`` if the log is empty."""

    @property
    def last_index(self) -> int:
        """The highest index in the log; ``first_index - 1`` when the log is empty."""

    def term(self, index: int) -> int:
        """Return the term at an index from ``first_index - 1`` to ``last_index``.

        Index 0 has term 0. Compaction retains the term of the last compacted entry.
        """

    def entries(self, low: int, high: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries in [low, high), limited to ``max_bytes`` as counted by ``entry_bytes``.

        A non-empty range yields at least one entry.
        """


class Log:
    """The durable and unstable entries as one log, with the commit and apply cursors.

    Invariants: applied <= handed_out <= min(commit, durable_index); commit <= last_index; terms never decrease with the
    index. A committed entry is never overwritten.
    """

    __slots__ = ("_changes", "_configurations", "_reader", "applied", "commit", "handed_out", "unstable")

    def __init__(self, reader: LogReader, commit: int, applied: int) -> None:
        if commit > reader.last_index:
            raise LostEntries(
                f"this node lost acknowledged entries: entry {commit} is committed, but the log ends at "
                f"entry {reader.last_index}"
            )
        # Compacted entries are committed, even if the persisted commit index lags behind.
        commit = max(commit, reader.first_index - 1)
        if not reader.first_index - 1 <= applied <= commit:
            raise InvariantViolation(
                f"applied index {applied} is not within {reader.first_index - 1} (log start) to {commit} (commit index)"
            )
        self._reader = reader
        self.unstable = Unstable(reader.last_index + 1)
        self.commit = commit
        self.handed_out = applied
        """The last committed index that a Ready has handed to the host to apply."""
        self.applied = applied
        self._changes: deque[int] = deque()
        """Indices of committed CONF_CHANGE entries not yet handed to the host."""
        self._configurations = deque(self._configurations_in(applied + 1, commit + 1))
        """Committed but unapplied CONFIGURATION and CONF_CHANGE entries."""

    @property
    def first_index(self) -> int:
        """The lowest index in the log."""
        snapshot = self.unstable.snapshot
        return self._reader.first_index if snapshot is None else snapshot.index + 1

    @property
    def last_index(self) -> int:
        """The highest index in the log, durable or not."""
        return self.unstable.last_index

    @property
    def durable_index(self) -> int:
        """The highest index persisted on this node."""
        return self.unstable.durable_index

    @property
    def last_term(self) -> int:
        """The term of the last entry; 0 in an empty log."""
        return self._term_at(self.last_index)

    def term(self, index: int) -> int | None:
        """Return the term at an index, or None if it is out of range. Index 0 has term 0."""
        if index > self.unstable.last_index or index < self.first_index - 1:
            return None
        return self._term_at(index)

    def _term_at(self, index: int) -> int:
        unstable = self.unstable
        if index >= unstable.offset:
            return unstable.entries[index - unstable.offset].term
        if unstable.snapshot is not None:
            return unstable.snapshot.term
        return self._reader.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the log has the entry with this index and term. (0, 0) matches every log."""
        return self.term(index) == term

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up-to-date as this one (the paper, §5.4.1)."""
        local_term = self.last_term
        return last_term > local_term or (last_term == local_term and last_index >= self.last_index)

    def last_at_or_below(self, index: int, term: int) -> tuple[int, int]:
        """Return the (index, term) of the last entry at or before ``index`` whose term is at most ``term``.

        Leader and follower use this to skip whole terms when their logs conflict (the paper, end of §5.3).
        """
        low = self.first_index - 1
        high = max(low, min(index, self.last_index))
        hint = max(low, low - 1 + bisect_right(range(low, high + 1), term, key=self._term_at))
        return hint, self._term_at(hint)

    def slice(self, low: int, high: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return the entries in [low, high) and their size, limited to ``max_bytes`` but at least one entry."""
        if low >= high:
            return (), 0
        offset = self.unstable.offset
        if low < offset:
            stable = self._reader.entries(low, min(high, offset), max_bytes)
            entries, size = _limit_size(stable, 0, len(stable), 0, max_bytes)
            if high <= offset or len(entries) < offset - low:
                return entries, size
            tail, size = _limit_size(self.unstable.entries, 0, high - offset, size, max_bytes)
            return entries + tail, size
        return _limit_size(self.unstable.entries, low - offset, high - offset, 0, max_bytes)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, first truncating the log at their starting index."""
        if entries[0].index <= self.commit:
            raise InvariantViolation(
                f"entry {entries[0].index} would replace a committed entry (commit index {self.commit})"
            )
        self.unstable.append(entries)

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the position of the first entry that is missing or has a different term, or ``len(entries)``."""
        last = self.last_index
        for position, entry in enumerate(entries):
            if entry.index > last or self._term_at(entry.index) != entry.term:
                return position
        return len(entries)

    def commit_to(self, index: int) -> bool:
        """Advance the commit index to ``index``, and return whether it changed. It never decreases."""
        if index <= self.commit:
            return False
        if index > self.last_index:
            raise InvariantViolation(f"cannot commit {index}: the log ends at {self.last_index}")
        for entry in self._configurations_in(max(self.commit + 1, self.first_index), index + 1):
            self._configurations.append(entry)
            if entry.type is EntryType.CONF_CHANGE:
                self._changes.append(entry.index)
        self.commit = index
        return True

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot."""
        if snapshot.index <= self.commit:
            raise InvariantViolation(
                f"snapshot index {snapshot.index} is not beyond commit index {self.commit}"
            )
        self.unstable.restore(snapshot, self.commit)
        self._changes.clear()
        self._configurations.clear()
        self.commit = snapshot.index

    def durable(self, number: int) -> Snapshot | None:
        """Mark the writes up to Ready ``number`` as durable.

        Return the latest snapshot among them, if any, which the host applies next.
        """
        snapshot = self.unstable.durable(number)
        if snapshot is not None:
            self.handed_out = max(self.handed_out, snapshot.index)
        return snapshot

    def has_committed(self, durable_commit: int) -> bool:
        """Return whether :meth:`take_committed` would return anything."""
        if self.handed_out >= self.commit or self.unstable.snapshot is not None:
            return False
        return self.handed_out < self._max_appliable_index(durable_commit)

    def take_committed(self, max_bytes: int, durable_commit: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, which are committed and locally durable.

        A CONF_CHANGE is withheld until its commit index is durable too. Once a removal is applied, the operator may
        shut the removed node down. If this node then lost the commit index in a crash, it would need that node's vote
        again.
        """
        if not self.has_committed(durable_commit):
            return ()
        entries, _ = self.slice(self.handed_out + 1, self._max_appliable_index(durable_commit) + 1, max_bytes)
        self.handed_out += len(entries)
        while self._changes and self._changes[0] <= self.handed_out:
            self._changes.popleft()
        return entries

    def _max_appliable_index(self, durable_commit: int) -> int:
        return min(self.commit_before_change(durable_commit), self.durable_index)

    def commit_before_change(self, after: int) -> int:
        """Return the commit index, capped just below the first CONF_CHANGE entry after ``after``.

        Changes already handed to the host are ignored.
        """
        for index in self._changes:
            if index > after:
                return index - 1
        return self.commit

    def applied_to(self, index: int) -> None:
        """Record that the host has applied all entries up to ``index``."""
        if index > self.handed_out:
            raise InvariantViolation(f"applied index {index} exceeds delivered index {self.handed_out}")
        self.applied = max(self.applied, index)
        while self._configurations and self._configurations[0].index <= index:
            self._configurations.popleft()

    def has_unapplied_configuration(self) -> bool:
        """Return whether a snapshot or a committed CONFIGURATION or CONF_CHANGE entry has yet to be applied."""
        return self.applied < self.first_index - 1 or bool(self._configurations)

    def commit_changes_except_last(self) -> None:
        """After a restart, commit everything up to the second-to-last CONF_CHANGE.

        A leader proposes a change only after applying the previous one, so of two changes in the log the first is
        committed, whatever the persisted commit index. This node must apply it before campaigning: its peers may
        already use the newest configuration, whose quorums need not overlap with those of the old one.
        """
        changes = [
            entry.index
            for entry in self._configurations_in(self.commit + 1, self.last_index + 1)
            if entry.type is EntryType.CONF_CHANGE
        ]
        if len(changes) > 1:
            self.commit_to(changes[-2])

    def _configurations_in(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the CONFIGURATION and CONF_CHANGE entries in [low, high)."""
        while low < high:
            entries, _ = self.slice(low, high, _SCAN_BYTES)
            yield from (entry for entry in entries if entry.type is not EntryType.NORMAL)
            low += len(entries)


_SCAN_BYTES = 1024 * 1024


def _limit_size(
    entries: Sequence[Entry], start: int, stop: int, size: int, max_bytes: int
) -> tuple[tuple[Entry, ...], int]:
    """Return the longest prefix of entries[start:stop] that fits in ``max_bytes``, and the total size.

    The total includes ``size``, the bytes that the caller has already collected. If that is 0, the first entry is
    returned even if it does not fit.
    """
    end = start
    while end < stop:
        new_size = size + len(entries[end].data) + ENTRY_OVERHEAD_BYTES
        if new_size > max_bytes and size:
            break
        size = new_size
        end += 1
    return tuple(entries[start:end]), size


class Unstable:
    """The log tail and received snapshot that are not yet durable, and the in-flight writes.

    This holds the entries ``offset .. last_index``. Those below ``taken`` have been handed to storage.

    An entry can be overwritten while it is being written, and later be appended again with the same index and term (the
    ABA problem), so its term does not prove that the copy on disk is current. Instead, each in-flight write records the
    index up to which it makes the log durable, and truncation lowers that index.

    Invariants: offset <= taken <= last_index + 1. A write's recorded index covers only entries that have not been
    overwritten since the write started. While a snapshot is unstable, offset - 1 >= the snapshot's index.
    """

    __slots__ = (
        "_durable_below",
        "_snapshot_pending",
        "_snapshots",
        "_writes",
        "entries",
        "last_index",
        "offset",
        "snapshot",
        "taken",
    )

    def __init__(self, offset: int) -> None:
        self.entries: list[Entry] = []
        self.offset = offset
        self.last_index = offset - 1
        """The last log index; ``offset - 1`` if everything is durable."""
        self.taken = offset
        self._writes: deque[list[int]] = deque()
        """Each in-flight write's Ready number and the last index that it makes durable, oldest first."""
        self.snapshot: Snapshot | None = None
        """The latest restored snapshot, until it is durable."""
        self._snapshot_pending = False
        """Whether ``snapshot`` has yet to be handed to storage."""
        self._snapshots: deque[tuple[int, Snapshot]] = deque()
        """The snapshots handed to storage, with their Ready numbers, oldest first."""
        self._durable_below = 0
        """The durable index while ``snapshot`` is unstable."""

    @property
    def durable_index(self) -> int:
        """The highest index up to which everything is durable, as entries or in a snapshot."""
        return self.offset - 1 if self.snapshot is None else self._durable_below

    def restore(self, snapshot: Snapshot, commit: int) -> None:
        """Replace the whole log with a snapshot.

        The old entries stay on disk until the snapshot is written. Those up to ``commit`` are consistent with it, so
        they still count as durable.
        """
        self._durable_below = min(commit, self.durable_index)
        for write in self._writes:
            write[1] = 0
        self.entries = []
        self.offset = self.taken = snapshot.index + 1
        self.last_index = snapshot.index
        self.snapshot = snapshot
        self._snapshot_pending = True

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, first truncating at their starting index. This may supersede durable entries too."""
        first_index = entries[0].index
        if first_index > self.last_index + 1:
            raise InvariantViolation(f"gap between last index {self.last_index} and new entry {first_index}")
        if first_index < self.taken:
            for write in self._writes:
                write[1] = min(write[1], first_index - 1)
            self.taken = first_index
        if first_index <= self.offset:
            self.offset = first_index
            self.entries = list(entries)
        else:
            del self.entries[first_index - self.offset :]
            self.entries.extend(entries)
        self.last_index = self.offset + len(self.entries) - 1

    def take(self, number: int) -> tuple[Entry, ...]:
        """Return the entries not yet handed to storage, and assign them to Ready ``number``."""
        last = self.last_index
        if self.taken > last:
            return ()
        taken = tuple(self.entries[self.taken - self.offset :])
        self.taken = last + 1
        self._writes.append([number, last])
        return taken

    def take_snapshot(self, number: int) -> Snapshot | None:
        """Like :meth:`take`, for the snapshot. Return None if there is none to write."""
        if not self._snapshot_pending or self.snapshot is None:
            return None
        self._snapshot_pending = False
        self._snapshots.append((number, self.snapshot))
        return self.snapshot

    def has_untaken(self) -> bool:
        """Return whether any entries or a snapshot have yet to be handed to storage."""
        return self._snapshot_pending or self.taken <= self.last_index

    def durable(self, number: int) -> Snapshot | None:
        """Mark the writes up to Ready ``number`` as durable. Return the latest snapshot among them, if any."""
        snapshot = None
        while self._snapshots and self._snapshots[0][0] <= number:
            _, snapshot = self._snapshots.popleft()
            self._durable_below = snapshot.index
            if snapshot is self.snapshot:
                self.snapshot = None
        self._entries_durable(number)
        return snapshot

    def _entries_durable(self, number: int) -> None:
        writes = self._writes
        durable_index = 0
        while writes and writes[0][0] <= number:
            durable_index = max(durable_index, writes.popleft()[1])
        if durable_index >= self.offset:
            del self.entries[: durable_index + 1 - self.offset]
            self.offset = durable_index + 1
