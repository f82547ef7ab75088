"""Fixtures that run clusters of real processes."""

from tests.support.cluster_fixtures import (
    cluster,
    home,
    make_cluster,
    pytest_runtest_makereport,
    shared_cluster,
    shared_small_cluster,
    small_cluster,
    start_member,
)

__all__ = [
    "cluster",
    "home",
    "make_cluster",
    "pytest_runtest_makereport",
    "shared_cluster",
    "shared_small_cluster",
    "small_cluster",
    "start_member",
]
