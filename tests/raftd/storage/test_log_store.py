"""Model-based tests for the in-memory view of the durable log."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.raft.log import LogReader
from raftd.raft.types import Entry, entry_bytes
from raftd.storage.writer_thread import LogStore
from tests.raftd.storage.logs import entry


def test_implements_log_reader() -> None:
    reader: LogReader = LogStore()
    assert reader.first_index == 1
    assert reader.last_index == 0
    assert reader.term(0) == 0


@given(appends=st.lists(st.tuples(st.integers(0, 4), st.integers(1, 5)), max_size=8), base=st.integers(0, 3))
def test_append_overwrites_conflicting_suffix(appends: list[tuple[int, int]], base: int) -> None:
    """Each append replaces the last ``overlap`` entries with ``count`` new ones. The log is compacted to ``base``."""
    store = LogStore(base_index=base, base_term=1)
    model: list[Entry] = []
    for term, (overlap, count) in enumerate(appends, start=2):
        first = base + 1 + max(0, len(model) - overlap)
        new_entries = [entry(index, term) for index in range(first, first + count)]
        model = model[: first - base - 1] + new_entries
        store.append(new_entries)

    assert store.entries(store.first_index, store.last_index + 1, max_bytes=10**9) == model
    assert [store.term(item.index) for item in model] == [item.term for item in model]
    assert store.first_index == base + 1
    assert store.last_index == base + len(model)
    assert store.term(base) == 1


@given(st.lists(st.binary(max_size=40), min_size=1, max_size=8), st.data())
def test_entries_respects_byte_limit_but_returns_at_least_one(
    payloads: list[bytes], data: st.DataObject
) -> None:
    store = LogStore([entry(index, term=1, data=payload) for index, payload in enumerate(payloads, start=1)])
    low = data.draw(st.integers(1, len(payloads)))
    high = data.draw(st.integers(low + 1, len(payloads) + 1))
    limit = data.draw(st.integers(0, 300))

    entries = store.entries(low, high, limit)
    assert [item.index for item in entries] == list(range(low, low + len(entries)))
    size = sum(map(entry_bytes, entries))
    assert len(entries) == 1 or size <= limit
    # The result ends early only if the next entry would not fit.
    if entries[-1].index < high - 1:
        assert size + entry_bytes(store.entry(entries[-1].index + 1)) > limit


def test_empty_range_returns_no_entries() -> None:
    assert LogStore([entry(1)]).entries(low=1, high=1, max_bytes=0) == []


@pytest.mark.parametrize(
    ("low", "high"),
    [
        pytest.param(0, 2, id="starts before log"),
        pytest.param(2, 4, id="ends after log"),
        pytest.param(4, 5, id="starts after log"),
    ],
)
def test_out_of_bounds_range_is_rejected(low: int, high: int) -> None:
    with pytest.raises(IndexError):
        LogStore([entry(1), entry(2)]).entries(low, high, max_bytes=100)


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param([entry(4)], id="gap before"),
        pytest.param([entry(3), entry(5)], id="gap within"),
        pytest.param([entry(0)], id="before first index"),
    ],
)
def test_non_contiguous_append_is_rejected(entries: list[Entry]) -> None:
    store = LogStore([entry(1), entry(2)])
    with pytest.raises(IndexError):
        store.append(entries)
    assert store.last_index == 2


def test_term_is_known_from_base_to_last_index() -> None:
    store = LogStore([entry(8, term=3)], base_index=7, base_term=2)
    assert store.term(7) == 2
    assert store.term(8) == 3
    for index in (6, 9):
        with pytest.raises(IndexError):
            store.term(index)


PAYLOAD = b"x" * 100
ENTRY_BYTES = entry_bytes(entry(1, data=PAYLOAD))
AMPLE_BYTES = 1 << 20


@pytest.mark.parametrize(
    ("max_entries", "max_bytes", "kept_count"),
    [
        pytest.param(5, AMPLE_BYTES, 5, id="entry limit"),
        pytest.param(0, AMPLE_BYTES, 0, id="entry limit of zero"),
        pytest.param(5, 3 * ENTRY_BYTES, 3, id="byte limit"),
        pytest.param(5, ENTRY_BYTES - 1, 0, id="byte limit below one entry"),
    ],
)
def test_compaction_index_respects_entry_and_byte_limits(
    max_entries: int, max_bytes: int, kept_count: int
) -> None:
    log = LogStore([entry(index, data=PAYLOAD) for index in range(1, 21)])
    snapshot_index = 15
    assert log.compaction_index(snapshot_index, max_entries, max_bytes) == snapshot_index - kept_count


def test_compaction_index_never_precedes_earlier_compaction() -> None:
    log = LogStore([entry(index, data=PAYLOAD) for index in range(1, 21)])
    log.compact(12)
    assert log.compaction_index(index=15, snapshot_catchup_entries=5, kept_bytes=AMPLE_BYTES) == 12
