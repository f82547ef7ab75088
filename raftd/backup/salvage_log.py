"""Read what is left of the log of a node that is stopped. Nothing is changed on the disk.

A node refuses a log with damage (``raftd.storage.replay``), because other nodes can send it everything. If a majority
of the disks is lost, they cannot. Then this module reads everything that is intact, also after damage, and ``choice``
puts the logs of several nodes together.

If one flipped bit explains the damage of a record, the bit is corrected.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from raftd.base.filesystem import FileSystem
from raftd.raft.types import Entry, LostEntries
from raftd.storage.errors import CorruptStore
from raftd.storage.replay import RecoveredLog, scan_log
from raftd.storage.segment import (
    SECTOR_BYTES,
    Corruption,
    RecordKind,
    SegmentHeader,
    WalRecord,
    correct_header,
    correct_record,
    decode_header,
    encode_seal,
    find_record,
    parse_segment_name,
    scan_record,
)
from raftd.storage.wal import LogEnd, check_end, read_mark


@dataclass(frozen=True, slots=True, order=True)
class EntryId:
    """Identifies an entry in all logs of a cluster. The log with the highest last id wins an election (paper, §5.4.1).

    If two logs contain an entry with the same id, then all entries before it are equal, too (§5.3).
    """

    term: int
    index: int


START = EntryId(0, 0)
"""What is before entry 1."""


class SalvagedEntry(NamedTuple):
    """An intact entry, and the id of the entry before it; None if that one is damaged."""

    entry: Entry
    previous: EntryId | None


@dataclass(slots=True)
class SalvagedLog:
    """What is left of one log.

    Attributes:
        last: the last entry that the log is known to have had. The entry itself may be damaged.
        entries: the intact entries, also those that were replaced later.
        corrected: entries in which a flipped bit was corrected. An intact copy in another log is better.
        replaced: those of the entries that a later leader has replaced.
        committed: entries that are known to be committed, by index.
        commit_index: the highest commit index in the log.
        intact: the log as a node would read it when it starts; None if the log is damaged.
        damage: what the damage is; empty if there is none.
        is_truncated: whether there may have been further entries after ``last``.
    """

    last: EntryId = START
    entries: list[SalvagedEntry] = field(default_factory=list)
    corrected: list[SalvagedEntry] = field(default_factory=list)
    replaced: set[EntryId] = field(default_factory=set)
    committed: dict[int, EntryId] = field(default_factory=dict)
    commit_index: int = 0
    intact: RecoveredLog | None = None
    corruption: str = ""
    is_truncated: bool = False


def salvage_log(
    fs: FileSystem, directory: str, *, cluster_id: int, store_id: int, mark_path: str
) -> SalvagedLog:
    """Read the log in a directory, as far as it is intact. The arguments are those of ``wal.open_log``."""
    try:
        mark = read_mark(fs, mark_path)
    except OSError:
        mark = None
    try:
        scan = scan_log(fs, directory, cluster_id=cluster_id, store_id=store_id)
        check_end(directory, scan, mark)
    except (CorruptStore, LostEntries, OSError) as error:
        reader = _Reader(fs, directory, (cluster_id, store_id))
        reader.read_all(mark)
        reader.log.corruption = error.message if isinstance(error, CorruptStore | LostEntries) else str(error)
        return reader.log
    return _from_intact(scan.recovered)


def _from_intact(log: RecoveredLog) -> SalvagedLog:
    previous = EntryId(log.base_term, log.base_index)
    entries = []
    for entry in log.entries:
        entries.append(SalvagedEntry(entry, previous))
        previous = EntryId(entry.term, entry.index)
    commit_index = log.hard_state.commit
    term = log.term(commit_index)
    committed = {} if term is None else {commit_index: EntryId(term, commit_index)}
    return SalvagedLog(previous, entries, committed=committed, commit_index=commit_index, intact=log)


class _Reader:
    """Reads the segments of one damaged log."""

    def __init__(self, fs: FileSystem, directory: str, ids: tuple[int, int]) -> None:
        self._fs = fs
        self._directory = directory
        self._ids = ids
        self._surviving: list[EntryId] = []
        """The intact entries that were not replaced, in order."""
        self._terms = {0: 0}
        """The terms of the entries in the log, by index, as far as they are known. Those after the last are old."""
        self.log = SalvagedLog()

    def read_all(self, mark: LogEnd | None) -> None:
        """Read all segments. ``mark`` is where the log ended when the node last acknowledged something."""
        end, seal_chain, is_sealed = LogEnd(0, 0, 0), 0, False
        for name in list_names(self._fs, self._directory):
            if (numbers := parse_segment_name(name)) is None:
                continue
            sequence, first_index = numbers
            raw = self._fs.read(f"{self._directory}/{name}")
            raw = raw[: len(raw) // SECTOR_BYTES * SECTOR_BYTES]
            header, chain, raw = self._read_header(raw)
            if header is None or (header.sequence, header.previous_chain) != (end.sequence + 1, seal_chain):
                self._mark_gap()
            if header is not None:
                # The header says which entry was the last one when this segment was created.
                self._set_last(EntryId(header.previous_term, first_index - 1))
            offset, seal_chain, is_sealed = self._read_records(raw, chain)
            end = LogEnd(sequence, offset, self.log.last.index)
            if header is not None and len(raw) < header.size_bytes:
                self._mark_gap()
        if is_sealed or not end.sequence or (mark is not None and end < mark):
            self._mark_gap()

    def _read_header(self, raw: bytes) -> tuple[SegmentHeader | None, int | None, bytes]:
        """Return the header of a segment, its checksum, and the segment, perhaps with a corrected bit."""
        for segment in (raw, correct_header(raw)):
            try:
                header, chain = decode_header(segment or b"")
            except ValueError:
                continue
            if (header.cluster_id, header.store_id) == self._ids:
                return header, chain, segment or b""
        return None, None, raw

    def _read_records(self, raw: bytes, header_chain: int | None) -> tuple[int, int, bool]:
        """Read the records of a segment. Return where they end, the checksum of the seal, and whether there is one."""
        cursor = find_record(raw, SECTOR_BYTES) if header_chain is None else (SECTOR_BYTES, 1, header_chain)
        while cursor is not None:
            offset, number, chain = cursor
            result, is_corrected = scan_record(raw, offset, number=number, chain=chain), False
            if isinstance(result, Corruption) and (fixed := correct_record(raw, offset, chain)) is not None:
                rescanned = scan_record(fixed, offset, number=number, chain=chain)
                if not isinstance(rescanned, Corruption):
                    raw, result, is_corrected = fixed, rescanned, True
            if isinstance(result, Corruption):
                self._mark_gap()
                cursor = find_record(raw, offset + SECTOR_BYTES)
            elif not isinstance(result, WalRecord):
                return offset, encode_seal(number=number, offset=offset, chain=chain)[1], False
            elif result.kind is RecordKind.SEAL:
                return offset, result.chain, True
            else:
                self._apply(result, self.log.corrected if is_corrected else self.log.entries)
                cursor = result.end, number + 1, result.chain
        return len(raw), 0, False

    def _apply(self, record: WalRecord, entries: list[SalvagedEntry]) -> None:
        """Add the content of a record; its entries are added to ``entries``."""
        if record.base is not None:
            index, term = record.base
            self._set_last(EntryId(term, index))
        for entry in record.entries:
            term_before = self._terms.get(entry.index - 1)
            previous = None if term_before is None else EntryId(term_before, entry.index - 1)
            entries.append(SalvagedEntry(entry, previous))
            self._append(EntryId(entry.term, entry.index))
        if record.hard_state is not None:
            commit_index = record.hard_state.commit
            self.log.commit_index = max(self.log.commit_index, commit_index)
            if commit_index in self._terms:
                self.log.committed[commit_index] = EntryId(self._terms[commit_index], commit_index)

    def _append(self, key: EntryId) -> None:
        """Note an entry. It replaces all entries from its index on."""
        while self._surviving and self._surviving[-1].index >= key.index:
            self.log.replaced.add(self._surviving.pop())
        self._surviving.append(key)
        self.log.replaced.discard(key)
        self._set_last(key)

    def _set_last(self, last: EntryId) -> None:
        """Note which entry is the last one now."""
        self._terms[last.index] = last.term
        self.log.last, self.log.is_truncated = last, False

    def _mark_gap(self) -> None:
        """Note that something is missing here. It may have replaced any of the entries before it."""
        self._terms = {0: 0}
        self.log.is_truncated = True


def list_names(fs: FileSystem, directory: str) -> list[str]:
    """Return the names in a directory, sorted; none if it is missing or cannot be read."""
    try:
        return fs.listdir(directory)
    except OSError:
        return []
