"""The cluster that differential tests compare with a reference tool."""

from collections.abc import Iterator

import pytest

from tests.support.process_cluster import ProcessCluster, new_home


@pytest.fixture
def cluster(shared_small_cluster: ProcessCluster) -> ProcessCluster:
    """Two nodes shared by a test module. These tests inject no faults, so the cluster needs no reset."""
    return shared_small_cluster


@pytest.fixture(scope="module")
def one_slot_cluster() -> Iterator[ProcessCluster]:
    """A cluster on which all of an executor's calls share a process, as in a pool of one."""
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(1, "--slots=1")
        yield cluster
