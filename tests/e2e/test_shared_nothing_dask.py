"""Dask on nodes that share no files. To install Dask and run this file: ``WITH_DASK=1 scripts/test FILE``."""

import textwrap
from collections.abc import Iterator

import pytest

from tests.support.shared_nothing import SharedNothingCluster, shared_nothing_cluster

pytestmark = [
    pytest.mark.check("dask"),
    pytest.mark.hosts,
    pytest.mark.requires(modules=["dask", "pandas", "pyarrow"]),
]

PRELUDE = """
import dask, raftctl
dask.config.set(scheduler=raftctl.RaftExecutor())
"""


@pytest.fixture(scope="module")
def farm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNothingCluster]:
    with shared_nothing_cluster(tmp_path_factory.mktemp("hosts")) as cluster:
        yield cluster


def test_dataframe_shuffles_keep_every_row(farm: SharedNothingCluster) -> None:
    program = """
        import dask.dataframe as dd, numpy as np, pandas as pd
        table = pd.DataFrame({"k": np.random.default_rng(0).permutation(8000), "v": np.arange(8000) % 50})
        frame = dd.from_pandas(table, 4)
        dd.assert_eq(frame.shuffle("k").compute(), table)
        for query in (
            lambda rows: rows.merge(rows.rename(columns={"v": "w"}), on="k").set_index("k"),
            lambda rows: rows.sort_values("k"),
            lambda rows: rows.groupby("v").k.median(),
        ):
            dd.assert_eq(query(frame).compute(), query(table))
    """
    farm.run_python(PRELUDE + textwrap.dedent(program))


def test_bag_groups_are_complete(farm: SharedNothingCluster) -> None:
    program = """
        import collections, dataclasses, enum, dask.bag

        Pair = collections.namedtuple("Pair", "number name")
        Digit = enum.Enum("Digit", list("abcdefghij"), start=0)

        @dataclasses.dataclass(frozen=True)
        class Key:
            number: int

        for make_key in (int, str, lambda number: Pair(number, "a"), Key, Digit):
            groups = dask.bag.range(200, 4).groupby(lambda number: make_key(number % 10)).compute()
            assert [len(items) for _, items in groups] == [20] * 10, groups
    """
    farm.run_python(PRELUDE + textwrap.dedent(program))


def test_large_array_chunks_move_between_nodes(farm: SharedNothingCluster) -> None:
    program = """
        import dask.array as da, numpy as np
        values = np.random.default_rng(0).random((600, 600))
        array = da.from_array(values, (200, 600))
        result = (array + array.T).rechunk((600, 200)).map_blocks(np.sort, axis=0).compute()
        np.testing.assert_array_equal(result, np.sort(values + values.T, axis=0))
    """
    farm.run_python(PRELUDE + textwrap.dedent(program))
