"""Partitions between nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.cluster import faults
from raftctl.cluster.cuts import Pair, sides
from raftctl.cluster.faults import FaultChange
from raftctl.errors import UsageError

NAMES = ("n1", "n2", "n3", "n4", "n5")


def applied(cuts: frozenset[Pair], change: FaultChange) -> frozenset[Pair]:
    """Return which connections of a node are cut after a change."""
    return (frozenset() if change.heal else cuts - change.remove) | change.add


def test_a_partition_cuts_both_ways_between_groups_and_not_within() -> None:
    change = faults.partition([["n1", "n2"], ["n3", "n4", "n5"]], NAMES)
    assert change.heal
    assert len(change.add) == 2 * 2 * 3
    assert ("n1", "n3") in change.add
    assert ("n3", "n1") in change.add
    assert ("n1", "n2") not in change.add


def test_nodes_that_are_not_named_form_a_group_of_their_own() -> None:
    assert (
        faults.partition([["n1"], ["n2", "n3"]], NAMES).add
        == faults.partition([["n1"], ["n2", "n3"], ["n4", "n5"]], NAMES).add
    )
    assert faults.partition([["n1", "n2"]], NAMES) == faults.partition(
        [["n1", "n2"], ["n3", "n4", "n5"]], NAMES
    )


@pytest.mark.parametrize("groups", [[["n1"], ["n1", "n2"]], [list(NAMES)], []])
def test_an_invalid_partition_is_refused(groups: list[list[str]]) -> None:
    with pytest.raises(UsageError):
        faults.partition(groups, NAMES)


def test_isolation_adds_cuts_of_only_the_isolated_nodes() -> None:
    change = faults.isolate(["n2"], NAMES)
    assert not change.heal
    assert len(change.add) == 8
    assert all("n2" in pair for pair in change.add)


def test_a_cut_is_one_way() -> None:
    assert faults.cut("n1", "n2").add == {("n1", "n2")}
    with pytest.raises(UsageError):
        faults.cut("n1", "n1")


def test_healing_some_leaves_the_others_cut() -> None:
    cuts = faults.isolate(["n1", "n2"], NAMES).add
    left = applied(cuts, faults.heal(["n1"], NAMES))
    assert left == {pair for pair in cuts if "n1" not in pair}
    assert left
    assert applied(cuts, faults.heal([], NAMES)) == frozenset()


def test_cuts_are_shown_as_groups_if_they_are_a_partition() -> None:
    assert sides(faults.partition([["n1", "n2"]], NAMES).add, NAMES) == [
        ["n1", "n2"],
        ["n3", "n4", "n5"],
    ]
    assert sides(faults.isolate(["n3"], NAMES).add, NAMES) == [["n1", "n2", "n4", "n5"], ["n3"]]
    assert sides([("n1", "n2")], NAMES) is None
    assert sides([], NAMES) == [list(NAMES)]


@given(st.lists(st.sampled_from(range(3)), min_size=5, max_size=5).filter(lambda sides: len(set(sides)) > 1))
def test_the_groups_of_any_partition_follow_from_its_cuts(where: list[int]) -> None:
    groups = [[name for name, side in zip(NAMES, where, strict=True) if side == one] for one in set(where)]
    found = sides(faults.partition(groups, NAMES).add, NAMES)
    assert found is not None
    assert sorted(found) == sorted(groups)
