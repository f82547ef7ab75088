"""Fixtures that run clusters of real processes."""

from tests.support.cluster_fixtures import (
    cluster,
    five,
    home,
    pair,
    patient,
    pytest_runtest_makereport,
    shared_five,
    shared_pair,
    start_member,
)

__all__ = [
    "cluster",
    "five",
    "home",
    "pair",
    "patient",
    "pytest_runtest_makereport",
    "shared_five",
    "shared_pair",
    "start_member",
]
