"""Tests for tick accounting after a planned sleep, a stall or an early wakeup.

The node plans to sleep through the *quiet* ticks, at which Raft has no work. Later ticks are *due*. If more than two
are due (``MAX_CATCH_UP_TICKS``), the loop has stalled: two ticks count, and all other elapsed time is the stall.
"""

from __future__ import annotations

import asyncio

import pytest

from raftd.node.clock import ElapsedTicks, Ticker
from tests.raftd.node.cluster import ShiftedClock
from tests.support.waiting import eventually

TICK_MS = 1_000_000
"""Long enough that no tick passes unless the test advances the clock."""


@pytest.mark.parametrize(
    ("quiet_ticks", "elapsed_ticks", "expected"),
    [
        pytest.param(0, 0, ElapsedTicks(quiet=0, due=0, stalled_ms=0), id="none"),
        pytest.param(0, 2, ElapsedTicks(quiet=0, due=2, stalled_ms=0), id="late"),
        pytest.param(0, 3, ElapsedTicks(quiet=0, due=2, stalled_ms=TICK_MS), id="stalled"),
        pytest.param(4, 3, ElapsedTicks(quiet=3, due=0, stalled_ms=0), id="woken early"),
        pytest.param(4, 6, ElapsedTicks(quiet=4, due=2, stalled_ms=0), id="slept as planned"),
        pytest.param(4, 7, ElapsedTicks(quiet=0, due=2, stalled_ms=5 * TICK_MS), id="stalled while asleep"),
    ],
)
async def test_planned_sleep_counts_as_ticks_but_stall_does_not(
    quiet_ticks: int, elapsed_ticks: int, expected: ElapsedTicks
) -> None:
    clock = ShiftedClock()
    ticker = Ticker(clock, TICK_MS, wake=lambda: None)
    ticker.schedule(quiet_ticks)
    clock.shift_ms += elapsed_ticks * TICK_MS
    assert ticker.advance() == expected
    assert ticker.advance() == ElapsedTicks(quiet=0, due=0, stalled_ms=0)
    ticker.stop()


async def test_rescheduling_replaces_previous_wakeup() -> None:
    clock = ShiftedClock()
    woken = asyncio.Event()
    ticker = Ticker(clock, tick_ms=10, wake=woken.set)
    ticker.schedule(quiet=0)
    ticker.schedule(quiet=1_000_000)
    await eventually(lambda: clock.monotonic_ms() > ticker.last_ms + 30, timeout_s=10, what="three ticks")
    assert not woken.is_set()

    ticker.schedule(quiet=0)
    await asyncio.wait_for(woken.wait(), timeout=10)
    ticker.stop()
