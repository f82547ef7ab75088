"""The safety properties of the Raft paper hold in every short history of three nodes."""

import pytest

from tests.raftd.raft.exploration import Bound, Exploration


def explored(bound: Bound) -> Exploration:
    exploration = Exploration(bound)
    exploration.run()
    return exploration


@pytest.mark.parametrize(
    "bound",
    [Bound(terms=1, proposals=0, losses=1, crashes=0), Bound(terms=1, proposals=0, losses=0, crashes=1)],
    ids=str,
)
def test_no_history_within_the_limits_breaks_an_invariant(bound: Bound) -> None:
    exploration = explored(bound)
    assert exploration.left_open == 0
    assert len(exploration.seen) > 1_000


@pytest.mark.ci
def test_no_early_history_of_two_terms_breaks_an_invariant() -> None:
    exploration = explored(Bound(states=15_000))
    assert exploration.left_open
    assert exploration.depth > 5
