"""Tests for WAL records: encoding, decoding, torn writes and corruption."""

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
OFFSET = 1024


def make_record(*entries: Entry) -> bytes:
    record, _ = encode_record(
        RecordKind.ITEMS, *encode_items(None, entries), number=1, offset=OFFSET, chain=CHAIN
    )
    return record


def scan(record: bytes, after: bytes = bytes(2048)) -> WalRecord | EndOfLog | TornWrite | Corruption:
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
def test_invalid_items_raise_value_error(body: bytes, count: int) -> None:
    try:
        hard_state, entries, base = decode_items(body, count)
    except ValueError:
        return
    encoded, _ = encode_items(hard_state, entries, base)
    assert len(encoded) <= len(body)


@given(entry_lists.filter(bool))
def test_record_has_no_all_zero_sector(entries: list[Entry]) -> None:
    record = make_record(*entries)
    sectors = [record[start : start + SECTOR_BYTES] for start in range(0, len(record), SECTOR_BYTES)]
    assert all(any(sector) for sector in sectors)


def test_zero_filled_entry_is_torn_only_if_sector_is_missing() -> None:
    record = make_record(entry(2, term=1, data=bytes(2000)))
    sectors = [record[start : start + SECTOR_BYTES] for start in range(0, len(record), SECTOR_BYTES)]
    assert len(sectors) == 5

    for written in product((True, False), repeat=len(sectors)):
        raw = b"".join(
            sector if is_written else bytes(SECTOR_BYTES)
            for sector, is_written in zip(sectors, written, strict=True)
        )
        result = scan(raw)
        if all(written):
            assert isinstance(result, WalRecord)
        elif any(written):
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
    record = make_record(entry(2, term=1, data=b"d" * 600))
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


@pytest.mark.parametrize("shift", [-SECTOR_BYTES, SECTOR_BYTES, 2 * SECTOR_BYTES])
def test_record_at_wrong_offset_is_corrupt(shift: int) -> None:
    record = make_record(entry(2, term=1, data=b"d" * 600))
    raw = bytes(OFFSET + shift) + record + bytes(2048)
    assert isinstance(scan_record(raw, OFFSET + min(shift, 0), number=1, chain=CHAIN), Corruption)


def test_record_with_wrong_chain_or_number_is_corrupt() -> None:
    raw = bytes(OFFSET) + make_record(entry(2))
    assert isinstance(scan_record(raw, OFFSET, number=1, chain=CHAIN + 1), Corruption)
    assert isinstance(scan_record(raw, OFFSET, number=2, chain=CHAIN), Corruption)


def test_record_exceeding_segment_is_corrupt() -> None:
    record = make_record(entry(2, term=1, data=b"d" * 600))
    assert isinstance(
        scan_record(bytes(OFFSET) + record[:SECTOR_BYTES], OFFSET, number=1, chain=CHAIN), Corruption
    )
