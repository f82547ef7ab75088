"""Tests for salvaging and merging corrupt logs.

A ``Node`` has a real log on a simulated disk, which starts with the committed bootstrap entry (term 1, index 1).
``node.log`` lists its entries as they were before any corruption. ``write`` appends or overwrites entries and persists
``node.term`` and ``node.commit``; ``lead`` appends one entry in a new term. ``corrupt(index)`` destroys one
``large_entry`` on disk and returns whether it found it.

``merge_nodes`` salvages and merges the nodes' logs. In the result, ``lost_index`` is the entry that blocks further
replay. ``lossless_merge(log)`` is the result that recovers exactly ``log``.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from raftd.backup.log_merge import MergedLog, merge_logs
from raftd.backup.salvage_log import START, EntryId
from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from tests.raftd.backup.salvage_nodes import Node, large_entry, lossless_merge, merge_nodes
from tests.raftd.storage.logs import entry
from tests.support import EFFORT


def entry_ids(log: Sequence[Entry]) -> list[tuple[int, int]]:
    """Return the (term, index) of each entry."""
    return [(item.term, item.index) for item in log]


@pytest.fixture
def pair() -> tuple[Node, Node]:
    """Two nodes with the same log, over several segments: the bootstrap entry, then entries 2 to 11 of term 2."""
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
    new_leader.lead(term=2)
    assert entry_ids(merge_nodes(old_leader, new_leader).entries) == [(1, 1), (1, 2), (2, 3)]


def make_figure_8(commit_index: int) -> tuple[Node, Node]:
    """Build the situation of Figure 8 in the Raft paper.

    Return a node with 22 entries of term 1, and one whose entry 3 of term 2 was never replicated.
    """
    follower, stale_leader = Node(0), Node(1)
    for node in (follower, stale_leader):
        node.write(large_entry(index=2, term=1))
    stale_leader.lead(term=2)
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


def make_long_conflicting_log() -> tuple[Node, Node]:
    """Like ``make_figure_8``, but the stale leader has the longer log, which contradicts committed entries 3 and 4."""
    follower, stale_leader = make_figure_8(commit_index=4)
    for index in range(4, 30):
        stale_leader.write(large_entry(index, term=2))
    return follower, stale_leader


def test_entries_after_conflict_are_dropped_despite_higher_term() -> None:
    follower, stale_leader = make_long_conflicting_log()
    stale_leader.lead(term=4)
    assert merge_nodes(follower, stale_leader) == lossless_merge(follower.log)


def test_entries_after_conflict_are_dropped_despite_gap() -> None:
    follower, stale_leader = make_long_conflicting_log()
    assert stale_leader.corrupt(10)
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
    """Entry 3 of term 3 is still on disk and has a higher term than the entries that replaced it."""
    node = Node(0)
    node.write(large_entry(index=2, term=1))
    node.lead(term=3)
    node.term = 4  # the leader of term 2 was elected again
    node.write(*(large_entry(index, term=2) for index in range(3, 6)))
    node.write(large_entry(index=6, term=4))
    node.write(large_entry(index=7, term=4))

    assert node.corrupt(6)

    merged = merge_nodes(node)
    assert merged.lost_index == 6
    assert entry_ids(merged.entries) == [(1, 1), (1, 2), (2, 3), (2, 4), (2, 5)]


def test_overwritten_entries_do_not_replace_lost_entries() -> None:
    """Term 3 superseded the old leader's entries from index 3 on, so they must not fill the gap."""
    old_leader, new_leader = Node(0), Node(1)
    for node in (old_leader, new_leader):
        node.write(large_entry(index=2, term=1))
    old_leader.lead(term=2)
    old_leader.write(*(large_entry(index, term=2) for index in range(4, 9)))
    new_leader.lead(term=3)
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


def test_corruption_before_snapshot_loses_nothing(pair: tuple[Node, Node]) -> None:
    for node in pair:
        assert node.corrupt(7)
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
    # Each term overwrites the tail of the previous one.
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
        node.disk.flip_bit(path, bit)  # undo
