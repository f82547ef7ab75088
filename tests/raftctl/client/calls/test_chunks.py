"""Chunked ``RaftExecutor.map`` calls behave like unchunked ones."""

from __future__ import annotations

import concurrent.futures
import io
import itertools
import os
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftctl.client.calls.chunk_core import ChunkCore
from raftctl.client.executor import RaftExecutor
from raftctl.client.pickling import dump_arguments, load_value
from raftctl.client.sync_client import Client
from raftd import errors
from raftd.errors.futures import ClusterLost, TaskCancelled
from raftd.tasks import chunks
from raftd.tasks.context import current_context
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.support.waiting import wait_until

DEADLINE_S = 20
gate = threading.Event()
ran: list[int] = []


@pytest.fixture
def executor(cluster: ThreadedCluster, slots: FunctionRunner) -> Iterator[RaftExecutor]:
    gate.clear()
    ran.clear()
    with RaftExecutor(cluster=cluster.endpoints) as executor:
        yield executor
        gate.set()


@pytest.fixture
def _fixed_chunk_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fix the automatic chunk size at three calls, regardless of their duration."""

    def take(core: ChunkCore[Any], now_s: float, *, may_grow: bool) -> list[list[Any]]:
        core.due_s = now_s + DEADLINE_S
        calls = [core.pending.popleft() for _ in range(len(core.pending) if core.is_flushed else 0)]
        return [calls[first : first + 3] for first in range(0, len(calls), 3)]

    monkeypatch.setattr(ChunkCore, "take_chunks", take)
    monkeypatch.setattr(chunks, "LIMIT_S", DEADLINE_S)
    monkeypatch.setattr(chunks, "SLOW_CALL_S", DEADLINE_S)


def record_call(x: int) -> int:
    assert gate.wait(DEADLINE_S)
    ran.append(x)
    return x


class Unreadable:
    def __reduce__(self) -> tuple[Any, ...]:
        return int, ("not a number",)


def misbehave(how: Any) -> Any:
    if how == "exit":
        sys.exit(3)
    return {"unreadable": Unreadable(), "lock": threading.Lock(), "fine": 1}[how]


def test_quick_calls_share_tasks_by_default(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    with RaftExecutor(2, cluster=cluster.endpoints) as executor:
        assert list(executor.map(abs, range(0, -1000, -1))) == list(range(1000))
    assert len(cluster.tasks) < 500
    assert {task.name for task in cluster.tasks.values()} == {"abs"}


@pytest.mark.ci
@pytest.mark.parametrize(
    "options",
    [{"name": "x"}, {"retries": 1}, {"run_timeout": 60}, {"cpus": 2}, {"mem": "1G"}, {"gpus": 1},
     {"limits": {"db": 1}}, {"cwd": "private"}],
    ids=str,
)  # fmt: skip
@pytest.mark.usefixtures("_fixed_chunk_size")
def test_options_that_are_meant_for_each_call_prevent_chunks(cluster: ThreadedCluster, options: Any) -> None:
    cluster.hold()
    executor = RaftExecutor(cluster=cluster.endpoints, **options)
    try:
        executor.map(abs, range(3))
        wait_until(lambda: len(cluster.tasks) == 3, DEADLINE_S, "each call is a task")
    finally:
        executor.shutdown(cancel_futures=True)


@pytest.mark.usefixtures("_fixed_chunk_size")
def test_each_call_of_a_chunk_has_its_own_result_or_exception(executor: RaftExecutor) -> None:
    cases: list[tuple[Any, type[BaseException], str]] = [
        ("missing", KeyError, "in misbehave"),
        ("exit", SystemExit, "in misbehave"),
        ("lock", TypeError, "cannot pickle"),
        ("unreadable", errors.DeserializationError, "not a number"),
        (threading.Lock(), TypeError, ""),
    ]
    for how, kind, cause in cases:
        results = executor.map(misbehave, ["fine", "fine", how, "fine"])
        assert list(itertools.islice(results, 2)) == [1, 1]
        with pytest.raises(kind) as raised:
            next(results)
        assert cause in str(raised.value.__cause__)
        assert "item 2 " in raised.value.__notes__[-1]
        assert "raftd/tasks" not in str(raised.value.__cause__)


def test_sys_exit_in_a_call_is_not_silent(executor: RaftExecutor, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(SystemExit):
        list(executor.map(misbehave, ["fine", "exit", "exit"]))
    [message] = caplog.messages
    assert "in misbehave" in message
    assert "item 1 " in message


@pytest.mark.parametrize("chunksize", [1, 3])
@pytest.mark.usefixtures("slots")
def test_an_error_names_its_item_task_and_node(cluster: ThreadedCluster, chunksize: int) -> None:
    with RaftExecutor(cluster=cluster.endpoints) as executor, pytest.raises(KeyError) as raised:
        list(executor.map(misbehave, [*["fine"] * 4, "missing", "fine"], chunksize=chunksize))
    raised.match(rf"item 4 .* t{4 // chunksize + 1} on node \w")


@pytest.mark.usefixtures("slots")
def test_a_chunk_of_a_chosen_size_is_one_call(cluster: ThreadedCluster) -> None:
    with RaftExecutor(cluster=cluster.endpoints, run_timeout=60) as executor:
        results = executor.map(misbehave, ["fine", "fine", "fine", "missing"], chunksize=2)
        assert list(itertools.islice(results, 2)) == [1, 1]
        with pytest.raises(KeyError):
            next(results)
        assert [task.name for task in cluster.tasks.values()] == ["misbehave"] * 2
        with pytest.raises(errors.InvalidArguments, match="a future nested"):
            next(executor.map(abs, [executor.submit(int)], chunksize=2))


def test_a_chunk_that_has_crashed_before_runs_no_call(slots: FunctionRunner) -> None:
    current_context().crashes = 1
    assert chunks.run_chunk(lambda: (int, (), {}), dump_arguments((), by_name=False))[0] == []


@pytest.mark.usefixtures("_fixed_chunk_size")
def test_futures_and_large_values_can_be_arguments(executor: RaftExecutor) -> None:
    values: list[Any] = [b"a", executor.submit(bytes, 2), bytes(300_000), b"abcd"]
    assert list(executor.map(len, values)) == [1, 2, 300_000, 4]


@pytest.mark.usefixtures("_fixed_chunk_size")
def test_large_results_are_not_collected_in_one_task(
    cluster: ThreadedCluster, executor: RaftExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "RESULTS_BYTES", 150)
    assert list(executor.map(bytes, [100] * 3)) == [bytes(100)] * 3
    assert len(cluster.tasks) == 2


@pytest.mark.usefixtures("slots")
@pytest.mark.parametrize("limit", ["LIMIT_S", "SLOW_CALL_S"])
def test_a_chunk_starts_no_call_after_its_time_and_gives_each_its_own_function(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    def run() -> list[int]:
        rows = dump_arguments((), by_name=False) * 3
        ends, _ = chunks.run_chunk(lambda: (partial(next, itertools.count()), (), {}), rows)
        return [load_value("t1", data) for _, data in ends]

    monkeypatch.setattr(chunks, "LIMIT_S", DEADLINE_S)
    monkeypatch.setattr(chunks, "SLOW_CALL_S", DEADLINE_S)
    assert run() == [0, 0, 0]
    monkeypatch.setattr(chunks, limit, -1)
    assert run() == [0]


@pytest.mark.usefixtures("slots")
@pytest.mark.parametrize("changed", ["directory", "deleted directory", "environment", "stdout"])
def test_no_call_inherits_the_runtime_env_that_the_call_before_it_has_changed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, changed: str
) -> None:
    def change(what: str) -> None:
        if what.endswith("directory"):
            monkeypatch.chdir(tmp_path)
        if what == "deleted directory":
            tmp_path.rmdir()
        if what == "environment":
            monkeypatch.setenv("CHANGED", "1")
        if what == "stdout":
            monkeypatch.setattr(sys, "stdout", io.StringIO())

    monkeypatch.setattr(chunks, "LIMIT_S", DEADLINE_S)
    monkeypatch.setattr(chunks, "SLOW_CALL_S", DEADLINE_S)
    rows = [dump_arguments((what,), by_name=False)[0] for what in ("nothing", changed, "nothing")]
    ends, _ = chunks.run_chunk(lambda: (change, (), {}), rows)
    assert [has_succeeded for has_succeeded, _ in ends] == [True, True]


@pytest.mark.usefixtures("slots")
def test_a_child_that_a_call_has_forked_does_not_go_on_with_the_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def return_as_child(error: Exception | None) -> None:
        child = os.getpid() + 1
        monkeypatch.setattr(chunks, "os", SimpleNamespace(**vars(os) | {"getpid": lambda: child}))
        if error:
            raise error

    def run(error: Exception | None) -> int:
        monkeypatch.setattr(chunks, "os", os)  # a real fork is not safe beside the threads of gRPC
        rows = dump_arguments((error,), by_name=False) * 3
        return len(chunks.run_chunk(lambda: (return_as_child, (), {}), rows)[0])

    monkeypatch.setattr(chunks, "SLOW_CALL_S", DEADLINE_S)
    assert run(None) == 1
    with pytest.raises(KeyError):
        run(KeyError())


@pytest.mark.usefixtures("_fixed_chunk_size")
def test_a_chunk_that_is_cancelled_while_it_runs_is_not_sent_again(
    cluster: ThreadedCluster, executor: RaftExecutor
) -> None:
    results = executor.map(record_call, range(3))
    wait_until(lambda: " 3 running" in repr(executor), DEADLINE_S, "the chunk runs")
    with Client(cluster.endpoints) as client:
        client.cancel("t1")
    gate.set()
    with pytest.raises(TaskCancelled):
        next(results)
    assert len(cluster.tasks) == 1


@pytest.mark.parametrize("size", [None, 3])
@pytest.mark.parametrize("how", ["timeout", "shutdown"])
@pytest.mark.usefixtures("_fixed_chunk_size")
def test_chunks_that_have_not_started_are_cancelled(
    cluster: ThreadedCluster, slots: FunctionRunner, how: str, size: int | None
) -> None:
    gate.clear()
    ran.clear()
    with RaftExecutor(1, cluster=cluster.endpoints) as executor:
        results = executor.map(record_call, range(9), chunksize=size, timeout=0 if how == "timeout" else None)
        wait_until(
            lambda: f" {1 if size else 3} running" in repr(executor), DEADLINE_S, "the first chunk runs"
        )
        if how == "timeout":
            with pytest.raises(TimeoutError):
                next(results)
        else:
            executor.shutdown(wait=False, cancel_futures=True)
        gate.set()
    assert ran == [0, 1, 2]
    if how == "shutdown":
        assert list(itertools.islice(results, 3)) == [0, 1, 2]
        with pytest.raises(concurrent.futures.CancelledError):
            next(results)


def test_calls_that_do_not_end_all_reach_the_cluster(
    cluster: ThreadedCluster, executor: RaftExecutor
) -> None:
    cluster.hold()
    executor.map(abs, range(70))
    wait_until(lambda: len(cluster.tasks) == 70, DEADLINE_S, "each call is a task")
    executor.shutdown(cancel_futures=True)


def test_calls_run_although_their_results_are_never_read(executor: RaftExecutor) -> None:
    executor.map(record_call, range(40))
    executor.shutdown(wait=False)
    gate.set()
    executor.shutdown()
    assert sorted(ran) == list(range(40))


@pytest.mark.usefixtures("_short_timeouts")
def test_all_calls_fail_when_the_cluster_is_lost(cluster: ThreadedCluster) -> None:
    cluster.stop(*cluster.nodes)

    def first_result() -> object:
        # The executor waits for all calls. They must not wait for the timeout one after the other.
        with RaftExecutor(1, cluster=cluster.endpoints, unreachable_timeout=0.3) as executor:
            results = executor.map(abs, range(1000))
        return next(results)

    with pytest.raises(ClusterLost, match="Accepted calls keep running"):
        first_result()
