"""Tests for salvaging and merging corrupt logs."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftd.backup.log_merge import MergedLog, merge_logs
from raftd.backup.salvage_log import START, EntryId, SalvagedLog, salvage_log
from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from raftd.storage.segment import SECTOR_BYTES
from raftd.storage.wal import Wal
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER_ID, STORE_ID, entry, make_log, reopen
from tests.support import EFFORT
from tests.verification.sim.disk import SimulatedDisk


def large_entry(index: int, term: int) -> Entry:
    """Return an entry whose record fills sectors that no other entry shares."""
    return entry(index, term, b"<%d.%d>" % (term, index) * 80)


class Node:
    """One node with a real log on a simulated disk."""

    def __init__(self, number: int) -> None:
        self.disk = SimulatedDisk()
        self.store_id = STORE_ID + number
        make_log(self.disk, store_id=self.store_id)
        self.wal: Wal = reopen(self.disk, store_id=self.store_id)[0]
        self.log = [BOOTSTRAP]
        self.term = 1
        self.commit = 1
        self.match_index: dict[int, int] = {}
        """A leader's highest replicated index, by store id."""

    @property
    def last(self) -> tuple[int, int]:
        return self.log[-1].term, self.log[-1].index

    def write(self, *entries: Entry) -> None:
        """Append entries, replacing any at the same indexes."""
        if entries:
            self.log = [*self.log[: entries[0].index - 1], *entries]
        self.wal.append(HardState(term=self.term, vote=0, commit=self.commit), entries, sync=True)
        self.wal.acknowledge()

    def lead(self, term: int) -> None:
        self.term = term
        self.match_index = {}
        self.write(large_entry(len(self.log) + 1, term))

    def salvage(self) -> SalvagedLog:
        return salvage_log(
            self.disk, "/log", cluster_id=CLUSTER_ID, store_id=self.store_id, mark_path="/log-end"
        )

    def segments(self) -> list[str]:
        return [f"/log/{name}" for name in self.disk.listdir("/log") if name.endswith(".wal")]

    def flip_bit(self, rng: random.Random) -> None:
        """Flip one bit of the log."""
        path = rng.choice(self.segments())
        self.disk.flip_bit(path, rng.randrange(8 * len(self.disk.read(path))))

    def corrupt(self, index: int) -> bool:
        """Overwrite a sector of an entry's data. Return False if it is already corrupt."""
        data = b"".join(self.log[index - 1].data.partition(b">")[:2])  # the first "<term.index>"
        matches = [(path, self.disk.read(path).find(data)) for path in self.segments()]
        path, offset = max(matches, key=lambda match: match[1])
        if offset > 0:
            self.disk.overwrite(path, b"?" * SECTOR_BYTES, offset // SECTOR_BYTES * SECTOR_BYTES)
        return offset > 0

    def lose_last_sector(self, fill: bytes = b"\0") -> None:
        """Fill the log's last sector with this byte. Zeros make it look unwritten."""
        path = self.segments()[-1]
        end = len(self.disk.read(path).rstrip(b"\0"))
        self.disk.overwrite(path, fill * SECTOR_BYTES, (end - 1) // SECTOR_BYTES * SECTOR_BYTES)


def lossless_merge(log: Sequence[Entry], base: EntryId = START) -> MergedLog:
    """Return the expected result of a lossless merge."""
    return MergedLog(base, tuple(log), lost_index=0, end_index=log[-1].index)


def entry_ids(log: Sequence[Entry]) -> list[tuple[int, int]]:
    """Return the (term, index) of each entry."""
    return [(item.term, item.index) for item in log]


def merge_nodes(*nodes: Node, snapshots: Sequence[EntryId] = ()) -> MergedLog:
    return merge_logs([node.salvage() for node in nodes], snapshots)


@pytest.fixture
def pair() -> tuple[Node, Node]:
    """Two nodes with the same log."""
    nodes = Node(0), Node(1)
    for node in nodes:
        node.term = 2
        for index in range(2, 12):
            node.write(large_entry(index, term=2))
    return nodes


def test_longer_log_of_stale_leader_loses() -> None:
    old_leader, new_leader = Node(0), Node(1)
    for node in (old_leader, new_leader):
        node.write(entry(index=2))
    old_leader.write(*(entry(index, term=1, data=b"old") for index in range(3, 20)))
    new_leader.lead(2)
    assert entry_ids(merge_nodes(old_leader, new_leader).entries) == [(1, 1), (1, 2), (2, 3)]


def make_figure_8(commit_index: int) -> tuple[Node, Node]:
    """Build the situation of Figure 8 in the Raft paper.

    Return a node with 22 entries of term 1, and one whose entry 3 of term 2 was never replicated.
    """
    follower, stale_leader = Node(0), Node(1)
    for node in (follower, stale_leader):
        node.write(large_entry(index=2, term=1))
    stale_leader.lead(2)
    follower.term = 3
    follower.commit = commit_index
    follower.write(*(large_entry(index, term=1) for index in range(3, 23)))
    return follower, stale_leader


def test_commit_index_outranks_higher_term() -> None:
    follower, stale_leader = make_figure_8(commit_index=22)
    assert merge_nodes(follower, stale_leader) == lossless_merge(follower.log)
    assert merge_nodes(stale_leader, follower) == lossless_merge(follower.log)


def test_higher_term_outranks_uncommitted_entries() -> None:
    follower, stale_leader = make_figure_8(commit_index=2)
    assert merge_nodes(follower, stale_leader) == lossless_merge(stale_leader.log)


def test_snapshot_outranks_higher_term() -> None:
    follower, stale_leader = make_figure_8(commit_index=2)
    snapshot = EntryId(term=1, index=10)
    merged = merge_nodes(follower, stale_leader, snapshots=[snapshot])
    assert merged == lossless_merge(follower.log[10:], base=snapshot)


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_entries_after_conflict_with_commit_index_are_dropped(is_corrupt: bool) -> None:
    follower, stale_leader = make_figure_8(commit_index=4)
    for index in range(4, 30):
        stale_leader.write(large_entry(index, term=2))
    if is_corrupt:
        assert stale_leader.corrupt(10)
    else:
        stale_leader.lead(4)
    assert merge_nodes(follower, stale_leader) == lossless_merge(follower.log)


def test_commit_index_counts_even_if_its_entry_is_corrupt() -> None:
    follower, stale_leader = make_figure_8(commit_index=2)
    follower.commit = 10
    follower.write(large_entry(index=23, term=1))
    assert follower.corrupt(10)
    assert merge_nodes(follower, stale_leader) == merge_nodes(follower)


def test_prefix_of_conflicting_log_is_still_used() -> None:
    follower, stale_leader = make_figure_8(commit_index=22)
    assert follower.corrupt(2)
    assert merge_nodes(follower, stale_leader) == lossless_merge(follower.log)


def test_corrupt_entry_is_not_filled_from_stale_leader() -> None:
    old_leader, new_leader = Node(0), Node(1)
    old_leader.write(*(large_entry(index, term=1) for index in range(2, 9)))
    new_leader.write(large_entry(index=2, term=1))
    new_leader.term = 2
    for index in range(3, 9):
        new_leader.write(large_entry(index, term=2))

    assert new_leader.corrupt(5)

    merged = merge_nodes(old_leader, new_leader)
    assert merged.lost_index == 5
    assert entry_ids(merged.entries) == [(1, 1), (1, 2), (2, 3), (2, 4)]


def test_overwritten_entry_does_not_hide_lower_term_entries() -> None:
    node = Node(0)
    node.write(large_entry(index=2, term=1))
    node.lead(3)
    node.term = 4  # the leader of term 2 was elected again
    node.write(*(large_entry(index, term=2) for index in range(3, 6)))
    node.write(large_entry(index=6, term=4))
    node.write(large_entry(index=7, term=4))

    assert node.corrupt(6)

    merged = merge_nodes(node)
    assert merged.lost_index == 6
    assert entry_ids(merged.entries) == [(1, 1), (1, 2), (2, 3), (2, 4), (2, 5)]


def test_overwritten_entries_do_not_replace_lost_entries() -> None:
    old_leader, new_leader = Node(0), Node(1)
    for node in (old_leader, new_leader):
        node.write(large_entry(index=2, term=1))
    old_leader.lead(2)
    old_leader.write(*(large_entry(index, term=2) for index in range(4, 9)))
    new_leader.lead(3)
    new_leader.write(large_entry(index=4, term=3))

    assert new_leader.corrupt(3)

    merged = merge_nodes(old_leader, new_leader)
    assert merged.lost_index == 3
    assert entry_ids(merged.entries) == [(1, 1), (1, 2)]


def test_disjoint_corruption_loses_nothing(pair: tuple[Node, Node]) -> None:
    for index in (3, 5, 8):
        assert pair[0].corrupt(index)
    for index in (2, 4, 10):
        assert pair[1].corrupt(index)
    assert merge_nodes(*pair) == lossless_merge(pair[0].log)


def test_entry_corrupt_in_all_logs_truncates_merge(pair: tuple[Node, Node]) -> None:
    for node in pair:
        assert node.corrupt(7)
    assert merge_nodes(*pair) == MergedLog(START, tuple(pair[0].log[:6]), lost_index=7, end_index=11)
    # A snapshot after the corruption needs none of the entries before it.
    snapshot = EntryId(term=2, index=9)
    assert merge_nodes(*pair, snapshots=[snapshot]) == lossless_merge(pair[0].log[9:], base=snapshot)


def test_corrupt_tail_is_detected(pair: tuple[Node, Node]) -> None:
    assert pair[0].corrupt(11)
    salvaged = pair[0].salvage()
    assert salvaged.last == EntryId(term=2, index=10)
    assert salvaged.is_truncated is True
    assert not pair[1].salvage().is_truncated


def test_torn_write_is_not_corruption(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    node.wal.append(None, [large_entry(index=12, term=2)], sync=True)  # not acknowledged
    node.lose_last_sector()

    salvaged = node.salvage()
    assert salvaged.last == EntryId(term=2, index=11)
    assert salvaged.corruption == ""
    assert salvaged.is_truncated is False


def test_lost_acknowledged_entry_is_detected(pair: tuple[Node, Node]) -> None:
    pair[0].lose_last_sector()
    assert pair[0].salvage().is_truncated


def test_missing_segment_is_filled_from_other_log(pair: tuple[Node, Node]) -> None:
    pair[0].disk.remove(pair[0].segments()[1])
    assert pair[0].salvage().corruption
    assert merge_nodes(*pair) == lossless_merge(pair[0].log)
    assert merge_nodes(pair[0]).lost_index


def test_entries_possibly_overwritten_by_missing_segment_are_dropped() -> None:
    node = Node(0)
    for term, first, last in ((1, 2, 6), (2, 3, 9), (3, 4, 4)):
        node.term = term
        for index in range(first, last + 1):
            node.write(large_entry(index, term))
    _, second, _ = node.segments()
    node.disk.remove(second)  # with entry 3 of term 2

    merged = merge_nodes(node)
    assert merged.lost_index == 3
    assert entry_ids(merged.entries) == [(1, 1), (1, 2)]


def test_corrupt_vote_after_committed_entries_loses_nothing() -> None:
    node = Node(0)
    node.write(large_entry(index=2, term=1))
    node.commit = 2
    node.write()
    node.term = 2
    node.write()  # a vote
    node.lose_last_sector(b"?")
    node.write(large_entry(index=3, term=2))

    assert merge_nodes(node) == lossless_merge(node.log)


def test_log_can_start_after_snapshot(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    snapshot = EntryId(term=3, index=20)
    entries = [entry(index=21, term=3)]
    node.wal.install(
        Snapshot(index=20, term=3, configuration=Configuration((1,))),
        HardState(term=3, vote=0, commit=20),
        entries,
    )
    assert merge_nodes(*pair, snapshots=[snapshot]) == lossless_merge(entries, base=snapshot)

    # Without an intact snapshot, only the old log of the other node is left.
    assert merge_nodes(*pair) == MergedLog(START, tuple(pair[1].log), lost_index=20, end_index=21)


def test_single_bit_flip_is_repaired(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    rng = random.Random(1)
    for _ in range(25 * EFFORT):
        path = rng.choice(node.segments())
        bit = rng.randrange(8 * len(node.disk.read(path)))
        node.disk.flip_bit(path, bit)
        salvaged = node.salvage()
        assert salvaged.corruption
        assert not salvaged.is_truncated
        assert merge_logs([salvaged], snapshots=()) == lossless_merge(node.log), (path, bit)
        node.disk.flip_bit(path, bit)


class History:
    """Five nodes that elect leaders and replicate logs by Raft's rules, under heavy message loss.

    Attributes:
        committed: the log up to the highest entry that a leader has committed.
        logs: for each entry, the log up to this entry.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.nodes = [Node(number) for number in range(5)]
        self.committed = [BOOTSTRAP]
        self.logs: dict[EntryId, tuple[Entry, ...]] = {EntryId(term=1, index=1): (BOOTSTRAP,)}
        self.leaders: list[tuple[int, Node]] = []
        for _ in range(60):
            if rng.random() < 0.2:
                self.elect()
            else:
                self.lead()
            for node in self.nodes:
                self.logs[EntryId(*node.last)] = tuple(node.log)

    def elect(self) -> None:
        candidate, *others = self.rng.sample(self.nodes, 3)
        if all(node.last <= candidate.last for node in others):
            term = max(node.term for node in self.nodes) + 1
            for node in others:
                node.term = term
                node.write()
            candidate.lead(term)
            self.leaders.append((term, candidate))

    def lead(self) -> None:
        """Have a possibly stale leader append an entry or replicate its log to another node."""
        leaders = [node for term, node in self.leaders if node.term == term]
        if not leaders:
            return
        leader = self.rng.choice(leaders)
        other = self.rng.choice(self.nodes)
        if other is leader:
            leader.write(large_entry(len(leader.log) + 1, leader.term))
        elif other.term <= leader.term:
            self.replicate(leader, other)

    def replicate(self, leader: Node, other: Node) -> None:
        common_length = 0
        while (
            common_length < min(len(leader.log), len(other.log))
            and leader.log[common_length] == other.log[common_length]
        ):
            common_length += 1
        end = self.rng.randint(common_length, len(leader.log))
        other.term = leader.term
        other.commit = max(other.commit, min(leader.commit, end))
        other.write(*leader.log[common_length:end])

        leader.match_index[other.store_id] = end
        # The third-highest match index is on a majority of the five nodes.
        quorum_index = sorted([len(leader.log), *leader.match_index.values(), 0, 0, 0, 0], reverse=True)[2]
        if quorum_index > leader.commit and leader.log[quorum_index - 1].term == leader.term:
            leader.commit = quorum_index
            self.committed = max(self.committed, leader.log[:quorum_index], key=len)


@settings(max_examples=100 * EFFORT, deadline=None)
@given(st.integers(0, 1 << 32))
def test_additional_log_never_loses_committed_entries(seed: int) -> None:
    """Each leader extends a random prefix of a random log, which often produces Figure 8."""
    rng = random.Random(seed)
    logs = [[BOOTSTRAP]]
    for term in range(2, 6):
        log = rng.choice(logs)
        log = log[: rng.randint(1, len(log))]
        new_entries = [large_entry(len(log) + offset, term) for offset in range(1, rng.randint(2, 6))]
        logs.append(log + new_entries)

    committed = rng.choice(logs)
    nodes = [Node(number) for number in range(3)]
    for node in nodes:
        node.term = 6
        log = rng.choice([committed, *logs])
        for item in log[1 : rng.randint(1, len(log) + 2)]:
            if item in committed and rng.random() < 0.5:
                node.commit = item.index
            node.write(item)
        if rng.random() < 0.3:
            node.corrupt(rng.randint(1, len(node.log)))

    salvaged = [node.salvage() for node in nodes]
    merged = merge_logs(salvaged, snapshots=()).entries
    for node_log in salvaged:
        alone = merge_logs([node_log], snapshots=())
        commit_index = max(item.index for item in alone.ids() & {START, *node_log.committed.values()})
        committed_prefix = alone.entries[:commit_index]
        assert merged[: len(committed_prefix)] == committed_prefix


@settings(max_examples=15 * EFFORT, deadline=None)
@given(st.integers(0, 1 << 32))
def test_merge_recovers_best_log_of_any_minority(seed: int) -> None:
    history = History(random.Random(seed))
    survivors = history.rng.sample(history.nodes, 2)
    committed_prefix = max((node.log[: node.commit] for node in survivors), key=len)
    winner = max(
        (node for node in survivors if node.log[: len(committed_prefix)] == committed_prefix),
        key=lambda node: node.last,
    )
    assert merge_nodes(*survivors) == lossless_merge(winner.log)

    # Single bit flips are repaired.
    for node in survivors:
        node.flip_bit(history.rng)
    assert merge_nodes(*survivors) == lossless_merge(winner.log)

    # Overwritten sectors may lose entries, but never silently.
    for _ in range(history.rng.randint(1, 4)):
        node = history.rng.choice(survivors)
        node.corrupt(history.rng.randint(1, len(node.log)))
    salvaged = [node.salvage() for node in survivors]
    merged = merge_logs(salvaged, snapshots=())
    if not merged.lost_index and not any(log.is_truncated for log in salvaged):
        assert merged == lossless_merge(winner.log)
    # Despite any corruption, the result is a log that some node once had.
    assert merged.entries == history.logs.get(merged.last, ())
