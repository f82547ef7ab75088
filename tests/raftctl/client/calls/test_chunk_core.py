"""How ``map`` groups calls into chunks. Calls are plain numbers; the tests simulate the cluster and the clock."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.client.calls.chunk_core import MAX_CHUNK_SIZE, STRIPE_WIDTH, WINDOW_DOUBLING_S, ChunkCore
from raftd.tasks.chunks import LIMIT_S, SLOW_CALL_S
from tests.support import EFFORT

QUICK_S = 0.00001
TASK_S = 0.002  # what a task costs in addition to its calls


def make_core(count: int, max_in_flight: int = 10_000) -> ChunkCore[int]:
    core = ChunkCore[int](max_in_flight)
    core.pending.extend(range(count))
    core.is_flushed = True
    return core


def simulate(
    calls_s: Sequence[float], slots: int, max_in_flight: int = 10_000
) -> tuple[float, list[list[int]]]:
    """Simulate calls with these durations. Return the makespan and the calls that each task ran."""
    core = make_core(len(calls_s), max_in_flight=max_in_flight)
    queue: deque[list[int]] = deque()
    running: list[tuple[float, float, list[int], list[int]]] = []
    tasks: list[list[int]] = []
    now_s = 0.0
    while True:
        queue += core.take_chunks(now_s, may_grow=True)
        while queue and len(running) < min(slots, max_in_flight):
            rest, ran, took_s = queue.popleft(), list[int](), 0.0
            while rest and took_s <= LIMIT_S and not (ran and calls_s[ran[-1]] > SLOW_CALL_S):
                ran.append(rest.pop(0))
                took_s += calls_s[ran[-1]]
            tasks.append(ran)
            heapq.heappush(running, (now_s + TASK_S + took_s, took_s, ran, rest))
        if not running:
            return now_s, tasks
        if core.pending and core.due_s < running[0][0]:
            now_s = core.due_s
        else:
            now_s, took_s, ran, rest = heapq.heappop(running)
            core.on_finished(len(ran), took_s, rest)


def test_quick_calls_share_tasks() -> None:
    assert len(simulate([QUICK_S] * 20_000, 3)[1]) <= 2 * STRIPE_WIDTH + 20_000 / MAX_CHUNK_SIZE


@pytest.mark.parametrize("call_s", [0.001, 0.003, 0.01])
def test_calls_of_some_milliseconds_need_few_tasks(call_s: float) -> None:
    _, tasks = simulate([call_s] * round(10 / call_s), 3)
    assert len(tasks) < 200, "each costs up to 10 ms, and the calls take 10 s"


def test_slow_calls_stay_single() -> None:
    assert len(simulate([0.021] * 1000, 3)[1]) == 1000


@pytest.mark.parametrize("slots", [3, 18])
@pytest.mark.parametrize("before", [50, 200, 2000])
@pytest.mark.parametrize("after", [0, 100])
def test_slow_calls_among_quick_ones_spread_over_all_slots(slots: int, before: int, after: int) -> None:
    took_s, _ = simulate([QUICK_S] * before + [0.3] * 18 + [QUICK_S] * after, slots)
    assert took_s <= 1.2 * 18 * 0.3 / slots


@settings(max_examples=30 * EFFORT)
@given(
    st.lists(st.tuples(st.sampled_from([0.0, 0.001, 0.3]), st.integers(0, 200)), max_size=5),
    st.sampled_from([1, 2, 10_000]),
)
def test_each_call_runs_once(stretches: list[tuple[float, int]], max_in_flight: int) -> None:
    calls_s = [call_s for call_s, count in stretches for _ in range(count)]
    ran = [call for task in simulate(calls_s, 3, max_in_flight)[1] for call in task]
    assert (ran if max_in_flight == 1 else sorted(ran)) == list(range(len(calls_s)))


def test_if_the_first_calls_do_not_end_the_rest_goes_out_singly() -> None:
    core = make_core(1000)
    sent = core.take_chunks(0.0, may_grow=True)
    assert len(sent) == STRIPE_WIDTH
    assert not core.take_chunks(0.99 * WINDOW_DOUBLING_S, may_grow=True)
    assert not core.take_chunks(WINDOW_DOUBLING_S, may_grow=False), "they would wait in the client anyway"
    for _ in range(5):
        sent += core.take_chunks(core.due_s, may_grow=True)
    assert sent == [[call] for call in range(1000)]


def test_the_first_chunks_find_all_slots_free_and_have_the_last_calls() -> None:
    core = make_core(218)
    for _ in core.take_chunks(0.0, may_grow=True):
        assert not core.take_chunks(0.0, may_grow=True)
        core.on_finished(1, QUICK_S)
    assert {chunk[-1] for chunk in core.take_chunks(0.0, may_grow=True)[:18]} == set(range(200, 218))


def test_quick_calls_stay_in_chunks_while_the_cluster_is_silent() -> None:
    core = make_core(100_000)
    core.take_chunks(0.0, may_grow=True)
    core.on_finished(1, QUICK_S)
    core.on_finished(1, 1.0)  # the machine was busy
    sent = [chunk for _ in range(10) for chunk in core.take_chunks(core.due_s, may_grow=True)]
    assert min(map(len, sent)) > 1


def test_calls_do_not_wait_long_for_an_input_that_comes_slowly() -> None:
    core = ChunkCore[int](10_000)
    core.pending.append(0)
    assert core.take_chunks(0.0, may_grow=True) == [[0]]
    core.on_finished(1, QUICK_S)
    core.pending.append(1)
    assert not core.take_chunks(0.01, may_grow=True)
    assert core.take_chunks(WINDOW_DOUBLING_S, may_grow=True) == [[1]]


def test_the_calls_of_a_chunk_that_has_crashed_go_out_singly() -> None:
    core = make_core(1000)
    sent = core.take_chunks(0.0, may_grow=True)
    core.on_finished(1, QUICK_S)
    chunk = (sent + core.take_chunks(WINDOW_DOUBLING_S, may_grow=True))[-1]
    assert len(chunk) > 1
    core.on_finished(0, 0.0, chunk)
    assert core.take_chunks(WINDOW_DOUBLING_S, may_grow=True) == [[call] for call in chunk]


def test_calls_with_large_results_are_not_sent_again_and_again() -> None:
    """A chunk stops when its results are large: here after it has run 4 of the calls below 5,000."""
    core = make_core(20_000)
    sent: list[list[int]] = []
    while chunks := core.take_chunks(0.0, may_grow=True):
        for chunk in chunks:
            large = [position for position, call in enumerate(chunk) if call < 5000]
            ran_count = large[3] + 1 if len(large) > 3 else len(chunk)
            core.on_finished(ran_count, QUICK_S, chunk[ran_count:])
        sent += chunks
    assert not core.pending
    assert sum(map(len, sent)) < 3 * 20_000
    assert len(sent) < 2 * 5000 / 4, "chunks grow again"
