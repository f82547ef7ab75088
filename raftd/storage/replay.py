"""WAL replay at startup, which distinguishes torn writes from corruption.

This module is read-only; ``wal`` then discards a torn record and completes an interrupted rollover.

Only one record is in flight at a time, and records are sector-aligned, so a crash can leave only these anomalies:

- The last record of the last segment is torn (see ``segment``). It was never acknowledged, so it is discarded.
- The last segment has a header but no records: a rollover was interrupted. The previous segment may be unsealed.
- A temporary segment file is left over. It is deleted.

Compaction deletes segments oldest first, so a prefix of them may be missing. A gap between segments is corruption, as
are missing entries that the snapshot does not cover (which ``directory`` checks).

A rollover has three steps, each durable before the next: publish the new segment, seal the old one, and write the new
segment's first record. Hence the last segment is never sealed, and a non-empty segment always follows a sealed one.
Anything else means that a file is missing or corrupt.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftd.base.filesystem import FileSystem
from raftd.raft.types import Entry, HardState
from raftd.storage.errors import CorruptStore
from raftd.storage.segment import (
    SECTOR_BYTES,
    Base,
    Corruption,
    EndOfLog,
    RecordKind,
    SegmentHeader,
    TornWrite,
    WalRecord,
    decode_header,
    encode_seal,
    is_zero_from,
    parse_segment_name,
    scan_record,
)


@dataclass(frozen=True, slots=True)
class TornTail:
    """A torn write at the end of the log, which was never acknowledged and has been discarded.

    Attributes:
        file: the segment's path.
        offset: the byte offset of the torn record.
        end: the byte offset just past its last written sector.
    """

    file: str
    offset: int
    end: int


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The log contents at startup.

    Attributes:
        hard_state: the last persisted term, vote and commit index.
        entries: the contiguous entries after ``base_index``.
        torn_tail: the discarded torn write, if any.
        base_index: the index preceding the first entry; 0 unless the log was compacted or replaced by a snapshot.
        base_term: the term at ``base_index``.
    """

    hard_state: HardState
    entries: list[Entry]
    torn_tail: TornTail | None
    base_index: int = 0
    base_term: int = 0

    @property
    def last_index(self) -> int:
        """The index of the last entry, or ``base_index`` if the log is empty."""
        return self.base_index + len(self.entries)

    def term(self, index: int) -> int | None:
        """Return the term at an index from ``base_index`` to ``last_index``, or None outside that range."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self.entries[index - self.base_index - 1].term
        return None


@dataclass(frozen=True, slots=True)
class Tail:
    """The append position in a segment.

    Attributes:
        file: the segment's path.
        offset: the byte offset of the next record.
        number: the next record's number.
        chain: the checksum of ``last_record``.
        last_record: the raw last record, or the header of an empty segment. It may exist only in the page cache, so it
            is rewritten before anything is appended.
    """

    file: str
    header: SegmentHeader
    offset: int
    number: int
    chain: int
    last_record: bytes


@dataclass(frozen=True, slots=True)
class LogScan:
    """The result of scanning all segments.

    Attributes:
        recovered: the log contents.
        tail: the append position.
        previous: the end of the previous segment, if the last one is empty. A crash during rollover may have left it
            unsealed.
        segments: (path, first index) of every segment, in order.
        obsolete_count: the number of leading segments that an installed snapshot has made obsolete.
    """

    recovered: RecoveredLog
    tail: Tail
    previous: Tail | None
    segments: list[tuple[str, int]]
    obsolete_count: int


@dataclass(slots=True)
class Replay:
    """Folds records into entries and a hard state. Inconsistent records are corruption and raise ``ValueError``.

    ``base`` is the index and term preceding the first entry. For example, if compaction deleted a segment that ended
    with entry 100, ``base`` is entry 100. If a new leader had overwritten entries 98 to 100, the next segment starts
    with their replacements. These are skipped, because the snapshot covers them, and ``base`` takes the term of the new
    entry 100. A log that ends before entry 100 is corrupt.
    """

    base: Base = (0, 0)
    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    skipped_to: int = 0
    """The index of the last skipped entry; 0 if no entries are being skipped."""
    was_reset: bool = False
    """Set when a record installs a snapshot, which supersedes everything before it."""

    def next_index(self) -> int:
        """Return the index after the last entry."""
        return self.skipped_to + 1 if self.skipped_to else self.base[0] + 1 + len(self.entries)

    def apply(self, record: WalRecord) -> None:
        """Apply a record. An entry at an existing index truncates the log from that index."""
        if record.base is not None:
            self.base, self.entries, self.skipped_to, self.was_reset = record.base, [], 0, True
        for entry in record.entries:
            if entry.index != self.next_index():
                self._truncate(entry)
            if entry.index <= self.base[0]:
                self._skip(entry)
            else:
                self.skipped_to = 0
                self.entries.append(entry)
        if record.hard_state is not None:
            self._set_hard_state(record.hard_state)

    def _truncate(self, entry: Entry) -> None:
        if not 0 < entry.index < self.next_index():
            raise ValueError(f"found entry {entry.index} instead of entry {self.next_index()}")
        position = entry.index - self.base[0] - 1
        committed = self.hard_state is not None and entry.index <= self.hard_state.commit
        # A lower term may overwrite a higher one (paper, figure 7), but committed entries are immutable.
        if committed and (position < 0 or entry != self.entries[position]):
            raise ValueError(f"entry {entry.index} of term {entry.term} replaces a committed one")
        del self.entries[max(0, position) :]

    def _skip(self, entry: Entry) -> None:
        self.skipped_to = entry.index
        if entry.index == self.base[0]:
            self.base = (entry.index, entry.term)
            self.skipped_to = 0

    def _set_hard_state(self, state: HardState) -> None:
        previous = self.hard_state
        if previous is not None and (state.term < previous.term or state.commit < previous.commit):
            raise ValueError("hard state term or commit decreased")
        if previous is not None and state.term == previous.term and previous.vote not in (0, state.vote):
            raise ValueError(f"a second vote in term {state.term}")
        self.hard_state = state

    def finish(self) -> HardState:
        """Validate the hard state against the entries, and return it."""
        if self.hard_state is None:
            raise ValueError("no hard state in the log")
        if self.skipped_to:
            raise ValueError(
                f"the log ends at {self.skipped_to}, but entries up to {self.base[0]} were compacted"
            )
        if self.hard_state.commit >= self.next_index():
            raise ValueError(
                f"commit is {self.hard_state.commit}, but the log ends at {self.next_index() - 1}"
            )
        if (self.entries[-1].term if self.entries else self.base[1]) > self.hard_state.term:
            raise ValueError("the last entry's term exceeds the hard state's")
        return self.hard_state


def scan_log(fs: FileSystem, directory: str, *, cluster_id: int, store_id: int) -> LogScan:
    """Read and verify the whole log. Raises ``CorruptStore``, ``OSError``."""
    first_sequence, paths = _segment_paths(fs, directory)
    replay = Replay()
    previous: Tail | None = None
    sealed_chain: int | None = 0
    torn: TornTail | None = None
    tail: Tail | None = None
    segments: list[tuple[str, int]] = []
    obsolete_count = 0
    for sequence, path in enumerate(paths, first_sequence):
        raw = fs.read(path)
        header, chain = _check_header(path, raw, cluster_id, store_id, sequence)
        is_last = path == paths[-1]
        if tail is None and sequence > 1:
            # The earlier segments have been compacted away.
            replay.base = (header.first_index - 1, header.previous_term)
            sealed_chain = header.previous_chain
        if header.first_index != replay.next_index():
            raise CorruptStore(
                path, 0, f"segment begins at index {header.first_index}, expected {replay.next_index()}"
            )
        if sealed_chain is None:
            assert tail is not None
            previous = _check_interrupted_roll(tail, path, raw, is_last)
            sealed_chain = encode_seal(number=tail.number, offset=tail.offset, chain=tail.chain)[1]
        elif is_last and tail is not None and is_zero_from(raw, SECTOR_BYTES):
            previous = tail
        if header.previous_chain != sealed_chain:
            raise CorruptStore(path, 0, "segment does not continue the previous one")
        segments.append((path, header.first_index))
        tail, sealed_chain, torn = _read_segment(path, raw, header, chain, replay, is_last)
        if replay.was_reset:
            obsolete_count, replay.was_reset = len(segments) - 1, False
    assert tail is not None
    if sealed_chain is not None:
        raise CorruptStore(tail.file, tail.offset, "the next segment is missing")
    try:
        hard_state = replay.finish()
    except ValueError as error:
        raise CorruptStore(tail.file, tail.offset, str(error)) from error
    recovered = RecoveredLog(hard_state, replay.entries, torn, *replay.base)
    return LogScan(recovered, tail, previous, segments, obsolete_count)


def _segment_paths(fs: FileSystem, directory: str) -> tuple[int, list[str]]:
    """Return the first sequence number and all segment paths, in order."""
    names = sorted(name for name in fs.listdir(directory) if parse_segment_name(name))
    if not names:
        raise CorruptStore(directory, 0, "no segment in the log directory")
    sequences = [parsed[0] for name in names if (parsed := parse_segment_name(name)) is not None]
    for sequence, (name, number) in enumerate(zip(names, sequences, strict=True), sequences[0]):
        if number != sequence:
            detail = f"missing or duplicate segment: expected number {sequence}"
            raise CorruptStore(f"{directory}/{name}", 0, detail)
    return sequences[0], [f"{directory}/{name}" for name in names]


def _check_header(
    path: str, raw: bytes, cluster_id: int, store_id: int, sequence: int
) -> tuple[SegmentHeader, int]:
    try:
        header, chain = decode_header(raw)
    except ValueError as error:
        raise CorruptStore(path, 0, str(error)) from error
    if (header.cluster_id, header.store_id) != (cluster_id, store_id):
        raise CorruptStore(
            path,
            0,
            f"a segment of cluster {header.cluster_id:016x} and store {header.store_id:016x} in the log of cluster "
            f"{cluster_id:016x} and store {store_id:016x}",
        )
    parsed = parse_segment_name(path.rpartition("/")[2])
    if parsed != (header.sequence, header.first_index) or header.sequence != sequence:
        raise CorruptStore(path, 0, f"segment {header.sequence} has the wrong file name")
    if header.size_bytes != len(raw):
        raise CorruptStore(
            path,
            min(len(raw), header.size_bytes),
            f"the file has {len(raw)} bytes, expected {header.size_bytes}",
        )
    return header, chain


def _check_interrupted_roll(unsealed: Tail, path: str, raw: bytes, is_last: bool) -> Tail:
    """Check that an interrupted rollover explains why the segment before ``path`` is unsealed.

    A new segment is not written to until its predecessor is sealed, so ``path`` must be the last segment and empty.
    """
    if not is_last or not is_zero_from(raw, SECTOR_BYTES):
        raise CorruptStore(unsealed.file, unsealed.offset, f"unsealed segment is followed by {path}")
    return unsealed


def _read_segment(
    path: str, raw: bytes, header: SegmentHeader, chain: int, replay: Replay, is_last: bool
) -> tuple[Tail, int | None, TornTail | None]:
    """Replay one segment. Return its tail, its seal's checksum (if any) and its torn record (if any)."""
    offset, number, start = SECTOR_BYTES, 1, 0
    while True:
        tail = Tail(path, header, offset, number, chain, b"")
        result = scan_record(raw, offset, number=number, chain=chain)
        if isinstance(result, WalRecord) and result.kind is RecordKind.ITEMS:
            try:
                replay.apply(result)
            except ValueError as error:
                raise CorruptStore(path, offset, str(error)) from error
            start, offset, number, chain = offset, result.end, number + 1, result.chain
            continue
        tail = Tail(path, header, offset, number, chain, raw[start:offset])
        if isinstance(result, WalRecord):
            if not is_zero_from(raw, result.end):
                raise CorruptStore(path, result.end, "data after the seal of a segment")
            return tail, result.chain, None
        if isinstance(result, EndOfLog):
            return tail, None, None
        if isinstance(result, TornWrite) and is_last:
            return tail, None, TornTail(path, offset, result.end)
        position = result.offset if isinstance(result, Corruption) else offset
        detail = (
            result.detail if isinstance(result, Corruption) else "incomplete record before the last segment"
        )
        raise CorruptStore(path, position, detail)
