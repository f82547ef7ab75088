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
    ("quiet", "ticks", "passed"),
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
async def test_planned_sleep_counts_as_time_and_a_stall_does_not(
    quiet: int, ticks: int, passed: ElapsedTicks
) -> None:
    clock = ShiftedClock()
    counted = Ticker(clock, TICK_MS, lambda: None)
    counted.schedule(quiet)
    clock.shift_ms += ticks * TICK_MS
    assert counted.advance() == passed
    assert counted.advance() == ElapsedTicks(0, 0, 0)
    counted.stop()


async def test_a_later_sleep_does_not_wake_the_loop_earlier() -> None:
    clock, woken = ShiftedClock(), asyncio.Event()
    ticks = Ticker(clock, 10, woken.set)
    ticks.schedule(0)
    ticks.schedule(TICK_MS)
    await eventually(lambda: clock.monotonic_ms() > ticks.last_ms + 30, 10, "three ticks")
    assert not woken.is_set()
    ticks.schedule(0)
    await asyncio.wait_for(woken.wait(), 10)
    ticks.stop()
