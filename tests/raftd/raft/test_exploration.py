"""The safety properties of the Raft paper hold in every short history of three nodes."""

import pytest

from tests.raftd.raft.exploration import Bound, Exploration

pytestmark = pytest.mark.ci


def explore(bound: Bound) -> Exploration:
    exploration = Exploration(bound)
    exploration.run()
    return exploration


@pytest.mark.parametrize(
    "bound",
    [Bound(terms=1, proposals=0, losses=1, crashes=0), Bound(terms=1, proposals=0, losses=0, crashes=1)],
    ids=str,
)
def test_invariants_hold_in_all_single_term_states(bound: Bound) -> None:
    exploration = explore(bound)
    assert exploration.unexplored_count == 0
    assert len(exploration.visited) > 1_000


def test_invariants_hold_in_shallow_two_term_states() -> None:
    exploration = explore(Bound(states=15_000))
    assert exploration.unexplored_count
    assert exploration.depth > 5
