"""The on-disk WAL format (segments and records), and segment preallocation.

A segment is a fixed-size file that holds part of one store's log. It is zero-filled before it is published, and never
recycled. Its first sector is the header. Each record's checksum is seeded with that of the previous record, or of the
header, so the checksums form a *chain*.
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


# The functions in this section are pure.
#
# A *record* is the unit of atomicity: one write, one fsync and one checksum. It contains *items*: entries, a hard state
# or a base. A segment ends with a *seal*, a record without items. Disks write 512-byte sectors atomically, and records
# are padded to whole sectors, so a write never touches an older record::
#
#     sector    504 bytes of payload | u32 TAG_MARK + sector number within the file | u32 chain
#     payload   record_crc u32 | header_crc u32 | length u32 | items u32 | number u32 | kind u16 | version u16 | body
#     body      entry       kind u8 | entry type u8 | length u32 | term u64 | index u64 | data
#               hard state  kind u8 | term u64 | vote u64 | commit u64
#               base        kind u8 | index u64 | term u64: a snapshot at that entry supersedes everything before it
#
# ``chain`` is the previous record's checksum. A segment's chain starts with its header checksum, which covers the
# cluster id, store id, sequence number and the previous segment's final chain. A record is therefore valid only where
# it was written, and not at another offset, in another segment or in another store.
#
# A crash during a write leaves a *torn* record, with some sectors missing. Segments are zero-filled, so a missing
# sector reads as zeros, whereas a written one ends in a nonzero 8-byte tag that identifies its record and position.
# Hence the rule: *an invalid record is torn if it has an all-zero sector and only zeros follow it; anything else is
# corruption*. ``header_crc`` protects the length, because a corrupt length could extend a record into the zeros past
# the end of the log and make it look torn.

SECTOR_BYTES = 512
TAG_BYTES = 8
PAYLOAD_BYTES = SECTOR_BYTES - TAG_BYTES
TAG_MARK = 0xA5000000
"""Added to the sector number in each tag, so that a written sector is never all zeros, even after a bit flip."""
RECORD_VERSION = 1

_HEADER = struct.Struct("<IIIIIHH")
_HEADER_CHECKED = struct.Struct("<IIIHH")
_ENTRY = struct.Struct("<BBIQQ")
_HARD_STATE = struct.Struct("<BQQQ")
_BASE = struct.Struct("<BQQ")
_TAG = struct.Struct("<II")
_ZERO_SECTOR = bytes(SECTOR_BYTES)


class RecordKind(IntEnum):
    """The type of a WAL record."""

    ITEMS = 1
    SEAL = 2


class ItemKind(IntEnum):
    """The type of an item within a record."""

    ENTRY = 1
    HARD_STATE = 2
    BASE = 3


Base = tuple[int, int]
"""The index and term preceding the log's first entry."""


@dataclass(frozen=True, slots=True)
class WalRecord:
    """A complete, verified record.

    Attributes:
        hard_state: the new hard state, if any.
        entries: the appended entries, in order. An entry at an existing index truncates the log from that index.
        base: the last entry of the snapshot that this record installs, if any.
        end: the byte offset just past the record.
        chain: the record's checksum. The next record includes it, which makes a missing record detectable.
    """

    kind: RecordKind
    hard_state: HardState | None
    entries: list[Entry]
    base: Base | None
    end: int
    chain: int


@dataclass(frozen=True, slots=True)
class EndOfLog:
    """The clean end of the log: the rest of the segment is zeros."""


@dataclass(frozen=True, slots=True)
class TornWrite:
    """A partially written final record. ``end`` is the byte offset just past its last written sector."""

    end: int


@dataclass(frozen=True, slots=True)
class Corruption:
    """Invalid data at ``offset`` that a torn write cannot explain."""

    offset: int
    detail: str


def encode_items(
    hard_state: HardState | None, entries: Sequence[Entry], base: Base | None = None
) -> tuple[bytes, int]:
    """Return a record body and its item count."""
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
    return b"".join(parts), len(entries) + int(hard_state is not None) + int(base is not None)


def decode_items(body: bytes, count: int) -> tuple[HardState | None, list[Entry], Base | None]:
    """Decode the body of a verified record. Raises ``ValueError`` if it is malformed."""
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
    """Return the size in sectors of a record with this body length."""
    return -(-(_HEADER.size + body_length) // PAYLOAD_BYTES)


def encode_record(
    kind: RecordKind, body: bytes, item_count: int, *, number: int, offset: int, chain: int
) -> tuple[bytes, int]:
    """Return a record's sectors and its checksum.

    Args:
        body, item_count: from ``encode_items``.
        number: the record's 1-based number within its segment.
        offset: its byte offset in the segment; must be sector-aligned.
        chain: the checksum of the previous record, or of the segment header.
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
    """Decode the record at ``offset``, or classify what is there instead.

    Args:
        raw: the whole segment, a whole number of sectors.
        number: the expected record number.
        chain: the checksum of the previous record, or of the segment header.
    """
    if offset >= len(raw):
        return EndOfLog()
    tag = _tag(offset, chain)
    if raw[offset : offset + SECTOR_BYTES] == _ZERO_SECTOR:
        return _classify_without_header(raw, offset, chain)
    if raw[offset + PAYLOAD_BYTES : offset + SECTOR_BYTES] != tag:
        return Corruption(offset, "misplaced sector")
    record_crc, header_crc, length, count, stored_number, kind, version = _HEADER.unpack_from(raw, offset)
    if header_crc != crc32(_HEADER_CHECKED.pack(length, count, stored_number, kind, version), chain):
        return Corruption(offset, "record header checksum mismatch")
    end = offset + sectors_for(length) * SECTOR_BYTES
    if end > len(raw) or stored_number != number:
        return Corruption(offset, "invalid record number or length")
    if record_crc != crc32(memoryview(raw)[offset + 4 : end], chain):
        return _classify_bad_checksum(raw, offset, end, chain)
    if version != RECORD_VERSION or kind not in (RecordKind.ITEMS, RecordKind.SEAL):
        return Corruption(offset, f"unsupported record kind {kind} or version {version}")
    chunks = [raw[start : start + PAYLOAD_BYTES] for start in range(offset, end, SECTOR_BYTES)]
    body = b"".join(chunks)[_HEADER.size : _HEADER.size + length]
    try:
        hard_state, entries, base = decode_items(body, count)
    except ValueError as error:
        return Corruption(offset, f"invalid record: {error}")
    return WalRecord(RecordKind(kind), hard_state, entries, base, end, record_crc)


def find_record(raw: bytes, offset: int) -> tuple[int, int, int] | None:
    """Return the offset, number and chain of the first valid record at or after ``offset``, or None.

    This resynchronizes after corruption. Every sector's tag contains the chain, so the previous record is not needed.
    """
    for start in range(offset, len(raw), SECTOR_BYTES):
        mark, chain = _TAG.unpack_from(raw, start + PAYLOAD_BYTES)
        if mark == TAG_MARK | start // SECTOR_BYTES:
            number = _HEADER.unpack_from(raw, start)[4]
            if isinstance(scan_record(raw, start, number=number, chain=chain), WalRecord):
                return start, number, chain
    return None


def correct_record(raw: bytes, offset: int, chain: int) -> bytes | None:
    """Return the segment with a single-bit error corrected, or None if the corruption is not one.

    Args:
        raw: the whole segment.
        offset: the start of the corrupt record, or of the unused space.
        chain: the checksum of the previous record, or of the segment header.
    """
    if (unused := int.from_bytes(raw[offset:], "little")).bit_count() == 1:
        return flip_bit(raw, 8 * offset + unused.bit_length() - 1)
    # Verify the header's own checksum first, because the rest depends on its length field.
    header = raw[offset : offset + _HEADER.size]
    record_crc, header_crc, length, *rest = _HEADER.unpack(header)
    if header_crc != crc32(_HEADER_CHECKED.pack(length, *rest), chain):
        for bit in range(32, 8 * _HEADER.size):
            _, header_crc, *fields = _HEADER.unpack(flip_bit(header, bit))
            if header_crc == crc32(_HEADER_CHECKED.pack(*fields), chain):
                return flip_bit(raw, 8 * offset + bit)
        return None
    record = memoryview(raw)[offset + 4 : offset + sectors_for(length) * SECTOR_BYTES]
    syndrome = record_crc ^ crc32(record, chain)
    if syndrome.bit_count() == 1:  # the flipped bit is in the stored checksum itself
        return flip_bit(raw, 8 * offset + syndrome.bit_length() - 1)
    flipped = find_flipped_bit(record, syndrome) if syndrome else None
    return None if flipped is None else flip_bit(raw, 8 * (offset + 4) + flipped)


def flip_bit(raw: bytes, bit: int) -> bytes:
    """Return a copy with one bit flipped. Bit 0 is the least significant bit of the first byte."""
    buffer = bytearray(raw)
    buffer[bit // 8] ^= 1 << bit % 8
    return bytes(buffer)


def is_zero_from(raw: bytes, offset: int) -> bool:
    """Return whether ``raw[offset:]`` is all zeros."""
    return raw[offset:] == bytes(max(0, len(raw) - offset))


def _tag(offset: int, chain: int) -> bytes:
    return (TAG_MARK | offset // SECTOR_BYTES).to_bytes(4, "little") + chain.to_bytes(4, "little")


def _classify_without_header(raw: bytes, offset: int, chain: int) -> EndOfLog | TornWrite | Corruption:
    """Classify an all-zero sector where a record header was expected.

    Disks reorder the sectors of a write, so a torn record can be missing its first one. All written sectors after it
    must then belong to the same record. A sector of a later record proves corruption, because that record was written
    only after this one was durable.
    """
    if is_zero_from(raw, offset):
        return EndOfLog()
    return _classify_sectors(raw, offset, len(raw), chain, "a gap of zeros")


def _classify_bad_checksum(raw: bytes, offset: int, end: int, chain: int) -> TornWrite | Corruption:
    """Classify a record with a bad checksum: it is torn if it has an all-zero sector and only zeros follow it."""
    if not is_zero_from(raw, end):
        return Corruption(offset, "record checksum mismatch, followed by more data")
    return _classify_sectors(raw, offset, end, chain, "record checksum mismatch")


def _classify_sectors(raw: bytes, offset: int, end: int, chain: int, detail: str) -> TornWrite | Corruption:
    last_end, zero_seen = offset, False
    for start in range(offset, end, SECTOR_BYTES):
        if raw[start : start + SECTOR_BYTES] == _ZERO_SECTOR:
            zero_seen = True
            continue
        if raw[start + PAYLOAD_BYTES : start + SECTOR_BYTES] != _tag(start, chain):
            return Corruption(start, f"{detail}, followed by a sector of another record")
        last_end = start + SECTOR_BYTES
    # A torn write leaves at least one zero sector, so this record was fully written and corrupted later.
    if not zero_seen:
        return Corruption(offset, "checksum mismatch in a complete record")
    return TornWrite(last_end)


# --- segments --------------------------------------------------------------------------------------------------------


SEGMENT_FORMAT = 2
MAGIC = b"RAFTDLOG"
TEMP_NAME = "next.tmp"
"""The file name of the segment being preallocated. A leftover is deleted at startup."""

_SEGMENT_HEADER = struct.Struct("<8sIIQQQQQQ")
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The first sector of a segment.

    Attributes:
        cluster_id, store_id: the store that wrote it.
        sequence: the segment's number, consecutive from 1.
        first_index: the log's last index plus one, at the time the segment was created.
        size_bytes: the file size.
        previous_chain: the checksum of the previous segment's seal; 0 in the first segment.
        previous_term: the term at ``first_index - 1`` when the segment was created, or 0. Once older segments are
            compacted, the log stores it nowhere else.
    """

    cluster_id: int
    store_id: int
    sequence: int
    first_index: int
    size_bytes: int
    previous_chain: int
    previous_term: int


def segment_name(sequence: int, first_index: int) -> str:
    """Return a segment's file name. Names sort in log order."""
    return f"{sequence:016x}-{first_index:016x}.wal"


def parse_segment_name(name: str) -> tuple[int, int] | None:
    """Return the sequence number and first index, or None if this is not a segment name."""
    match = _NAME.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match else None


def encode_header(header: SegmentHeader) -> tuple[bytes, int]:
    """Return the header sector and its checksum, which starts the segment's chain."""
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
    """Return the header and its checksum. Raises ``ValueError`` if it is invalid."""
    sector = raw[:SECTOR_BYTES]
    if len(sector) < SECTOR_BYTES:
        raise ValueError("truncated segment header")
    chain = crc32(sector[:-4])
    if chain != int.from_bytes(sector[-4:], "little"):
        raise ValueError("segment header checksum mismatch")
    magic, version, previous_chain, *fields = _SEGMENT_HEADER.unpack_from(sector)
    if magic != MAGIC or version != SEGMENT_FORMAT:
        raise ValueError(f"unsupported segment format {version}")
    cluster_id, store_id, sequence, first_index, size, previous_term = fields
    return (
        SegmentHeader(cluster_id, store_id, sequence, first_index, size, previous_chain, previous_term),
        chain,
    )


def correct_header(raw: bytes) -> bytes | None:
    """Return the segment with a single-bit error in its header corrected, or None if there is no such error."""
    body, stored_crc = raw[: SECTOR_BYTES - 4], int.from_bytes(raw[SECTOR_BYTES - 4 : SECTOR_BYTES], "little")
    syndrome = stored_crc ^ crc32(body)
    if syndrome.bit_count() == 1:
        return flip_bit(raw, 8 * (SECTOR_BYTES - 4) + syndrome.bit_length() - 1)
    bit = find_flipped_bit(body, syndrome) if syndrome else None
    return None if bit is None else flip_bit(raw, bit)


def encode_seal(*, number: int, offset: int, chain: int) -> tuple[bytes, int]:
    """Return a segment's seal record and its checksum.

    A seal has no payload, so its checksum is known in advance and can go into the next segment's header, which is
    written first.
    """
    return encode_record(RecordKind.SEAL, b"", 0, number=number, offset=offset, chain=chain)


ZERO_FILL_BYTES = 1 << 20
"""The size of one zero-fill step, small enough to delay an append by only a few milliseconds."""


class SegmentAllocator:
    """Incrementally preallocates the next segment. Every method may raise ``OSError``.

    The steps are: zero-fill, fsync, write the header, fsync, rename, fsync the directory. A published segment therefore
    always has its full size and a complete header.

    The file is deliberately not sparse. Otherwise every fsync would also write metadata (measured: 118 us instead of 83
    us), and a full disk would go unnoticed until a record is written. ``scan_record`` also relies on unwritten sectors
    reading as zeros after a crash.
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
        """Whether the file has been created."""
        return self._file is not None

    def open(self) -> None:
        """Create the file early and keep it open, so that rollover survives file descriptor exhaustion."""
        self._file = self._fs.create(self._temp)

    def zero_fill_step(self, size_bytes: int) -> None:
        """Write and sync up to ``ZERO_FILL_BYTES`` of zeros, without growing the file beyond ``size_bytes``.

        Writes nothing unless the whole segment fits on the disk. A partial file would consume the space needed for a
        snapshot, without which old segments cannot be deleted.
        """
        remaining_bytes = size_bytes - self.zeroed_bytes
        if remaining_bytes > self._fs.available_bytes(self._directory):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._temp)
        if self._file is None:
            self.open()
        assert self._file is not None, "opened"
        length = min(ZERO_FILL_BYTES, remaining_bytes)
        if length > 0:
            self._file.pwrite(bytes(length), self.zeroed_bytes)
            self._file.sync()
            self.zeroed_bytes += length

    def prepare(self, size_bytes: int) -> None:
        """Zero-fill and sync the file up to this size, creating it if necessary."""
        while self._file is None or self.zeroed_bytes < size_bytes:
            self.zero_fill_step(size_bytes)

    def finalize(self, header: SegmentHeader, first_record: bytes = b"") -> None:
        """Write the header and rename the file into place. Until this returns, the file can be discarded.

        Args:
            header: the file is extended to ``header.size_bytes``. It is never truncated, so it must not be larger.
            first_record: written after the header, before the rename.
        """
        self.prepare(header.size_bytes)
        assert self._file is not None, "prepared"
        sector, self._chain = encode_header(header)
        self._file.pwrite(sector + first_record, 0)
        self._file.sync()
        self._fs.rename(self._temp, f"{self._directory}/{segment_name(header.sequence, header.first_index)}")

    def publish(self) -> tuple[File, int]:
        """Make the rename durable. Return the open file and its header checksum."""
        assert self._file is not None, "named"
        self._fs.fsync_dir(self._directory)
        return self._file, self._chain

    def close(self) -> None:
        """Close an unfinished file. It is deleted at the next startup."""
        if self._file is not None:
            self._file.close()

    def discard(self) -> None:
        """Delete the unfinished file and reset the allocator."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self.zeroed_bytes = 0
        if self._fs.exists(self._temp):
            self._fs.unlink(self._temp)
