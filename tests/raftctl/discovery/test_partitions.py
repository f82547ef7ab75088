"""Which links a network fault cuts, and how partitions are displayed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.discovery.partitions import find_exact_groups, isolate, partition
from raftd.errors import InvalidRequest

NAMES = ("n1", "n2", "n3", "n4", "n5")


def test_a_partition_cuts_both_ways_between_groups_and_not_within() -> None:
    blocked_links = partition([["n1", "n2"], ["n3", "n4", "n5"]], NAMES)
    assert len(blocked_links) == 2 * 2 * 3
    assert {("n1", "n3"), ("n3", "n1")} <= blocked_links
    assert ("n1", "n2") not in blocked_links


def test_nodes_that_are_not_named_form_a_group_of_their_own() -> None:
    assert partition([["n1"], ["n2", "n3"]], NAMES) == partition([["n1"], ["n2", "n3"], ["n4", "n5"]], NAMES)


@pytest.mark.parametrize("groups", [[["n1"], ["n1", "n2"]], [list(NAMES)], []])
def test_an_invalid_partition_is_refused(groups: list[list[str]]) -> None:
    with pytest.raises(InvalidRequest):
        partition(groups, NAMES)


def test_isolated_nodes_are_also_cut_off_from_each_other() -> None:
    assert isolate(["n1", "n2"], NAMES) == partition([["n1"], ["n2"]], NAMES)


def test_cuts_are_shown_as_groups_only_if_they_are_a_partition() -> None:
    assert find_exact_groups(isolate(["n3"], NAMES), NAMES) == [["n1", "n2", "n4", "n5"], ["n3"]]
    assert find_exact_groups([("n1", "n2")], NAMES) is None
    assert find_exact_groups([], NAMES) == [list(NAMES)]


@given(
    st.lists(st.sampled_from(range(3)), min_size=5, max_size=5).filter(
        lambda find_exact_groups: len(set(find_exact_groups)) > 1
    )
)
def test_the_groups_of_any_partition_follow_from_its_cuts(where: list[int]) -> None:
    groups = [[name for name, side in zip(NAMES, where, strict=True) if side == one] for one in set(where)]
    found = find_exact_groups(partition(groups, NAMES), NAMES)
    assert found is not None
    assert sorted(found) == sorted(groups)
