"""Tests for tick accounting after a planned sleep, a stall or an early wakeup."""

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
        (0, 0, ElapsedTicks(0, 0, 0)),
        (0, 2, ElapsedTicks(0, 2, 0)),
        (0, 3, ElapsedTicks(0, 2, TICK_MS)),
        (4, 3, ElapsedTicks(3, 0, 0)),
        (4, 6, ElapsedTicks(4, 2, 0)),
        (4, 7, ElapsedTicks(0, 2, 5 * TICK_MS)),
    ],
    ids=["none", "late", "stalled", "woken early", "slept as planned", "stalled while asleep"],
)
async def test_planned_sleep_counts_as_ticks_but_stall_does_not(
    quiet_ticks: int, elapsed_ticks: int, expected: ElapsedTicks
) -> None:
    clock = ShiftedClock()
    ticker = Ticker(clock, TICK_MS, lambda: None)
    ticker.schedule(quiet_ticks)
    clock.shift_ms += elapsed_ticks * TICK_MS
    assert ticker.advance() == expected
    assert ticker.advance() == ElapsedTicks(0, 0, 0)
    ticker.stop()


async def test_rescheduling_replaces_previous_wakeup() -> None:
    clock = ShiftedClock()
    woken = asyncio.Event()
    ticker = Ticker(clock, 10, woken.set)
    ticker.schedule(0)
    ticker.schedule(TICK_MS)
    await eventually(lambda: clock.monotonic_ms() > ticker.last_ms + 30, 10, "three ticks")
    assert not woken.is_set()
    ticker.schedule(0)
    await asyncio.wait_for(woken.wait(), 10)
    ticker.stop()
