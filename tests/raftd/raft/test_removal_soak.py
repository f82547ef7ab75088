"""Soak tests with permanent member removal."""

import pytest

from tests.raftd.raft.removal_soak import run_removal_soak

RUNS = 50


def test_removed_node_informs_peers_of_its_removal() -> None:
    """The removed node had a lower term, so the others ignored its rejections and kept requesting its vote.

    Seed 744 reproduces this, but may stop doing so when the soak test or the core changes. ``test_change_commit``
    therefore covers the same case with fixed steps.
    """
    assert run_removal_soak(seed=744)["change"]


@pytest.mark.ci
def test_invariants_hold_with_permanent_removals() -> None:
    exited = sum(run_removal_soak(seed)["exited"] for seed in range(RUNS))
    assert exited > RUNS / 2, "too few nodes were removed to test anything"
