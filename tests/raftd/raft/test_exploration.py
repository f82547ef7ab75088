"""The safety properties of the Raft paper hold in every short history of three nodes."""

import pytest

from tests.raftd.raft.exploration import Bound, Exploration


def explore(bound: Bound) -> Exploration:
    exploration = Exploration(bound)
    exploration.run()
    return exploration


@pytest.mark.parametrize(
    "bound",
    [Bound(terms=1, proposals=0, losses=1, crashes=0), Bound(terms=1, proposals=0, losses=0, crashes=1)],
    ids=str,
)
def test_no_history_within_the_limits_breaks_an_invariant(bound: Bound) -> None:
    exploration = explore(bound)
    assert exploration.unexplored_count == 0
    assert len(exploration.seen) > 1_000


@pytest.mark.ci
def test_no_early_history_of_two_terms_breaks_an_invariant() -> None:
    exploration = explore(Bound(states=15_000))
    assert exploration.unexplored_count
    assert exploration.depth > 5
