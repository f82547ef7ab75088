"""Dask with an executor as its scheduler. ``scripts/nightly jupyter`` installs Dask and runs this file."""

import pytest

from tests.e2e.originals.process_pool import POOL, with_main_guard
from tests.support.process_cluster import ProcessCluster, new_home

pytestmark = [pytest.mark.check("jupyter"), pytest.mark.requires(modules=["dask"])]

SIX_AT_ONCE = """
    import dask
    def meet(number):
        Path(str(number)).touch()
        for other in range(6): until(str(other))
        return number
    def main():
        with Executor(6 if Executor is ProcessPoolExecutor else None) as ex:
            print(dask.compute(*map(dask.delayed(meet), range(6)), scheduler=ex))
"""


def test_dask_uses_all_slots() -> None:
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "1", "--slots", "6")
        POOL.assert_same(cluster, with_main_guard(SIX_AT_ONCE))
