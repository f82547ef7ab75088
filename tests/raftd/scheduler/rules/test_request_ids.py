"""Tests for the request id table."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.scheduler.state.model import RequestRecord
from raftd.scheduler.state.tables import RequestTable, key_to_request_id, request_key, unpack_request
from tests.raftd.scheduler.invariants import request_records

ids = (
    st.sampled_from(("", "a", "\0a", "\0\0a", "sweep-1", "0" * 12 + "-" + "0" * 20, "0" * 32))
    | st.from_regex(r"\A[0-9a-f]{12}-[0-9a-f]{20}\Z")
    | st.text(max_size=128)
)
u64 = st.integers(0, 2**64 - 1)
records = st.builds(
    RequestRecord, ids, st.binary(max_size=16), u64, u64, st.none() | st.integers(1, 2**64 - 1), u64
)


@given(ids, ids)
def test_each_request_id_has_a_unique_key(one: str, other: str) -> None:
    assert key_to_request_id(request_key(one)) == one
    assert (request_key(one) == request_key(other)) == (one == other)


moves = st.lists(st.sampled_from(("add", "add", "forget", "hold", "drop")), max_size=60)


@given(st.lists(records, max_size=20, unique_by=lambda record: record.request_id), moves)
def test_a_request_table_behaves_like_a_simple_model(made: list[RequestRecord], moves: list[str]) -> None:
    table, coming = RequestTable(), iter(made)
    line, held = dict[int, RequestRecord](), dict[int, RequestRecord]()
    frozen = []
    for move in moves:
        if move == "add" and (record := next(coming, None)) is not None:
            line[table.next_number] = replace(record, number=table.next_number)
            table.add(record)
        elif move == "forget" and line:
            table.evict_oldest()
            del line[min(line)]
        elif move == "hold" and line:
            table.retain_oldest()
            number = min(line)
            held[number] = line.pop(number)
        elif move == "drop":
            dropped = {one.request_id for one in made[::2]}
            for request_id in dropped:
                table.evict_retained(request_id)
            held = {number: one for number, one in held.items() if one.request_id not in dropped}
        kept = dict(sorted((held | line).items()))
        frozen.append((table.freeze(), kept, line.copy(), table.oldest_number, table.next_number))
        assert request_records(table) == list(kept.values())
        assert table.oldest == next(iter(line.values()), None)
        assert len(table) == len(kept)
        known = {one.request_id: one for one in kept.values()}
        assert [table.get(one.request_id) for one in made] == [known.get(one.request_id) for one in made]
        assert list(line) == list(range(table.oldest_number, table.next_number))
    for chunks, then, line_then, oldest_number, next_number in frozen:
        records_then = [unpack_request(key, data) for chunk in chunks for key, data in chunk.items()]
        assert {record.number: record for record in records_then} == then
        again = RequestTable.thaw(reversed(chunks), oldest_number, next_number)
        assert request_records(again) == list(then.values())
        assert again.oldest == next(iter(line_then.values()), None)


def test_an_empty_request_table_has_no_oldest_record() -> None:
    with pytest.raises(IndexError):
        RequestTable().evict_oldest()


def test_similar_request_ids_are_spread_over_many_buckets() -> None:
    """After a snapshot, a write first copies the bucket that it changes. So all buckets must be small."""
    for form in ("sweep-{:06}", "{:06}.task", "0190c0ffee00-{:06x}feedfeedfeedbe"):
        table = RequestTable()
        for number in range(20_000):
            table.add(RequestRecord(form.format(number), b"d", 1, 1, None, 1))
        assert max(map(len, table.freeze())) < 100
