"""In-memory stand-ins for the log and the data directory."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.raft.types import Entry, HardState, Snapshot
from raftd.storage.identity import Identity
from raftd.storage.replay import RecoveredLog


class MemoryLog:
    """An in-memory log. ``recovered`` returns what reopening it would yield."""

    def __init__(self, hard_state: HardState, entries: Sequence[Entry]) -> None:
        self._hard_state = hard_state
        self._entries = list(entries)
        self._base = (0, 0)
        self.bytes_written = 0

    @property
    def needs_flush(self) -> bool:
        """Always False: the commit index is stored immediately."""
        return False

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        """Append like ``wal.Wal.append``."""
        base = self._base[0]
        for entry in entries:
            if not base < entry.index <= base + len(self._entries) + 1:
                raise ValueError(f"entry {entry.index} cannot follow entry {base + len(self._entries)}")
            del self._entries[entry.index - base - 1 :]
            self._entries.append(entry)
            self.bytes_written += len(entry.data)
        if hard_state is not None:
            self._hard_state = hard_state

    def install(self, snapshot: Snapshot, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Install like ``wal.Wal.install``."""
        self._base = (snapshot.index, snapshot.term)
        self._entries.clear()
        self.append(hard_state, entries, sync=True)

    def acknowledge(self) -> None:
        """Do nothing, because memory needs no end mark."""

    def compact(self, index: int) -> None:
        """Remove the entries up to an index."""
        count = index - self._base[0]
        if 0 < count <= len(self._entries):
            self._base = (index, self._entries[count - 1].term)
            del self._entries[:count]

    def preallocate(self) -> None:
        """Do nothing, because memory needs no preallocated segment."""

    def flush(self) -> None:
        """Do nothing, because everything is written already."""

    def preallocate_step(self) -> bool:
        """Return False, because there is no next segment to prepare."""
        return False

    def close(self) -> None:
        """Do nothing."""

    def recovered(self) -> RecoveredLog:
        """Return the content like ``wal.open_log``."""
        return RecoveredLog(self._hard_state, list(self._entries), None, *self._base)


class MemoryDirectory:
    """An in-memory ``directory.DataDirectory``."""

    def __init__(self, identity: Identity, hard_state: HardState, entries: Sequence[Entry]) -> None:
        self.identity = identity
        self.incarnation = 0
        self.log = MemoryLog(hard_state, entries)
        self.recovered = self.log.recovered()
        self.next_incarnation()

    def next_incarnation(self) -> int:
        """Increment and return the incarnation."""
        self.incarnation += 1
        return self.incarnation

    def close(self) -> None:
        """Do nothing."""
