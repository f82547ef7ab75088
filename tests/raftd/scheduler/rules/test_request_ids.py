"""Tests for the request id table.

Records are numbered on arrival and expire in that order. An expired record is either evicted, or *retained* until
``evict_retained``.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.scheduler.state.model import RequestRecord
from raftd.scheduler.state.tables import RequestTable, key_to_request_id, request_key, unpack_request
from tests.raftd.scheduler.invariants import request_records

# SDK ids (12 and 20 hex digits) have a compact key encoding. Lookalikes and leading NULs must not collide.
ids = (
    st.sampled_from(("", "a", "\0a", "\0\0a", "sweep-1", "0" * 12 + "-" + "0" * 20, "0" * 32))
    | st.from_regex(r"\A[0-9a-f]{12}-[0-9a-f]{20}\Z")
    | st.text(max_size=128)
)
u64 = st.integers(0, 2**64 - 1)
records = st.builds(
    RequestRecord,
    request_id=ids,
    digest=st.binary(max_size=16),
    first_task_id=u64,
    count=u64,
    job_id=st.none() | st.integers(1, 2**64 - 1),
    expires_at_ms=u64,
)


@given(ids, ids)
def test_each_request_id_has_unique_key(first: str, second: str) -> None:
    assert key_to_request_id(request_key(first)) == first
    assert (request_key(first) == request_key(second)) == (first == second)


# "add" is listed twice so that the table tends to grow.
operation_lists = st.lists(st.sampled_from(("add", "add", "evict", "retain", "evict retained")), max_size=60)


@given(st.lists(records, max_size=20, unique_by=lambda record: record.request_id), operation_lists)
def test_request_table_matches_dict_model(requests: list[RequestRecord], operations: list[str]) -> None:
    table = RequestTable()
    remaining = list(requests)
    unexpired: dict[int, RequestRecord] = {}
    retained: dict[int, RequestRecord] = {}
    snapshots = []

    for operation in operations:
        if operation == "add" and remaining:
            record = remaining.pop(0)
            unexpired[table.next_number] = replace(record, number=table.next_number)
            table.add(record)
        elif operation == "evict" and unexpired:
            table.evict_oldest()
            del unexpired[min(unexpired)]
        elif operation == "retain" and unexpired:
            table.retain_oldest()
            number = min(unexpired)
            retained[number] = unexpired.pop(number)
        elif operation == "evict retained":
            # Try every other id. Those that are unexpired or unknown must be ignored.
            dropped = {request.request_id for request in requests[::2]}
            for request_id in dropped:
                table.evict_retained(request_id)
            retained = {
                number: request for number, request in retained.items() if request.request_id not in dropped
            }

        expected = dict(sorted((retained | unexpired).items()))
        snapshots.append((table.freeze(), expected, unexpired.copy(), table.oldest_number, table.next_number))
        assert request_records(table) == list(expected.values())
        assert table.oldest == next(iter(unexpired.values()), None)
        assert len(table) == len(expected)

        by_id = {request.request_id: request for request in expected.values()}
        for request in requests:
            assert table.get(request.request_id) == by_id.get(request.request_id)
        assert list(unexpired) == list(range(table.oldest_number, table.next_number))

    # Later operations did not affect the snapshots.
    for chunks, expected_then, unexpired_then, oldest_number, next_number in snapshots:
        records_then = [unpack_request(key, data) for chunk in chunks for key, data in chunk.items()]
        assert {record.number: record for record in records_then} == expected_then
        restored = RequestTable.thaw(reversed(chunks), oldest_number, next_number)
        assert request_records(restored) == list(expected_then.values())
        assert restored.oldest == next(iter(unexpired_then.values()), None)


def test_empty_request_table_has_no_oldest_record() -> None:
    with pytest.raises(IndexError):
        RequestTable().evict_oldest()


def test_similar_request_ids_are_spread_over_many_buckets() -> None:
    """After a snapshot, buckets are copied on write, so all of them must be small."""
    for template in ("sweep-{:06}", "{:06}.task", "0190c0ffee00-{:06x}feedfeedfeedbe"):
        table = RequestTable()
        for number in range(20_000):
            table.add(
                RequestRecord(
                    template.format(number), b"d", first_task_id=1, count=1, job_id=None, expires_at_ms=1
                )
            )
        assert max(map(len, table.freeze())) < 100
