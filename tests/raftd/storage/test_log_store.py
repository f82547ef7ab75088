"""Model-based tests for the in-memory view of the durable log."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.raft.log import LogReader
from raftd.raft.types import Entry, EntryType, entry_bytes
from raftd.storage.writer_thread import LogStore
from tests.raftd.storage.logs import entry


def test_implements_log_reader() -> None:
    reader: LogReader = LogStore()
    assert (reader.first_index, reader.last_index, reader.term(0)) == (1, 0, 0)


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(1, 5)), max_size=8), st.integers(0, 3))
def test_append_overwrites_conflicting_suffix(appends: list[tuple[int, int]], base: int) -> None:
    store = LogStore(base_index=base, base_term=1)
    model: list[Entry] = []
    for term, (overlap, count) in enumerate(appends, 2):
        first = base + 1 + max(0, len(model) - overlap)
        new_entries = [entry(index, term) for index in range(first, first + count)]
        model = model[: first - base - 1] + new_entries
        store.append(new_entries)

    assert store.entries(store.first_index, store.last_index + 1, 10**9) == model
    assert [store.term(item.index) for item in model] == [item.term for item in model]
    assert (store.first_index, store.last_index) == (base + 1, base + len(model))
    assert store.term(base) == 1


@given(st.lists(st.binary(max_size=40), min_size=1, max_size=8), st.data())
def test_entries_respects_byte_limit_but_returns_at_least_one(
    payloads: list[bytes], data: st.DataObject
) -> None:
    store = LogStore([entry(index, 1, payload) for index, payload in enumerate(payloads, 1)])
    low = data.draw(st.integers(1, len(payloads)))
    high = data.draw(st.integers(low + 1, len(payloads) + 1))
    limit = data.draw(st.integers(0, 300))

    entries = store.entries(low, high, limit)
    assert [item.index for item in entries] == list(range(low, low + len(entries)))
    size = sum(map(entry_bytes, entries))
    assert len(entries) == 1 or size <= limit
    if entries[-1].index < high - 1:
        assert size + entry_bytes(store.entry(entries[-1].index + 1)) > limit


def test_empty_range_returns_no_entries() -> None:
    assert LogStore([entry(1)]).entries(1, 1, 0) == []


@pytest.mark.parametrize(("low", "high"), [(0, 2), (2, 4), (4, 5)])
def test_out_of_bounds_range_is_rejected(low: int, high: int) -> None:
    with pytest.raises(IndexError):
        LogStore([entry(1), entry(2)]).entries(low, high, 100)


@pytest.mark.parametrize("entries", [[entry(4)], [entry(3), entry(5)], [entry(0)]])
def test_non_contiguous_append_is_rejected(entries: list[Entry]) -> None:
    store = LogStore([entry(1), entry(2)])
    with pytest.raises(IndexError):
        store.append(entries)
    assert store.last_index == 2


def test_term_is_known_from_base_to_last_index() -> None:
    store = LogStore([entry(8, 3)], base_index=7, base_term=2)
    assert (store.term(7), store.term(8)) == (2, 3)
    for index in (6, 9):
        with pytest.raises(IndexError):
            store.term(index)


def test_compaction_index_respects_entry_and_byte_limits() -> None:
    log = LogStore([Entry(1, index, EntryType.NORMAL, b"x" * 100) for index in range(1, 21)])
    entry_size = entry_bytes(log.entry(1))
    assert log.compaction_index(15, 5, 1 << 20) == 10
    assert log.compaction_index(15, 0, 1 << 20) == 15
    assert log.compaction_index(15, 5, 3 * entry_size) == 12
    assert log.compaction_index(15, 5, entry_size - 1) == 15
    log.compact(12)
    assert log.compaction_index(15, 5, 1 << 20) == 12, "nothing to compact"
