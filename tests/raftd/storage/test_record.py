"""Tests for WAL records: encoding, decoding, torn writes and corruption.

A record is padded to whole 512-byte sectors. Segments are zero-filled, so a sector that a crash left unwritten reads as
zeros. An invalid record is *torn* if it has such a sector and only zeros follow it; anything else is *corruption*.
"""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.raft.types import Entry, EntryType, HardState
from raftd.storage.segment import (
    SECTOR_BYTES,
    Base,
    Corruption,
    EndOfLog,
    RecordKind,
    TornWrite,
    WalRecord,
    decode_items,
    encode_items,
    encode_record,
    scan_record,
)
from tests.raftd.storage.logs import entry

U64 = st.integers(0, 2**63 - 1)
entry_lists = st.lists(
    st.builds(Entry, U64, U64, st.sampled_from(EntryType), st.binary(max_size=1500)), max_size=6
)
hard_states = st.none() | st.builds(HardState, U64, st.integers(0, 2**64 - 1), U64)
bases = st.none() | st.tuples(U64, U64)
CHAIN = 0xDEADBEEF
"""The previous record's checksum, which seeds that of the record under test."""
OFFSET = 2 * SECTOR_BYTES
"""The position of the record under test in its segment."""
UNUSED_SPACE = bytes(4 * SECTOR_BYTES)
TWO_SECTOR_ENTRY = entry(2, data=b"d" * 600)


def make_record(*entries: Entry) -> bytes:
    record, _ = encode_record(
        RecordKind.ITEMS, *encode_items(None, entries), number=1, offset=OFFSET, chain=CHAIN
    )
    return record


def scan(record: bytes, after: bytes = UNUSED_SPACE) -> WalRecord | EndOfLog | TornWrite | Corruption:
    """Scan a segment that contains ``record`` at ``OFFSET``, followed by ``after``."""
    return scan_record(bytes(OFFSET) + record + after, OFFSET, number=1, chain=CHAIN)


@given(hard_states, entry_lists, bases, st.integers(0, 2**32 - 1), st.integers(0, 2000))
def test_record_round_trips(
    hard_state: HardState | None, entries: list[Entry], base: Base | None, chain: int, sector: int
) -> None:
    body, count = encode_items(hard_state, entries, base)
    offset = sector * SECTOR_BYTES
    record, new_chain = encode_record(
        RecordKind.ITEMS, body, count, number=sector + 1, offset=offset, chain=chain
    )
    result = scan_record(bytes(offset) + record + bytes(SECTOR_BYTES), offset, number=sector + 1, chain=chain)
    assert result == WalRecord(RecordKind.ITEMS, hard_state, entries, base, offset + len(record), new_chain)


@given(st.binary(max_size=200), st.integers(0, 10))
def test_arbitrary_bytes_decode_or_raise_value_error(body: bytes, count: int) -> None:
    try:
        hard_state, entries, base = decode_items(body, count)
    except ValueError:
        return
    # The bytes happened to be valid. Decoding must not have invented data.
    encoded, _ = encode_items(hard_state, entries, base)
    assert len(encoded) <= len(body)


@given(entry_lists.filter(bool))
def test_record_has_no_all_zero_sector(entries: list[Entry]) -> None:
    """An all-zero sector would look unwritten."""
    record = make_record(*entries)
    sectors = [record[start : start + SECTOR_BYTES] for start in range(0, len(record), SECTOR_BYTES)]
    assert all(any(sector) for sector in sectors)


def test_zero_filled_entry_is_torn_only_if_sector_is_missing() -> None:
    record = make_record(entry(2, term=1, data=bytes(2000)))
    sectors = [record[start : start + SECTOR_BYTES] for start in range(0, len(record), SECTOR_BYTES)]
    assert len(sectors) == 5

    # A crash can leave any subset of the sectors on disk.
    for written in product((True, False), repeat=len(sectors)):
        raw = b"".join(
            sector if is_written else bytes(SECTOR_BYTES)
            for sector, is_written in zip(sectors, written, strict=True)
        )
        result = scan(raw)
        if all(written):
            assert isinstance(result, WalRecord)
        elif any(written):
            # `TornWrite` reports where the last written sector ends.
            last = max(number for number, is_written in enumerate(written, 1) if is_written)
            assert result == TornWrite(OFFSET + last * SECTOR_BYTES)
        else:
            assert result == EndOfLog()


def test_missing_sector_before_later_data_is_corrupt() -> None:
    record = bytearray(make_record(entry(2, term=1, data=b"d" * 2000)))
    record[SECTOR_BYTES : 2 * SECTOR_BYTES] = bytes(SECTOR_BYTES)
    assert isinstance(scan(bytes(record)), TornWrite)
    assert isinstance(scan(bytes(record), after=bytes(1024) + b"\1" + bytes(1023)), Corruption)


def test_missing_first_sector_before_later_record_is_corrupt() -> None:
    record = make_record(TWO_SECTOR_ENTRY)
    later, _ = encode_record(
        RecordKind.ITEMS,
        *encode_items(None, [entry(3)]),
        number=2,
        offset=OFFSET + len(record),
        chain=CHAIN + 1,
    )
    without_first_sector = bytes(SECTOR_BYTES) + record[SECTOR_BYTES:]

    assert isinstance(scan(without_first_sector), TornWrite)
    assert isinstance(scan(without_first_sector, after=later + bytes(SECTOR_BYTES)), Corruption)
    assert isinstance(scan(bytes(len(record)), after=later + bytes(SECTOR_BYTES)), Corruption)


def test_bit_flip_is_never_mistaken_for_torn_write() -> None:
    """A flip in the length could extend the record into trailing zeros, which resemble unwritten sectors."""
    record = make_record(entry(2, term=1, data=bytes(600)))
    for bit in range(len(record) * 8):
        flipped = bytearray(record)
        flipped[bit // 8] ^= 1 << (bit % 8)
        assert isinstance(scan(bytes(flipped)), Corruption), bit


@pytest.mark.parametrize(
    ("written_at", "scanned_at"),
    [
        pytest.param(OFFSET - SECTOR_BYTES, OFFSET - SECTOR_BYTES, id="one sector early"),
        pytest.param(OFFSET + SECTOR_BYTES, OFFSET, id="after a gap of one sector"),
        pytest.param(OFFSET + 2 * SECTOR_BYTES, OFFSET, id="after a gap of two sectors"),
    ],
)
def test_record_at_wrong_offset_is_corrupt(written_at: int, scanned_at: int) -> None:
    record = make_record(TWO_SECTOR_ENTRY)  # valid only at OFFSET
    raw = bytes(written_at) + record + UNUSED_SPACE
    assert isinstance(scan_record(raw, scanned_at, number=1, chain=CHAIN), Corruption)


def test_record_with_wrong_chain_or_number_is_corrupt() -> None:
    raw = bytes(OFFSET) + make_record(entry(2))
    assert isinstance(scan_record(raw, OFFSET, number=1, chain=CHAIN + 1), Corruption)
    assert isinstance(scan_record(raw, OFFSET, number=2, chain=CHAIN), Corruption)


def test_record_exceeding_segment_is_corrupt() -> None:
    record = make_record(TWO_SECTOR_ENTRY)
    assert isinstance(scan(record[:SECTOR_BYTES], after=b""), Corruption)
