"""Read-only salvage of a stopped node's possibly corrupt log.

Normally a corrupt log is rejected (``raftd.storage.replay``), because peers can resend everything. After a permanent
loss of quorum they cannot, so this module extracts every intact record, including those past the corruption, and
corrects single-bit errors. ``log_merge`` then combines the results from several nodes.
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
from raftd.storage.wal import LogEnd, check_end_mark, read_mark


@dataclass(frozen=True, slots=True, order=True)
class EntryId:
    """Identifies an entry across a cluster's logs. Ids are ordered by the up-to-date rule (paper, §5.4.1).

    Two logs that share an entry id are identical up to that entry (the Log Matching Property, §5.3).
    """

    term: int
    index: int


START = EntryId(0, 0)
"""The predecessor of entry 1."""


class SalvagedEntry(NamedTuple):
    """An intact entry and its predecessor's id, which is None if it was lost to corruption."""

    entry: Entry
    previous: EntryId | None


@dataclass(slots=True)
class SalvagedLog:
    """Everything that could be salvaged from one log.

    Attributes:
        last: the last entry that the log is known to have contained. The entry itself may be corrupt.
        entries: the intact entries, including overwritten ones.
        corrected: entries that needed a single-bit correction. An intact copy in another log takes precedence.
        overwritten: the entries that a later leader replaced.
        committed: entries known to be committed, by index.
        commit_index: the highest commit index in the log.
        intact: the result of a normal replay; None if the log is corrupt.
        corruption: the error message from that replay, if any.
        is_truncated: whether entries after ``last`` may have been lost.
    """

    last: EntryId = START
    entries: list[SalvagedEntry] = field(default_factory=list)
    corrected: list[SalvagedEntry] = field(default_factory=list)
    overwritten: set[EntryId] = field(default_factory=set)
    committed: dict[int, EntryId] = field(default_factory=dict)
    commit_index: int = 0
    intact: RecoveredLog | None = None
    corruption: str = ""
    is_truncated: bool = False


def salvage_log(
    fs: FileSystem, directory: str, *, cluster_id: int, store_id: int, mark_path: str
) -> SalvagedLog:
    """Read the intact parts of a log. See ``wal.open_log`` for the arguments."""
    try:
        mark = read_mark(fs, mark_path)
    except OSError:
        mark = None
    try:
        scan = scan_log(fs, directory, cluster_id=cluster_id, store_id=store_id)
        check_end_mark(directory, scan, mark)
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
    """Scans the segments of a corrupt log."""

    def __init__(self, fs: FileSystem, directory: str, ids: tuple[int, int]) -> None:
        self._fs = fs
        self._directory = directory
        self._ids = ids
        self._surviving: list[EntryId] = []
        """The intact entries that have not been overwritten, in order."""
        self._terms = {0: 0}
        """The known terms, by index. Those past the last entry are stale."""
        self.log = SalvagedLog()

    def read_all(self, mark: LogEnd | None) -> None:
        """Read all segments. ``mark`` is the end mark, which reveals a lost tail."""
        end, seal_chain, is_sealed = LogEnd(0, 0, 0), 0, False
        for name in list_names(self._fs, self._directory):
            if (parsed := parse_segment_name(name)) is None:
                continue
            sequence, first_index = parsed
            raw = self._fs.read(f"{self._directory}/{name}")
            raw = raw[: len(raw) // SECTOR_BYTES * SECTOR_BYTES]
            header, chain, raw = self._read_header(raw)
            if header is None or (header.sequence, header.previous_chain) != (end.sequence + 1, seal_chain):
                self._mark_gap()
            if header is not None:
                # The header identifies the log's last entry at the time of the rollover.
                self._set_last(EntryId(header.previous_term, first_index - 1))
            offset, seal_chain, is_sealed = self._read_records(raw, chain)
            end = LogEnd(sequence, offset, self.log.last.index)
            if header is not None and len(raw) < header.size_bytes:
                self._mark_gap()
        if is_sealed or not end.sequence or (mark is not None and end < mark):
            self._mark_gap()

    def _read_header(self, raw: bytes) -> tuple[SegmentHeader | None, int | None, bytes]:
        """Return the header, its checksum and the segment, correcting a single-bit error if necessary."""
        for segment in (raw, correct_header(raw)):
            try:
                header, chain = decode_header(segment or b"")
            except ValueError:
                continue
            if (header.cluster_id, header.store_id) == self._ids:
                return header, chain, segment or b""
        return None, None, raw

    def _read_records(self, raw: bytes, header_chain: int | None) -> tuple[int, int, bool]:
        """Read a segment's records. Return the end offset, the seal's checksum and whether the seal is present."""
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
        """Apply a record, appending its entries to ``entries``."""
        if record.base is not None:
            index, term = record.base
            self._set_last(EntryId(term, index))
        for entry in record.entries:
            previous_term = self._terms.get(entry.index - 1)
            previous = None if previous_term is None else EntryId(previous_term, entry.index - 1)
            entries.append(SalvagedEntry(entry, previous))
            self._append(EntryId(entry.term, entry.index))
        if record.hard_state is not None:
            commit_index = record.hard_state.commit
            self.log.commit_index = max(self.log.commit_index, commit_index)
            if commit_index in self._terms:
                self.log.committed[commit_index] = EntryId(self._terms[commit_index], commit_index)

    def _append(self, key: EntryId) -> None:
        """Append an entry, overwriting all entries from its index on."""
        while self._surviving and self._surviving[-1].index >= key.index:
            self.log.overwritten.add(self._surviving.pop())
        self._surviving.append(key)
        self.log.overwritten.discard(key)
        self._set_last(key)

    def _set_last(self, last: EntryId) -> None:
        self._terms[last.index] = last.term
        self.log.last, self.log.is_truncated = last, False

    def _mark_gap(self) -> None:
        """Record a gap. The lost records may have overwritten any earlier entry."""
        self._terms = {0: 0}
        self.log.is_truncated = True


def list_names(fs: FileSystem, directory: str) -> list[str]:
    """Return a sorted directory listing, or an empty list if the directory is missing or unreadable."""
    try:
        return fs.listdir(directory)
    except OSError:
        return []
