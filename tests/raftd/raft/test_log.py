"""Model-based tests for the log, its unstable tail and the in-flight window.

The unstable tail holds the entries that are not on disk yet; `MemoryLog` stands in for those that are. `make_log(1,
1, 2)` returns entries 1 to 3 with these terms.
"""

from collections import deque
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftd.raft.log import Log
from raftd.raft.progress import Inflights
from raftd.raft.types import Entry, EntryType, InvariantViolation, entry_bytes
from tests.raftd.raft.memory_log import MemoryLog, make_log
from tests.support import EFFORT

TERMS = st.lists(st.integers(1, 5), max_size=12).map(sorted)


class LogAgainstModel(RuleBasedStateMachine):
    """Append, truncate and write entries in any order, and compare the log with a simple list."""

    def __init__(self) -> None:
        super().__init__()
        self.reader = MemoryLog()
        self.log = Log(self.reader, commit=0, applied=0)
        self.model: list[Entry] = []
        self.disk: list[Entry] = []
        # Writes in progress, oldest first, as (Ready number, entries).
        self.writes: deque[tuple[int, tuple[Entry, ...]]] = deque()
        self.ready_number = 0
        self.serial = 0  # gives every entry unique data, so that an overwritten one is recognized

    @rule(keep=st.integers(0, 30), terms=st.lists(st.integers(1, 3), min_size=1, max_size=4))
    def append(self, keep: int, terms: list[int]) -> None:
        # Overwrite everything after the first `keep` entries, but never a committed entry.
        keep = max(min(keep, len(self.model)), self.log.commit)
        entries: list[Entry] = []
        for term in terms:
            self.serial += 1
            entries.append(Entry(term, keep + len(entries) + 1, EntryType.NORMAL, b"%d" % self.serial))
        self.log.append(entries)
        self.model[keep:] = entries

    @rule()
    def begin_write(self) -> None:
        self.ready_number += 1
        entries = self.log.unstable.take(self.ready_number)
        if entries:
            self.writes.append((self.ready_number, entries))

    @precondition(lambda self: self.writes)
    @rule(count=st.integers(1, 3))
    def complete_writes(self, count: int) -> None:
        number = 0
        for _ in range(min(count, len(self.writes))):
            number, entries = self.writes.popleft()
            self.reader.write(entries)
            self.disk[entries[0].index - 1 :] = entries
        self.log.unstable.durable(number)

    @rule(index=st.integers(0, 30))
    def commit(self, index: int) -> None:
        self.log.commit_to(min(index, len(self.model)))

    @rule(max_bytes=st.integers(1, 200))
    def apply(self, max_bytes: int) -> None:
        before = self.log.handed_out
        # `durable_commit` matters only for membership changes, and this log has none.
        entries = self.log.take_committed(max_bytes, durable_commit=0)
        assert list(entries) == self.model[before : before + len(entries)]
        assert list(entries) == self.disk[before : before + len(entries)]

    @invariant()
    def log_matches_model(self) -> None:
        assert self.log.last_index == len(self.model)
        entries, _ = self.log.slice(low=1, high=len(self.model) + 1, max_bytes=10**9)
        assert list(entries) == self.model
        assert self.log.term(0) == 0
        for index, entry in enumerate(self.model, start=1):
            assert self.log.term(index) == entry.term
        assert self.log.term(len(self.model) + 1) is None

    @invariant()
    def durable_prefix_is_on_disk_and_has_no_pending_writes(self) -> None:
        durable = self.log.durable_index
        assert self.disk[:durable] == self.model[:durable]
        assert all(entries[0].index > durable for _, entries in self.writes)

    @invariant()
    def log_is_durable_once_writes_complete(self) -> None:
        if not self.writes and not self.log.unstable.has_untaken():
            assert self.log.durable_index == len(self.model)


TestLogAgainstModel = LogAgainstModel.TestCase
TestLogAgainstModel.settings = settings(max_examples=100 * EFFORT, stateful_step_count=40)


def build_log(terms: list[int], durable: int) -> Log:
    """Return a log with these entry terms, whose first ``durable`` entries are on disk."""
    entries = make_log(*terms)
    log = Log(MemoryLog(entries[:durable]), commit=0, applied=0)
    if entries[durable:]:
        log.append(entries[durable:])
    return log


@given(terms=TERMS, data=st.data())
def test_slice_respects_byte_limit_across_unstable_boundary(terms: list[int], data: st.DataObject) -> None:
    durable = data.draw(st.integers(0, len(terms)), label="durable")
    low = data.draw(st.integers(1, len(terms) + 1), label="low")
    high = data.draw(st.integers(low, len(terms) + 1), label="high")
    limit = data.draw(st.integers(1, 300), label="limit")

    entries, size = build_log(terms, durable).slice(low, high, limit)
    assert list(entries) == make_log(*terms)[low - 1 : low - 1 + len(entries)]
    assert size == sum(map(entry_bytes, entries))
    assert size <= limit or len(entries) == 1
    # The slice is as long as possible: never empty, and one more entry would exceed the limit.
    if low < high:
        assert entries
        if len(entries) < high - low:
            assert size + entry_bytes(make_log(*terms)[low - 1 + len(entries)]) > limit


@given(terms=TERMS, index=st.integers(0, 15), term=st.integers(0, 6))
def test_conflict_hint_is_last_possible_match(terms: list[int], index: int, term: int) -> None:
    # All (index, term) positions within both bounds. (0, 0) is the position before the first entry.
    candidates = [(i, t) for i, t in enumerate([0, *terms]) if i <= index and t <= term]
    assert build_log(terms, durable=len(terms) // 2).last_at_or_below(index, term) == candidates[-1]


@given(local_terms=TERMS, leader_terms=TERMS, data=st.data())
def test_first_conflict_is_first_term_mismatch(
    local_terms: list[int], leader_terms: list[int], data: st.DataObject
) -> None:
    start = data.draw(st.integers(0, min(len(local_terms), len(leader_terms))), label="start")
    entries = make_log(*leader_terms)[start:]
    matching_count = 0
    for entry in entries:
        if entry.index > len(local_terms) or local_terms[entry.index - 1] != entry.term:
            break
        matching_count += 1
    assert build_log(local_terms, durable=len(local_terms) // 2).first_conflict(entries) == matching_count


@given(first=TERMS, second=TERMS)
def test_up_to_date_is_total_order(first: list[int], second: list[int]) -> None:
    def is_up_to_date(candidate: list[int], voter: list[int]) -> bool:
        return build_log(voter, durable=0).is_up_to_date(len(candidate), candidate[-1] if candidate else 0)

    assert is_up_to_date(first, second) or is_up_to_date(second, first)
    same_last_entry = len(first) == len(second) and first[-1:] == second[-1:]
    assert (is_up_to_date(first, second) and is_up_to_date(second, first)) == same_last_entry


def test_compaction_keeps_term_of_last_removed_entry() -> None:
    reader = MemoryLog(make_log(1, 1, 2, 3))
    reader.compact(3)
    log = Log(reader, commit=4, applied=3)
    assert {index: log.term(index) for index in range(1, 6)} == {1: None, 2: None, 3: 2, 4: 3, 5: None}
    # The entries of term 1 are gone, so the search stops at the last compacted (index, term).
    assert log.last_at_or_below(index=9, term=1) == (3, 2)


def test_append_with_gap_raises() -> None:
    with pytest.raises(InvariantViolation, match="gap"):
        build_log([1], durable=1).append([Entry(term=1, index=3, type=EntryType.NORMAL, data=b"")])


def test_missing_entries_cannot_be_committed() -> None:
    with pytest.raises(InvariantViolation, match="ends at 1"):
        build_log([1], durable=1).commit_to(2)


def test_applied_index_beyond_commit_raises() -> None:
    with pytest.raises(InvariantViolation, match="applied index 2"):
        Log(MemoryLog(make_log(1, 1)), commit=1, applied=2)


class Send(NamedTuple):
    entry_count: int
    size_bytes: int


class Ack(NamedTuple):
    match_index: int


SENDS = st.builds(Send, entry_count=st.integers(1, 3), size_bytes=st.integers(1, 50))
ACKS = st.builds(Ack, match_index=st.integers(0, 60))


@given(st.lists(SENDS | ACKS))
def test_inflight_window_matches_model(steps: list[Send | Ack]) -> None:
    window = Inflights(max_count=3, max_bytes=100)
    model: list[tuple[int, int]] = []  # (last index, size) of each unacknowledged message
    last_index = 0
    for step in steps:
        if isinstance(step, Ack):
            window.free_to(step.match_index)
            model = [(index, size) for index, size in model if index > step.match_index]
        elif not window.is_full():
            last_index += step.entry_count
            window.add(last_index, step.size_bytes)
            model.append((last_index, step.size_bytes))
        assert len(window) == len(model)
        assert window.bytes == sum(size for _, size in model)
        assert window.is_full() == (len(model) >= 3 or sum(size for _, size in model) >= 100)

    window.clear()
    assert len(window) == 0
    assert window.bytes == 0


def test_window_halves_on_rejection_and_grows_per_ack() -> None:
    message_bytes = 1
    window = Inflights(max_count=8, max_bytes=1000)
    window.rejected()
    assert window.count_limit == 4
    for index in range(1, 5):
        assert not window.is_full()
        window.add(index, message_bytes)
    assert window.is_full()

    window.free_to(3)
    assert window.count_limit == 4 + 3  # one more per acknowledged message

    for _ in range(10):
        window.rejected()
    # At least one message can always be sent.
    assert window.count_limit == 1

    window.clear()
    for index in range(5, 30):
        window.add(index, message_bytes)
        window.free_to(index)
    assert window.count_limit == window.max_count
