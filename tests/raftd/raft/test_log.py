"""Model-based tests for the log, its unstable tail and the in-flight window."""

from collections import deque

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
        self.writes: deque[tuple[int, tuple[Entry, ...]]] = deque()
        self.number = 0
        self.serial = 0

    @rule(keep=st.integers(0, 30), terms=st.lists(st.integers(1, 3), min_size=1, max_size=4))
    def append(self, keep: int, terms: list[int]) -> None:
        keep = max(min(keep, len(self.model)), self.log.commit)
        entries: list[Entry] = []
        for term in terms:
            self.serial += 1
            entries.append(Entry(term, keep + len(entries) + 1, EntryType.NORMAL, b"%d" % self.serial))
        self.log.append(entries)
        self.model[keep:] = entries

    @rule()
    def take(self) -> None:
        self.number += 1
        entries = self.log.unstable.take(self.number)
        if entries:
            self.writes.append((self.number, entries))

    @precondition(lambda self: self.writes)
    @rule(count=st.integers(1, 3))
    def complete(self, count: int) -> None:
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
    if low < high:
        assert entries
        if len(entries) < high - low:
            assert size + entry_bytes(make_log(*terms)[low - 1 + len(entries)]) > limit


@given(terms=TERMS, index=st.integers(0, 15), term=st.integers(0, 6))
def test_conflict_hint_is_last_possible_match(terms: list[int], index: int, term: int) -> None:
    candidates = [(i, t) for i, t in enumerate([0, *terms]) if i <= index and t <= term]
    assert build_log(terms, len(terms) // 2).last_at_or_below(index, term) == candidates[-1]


@given(local_terms=TERMS, leader_terms=TERMS, data=st.data())
def test_first_conflict_is_first_term_mismatch(
    local_terms: list[int], leader_terms: list[int], data: st.DataObject
) -> None:
    start = data.draw(st.integers(0, min(len(local_terms), len(leader_terms))), label="start")
    entries = make_log(*leader_terms)[start:]
    expected = 0
    for entry in entries:
        if entry.index > len(local_terms) or local_terms[entry.index - 1] != entry.term:
            break
        expected += 1
    assert build_log(local_terms, len(local_terms) // 2).first_conflict(entries) == expected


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
    assert [log.term(i) for i in range(1, 6)] == [None, None, 2, 3, None]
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


ADD_STEPS = st.tuples(st.just("add"), st.integers(1, 50))  # send a message of this size
FREE_STEPS = st.tuples(st.just("free"), st.integers(0, 60))  # acknowledge up to this index


@given(st.lists(ADD_STEPS | FREE_STEPS))
def test_inflight_window_matches_model(steps: list[tuple[str, int]]) -> None:
    window = Inflights(max_count=3, max_bytes=100)
    model: list[tuple[int, int]] = []
    last = 0
    for step, n in steps:
        if step == "add" and not window.is_full():
            last += 1 + n % 3
            window.add(last, n)
            model.append((last, n))
        elif step == "free":
            window.free_to(n)
            model = [(index, size) for index, size in model if index > n]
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
