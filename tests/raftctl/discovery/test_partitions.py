"""Conversion between partition groups and blocked links."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.discovery.partitions import find_exact_groups, isolate, partition
from raftd.errors import InvalidRequest

NAMES = ("n1", "n2", "n3", "n4", "n5")


def test_partition_blocks_only_links_between_groups() -> None:
    blocked_links = partition([["n1", "n2"], ["n3", "n4", "n5"]], NAMES)
    assert len(blocked_links) == 2 * (2 * 3)  # both directions of each pair
    assert {("n1", "n3"), ("n3", "n1")} <= blocked_links
    assert ("n1", "n2") not in blocked_links


def test_unlisted_nodes_form_their_own_group() -> None:
    assert partition([["n1"], ["n2", "n3"]], NAMES) == partition([["n1"], ["n2", "n3"], ["n4", "n5"]], NAMES)


@pytest.mark.parametrize(
    "groups",
    [
        pytest.param([["n1"], ["n1", "n2"]], id="overlapping"),
        pytest.param([list(NAMES)], id="single-group"),
        pytest.param([], id="no-groups"),
    ],
)
def test_invalid_partition_is_rejected(groups: list[list[str]]) -> None:
    with pytest.raises(InvalidRequest):
        partition(groups, NAMES)


def test_isolated_nodes_cannot_reach_each_other() -> None:
    assert isolate(["n1", "n2"], NAMES) == partition([["n1"], ["n2"]], NAMES)


def test_groups_are_found_only_for_exact_partitions() -> None:
    assert find_exact_groups(isolate(["n3"], NAMES), NAMES) == [["n1", "n2", "n4", "n5"], ["n3"]]
    assert find_exact_groups([("n1", "n2")], NAMES) is None
    assert find_exact_groups(blocked_links=[], names=NAMES) == [list(NAMES)]


@given(st.lists(st.sampled_from(range(3)), min_size=5, max_size=5).filter(lambda sides: len(set(sides)) > 1))
def test_groups_round_trip_through_blocked_links(sides: list[int]) -> None:
    nodes_by_side: dict[int, list[str]] = {}
    for name, side in zip(NAMES, sides, strict=True):
        nodes_by_side.setdefault(side, []).append(name)
    groups = list(nodes_by_side.values())

    actual = find_exact_groups(partition(groups, NAMES), NAMES)
    assert actual is not None
    assert sorted(actual) == sorted(groups)
