"""Reading the log at startup: replay every record, and tell an interrupted write from damage.

This module only reads. ``wal`` then removes an unfinished last record, and completes an interrupted change to the next
segment.

A crash can leave these states, and no other state is accepted:

- The last record of the last segment is torn (incomplete, see ``segment``). It was never acknowledged, so it is
  removed.
- The last segment has a header and no record: the change to the next segment was interrupted. The previous segment may
  lack its seal (its last record).
- There is a file with the temporary name: it is removed.

The first segments may be missing: they are removed, oldest first, when a snapshot contains all their entries. A missing
segment between two others is damage. So are missing entries that are not in the snapshot (``directory`` checks this).

The log changes to the next segment in three steps, and each step is durable before the next one begins: the next
segment gets its name, the old segment gets its seal, and the next segment gets its first record. So the last segment
never has a seal, and if a segment has records, the segment before it has a seal. Otherwise, a file is missing or
damaged.

Only one record is being written at any time and it fills whole sectors, so a crash can damage only that record.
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
    """An unfinished write at the end of the log. It had not been acknowledged, and was removed.

    Attributes:
        file: the segment.
        offset: where the removed record began, in bytes.
        end: where the record's last sector with data ends, in bytes.
    """

    file: str
    offset: int
    end: int


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The content of the log after a start.

    Attributes:
        hard_state: the last term, vote and commit index that were written.
        entries: the entries after ``base_index``, in order and without gaps.
        torn_tail: the unfinished write that was removed, if any.
        base_index: the last entry before the log begins; 0 unless the log was compacted or replaced by a snapshot.
        base_term: the term of the entry at ``base_index``.
    """

    hard_state: HardState
    entries: list[Entry]
    torn_tail: TornTail | None
    base_index: int = 0
    base_term: int = 0

    @property
    def last_index(self) -> int:
        """The index of the last entry; if there is none, the index of the last entry before the log begins."""
        return self.base_index + len(self.entries)

    def term(self, index: int) -> int | None:
        """Return the term of an entry in the log, or of the last entry before the log; None for other indexes."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self.entries[index - self.base_index - 1].term
        return None


@dataclass(frozen=True, slots=True)
class Tail:
    """The position in the last segment where the log continues.

    Attributes:
        file: the segment's path.
        header: its header.
        offset: where the next record begins.
        number: the number of the next record.
        chain: the checksum of the last record, or of the header if there is no record.
        last_record: the bytes of the last record, or of the header if there is none. They may have been read from the
            page cache only, so they are written again before the log continues.
    """

    file: str
    header: SegmentHeader
    offset: int
    number: int
    chain: int
    last_record: bytes


@dataclass(frozen=True, slots=True)
class LogScan:
    """The result of reading all segments.

    Attributes:
        recovered: the log's content.
        tail: where the log continues.
        before: the end of the previous segment, if the last segment has no record yet. The last record of a segment,
            its seal, is written after the next segment is created. So a crash may have prevented it.
        segments: (path, first index) of every segment, in order.
        replaced: how many of the first segments are obsolete because a snapshot replaced them.
    """

    recovered: RecoveredLog
    tail: Tail
    previous: Tail | None
    segments: list[tuple[str, int]]
    replaced: int


@dataclass(slots=True)
class Replay:
    """Turns records into entries and a hard state. Records that contradict each other raise ``ValueError``: damage.

    ``base`` is the index and the term of the last entry before the log begins. Example: the first segment ended with
    entry 100, and compaction has removed it. So ``base`` is entry 100. If a new leader had replaced the entries 98 to
    100, the second segment begins with its entries 98 to 100. They are skipped, because the snapshot contains them, and
    ``base`` gets the term of the new entry 100. A log that ends before entry 100 is damaged.
    """

    base: Base = (0, 0)
    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    skipped_to: int = 0
    """The index of the last skipped entry; 0 if no entries are being skipped."""
    replaced: bool = False
    """Set when a record says that a snapshot has replaced everything before it."""

    def next_index(self) -> int:
        """Return the index after the last entry."""
        return self.skipped_to + 1 if self.skipped_to else self.base[0] + 1 + len(self.entries)

    def apply(self, record: WalRecord) -> None:
        """Add a record. A new entry replaces the older one with the same index, and all entries after that."""
        if record.base is not None:
            self.base, self.entries, self.skipped_to, self.replaced = record.base, [], 0, True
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
        # A lower term may replace a higher one (figure 7 of the paper), but nothing may replace a committed entry.
        if committed and (position < 0 or entry != self.entries[position]):
            raise ValueError(f"entry {entry.index} of term {entry.term} replaces a committed one")
        del self.entries[max(0, position) :]

    def _skip(self, entry: Entry) -> None:
        self.skipped_to = entry.index
        if entry.index == self.base[0]:
            self.base = (entry.index, entry.term)
            self.skipped_to = 0

    def _set_hard_state(self, new: HardState) -> None:
        old = self.hard_state
        if old is not None and (new.term < old.term or new.commit < old.commit):
            raise ValueError("a hard state with a lower term or commit than before")
        if old is not None and new.term == old.term and old.vote not in (0, new.vote):
            raise ValueError(f"a second vote in term {new.term}")
        self.hard_state = new

    def finish(self) -> HardState:
        """Check the hard state (term, vote and commit index) against the entries, and return it."""
        if self.hard_state is None:
            raise ValueError("no hard state in the whole log")
        if self.skipped_to:
            raise ValueError(
                f"the log ends at {self.skipped_to}, but entries up to {self.base[0]} were compacted"
            )
        if self.hard_state.commit >= self.next_index():
            raise ValueError(
                f"commit is {self.hard_state.commit}, but the log ends at {self.next_index() - 1}"
            )
        if (self.entries[-1].term if self.entries else self.base[1]) > self.hard_state.term:
            raise ValueError("the last entry is of a later term than the hard state")
        return self.hard_state


def scan_log(fs: FileSystem, directory: str, *, cluster_id: int, store_id: int) -> LogScan:
    """Read the whole log. Raises ``CorruptStore``; ``OSError`` if the disk cannot be read."""
    first, paths = _segment_paths(fs, directory)
    replay = Replay()
    previous: Tail | None = None
    sealed_chain: int | None = 0
    torn: TornTail | None = None
    tail: Tail | None = None
    segments: list[tuple[str, int]] = []
    replaced = 0
    for sequence, path in enumerate(paths, first):
        raw = fs.read(path)
        header, chain = _check_header(path, raw, cluster_id, store_id, sequence)
        is_last = path == paths[-1]
        if tail is None and sequence > 1:
            # The earlier segments were removed, because a snapshot covers their entries.
            replay.base = (header.first_index - 1, header.previous_term)
            sealed_chain = header.previous_chain
        if header.first_index != replay.next_index():
            raise CorruptStore(
                path, 0, f"a segment that begins at index {header.first_index}, not {replay.next_index()}"
            )
        if sealed_chain is None:
            assert tail is not None
            previous = _check_interrupted_roll(tail, path, raw, is_last)
            sealed_chain = encode_seal(number=tail.number, offset=tail.offset, chain=tail.chain)[1]
        elif is_last and tail is not None and is_zero_from(raw, SECTOR_BYTES):
            previous = tail
        if header.previous_chain != sealed_chain:
            raise CorruptStore(path, 0, "a segment that does not continue the previous one")
        segments.append((path, header.first_index))
        tail, sealed_chain, torn = _read_segment(path, raw, header, chain, replay, is_last)
        if replay.replaced:
            replaced, replay.replaced = len(segments) - 1, False
    assert tail is not None
    if sealed_chain is not None:
        raise CorruptStore(
            tail.file, tail.offset, "the log is incomplete: the segment after this one is missing"
        )
    try:
        hard_state = replay.finish()
    except ValueError as error:
        raise CorruptStore(tail.file, tail.offset, str(error)) from error
    recovered = RecoveredLog(hard_state, replay.entries, torn, *replay.base)
    return LogScan(recovered, tail, previous, segments, replaced)


def _segment_paths(fs: FileSystem, directory: str) -> tuple[int, list[str]]:
    """Return the number of the first existing segment, and the paths of all segments in order."""
    names = sorted(name for name in fs.listdir(directory) if parse_segment_name(name))
    if not names:
        raise CorruptStore(directory, 0, "no segment in the log directory of an initialised store")
    numbers = [parsed[0] for name in names if (parsed := parse_segment_name(name)) is not None]
    for sequence, (name, number) in enumerate(zip(names, numbers, strict=True), numbers[0]):
        if number != sequence:
            raise CorruptStore(
                f"{directory}/{name}",
                0,
                f"a segment is missing or duplicated: this should be number {sequence}",
            )
    return numbers[0], [f"{directory}/{name}" for name in names]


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
        raise CorruptStore(path, 0, f"segment {header.sequence} under another segment's name")
    if header.size_bytes != len(raw):
        raise CorruptStore(
            path,
            min(len(raw), header.size_bytes),
            f"the file has {len(raw)} bytes, but was created with {header.size_bytes}",
        )
    return header, chain


def _check_interrupted_roll(unsealed: Tail, path: str, raw: bytes, is_last: bool) -> Tail:
    """Check that a crash explains why the segment before ``path`` has no seal (its last record).

    raftd first creates a segment, then seals the previous one, and only then writes records to the new one. So after a
    crash, ``path`` must be the last segment and have no record.
    """
    if not is_last or not is_zero_from(raw, SECTOR_BYTES):
        raise CorruptStore(
            unsealed.file, unsealed.offset, f"the segment ends without its seal, but {path} follows it"
        )
    return unsealed


def _read_segment(
    path: str, raw: bytes, header: SegmentHeader, chain: int, replay: Replay, is_last: bool
) -> tuple[Tail, int | None, TornTail | None]:
    """Replay one segment. Return its end, the checksum of its seal (or None), and its torn last record (or None)."""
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
            result.detail
            if isinstance(result, Corruption)
            else "an unfinished record in a segment that is not the last"
        )
        raise CorruptStore(path, position, detail)
