"""Fixtures that run clusters of real processes."""

from tests.support.cluster_fixtures import (
    by_hand,
    cluster,
    five,
    home,
    pair,
    patient,
    pytest_runtest_makereport,
    shared_five,
    shared_pair,
)

__all__ = [
    "by_hand",
    "cluster",
    "five",
    "home",
    "pair",
    "patient",
    "pytest_runtest_makereport",
    "shared_five",
    "shared_pair",
]
