"""A pytest plugin that runs a sample of Dask's own tests on a cluster. See ``test_dask_suite.py``."""

import json
import zlib
from collections.abc import Generator, Iterator
from concurrent.futures import BrokenExecutor
from pathlib import Path
from typing import Any

import dask
import dask.array.utils
import dask.bag.utils
import dask.dataframe.utils
import pytest

from raftctl import RaftExecutor

_GRAPH_COUNT = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="append a JSON line per test to this file")
    parser.addoption("--sample", help="START:STOP: run this slice of the shuffled test functions")
    parser.addoption("--distributed", help="use the Dask scheduler at this address instead of a RaftExecutor")


def pytest_configure() -> None:
    # These default to the synchronous scheduler, whatever is configured.
    for module in (dask.array.utils, dask.bag.utils, dask.dataframe.utils):
        defaults = module.assert_eq.__defaults__
        assert "sync" in defaults
        module.assert_eq.__defaults__ = tuple(None if value == "sync" else value for value in defaults)


@pytest.hookimpl(trylast=True)  # after -m
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.sample:
        return
    # Take one case per function, because a few functions have most of the cases. Disk shuffles are always rejected.
    cases = sorted(items, key=lambda item: ("disk" not in item.name, _hash(item.nodeid)))
    by_function = {item.nodeid.partition("[")[0]: item for item in cases if not _starts_own_cluster(item)}
    start, stop = map(int, config.option.sample.split(":"))
    items[:] = [by_function[name] for name in sorted(by_function, key=_hash)[start:stop]]


def _hash(text: str) -> int:
    return zlib.crc32(text.encode())


def _starts_own_cluster(item: pytest.Item) -> bool:
    return "distributed" in item.nodeid or "test_diagnostics" in item.nodeid


class RenewingScheduler:
    """Replaces its executor once a graph has broken it by using an unshared file, so that only that test fails."""

    def __init__(self) -> None:
        self.executor = RaftExecutor()

    def __call__(self, graph: Any, keys: Any, **options: Any) -> Any:
        try:
            return self.executor(graph, keys, **options)
        except BrokenExecutor:
            self.executor.shutdown()
            self.executor = RaftExecutor()
            raise


@pytest.fixture(scope="session")
def cluster_scheduler(pytestconfig: pytest.Config) -> Iterator[Any]:
    if pytestconfig.option.distributed:
        import distributed

        with distributed.Client(pytestconfig.option.distributed) as client:
            yield client.get
    else:
        scheduler = RenewingScheduler()
        yield scheduler
        scheduler.executor.shutdown()


@pytest.fixture(autouse=True)
def count_graphs(request: pytest.FixtureRequest, cluster_scheduler: Any) -> Iterator[None]:
    def compute(graph: Any, keys: Any, **options: Any) -> Any:
        request.node.stash[_GRAPH_COUNT] += 1
        return cluster_scheduler(graph, keys, **options)

    request.node.stash[_GRAPH_COUNT] = 0
    # Dask would not recognize its own client behind a wrapper.
    with dask.config.set(scheduler=cluster_scheduler if request.config.option.distributed else compute):
        yield


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.when == "call" or (call.when == "setup" and not report.passed):
        error = call.excinfo if report.failed else None
        outcome = {
            "test_id": item.nodeid,
            "status": report.outcome,
            "graph_count": item.stash.get(_GRAPH_COUNT, 0),
            "error_type": error.typename if error else "",
            "message": str(error.value).strip().partition("\n")[0] if error else "",
        }
        with item.config.option.outcomes.open("a") as file:
            print(json.dumps(outcome), file=file)
    return report
