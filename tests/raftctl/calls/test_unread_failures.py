"""An executor warns about failed calls once nobody can read them. For the warning at exit, see the `Pool` tests."""

from __future__ import annotations

import concurrent.futures
import gc
import threading
from collections.abc import Callable, Iterator

import pytest

from raftctl.api.executor import RaftExecutor
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.support.waiting import wait_until

TIMEOUT_S = 20
gate = threading.Event()

Warnings = Callable[[], list[str]]


def invert(x: int) -> float:
    assert gate.wait(TIMEOUT_S)
    return 1 / x


@pytest.fixture
def executor(cluster: ThreadedCluster, task_runner: FunctionRunner) -> Iterator[RaftExecutor]:
    gate.clear()
    with RaftExecutor(cluster=cluster.endpoints) as executor:
        yield executor
        gate.set()


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Warnings:
    """Return a function that collects garbage, and lists the warnings about this module's failures."""

    def list_warnings() -> list[str]:
        gc.collect()
        return [message for message in caplog.messages if "ZeroDivisionError" in message]

    gc.collect()
    return list_warnings


@pytest.mark.parametrize("count", [1, 200], ids=["single call", "chunks"])
def test_discarded_map_warns_while_the_executor_is_open(
    executor: RaftExecutor, warnings: Warnings, count: int
) -> None:
    executor.map(invert, [0, 1] * count)
    gate.set()
    wait_until(warnings, TIMEOUT_S, "the warning")
    [warning] = warnings()
    assert f" {count} call" in warning
    assert "of the map" in warning  # its notes


def test_failure_is_unread_only_once_its_future_is_gone(executor: RaftExecutor, warnings: Warnings) -> None:
    gate.set()
    future = executor.submit(invert, 0)
    executor.shutdown()
    assert not warnings()

    del future
    assert len(warnings()) == 1


def test_executor_warns_once(executor: RaftExecutor, warnings: Warnings) -> None:
    gate.set()
    executor.submit(invert, 0)
    wait_until(warnings, TIMEOUT_S, "the warning")
    executor.submit(invert, 0)
    executor.shutdown()
    assert len(warnings()) == 1


@pytest.mark.parametrize("later_count", [0, 2])
def test_reading_one_failure_covers_only_earlier_calls(
    executor: RaftExecutor, warnings: Warnings, later_count: int
) -> None:
    futures = [executor.submit(invert, 0) for _ in range(5)]
    gate.set()
    assert futures[0].exception(TIMEOUT_S)
    futures += [executor.submit(invert, 0) for _ in range(later_count)]
    executor.shutdown()

    del futures
    assert [" 2 calls" in warning for warning in warnings()] == [True] * bool(later_count)


def test_map_that_raises_does_not_warn(executor: RaftExecutor, warnings: Warnings) -> None:
    gate.set()
    with pytest.raises(ZeroDivisionError):
        list(executor.map(invert, [1] * 100 + [0] * 100))
    executor.shutdown()
    assert not warnings()


def test_cancelled_call_is_no_failure_and_hides_none(executor: RaftExecutor, warnings: Warnings) -> None:
    futures = [executor.submit(invert, 0) for _ in range(3)]  # the last one finds no slot
    assert futures[2].cancel()
    gate.set()
    executor.shutdown()
    with pytest.raises(concurrent.futures.CancelledError):
        futures[2].result()

    del futures
    [warning] = warnings()
    assert " 2 calls" in warning


@pytest.mark.parametrize("is_read", [True, False])
def test_failure_passed_to_another_executor_warns_only_there(
    cluster: ThreadedCluster, executor: RaftExecutor, warnings: Warnings, is_read: bool
) -> None:
    gate.set()
    with RaftExecutor(cluster=cluster.endpoints) as other:
        dependent = other.submit(id, executor.submit(invert, 0))
    executor.shutdown()
    if is_read:
        assert dependent.exception()

    del dependent
    assert len(warnings()) == (not is_read)
