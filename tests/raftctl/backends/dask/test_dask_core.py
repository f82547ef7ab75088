"""The batching policy for Dask graphs, without Dask. Calls are integers.

A task's key *prefix* identifies its function. Tasks share a batch only once their prefix has been measured as short.
At most one batch per slot is in flight, and the most recently added tasks run first.
"""

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.backends.dask.dask_core import (
    MAX_BATCH_BYTES,
    MAX_BATCH_SIZE,
    MAX_RESULT_BYTES,
    BatchCore,
    ReadyTask,
)
from raftctl.calls.maps.chunk_core import TARGET_CHUNK_S
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from tests.support import EFFORT

Batch = list[ReadyTask[int]]


def make_core(slot_count: int, measured_s: dict[str, float], call_bytes: int = 100) -> BatchCore[int]:
    """Return an idle core that has measured one task for each prefix in `measured_s`."""
    core = BatchCore[int](slot_count, measure_bytes=lambda _: call_bytes)
    for prefix, duration_s in measured_s.items():
        add_calls(core, prefix, [0])
        [batch] = take_all(core)
        core.on_finished(batch, [duration_s])
    return core


def add_calls(core: BatchCore[int], prefix: str, calls: Iterable[int]) -> None:
    """Add ready tasks. Each call's number is also its index in the graph."""
    core.add([(call, prefix, call) for call in calls])


def take_all(core: BatchCore[int]) -> list[Batch]:
    """Take batches until all slots are busy or no task is ready."""
    return list(iter(core.take_batch, None))


def take_calls(core: BatchCore[int]) -> list[list[int]]:
    return [[task.call for task in batch] for batch in take_all(core)]


@pytest.mark.parametrize(("result_bytes", "size"), [(MAX_RESULT_BYTES // 4, 4), (MAX_RESULT_BYTES + 1, 1)])
def test_large_results_limit_a_batch(result_bytes: int, size: int) -> None:
    core = make_core(slot_count=2, measured_s={})
    add_calls(core, "large", [0])
    [batch] = take_all(core)
    core.on_finished(batch, [0], result_bytes=result_bytes)
    add_calls(core, "large", range(100))
    assert list(map(len, take_calls(core))) == [size, size]


@pytest.mark.parametrize("prefix", ["unknown", "slow"])
def test_unknown_and_slow_tasks_run_alone(prefix: str) -> None:
    core = make_core(slot_count=3, measured_s={"fast": 0, "slow": 1})
    add_calls(core, prefix, range(100))
    assert take_calls(core) == [[0], [1], [2]]


def test_adjacent_short_tasks_go_to_different_slots() -> None:
    core = make_core(slot_count=3, measured_s={"fast": 0})
    add_calls(core, "fast", [4, 0, 3, 5, 1, 2, 6])
    # Each batch holds the tasks with the same index modulo the slot count.
    assert take_calls(core) == [[4, 1], [0, 3, 6], [5, 2]]


def test_last_free_slot_does_not_take_all_tasks() -> None:
    core = make_core(slot_count=3, measured_s={"fast": 0})
    add_calls(core, "unknown", range(2))
    take_all(core)  # occupies two of the three slots
    add_calls(core, "fast", range(3))
    assert take_calls(core) == [[0]]


def test_in_flight_batches_follow_the_slot_count() -> None:
    core = make_core(slot_count=1, measured_s={})
    add_calls(core, "slow", range(9))
    assert take_calls(core) == [[0]]

    core.slot_count = 3
    assert take_calls(core) == [[1], [2]]

    core.slot_count = 2  # three batches are still in flight
    assert not take_calls(core)


def test_slow_task_does_not_join_a_batch() -> None:
    core = make_core(slot_count=1, measured_s={"load": 0, "parse": 0, "slow": 1})
    core.add([(call, prefix, call) for call, prefix in enumerate(["load", "parse", "slow"])])
    assert take_calls(core) == [[0, 1]]


def test_slowest_prefix_limits_the_batch_size() -> None:
    core = make_core(slot_count=1, measured_s={"fast": 0, "medium": TARGET_CHUNK_S / 8})
    add_calls(core, "fast", range(1, 100))
    add_calls(core, "medium", [0])
    assert take_calls(core) == [list(range(8))]


def test_large_calls_run_alone() -> None:
    core = make_core(slot_count=2, call_bytes=MAX_PAYLOAD_BYTES + 1, measured_s={"fast": 0})
    add_calls(core, "fast", range(10))
    assert take_calls(core) == [[0], [1]]


def test_batch_bytes_are_bounded() -> None:
    core = make_core(slot_count=1, call_bytes=MAX_BATCH_BYTES // 5, measured_s={"fast": 0})
    add_calls(core, "fast", range(10))
    assert take_calls(core) == [list(range(5))]


def test_newly_ready_tasks_run_first() -> None:
    core = make_core(slot_count=3, measured_s={})
    add_calls(core, "load", range(10))
    add_calls(core, "reduce", [10, 11])
    assert take_calls(core) == [[10], [11], [0]]


def test_unstarted_tasks_keep_their_order_in_smaller_batches() -> None:
    core = make_core(slot_count=2, measured_s={"fast": 0})
    add_calls(core, "fast", range(20))
    for batch in take_all(core):
        core.on_finished(batch, durations_s=[0])  # only the first task ran
    # Calls 0 and 1 are done. A new batch holds at most twice as many tasks as the last one ran.
    assert take_calls(core) == [[2, 4], [3, 5]]


def test_crashed_batch_is_retried_individually() -> None:
    core = make_core(slot_count=2, measured_s={"fast": 0})
    add_calls(core, "fast", range(20))
    crashed, finished = take_all(core)  # the even calls and the odd calls
    core.on_finished(crashed, durations_s=[])
    core.on_finished(finished, durations_s=[0] * len(finished))
    assert take_calls(core) == [[0], [2]]


@settings(max_examples=30 * EFFORT)
@given(st.integers(1, 5), st.lists(st.sampled_from("aab"), min_size=10, max_size=40), st.data())
def test_every_task_runs_once(slot_count: int, prefixes: list[str], data: st.DataObject) -> None:
    core = make_core(slot_count, measured_s={})
    core.add([(call, prefix, call) for call, prefix in enumerate(prefixes)])
    finished: list[int] = []

    in_flight = take_all(core)
    while in_flight:
        assert len(in_flight) <= slot_count
        batch = in_flight.pop(data.draw(st.integers(0, len(in_flight) - 1)))
        assert len(batch) <= MAX_BATCH_SIZE

        # A batch of several tasks may stop early.
        executed_count = 1 if len(batch) == 1 else data.draw(st.integers(0, len(batch)))
        finished += [task.call for task in batch[:executed_count]]
        duration_s = data.draw(st.sampled_from([0, 0.01, 1]))
        core.on_finished(batch, [duration_s] * executed_count)
        in_flight += take_all(core)

    assert sorted(finished) == list(range(len(prefixes)))
