"""Adapted Dask graphs, computed locally. To install Dask and run this file: ``WITH_DASK=1 scripts/test FILE``."""

import dataclasses
import enum
import operator
from collections.abc import Callable
from typing import Any

import pytest

from raftctl.backends.dask.dask_graph import adapt
from raftctl.backends.dask.dask_paths import GraphPaths
from raftd.errors import InvalidArguments

pytestmark = [pytest.mark.check("dask"), pytest.mark.requires(modules=["dask"])]


@pytest.mark.parametrize("shape", ["dataclass", "enum", "instance", "class", "nested", "set", "custom eq"])
def test_bag_groups_do_not_depend_on_how_a_main_class_pickles(shape: str) -> None:
    import dask.bag

    @dataclasses.dataclass(frozen=True)
    class Key:
        value: object
        comment: int = dataclasses.field(default=0, compare=False)

    class Parity(enum.Enum):
        EVEN = 0
        ODD = 1

    class Members(frozenset[int]):
        pass

    class ByComment(Key):
        def __eq__(self, other: object) -> bool:
            return hash(self) == hash(other)

        def __hash__(self) -> int:
            return self.comment

    classes: list[Any] = [Key, Parity, Members, ByComment]
    for cls in classes:
        cls.__module__ = "__main__"
    factories: dict[str, Callable[[int], object]] = {
        "dataclass": lambda number: Key(number % 2, number),
        "enum": lambda number: Parity(number % 2),
        "instance": lambda number: Members([number % 2]),
        "class": lambda number: classes[number % 2],
        "nested": lambda number: (None, Key(Parity(number % 2))),
        "set": lambda number: frozenset([Key(number % 2)]),
        "custom eq": lambda number: ByComment(number, number % 2),
    }

    def make_key(number: int) -> object:
        for cls in classes:
            cls.origin = number  # stands for `__file__`, which differs between the nodes' processes
        return factories[shape](number)

    groups = dask.bag.range(24, 3).groupby(make_key, shuffle="tasks")
    paths = GraphPaths(operator.call)
    computed = groups.compute(
        scheduler=lambda graph, keys: dask.get(adapt(graph, keys, lambda: 1, paths), keys)
    )
    assert [len(items) for _, items in computed] == [12, 12]


@pytest.mark.parametrize("is_aliased", [False, True])
def test_dask_that_renames_a_writer_is_rejected(monkeypatch: pytest.MonkeyPatch, is_aliased: bool) -> None:
    import dask.array
    import dask.bag
    from dask.dataframe.io import csv

    graph = {"x": (dask.array.ones, 1)}
    assert adapt(graph, "x", lambda: 1, GraphPaths(operator.call)).keys() == {"x"}

    monkeypatch.setattr(csv._write_csv, "__qualname__", "write_partition")
    if not is_aliased:
        monkeypatch.delattr(csv, "_write_csv")
    with pytest.raises(InvalidArguments, match="_write_csv"):
        adapt(graph, "x", lambda: 1, GraphPaths(operator.call))
