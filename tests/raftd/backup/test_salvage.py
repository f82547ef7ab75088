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
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER, STORE, entry, make_log, reopen
from tests.support import EFFORT
from tests.verification.sim.disk import SimulatedDisk


def large_entry(index: int, term: int) -> Entry:
    """Return an entry whose record fills sectors that no other entry shares."""
    return entry(index, term, b"<%d.%d>" % (term, index) * 80)


class Node:
    """One node with a real log on a simulated disk."""

    def __init__(self, number: int) -> None:
        self.disk = SimulatedDisk()
        self.store_id = STORE + number
        make_log(self.disk, store_id=self.store_id)
        self.wal: Wal = reopen(self.disk, store_id=self.store_id)[0]
        self.log = [BOOTSTRAP]
        self.term, self.commit = 1, 1
        self.matching: dict[int, int] = {}
        """If this node leads: up to which index other nodes have its log."""

    @property
    def last(self) -> tuple[int, int]:
        return self.log[-1].term, self.log[-1].index

    def write(self, *entries: Entry) -> None:
        """Append entries, replacing any at the same indexes."""
        if entries:
            self.log = [*self.log[: entries[0].index - 1], *entries]
        self.wal.append(HardState(self.term, 0, self.commit), entries, sync=True)
        self.wal.acknowledge()

    def lead(self, term: int) -> None:
        self.term, self.matching = term, {}
        self.write(large_entry(len(self.log) + 1, term))

    def salvage(self) -> SalvagedLog:
        return salvage_log(
            self.disk, "/log", cluster_id=CLUSTER, store_id=self.store_id, mark_path="/log-end"
        )

    def segments(self) -> list[str]:
        return [f"/log/{name}" for name in self.disk.listdir("/log") if name.endswith(".wal")]

    def flip(self, chance: random.Random) -> None:
        """Flip one bit of the log."""
        path = chance.choice(self.segments())
        self.disk.flip_bit(path, chance.randrange(8 * len(self.disk.read(path))))

    def corrupt(self, index: int) -> bool:
        """Overwrite a sector of an entry's data. Return False if it is already corrupt."""
        data = b"".join(self.log[index - 1].data.partition(b">")[:2])
        places = [(path, self.disk.read(path).find(data)) for path in self.segments()]
        path, offset = max(places, key=lambda place: place[1])
        if offset > 0:
            self.disk.overwrite(path, b"?" * SECTOR_BYTES, offset // SECTOR_BYTES * SECTOR_BYTES)
        return offset > 0

    def lose_last_sector(self, instead: bytes = b"\0") -> None:
        """Fill the log's last sector with this byte. Zeros make it look unwritten."""
        path = self.segments()[-1]
        end = len(self.disk.read(path).rstrip(b"\0"))
        self.disk.overwrite(path, instead * SECTOR_BYTES, (end - 1) // SECTOR_BYTES * SECTOR_BYTES)


def lossless_merge(log: Sequence[Entry], base: EntryId = START) -> MergedLog:
    """Return the expected result of a lossless merge."""
    return MergedLog(base, tuple(log), 0, log[-1].index)


def ids(log: Sequence[Entry]) -> list[tuple[int, int]]:
    return [(one.term, one.index) for one in log]


def merge_nodes(*nodes: Node, snapshots: Sequence[EntryId] = ()) -> MergedLog:
    return merge_logs([node.salvage() for node in nodes], snapshots)


@pytest.fixture
def pair() -> tuple[Node, Node]:
    """Two nodes with the same log."""
    nodes = Node(0), Node(1)
    for node in nodes:
        node.term = 2
        for index in range(2, 12):
            node.write(large_entry(index, 2))
    return nodes


def test_a_leader_that_was_cut_off_does_not_win_although_its_log_is_longer() -> None:
    old, new = Node(0), Node(1)
    for node in (old, new):
        node.write(entry(2))
    old.write(*(entry(index, 1, b"old") for index in range(3, 20)))
    new.lead(2)
    assert ids(merge_nodes(old, new).entries) == [(1, 1), (1, 2), (2, 3)]


def figure_8(commit_index: int) -> tuple[Node, Node]:
    """Return a node with 22 entries of term 1, and one whose entry 3 of term 2 was never replicated."""
    follower, loser = Node(0), Node(1)
    for node in (follower, loser):
        node.write(large_entry(2, 1))
    loser.lead(2)
    follower.term, follower.commit = 3, commit_index
    follower.write(*(large_entry(index, 1) for index in range(3, 23)))
    return follower, loser


def test_a_higher_term_does_not_win_against_a_commit_index_or_a_snapshot() -> None:
    follower, loser = figure_8(22)
    assert merge_nodes(follower, loser) == merge_nodes(loser, follower) == lossless_merge(follower.log)
    follower, loser = figure_8(2)
    assert merge_nodes(follower, loser) == lossless_merge(loser.log)
    assert merge_nodes(follower, loser, snapshots=[EntryId(1, 10)]) == lossless_merge(
        follower.log[10:], EntryId(1, 10)
    )


@pytest.mark.parametrize("is_damaged", [False, True])
def test_entries_after_one_that_contradicts_a_commit_index_are_left_out(is_damaged: bool) -> None:
    follower, loser = figure_8(4)
    for index in range(4, 30):
        loser.write(large_entry(index, 2))
    if is_damaged:
        assert loser.corrupt(10)
    else:
        loser.lead(4)
    assert merge_nodes(follower, loser) == lossless_merge(follower.log)


def test_a_commit_index_counts_even_if_its_entry_is_damaged() -> None:
    follower, loser = figure_8(2)
    follower.commit = 10
    follower.write(large_entry(23, 1))
    assert follower.corrupt(10)
    assert merge_nodes(follower, loser) == merge_nodes(follower)


def test_the_earlier_entries_of_a_log_that_contradicts_a_commit_index_still_count() -> None:
    follower, loser = figure_8(22)
    assert follower.corrupt(2)
    assert merge_nodes(follower, loser) == lossless_merge(follower.log)


def test_a_damaged_entry_is_never_taken_from_a_leader_that_was_cut_off() -> None:
    old, new = Node(0), Node(1)
    old.write(*(large_entry(index, 1) for index in range(2, 9)))
    new.write(large_entry(2, 1))
    new.term = 2
    for index in range(3, 9):
        new.write(large_entry(index, 2))
    assert new.corrupt(5)
    chosen = merge_nodes(old, new)
    assert (chosen.lost_index, ids(chosen.entries)) == (5, [(1, 1), (1, 2), (2, 3), (2, 4)])


def test_a_replaced_entry_does_not_hide_committed_ones_with_a_lower_term() -> None:
    node = Node(0)
    node.write(large_entry(2, 1))
    node.lead(3)
    node.term = 4  # the leader of term 2 was elected again
    node.write(*(large_entry(index, 2) for index in range(3, 6)))
    node.write(large_entry(6, 4))
    node.write(large_entry(7, 4))
    assert node.corrupt(6)
    chosen = merge_nodes(node)
    assert (chosen.lost_index, ids(chosen.entries)) == (6, [(1, 1), (1, 2), (2, 3), (2, 4), (2, 5)])


def test_replaced_entries_do_not_come_back_instead_of_lost_ones() -> None:
    old, new = Node(0), Node(1)
    for node in (old, new):
        node.write(large_entry(2, 1))
    old.lead(2)
    old.write(*(large_entry(index, 2) for index in range(4, 9)))
    new.lead(3)
    new.write(large_entry(4, 3))
    assert new.corrupt(3)
    chosen = merge_nodes(old, new)
    assert (chosen.lost_index, ids(chosen.entries)) == (3, [(1, 1), (1, 2)])


def test_damage_in_two_logs_loses_nothing_if_each_entry_is_whole_in_one(pair: tuple[Node, Node]) -> None:
    for index in (3, 5, 8):
        assert pair[0].corrupt(index)
    for index in (2, 4, 10):
        assert pair[1].corrupt(index)
    assert merge_nodes(*pair) == lossless_merge(pair[0].log)


def test_an_entry_that_is_whole_nowhere_ends_the_log(pair: tuple[Node, Node]) -> None:
    for node in pair:
        assert node.corrupt(7)
    assert merge_nodes(*pair) == MergedLog(START, tuple(pair[0].log[:6]), 7, 11)
    # A snapshot after the damage needs none of the entries before it.
    assert merge_nodes(*pair, snapshots=[EntryId(2, 9)]) == lossless_merge(pair[0].log[9:], EntryId(2, 9))


def test_a_damaged_end_is_noticed(pair: tuple[Node, Node]) -> None:
    assert pair[0].corrupt(11)
    remains = pair[0].salvage()
    assert (remains.last, remains.is_truncated) == (EntryId(2, 10), True)
    assert not pair[1].salvage().is_truncated


def test_a_write_that_a_crash_interrupted_is_not_damage(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    node.wal.append(None, [large_entry(12, 2)], sync=True)  # not acknowledged
    node.lose_last_sector()
    remains = node.salvage()
    assert (remains.last, remains.corruption, remains.is_truncated) == (EntryId(2, 11), "", False)


def test_an_acknowledged_entry_that_has_disappeared_is_noticed(pair: tuple[Node, Node]) -> None:
    pair[0].lose_last_sector()
    assert pair[0].salvage().is_truncated


def test_a_missing_segment_is_taken_from_another_log(pair: tuple[Node, Node]) -> None:
    pair[0].disk.remove(pair[0].segments()[1])
    assert pair[0].salvage().corruption
    assert merge_nodes(*pair) == lossless_merge(pair[0].log)
    assert merge_nodes(pair[0]).lost_index


def test_a_missing_segment_may_have_replaced_the_entries_before_it() -> None:
    node = Node(0)
    for term, first, last in ((1, 2, 6), (2, 3, 9), (3, 4, 4)):
        node.term = term
        for index in range(first, last + 1):
            node.write(large_entry(index, term))
    _, second, _ = node.segments()
    node.disk.remove(second)  # with entry 3 of term 2
    chosen = merge_nodes(node)
    assert (chosen.lost_index, ids(chosen.entries)) == (3, [(1, 1), (1, 2)])


def test_a_damaged_vote_loses_nothing_if_the_entries_before_it_were_committed() -> None:
    node = Node(0)
    node.write(large_entry(2, 1))
    node.commit = 2
    node.write()
    node.term = 2
    node.write()  # a vote
    node.lose_last_sector(b"?")
    node.write(large_entry(3, 2))
    assert merge_nodes(node) == lossless_merge(node.log)


def test_a_log_can_begin_after_a_snapshot(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    node.wal.install(Snapshot(20, 3, Configuration((1,))), HardState(3, 0, 20), [entry(21, 3)])
    assert merge_nodes(*pair, snapshots=[EntryId(3, 20)]) == lossless_merge([entry(21, 3)], EntryId(3, 20))
    # Without an intact snapshot, only the old log of the other node is left.
    assert merge_nodes(*pair) == MergedLog(START, tuple(pair[1].log), 20, 21)


def test_a_flipped_bit_anywhere_in_the_only_log_loses_nothing(pair: tuple[Node, Node]) -> None:
    node = pair[0]
    chance = random.Random(1)
    for _ in range(25 * EFFORT):
        path = chance.choice(node.segments())
        bit = chance.randrange(8 * len(node.disk.read(path)))
        node.disk.flip_bit(path, bit)
        remains = node.salvage()
        assert remains.corruption
        assert not remains.is_truncated
        assert merge_logs([remains], ()) == lossless_merge(node.log), (path, bit)
        node.disk.flip_bit(path, bit)


class History:
    """Five nodes that elect leaders and replicate logs by Raft's rules, under heavy message loss.

    Attributes:
        committed: the log up to the highest entry that a leader has committed.
        logs: for each entry, the log up to this entry.
    """

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.nodes = [Node(number) for number in range(5)]
        self.committed = [BOOTSTRAP]
        self.logs: dict[EntryId, tuple[Entry, ...]] = {EntryId(1, 1): (BOOTSTRAP,)}
        self.leaders: list[tuple[int, Node]] = []
        for _ in range(60):
            self.elect() if chance.random() < 0.2 else self.lead()
            for node in self.nodes:
                self.logs[EntryId(*node.last)] = tuple(node.log)

    def elect(self) -> None:
        candidate, *others = self.chance.sample(self.nodes, 3)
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
        leader, other = self.chance.choice(leaders), self.chance.choice(self.nodes)
        if other is leader:
            leader.write(large_entry(len(leader.log) + 1, leader.term))
        elif other.term <= leader.term:
            self.copy(leader, other)

    def copy(self, leader: Node, other: Node) -> None:
        equal = 0
        while equal < min(len(leader.log), len(other.log)) and leader.log[equal] == other.log[equal]:
            equal += 1
        end = self.chance.randint(equal, len(leader.log))
        other.term = leader.term
        other.commit = max(other.commit, min(leader.commit, end))
        other.write(*leader.log[equal:end])
        leader.matching[other.store_id] = end
        agreed = sorted([len(leader.log), *leader.matching.values(), 0, 0, 0, 0], reverse=True)[2]
        if agreed > leader.commit and leader.log[agreed - 1].term == leader.term:
            leader.commit = agreed
            self.committed = max(self.committed, leader.log[:agreed], key=len)


@settings(max_examples=100 * EFFORT, deadline=None)
@given(st.integers(0, 1 << 32))
def test_a_further_disk_never_loses_an_entry_that_is_known_to_be_committed(seed: int) -> None:
    """Each leader continues any part of any log. That includes all logs of Raft, and figure 8 is frequent."""
    chance = random.Random(seed)
    logs = [[BOOTSTRAP]]
    for term in range(2, 6):
        log = chance.choice(logs)
        log = log[: chance.randint(1, len(log))]
        logs.append([*log, *(large_entry(len(log) + at, term) for at in range(1, chance.randint(2, 6)))])
    committed = chance.choice(logs)
    nodes = [Node(number) for number in range(3)]
    for node in nodes:
        node.term = 6
        log = chance.choice([committed, *logs])
        for one in log[1 : chance.randint(1, len(log) + 2)]:
            if one in committed and chance.random() < 0.5:
                node.commit = one.index
            node.write(one)
        if chance.random() < 0.3:
            node.corrupt(chance.randint(1, len(node.log)))
    remains = [node.salvage() for node in nodes]
    together = merge_logs(remains, ()).entries
    for left in remains:
        alone = merge_logs([left], ())
        known = alone.entries[: max(one.index for one in alone.ids() & {START, *left.committed.values()})]
        assert together[: len(known)] == known


@settings(max_examples=15 * EFFORT, deadline=None)
@given(st.integers(0, 1 << 32))
def test_what_a_minority_has_is_found(seed: int) -> None:
    history = History(random.Random(seed))
    left = history.chance.sample(history.nodes, 2)
    known = max((node.log[: node.commit] for node in left), key=len)
    winner = max((node for node in left if node.log[: len(known)] == known), key=lambda node: node.last)
    assert merge_nodes(*left) == lossless_merge(winner.log)
    for node in left:
        node.flip(history.chance)
    assert merge_nodes(*left) == lossless_merge(winner.log)
    for _ in range(history.chance.randint(1, 4)):
        node = history.chance.choice(left)
        node.corrupt(history.chance.randint(1, len(node.log)))
    remains = [node.salvage() for node in left]
    chosen = merge_logs(remains, ())
    if not chosen.lost_index and not any(log.is_truncated for log in remains):
        assert chosen == lossless_merge(winner.log)
    # Whatever is damaged: some node had exactly these entries at some time.
    assert chosen.entries == history.logs.get(chosen.last, ())
