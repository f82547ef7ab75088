"""A list-backed LogReader. The peer controls when entries are added."""

from collections.abc import Sequence

from raftd.raft.types import Entry, EntryType, entry_bytes


class MemoryLog:
    """A list of log entries that starts at index 1 until `compact` or `reset` discards a prefix."""

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        self.held = list(entries)
        self.base_index = 0
        self.base_term = 0

    @property
    def first_index(self) -> int:
        return self.base_index + 1

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.held)

    def term(self, index: int) -> int:
        assert self.base_index <= index <= self.last_index, f"the term of entry {index} is not in {self}"
        return self.base_term if index == self.base_index else self.held[index - self.first_index].term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        assert self.first_index <= low <= high <= self.last_index + 1, (
            f"entries {low}..{high} are not all in {self}"
        )
        entries: list[Entry] = []
        size = 0
        for entry in self.held[low - self.first_index : high - self.first_index]:
            size += entry_bytes(entry)
            if entries and size > max_bytes:
                break
            entries.append(entry)
        return entries

    def write(self, entries: Sequence[Entry]) -> None:
        """Append entries, truncating the log at the first one's index."""
        if entries:
            assert self.first_index <= entries[0].index <= self.last_index + 1, (
                f"{entries[0]} does not follow {self}"
            )
            del self.held[entries[0].index - self.first_index :]
            self.held.extend(entries)

    def compact(self, index: int) -> None:
        """Discard the entries up to and including this index."""
        self.base_term = self.term(index)
        del self.held[: index - self.base_index]
        self.base_index = index

    def reset(self, index: int, term: int) -> None:
        """Replace the whole log by a snapshot up to this index."""
        self.held.clear()
        self.base_index, self.base_term = index, term

    def terms(self) -> list[int]:
        return [entry.term for entry in self.held]

    def __repr__(self) -> str:
        return f"MemoryLog({self.first_index}..{self.last_index}, terms {self.terms()})"


def make_log(*terms: int) -> list[Entry]:
    """Return entries 1, 2, 3, ... with these terms. Equal index and term give equal data, as in any real cluster."""
    return [Entry(term, i, EntryType.NORMAL, f"{i}@{term}".encode()) for i, term in enumerate(terms, start=1)]
