"""The cluster that differential tests compare with a reference tool."""

import pytest

from tests.support.process_cluster import ProcessCluster


@pytest.fixture
def cluster(shared_small_cluster: ProcessCluster) -> ProcessCluster:
    """Two nodes shared by a test module. These tests inject no faults, so the cluster needs no reset."""
    return shared_small_cluster
