"""The format of the log on disk: segments, which are files, and the records in them. Also prepares the next segment.

A segment is a file of fixed size that holds a part of one store's log. It is filled with zeros before it gets its name,
and it is never reused. Its first sector is the header. The checksum of each record also covers that of the previous
record, and the checksum of the first record covers that of the header. These checksums form the *chain*.
"""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from zlib import crc32

from raftd.base.filesystem import File, FileSystem
from raftd.raft.types import Entry, EntryType, HardState
from raftd.storage.bit_errors import find_flipped_bit

# --- records ---------------------------------------------------------------------------------------------------------


# Pure functions: no files, no segments, no state between calls.
#
# A **record** contains everything that is written to the log at one time, with one write, one fsync and one checksum.
# So a record is valid or invalid as a whole. It contains **items**: entries, a hard state, or a base. A segment ends
# with a **seal**, a record without items. Records fill whole 512-byte sectors, so that a write never touches a sector
# of an older record. A disk writes a sector completely or not at all::
#
#     sector    504 bytes of payload | u32 TAG_MARK + the sector's number in its file | u32 chain
#     payload   record_crc u32 | header_crc u32 | length u32 | items u32 | number u32 | kind u16 | version u16 | body
#     body      entry       kind u8 | entry type u8 | length u32 | term u64 | index u64 | data
#               hard state  kind u8 | term u64 | vote u64 | commit u64
#               base        kind u8 | index u64 | term u64: a snapshot of that entry replaces everything before it
#
# ``chain`` is the checksum of the previous record. The first chain of a segment is the checksum of the segment's
# header, which covers cluster, store, segment number and the last chain of the previous segment. So a record is valid
# only at the place where it was written: not elsewhere in its file, in another segment, or in another store.
#
# If a crash interrupts a write, some of its sectors are missing: the record is *torn*. Segments are filled with zeros
# in advance, so a missing sector contains only zeros. The last 8 bytes of a sector (its tag) are never all zero, and
# identify the record and the position in the file. So the rule is: *a record is torn if one of its sectors is all zero
# and only zeros follow the record; anything else is damage*. ``header_crc`` protects the length of the record: a
# damaged length could otherwise include zeros after the end of the log, and the record would look torn.

SECTOR_BYTES = 512
TAG_BYTES = 8
PAYLOAD_BYTES = SECTOR_BYTES - TAG_BYTES
TAG_MARK = 0xA5000000
"""Each written sector contains its number plus this value, so that it differs from an unwritten sector of zeros. The
value has several bits set, so one flipped bit cannot remove the difference."""
RECORD_VERSION = 1

_HEADER = struct.Struct("<IIIIIHH")
_HEADER_CHECKED = struct.Struct("<IIIHH")
_ENTRY = struct.Struct("<BBIQQ")
_HARD_STATE = struct.Struct("<BQQQ")
_BASE = struct.Struct("<BQQ")
_TAG = struct.Struct("<II")
_ZERO_SECTOR = bytes(SECTOR_BYTES)


class RecordKind(IntEnum):
    """The kinds of records."""

    ITEMS = 1
    SEAL = 2


class ItemKind(IntEnum):
    """The kinds of items in a record."""

    ENTRY = 1
    HARD_STATE = 2
    BASE = 3


Base = tuple[int, int]
"""Index and term of the last entry before the log begins."""


@dataclass(frozen=True, slots=True)
class WalRecord:
    """A complete record whose checksums were verified.

    Attributes:
        kind: the kind of the record.
        hard_state: the hard state that it sets, if any.
        entries: the entries that it appends, in order. An entry at or below the last index replaces that entry and all
            later ones.
        base: set if a snapshot replaces everything before this record: the last entry that the snapshot contains.
        end: the offset of the first sector after the record.
        chain: the record's checksum. The next record contains it, so that a missing record is noticed.
    """

    kind: RecordKind
    hard_state: HardState | None
    entries: list[Entry]
    base: Base | None
    end: int
    chain: int


@dataclass(frozen=True, slots=True)
class EndOfLog:
    """The end of the log: only zeros up to the end of the segment."""


@dataclass(frozen=True, slots=True)
class TornWrite:
    """An unfinished write of the last record. The record's last sector with data ends at ``end``."""

    end: int


@dataclass(frozen=True, slots=True)
class Corruption:
    """Bytes at ``offset`` that this program cannot have written, even if a crash interrupted it."""

    offset: int
    detail: str


def encode_items(
    hard_state: HardState | None, entries: Sequence[Entry], base: Base | None = None
) -> tuple[bytes, int]:
    """Return the body of a record, and the number of items in it."""
    pack = _ENTRY.pack
    parts: list[bytes] = []
    if base is not None:
        parts.append(_BASE.pack(ItemKind.BASE, *base))
    if hard_state is not None:
        parts.append(
            _HARD_STATE.pack(ItemKind.HARD_STATE, hard_state.term, hard_state.vote, hard_state.commit)
        )
    for entry in entries:
        data = entry.data
        parts.append(pack(1, entry.type, len(data), entry.term, entry.index))
        parts.append(data)
    return b"".join(parts), len(entries) + (hard_state is not None) + (base is not None)


def decode_items(body: bytes, count: int) -> tuple[HardState | None, list[Entry], Base | None]:
    """Return the items in the body of a verified record. Raises ``ValueError`` if the body is invalid."""
    hard_state: HardState | None = None
    base: Base | None = None
    entries: list[Entry] = []
    unpack_entry, entry_bytes = _ENTRY.unpack_from, _ENTRY.size
    types = {int(kind): kind for kind in EntryType}
    position = 0
    try:
        for _ in range(count):
            kind = body[position]
            if kind == ItemKind.ENTRY:
                _, type_number, length, term, index = unpack_entry(body, position)
                position += entry_bytes
                data = body[position : position + length]
                if len(data) != length:
                    raise ValueError("an entry is longer than its record")
                position += length
                entries.append(Entry(term, index, types[type_number], data))
            elif kind == ItemKind.HARD_STATE:
                _, term, vote, commit = _HARD_STATE.unpack_from(body, position)
                position += _HARD_STATE.size
                hard_state = HardState(term, vote, commit)
            elif kind == ItemKind.BASE and position == 0:
                _, index, term = _BASE.unpack_from(body, position)
                position += _BASE.size
                base = (index, term)
            else:
                raise ValueError(f"unknown item kind {kind}")
    except (struct.error, IndexError, KeyError) as error:
        raise ValueError(f"invalid items: {error!r}") from error
    if position != len(body):
        raise ValueError("bytes after the last item")
    return hard_state, entries, base


def sectors_for(body_length: int) -> int:
    """Return how many sectors a record with a body of this length fills."""
    return -(-(_HEADER.size + body_length) // PAYLOAD_BYTES)


def encode_record(
    kind: RecordKind, body: bytes, item_count: int, *, number: int, offset: int, chain: int
) -> tuple[bytes, int]:
    """Return the sectors of one record, to be written at ``offset`` (a multiple of 512), and the record's checksum.

    Args:
        kind: the kind of the record.
        body: from ``encode_items``.
        item_count: the number of items in the body.
        number: the record's number in its segment, from 1.
        offset: its position in the segment, in bytes.
        chain: the checksum of the previous record, or of the segment's header.
    """
    count = sectors_for(len(body))
    header_crc = crc32(_HEADER_CHECKED.pack(len(body), item_count, number, kind, RECORD_VERSION), chain)
    payload = _HEADER.pack(0, header_crc, len(body), item_count, number, kind, RECORD_VERSION) + body
    out = bytearray(count * SECTOR_BYTES)
    position = 0
    for start in range(0, len(out), SECTOR_BYTES):
        chunk = payload[position : position + PAYLOAD_BYTES]
        out[start : start + len(chunk)] = chunk
        position += PAYLOAD_BYTES
    _write_tags(out, count, offset // SECTOR_BYTES, chain)
    record_crc = crc32(memoryview(out)[4:], chain)
    out[0:4] = record_crc.to_bytes(4, "little")
    return bytes(out), record_crc


def _write_tags(out: bytearray, count: int, first_sector: int, chain: int) -> None:
    marks = struct.pack(f"<{count}I", *range(first_sector | TAG_MARK, (first_sector | TAG_MARK) + count))
    chain_bytes = chain.to_bytes(4, "little")
    for byte in range(4):
        out[PAYLOAD_BYTES + byte :: SECTOR_BYTES] = marks[byte::4]
        out[PAYLOAD_BYTES + 4 + byte :: SECTOR_BYTES] = chain_bytes[byte : byte + 1] * count


def scan_record(
    raw: bytes, offset: int, *, number: int, chain: int
) -> WalRecord | EndOfLog | TornWrite | Corruption:
    """Read the record at an offset of a segment. If there is none, return why.

    Args:
        raw: the whole segment; its length is a multiple of 512.
        offset: where the next record must begin.
        number: the number that the record must have.
        chain: the checksum of the previous record, or of the segment's header.
    """
    if offset >= len(raw):
        return EndOfLog()
    tag = _tag(offset, chain)
    if raw[offset : offset + SECTOR_BYTES] == _ZERO_SECTOR:
        return _classify_without_header(raw, offset, chain)
    if raw[offset + PAYLOAD_BYTES : offset + SECTOR_BYTES] != tag:
        return Corruption(offset, "a sector that does not belong here")
    record_crc, header_crc, length, count, stored_number, kind, version = _HEADER.unpack_from(raw, offset)
    if header_crc != crc32(_HEADER_CHECKED.pack(length, count, stored_number, kind, version), chain):
        return Corruption(offset, "a record header with a wrong checksum")
    end = offset + sectors_for(length) * SECTOR_BYTES
    if end > len(raw) or stored_number != number:
        return Corruption(offset, "a record header with a wrong number or length")
    if record_crc != crc32(memoryview(raw)[offset + 4 : end], chain):
        return _classify_bad_checksum(raw, offset, end, chain)
    if version != RECORD_VERSION or kind not in (RecordKind.ITEMS, RecordKind.SEAL):
        return Corruption(
            offset, f"a record of kind {kind} and version {version}, which this build does not know"
        )
    chunks = [raw[start : start + PAYLOAD_BYTES] for start in range(offset, end, SECTOR_BYTES)]
    body = b"".join(chunks)[_HEADER.size : _HEADER.size + length]
    try:
        hard_state, entries, base = decode_items(body, count)
    except ValueError as error:
        return Corruption(offset, f"a record with invalid items: {error}")
    return WalRecord(RecordKind(kind), hard_state, entries, base, end, record_crc)


def find_record(raw: bytes, offset: int) -> tuple[int, int, int] | None:
    """Return the offset, the number and the chain of the next whole record, from ``offset`` on; None if there is none.

    This is for logs with damage: the record before it is not necessary, because each sector contains the chain.
    """
    for start in range(offset, len(raw), SECTOR_BYTES):
        mark, chain = _TAG.unpack_from(raw, start + PAYLOAD_BYTES)
        if mark == TAG_MARK | start // SECTOR_BYTES:
            number = _HEADER.unpack_from(raw, start)[4]
            if isinstance(scan_record(raw, start, number=number, chain=chain), WalRecord):
                return start, number, chain
    return None


def correct_record(raw: bytes, offset: int, chain: int) -> bytes | None:
    """Return the segment with one bit corrected, if one flipped bit explains the damage at ``offset``; else None.

    Args:
        raw: the whole segment.
        offset: where the damaged record begins, or where unused space begins.
        chain: the checksum of the previous record, or of the segment's header.
    """
    if (unused := int.from_bytes(raw[offset:], "little")).bit_count() == 1:
        return flip_bit(raw, 8 * offset + unused.bit_length() - 1)
    # The header has a checksum of its own. Check it first, because the header contains the length of the record.
    header = raw[offset : offset + _HEADER.size]
    record_crc, header_crc, length, *rest = _HEADER.unpack(header)
    if header_crc != crc32(_HEADER_CHECKED.pack(length, *rest), chain):
        for bit in range(32, 8 * _HEADER.size):
            _, header_crc, *fields = _HEADER.unpack(flip_bit(header, bit))
            if header_crc == crc32(_HEADER_CHECKED.pack(*fields), chain):
                return flip_bit(raw, 8 * offset + bit)
        return None
    record = memoryview(raw)[offset + 4 : offset + sectors_for(length) * SECTOR_BYTES]
    difference = record_crc ^ crc32(record, chain)
    if difference.bit_count() == 1:  # the stored checksum has changed, and not the record
        return flip_bit(raw, 8 * offset + difference.bit_length() - 1)
    flipped = find_flipped_bit(record, difference) if difference else None
    return None if flipped is None else flip_bit(raw, 8 * (offset + 4) + flipped)


def flip_bit(raw: bytes, bit: int) -> bytes:
    """Return the bytes with another value of one bit. Bits are counted from the lowest one of the first byte."""
    changed = bytearray(raw)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def is_zero_from(raw: bytes, offset: int) -> bool:
    """Return whether there are only zeros from ``offset`` on."""
    return raw[offset:] == bytes(max(0, len(raw) - offset))


def _tag(offset: int, chain: int) -> bytes:
    return (TAG_MARK | offset // SECTOR_BYTES).to_bytes(4, "little") + chain.to_bytes(4, "little")


def _classify_without_header(raw: bytes, offset: int, chain: int) -> EndOfLog | TornWrite | Corruption:
    """Return what a sector of zeros means: the end of the log, a torn record, or damage.

    A disk writes the sectors of one write in any order, so a crash can lose the first one. Then all later sectors must
    belong to the same record. A sector of a later record means damage: that record was written only after this one was
    on the disk.
    """
    if is_zero_from(raw, offset):
        return EndOfLog()
    return _classify_sectors(raw, offset, len(raw), chain, "a gap of zeros")


def _classify_bad_checksum(raw: bytes, offset: int, end: int, chain: int) -> TornWrite | Corruption:
    """Return whether a record with a wrong checksum is torn or damaged.

    It is torn if one of its sectors is zero and only zeros follow the record.
    """
    if not is_zero_from(raw, end):
        return Corruption(offset, "a record with a wrong checksum, and more data after it")
    return _classify_sectors(raw, offset, end, chain, "a record with a wrong checksum")


def _classify_sectors(raw: bytes, offset: int, end: int, chain: int, detail: str) -> TornWrite | Corruption:
    last_end, zero_seen = offset, False
    for start in range(offset, end, SECTOR_BYTES):
        if raw[start : start + SECTOR_BYTES] == _ZERO_SECTOR:
            zero_seen = True
            continue
        if raw[start + PAYLOAD_BYTES : start + SECTOR_BYTES] != _tag(start, chain):
            return Corruption(start, f"{detail}, followed by a sector that belongs to another record")
        last_end = start + SECTOR_BYTES
    # An interrupted write leaves at least one sector of zeros. So this record was written completely, and has changed.
    if not zero_seen:
        return Corruption(offset, "a complete record with a wrong checksum")
    return TornWrite(last_end)


# --- segments --------------------------------------------------------------------------------------------------------


SEGMENT_FORMAT = 2
MAGIC = b"RAFTDLOG"
TEMP_NAME = "next.tmp"
"""The name of a segment while it is being prepared. If a file of this name exists at startup, it is incomplete and is
removed."""

_SEGMENT_HEADER = struct.Struct("<8sIIQQQQQQ")
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment.

    Attributes:
        cluster_id: the cluster that the store belongs to.
        store_id: the store that wrote it.
        sequence: the segment's number, from 1, without gaps.
        first_index: the index after the last entry of the log at the time when this segment was created.
        size_bytes: the length of the whole file.
        previous_chain: the checksum of the last record (the seal) of the previous segment; 0 in the first segment.
        previous_term: the term of the entry before ``first_index``, when this segment was created; 0 if there was none.
            If the older segments were deleted, this is the only place that still contains the term.
    """

    cluster_id: int
    store_id: int
    sequence: int
    first_index: int
    size_bytes: int
    previous_chain: int
    previous_term: int


def segment_name(sequence: int, first_index: int) -> str:
    """Return the file name. It contains sequence and first index, so that sorted names are in the order of the log."""
    return f"{sequence:016x}-{first_index:016x}.wal"


def parse_segment_name(name: str) -> tuple[int, int] | None:
    """Return sequence and first index, or None if this is not the name of a segment."""
    match = _NAME.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match else None


def encode_header(header: SegmentHeader) -> tuple[bytes, int]:
    """Return the header as one sector, and its checksum. The first record of the segment contains this checksum."""
    fields = _SEGMENT_HEADER.pack(
        MAGIC,
        SEGMENT_FORMAT,
        header.previous_chain,
        header.cluster_id,
        header.store_id,
        header.sequence,
        header.first_index,
        header.size_bytes,
        header.previous_term,
    )
    sector = fields + bytes(SECTOR_BYTES - len(fields) - 4)
    chain = crc32(sector)
    return sector + chain.to_bytes(4, "little"), chain


def decode_header(raw: bytes) -> tuple[SegmentHeader, int]:
    """Return the header, and its checksum. Raises ``ValueError`` with a description of what is wrong."""
    sector = raw[:SECTOR_BYTES]
    if len(sector) < SECTOR_BYTES:
        raise ValueError("shorter than a segment header")
    chain = crc32(sector[:-4])
    if chain != int.from_bytes(sector[-4:], "little"):
        raise ValueError("a segment header with a wrong checksum")
    magic, version, previous_chain, *numbers = _SEGMENT_HEADER.unpack_from(sector)
    if magic != MAGIC or version != SEGMENT_FORMAT:
        raise ValueError(f"a segment of format {version}, which this build does not know")
    cluster_id, store_id, sequence, first_index, size, previous_term = numbers
    return (
        SegmentHeader(cluster_id, store_id, sequence, first_index, size, previous_chain, previous_term),
        chain,
    )


def correct_header(raw: bytes) -> bytes | None:
    """Return the segment with one bit of its header corrected, if that explains a wrong checksum; else None."""
    checked, stored = raw[: SECTOR_BYTES - 4], int.from_bytes(raw[SECTOR_BYTES - 4 : SECTOR_BYTES], "little")
    difference = stored ^ crc32(checked)
    if difference.bit_count() == 1:
        return flip_bit(raw, 8 * (SECTOR_BYTES - 4) + difference.bit_length() - 1)
    bit = find_flipped_bit(checked, difference) if difference else None
    return None if bit is None else flip_bit(raw, bit)


def encode_seal(*, number: int, offset: int, chain: int) -> tuple[bytes, int]:
    """Return the record that ends a segment, and its checksum.

    The seal contains no data, so its checksum is known before it is written. The header of the next segment contains
    this checksum and is written first.
    """
    return encode_record(RecordKind.SEAL, b"", 0, number=number, offset=offset, chain=chain)


ZERO_FILL_BYTES = 1 << 20
"""How many zeros are written and synced in one step. It is small, so that a new record waits only a few milliseconds
for it."""


class SegmentAllocator:
    """Prepares the next segment, in steps. Every method may raise ``OSError``.

    The steps are: write zeros, sync, write the header, sync, rename, sync the directory. So a file that has a segment's
    name always has its full size and a complete header.

    The zeros are really written. A sparse file would have three disadvantages. Every fsync would also have to write
    metadata (measured: 118 us instead of 83 us). A full disk would be noticed only when a record is written. And
    ``scan_record`` relies on reading zeros where a crash has prevented a write.
    """

    def __init__(self, fs: FileSystem, directory: str) -> None:
        self._fs = fs
        self._directory = directory
        self._temp = f"{directory}/{TEMP_NAME}"
        self._file: File | None = None
        self._chain = 0
        self.zeroed_bytes = 0

    @property
    def is_open(self) -> bool:
        """Whether the file was created. Its file descriptor stays open for the log."""
        return self._file is not None

    def open(self) -> None:
        """Create the empty file, long before the log needs it.

        The file stays open. So the log can continue in it even if the process has no free file descriptor left.
        """
        self._file = self._fs.create(self._temp)

    def zero_slice(self, size_bytes: int) -> None:
        """Write and sync one slice of zeros: ``ZERO_FILL_BYTES``, or less if the file then has ``size_bytes``.

        If the disk has no room for the whole file, write nothing. An unfinished file would use up the last free space,
        which is needed for a snapshot. Only after that snapshot can old segments be deleted.
        """
        missing = size_bytes - self.zeroed_bytes
        if missing > self._fs.available_bytes(self._directory):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._temp)
        if self._file is None:
            self.open()
        assert self._file is not None, "opened"
        length = min(ZERO_FILL_BYTES, missing)
        if length > 0:
            self._file.pwrite(bytes(length), self.zeroed_bytes)
            self._file.sync()
            self.zeroed_bytes += length

    def prepare(self, size_bytes: int) -> None:
        """Fill the file with zeros up to this size, and sync it. Create it if necessary."""
        while self._file is None or self.zeroed_bytes < size_bytes:
            self.zero_slice(size_bytes)

    def finalize(self, header: SegmentHeader, first_record: bytes = b"") -> None:
        """Finish the file and rename it. Until this returns, the file is not part of the log and may be discarded.

        Args:
            header: the header. If the file is smaller than ``size_bytes`` in the header, it grows to this size. It must
                not be larger, because it is not truncated.
            first_record: written after the header, before the file is renamed.
        """
        self.prepare(header.size_bytes)
        assert self._file is not None, "prepared"
        sector, self._chain = encode_header(header)
        self._file.pwrite(sector + first_record, 0)
        self._file.sync()
        self._fs.rename(self._temp, f"{self._directory}/{segment_name(header.sequence, header.first_index)}")

    def publish(self) -> tuple[File, int]:
        """Make the file's name durable. Return the open file, and the checksum of its header."""
        assert self._file is not None, "named"
        self._fs.fsync_dir(self._directory)
        return self._file, self._chain

    def close(self) -> None:
        """Close an unfinished file. The next start removes it."""
        if self._file is not None:
            self._file.close()

    def discard(self) -> None:
        """Remove the unfinished file, so that this object can start again."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self.zeroed_bytes = 0
        if self._fs.exists(self._temp):
            self._fs.unlink(self._temp)


def round_up_to_sector(length: int) -> int:
    """Return the next multiple of the sector size."""
    return -(-length // SECTOR_BYTES) * SECTOR_BYTES
