"""The log as the Raft algorithm sees it: the durable entries, which the host keeps, and the newer ones in memory."""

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

    The host adds the entries of each Ready here, at the latest before it calls ``persisted`` for that Ready. If the log
    already has an entry at the index of the first new one, the new entries replace it and everything after it. The
    snapshot in a Ready replaces the whole log: the log is then empty, continues after the snapshot's last index, and
    keeps the term of that index. The host may compact (delete) entries at any time, but only those that one of its own
    snapshots contains.
    """

    @property
    def first_index(self) -> int:
        """The lowest index in the log; 1 until something is compacted; ``last_index + 1`` when the log is empty."""

    @property
    def last_index(self) -> int:
        """The highest index in the log; ``first_index - 1`` when the log is empty."""

    def term(self, index: int) -> int:
        """Return the term at an index from ``first_index - 1`` to ``last_index``.

        Index 0 has term 0. After a compaction, the term of the last compacted entry is kept.
        """

    def entries(self, low: int, high: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries low <= index < high, limited to ``max_bytes`` (as counted by ``entry_bytes``).

        If low < high, return at least one entry.
        """


class Log:
    """The whole log: the host's durable entries (the reader), then the entries that are not durable yet.

    It also knows which entries are committed, which were given to the host to apply, and which the host has applied.

    Invariants: applied <= handed_out <= min(commit, durable_index); commit <= last_index; terms never decrease with
    the index. A committed entry is never replaced.
    """

    __slots__ = ("_changes", "_configurations", "_reader", "applied", "commit", "handed_out", "unstable")

    def __init__(self, reader: LogReader, commit: int, applied: int) -> None:
        if commit > reader.last_index:
            raise LostEntries(
                "the log of this node lost entries that it had acknowledged: entry "
                f"{commit} is committed, but the log ends at entry {reader.last_index}"
            )
        # Compacted entries were committed, even if the hard state on the disk has a lower commit index.
        commit = max(commit, reader.first_index - 1)
        if not reader.first_index - 1 <= applied <= commit:
            raise InvariantViolation(
                f"applied index {applied} is not within {reader.first_index - 1} (log start) to {commit} (commit index)"
            )
        self._reader = reader
        self.unstable = Unstable(reader.last_index + 1)
        self.commit = commit
        self.handed_out = applied
        """The index of the last committed entry that was given to the host, in a Ready, to apply."""
        self.applied = applied
        self._changes: deque[int] = deque()
        """The indices of CONF_CHANGE entries that are committed and were not given to the host yet."""
        self._configurations = deque(self._configurations_in(applied + 1, commit + 1))
        """The CONFIGURATION and CONF_CHANGE entries that are committed and not applied yet."""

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
        """The highest index whose entry is on this node's disk."""
        return self.unstable.durable_index

    @property
    def last_term(self) -> int:
        """The term of the last entry; 0 in an empty log."""
        return self._held_term(self.last_index)

    def term(self, index: int) -> int | None:
        """Return the term at an index; None after the end of the log or before its beginning. Index 0 has term 0."""
        if index > self.unstable.last_index or index < self.first_index - 1:
            return None
        return self._held_term(index)

    def _held_term(self, index: int) -> int:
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
        """Return the (index, term) of the last entry up to ``index`` whose term is not higher than ``term``.

        Leader and follower use it to skip a whole term when their logs conflict (the end of the paper's §5.3).
        """
        low = self.first_index - 1
        high = max(low, min(index, self.last_index))
        hint = max(low, low - 1 + bisect_right(range(low, high + 1), term, key=self._held_term))
        return hint, self._held_term(hint)

    def slice(self, low: int, high: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return the entries low <= index < high and their size, limited to ``max_bytes`` but at least one entry."""
        if low >= high:
            return (), 0
        offset = self.unstable.offset
        if low < offset:
            stable = self._reader.entries(low, min(high, offset), max_bytes)
            entries, size = _cut(stable, 0, len(stable), 0, max_bytes)
            if high <= offset or len(entries) < offset - low:
                return entries, size
            more, size = _cut(self.unstable.entries, 0, high - offset, size, max_bytes)
            return entries + more, size
        return _cut(self.unstable.entries, low - offset, high - offset, 0, max_bytes)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries. They replace everything from the index of the first one on."""
        if entries[0].index <= self.commit:
            raise InvariantViolation(
                f"entry {entries[0].index} would replace a committed entry (commit index {self.commit})"
            )
        self.unstable.append(entries)

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the position of the first entry that this log lacks, or has with another term.

        Return len(entries) if the log has all of them.
        """
        last = self.last_index
        for position, entry in enumerate(entries):
            if entry.index > last or self._held_term(entry.index) != entry.term:
                return position
        return len(entries)

    def commit_to(self, index: int) -> bool:
        """Raise the commit index to ``index``; return whether it has changed. It never decreases."""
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
        """Replace the whole log by a snapshot of committed entries."""
        if snapshot.index <= self.commit:
            raise InvariantViolation(
                f"a snapshot up to entry {snapshot.index} cannot replace a log that is committed up to {self.commit}"
            )
        self.unstable.restore(snapshot, self.commit)
        self._changes.clear()
        self._configurations.clear()
        self.commit = snapshot.index

    def durable(self, number: int) -> Snapshot | None:
        """Note that the writes up to this Ready number are durable.

        Return the newest snapshot among them, or None. The host applies that snapshot next.
        """
        snapshot = self.unstable.durable(number)
        if snapshot is not None:
            self.handed_out = max(self.handed_out, snapshot.index)
        return snapshot

    def has_committed(self, durable_commit: int) -> bool:
        """Return whether :meth:`take_committed` would return anything."""
        if self.handed_out >= self.commit or self.unstable.snapshot is not None:
            return False
        return self.handed_out < self._ready_to_apply(durable_commit)

    def take_committed(self, max_bytes: int, durable_commit: int) -> tuple[Entry, ...]:
        """Return the next entries to apply. They are committed, and durable here.

        A CONF_CHANGE is returned only when its commit index is on disk. Example: a change removes a node. When this
        node has applied the change, the operator sees it and may switch the removed node off. If this node now crashed
        and forgot that the change is committed, it would still need the vote of the removed node.
        """
        if not self.has_committed(durable_commit):
            return ()
        entries, _ = self.slice(self.handed_out + 1, self._ready_to_apply(durable_commit) + 1, max_bytes)
        self.handed_out += len(entries)
        while self._changes and self._changes[0] <= self.handed_out:
            self._changes.popleft()
        return entries

    def _ready_to_apply(self, durable_commit: int) -> int:
        return min(self.commit_before_change(durable_commit), self.durable_index)

    def commit_before_change(self, after: int) -> int:
        """Return the index before the first committed CONF_CHANGE entry after ``after``. Without one, the commit index.

        Ignore CONF_CHANGE entries that were already handed out to be applied.
        """
        for index in self._changes:
            if index > after:
                return index - 1
        return self.commit

    def applied_to(self, index: int) -> None:
        """Note that the host has applied all entries up to this index."""
        if index > self.handed_out:
            raise InvariantViolation(
                f"the host has applied entry {index}, but received only entries up to {self.handed_out}"
            )
        self.applied = max(self.applied, index)
        while self._configurations and self._configurations[0].index <= index:
            self._configurations.popleft()

    def has_unapplied_configuration(self) -> bool:
        """Return whether a snapshot or a committed CONFIGURATION or CONF_CHANGE entry is not applied yet."""
        return self.applied < self.first_index - 1 or bool(self._configurations)

    def commit_changes_except_last(self) -> None:
        """Commit every CONF_CHANGE that is followed by another one, and all entries before it. Used after a restart.

        A leader proposes a change only after it has applied the previous one. So if the log has two changes, the first
        one is committed, even if the commit index on the disk is lower. This node must apply that change before it
        campaigns. The other nodes may already use the new configuration, and a quorum of the old one may not overlap
        with a quorum of the new one.
        """
        changes = [
            entry.index
            for entry in self._configurations_in(self.commit + 1, self.last_index + 1)
            if entry.type is EntryType.CONF_CHANGE
        ]
        if len(changes) > 1:
            self.commit_to(changes[-2])

    def _configurations_in(self, low: int, high: int) -> Iterator[Entry]:
        """Return the CONFIGURATION and CONF_CHANGE entries with low <= index < high."""
        while low < high:
            entries, _ = self.slice(low, high, _SCAN_BYTES)
            yield from (entry for entry in entries if entry.type is not EntryType.NORMAL)
            low += len(entries)


_SCAN_BYTES = 1024 * 1024


def _cut(
    entries: Sequence[Entry], start: int, stop: int, size: int, max_bytes: int
) -> tuple[tuple[Entry, ...], int]:
    """Return as many of entries[start:stop] as fit into ``max_bytes``, and the total size.

    The total includes ``size``, the size of the entries that the caller has already collected. If ``size`` is 0, return
    at least one entry, even if it does not fit.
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
    """The end of the log that is not durable yet, and the writes in progress.

    A snapshot from the leader is kept here, too, until it is durable.

    This class contains the entries ``offset .. last_index``. Those with an index lower than ``taken`` were given to the
    storage and are being written.

    An entry can be replaced while it is being written, and can later be appended again with the same index and term
    (the ABA problem). So the term of an entry does not show whether the entry on disk is still the right one. Therefore
    this class records for each write in progress up to which index it makes the log durable. When entries are replaced,
    this index is lowered.

    Invariants: offset <= taken <= last_index + 1. The index that is recorded for a write covers only entries that were
    not replaced since the write began. While a snapshot is not durable, the log begins after it: offset - 1 >= the
    snapshot's index.
    """

    __slots__ = (
        "_durable_below",
        "_snapshots",
        "_untaken",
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
        """The last index of the log; ``offset - 1`` if everything is durable."""
        self.taken = offset
        self._writes: deque[list[int]] = deque()
        """[Ready number, last index that the write makes durable], oldest first."""
        self.snapshot: Snapshot | None = None
        """The newest snapshot that replaced the whole log and is not durable yet."""
        self._untaken = False
        """Whether ``snapshot`` was not given to the storage yet."""
        self._snapshots: deque[tuple[int, Snapshot]] = deque()
        """(Ready number, snapshot) of the snapshots that were given to the storage, oldest first."""
        self._durable_below = 0
        """While ``snapshot`` is set: the index up to which everything is durable without this snapshot."""

    @property
    def durable_index(self) -> int:
        """The highest index up to which everything is durable, as entries or in a snapshot."""
        return self.offset - 1 if self.snapshot is None else self._durable_below

    def restore(self, snapshot: Snapshot, commit: int) -> None:
        """Replace the whole log by a snapshot.

        The old entries stay on disk until the snapshot is written. Those up to ``commit`` are committed, so the
        snapshot agrees with them, and they still count as durable.
        """
        self._durable_below = min(commit, self.durable_index)
        for write in self._writes:
            write[1] = 0
        self.entries = []
        self.offset = self.taken = snapshot.index + 1
        self.last_index = snapshot.index
        self.snapshot = snapshot
        self._untaken = True

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries. They replace everything from the index of the first one on, also on disk."""
        first = entries[0].index
        if first > self.last_index + 1:
            raise InvariantViolation(
                f"a gap between entries: the log ends at {self.last_index}, the new ones begin at {first}"
            )
        if first < self.taken:
            for write in self._writes:
                write[1] = min(write[1], first - 1)
            self.taken = first
        if first <= self.offset:
            self.offset = first
            self.entries = list(entries)
        else:
            del self.entries[first - self.offset :]
            self.entries.extend(entries)
        self.last_index = self.offset + len(self.entries) - 1

    def take(self, number: int) -> tuple[Entry, ...]:
        """Return the entries that were not given to the storage yet. They are written with the Ready of this number."""
        last = self.last_index
        if self.taken > last:
            return ()
        taken = tuple(self.entries[self.taken - self.offset :])
        self.taken = last + 1
        self._writes.append([number, last])
        return taken

    def take_snapshot(self, number: int) -> Snapshot | None:
        """Return the snapshot if it was not given to the storage yet, otherwise None; see :meth:`take`."""
        if not self._untaken or self.snapshot is None:
            return None
        self._untaken = False
        self._snapshots.append((number, self.snapshot))
        return self.snapshot

    def has_untaken(self) -> bool:
        """Return whether there are entries or a snapshot that were not given to the storage yet."""
        return self._untaken or self.taken <= self.last_index

    def durable(self, number: int) -> Snapshot | None:
        """Note that all writes up to this Ready are on disk; return the newest snapshot among them, or None."""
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
