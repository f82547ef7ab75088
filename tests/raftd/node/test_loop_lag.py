"""Tests for measuring the maximum recent event loop lag."""

import time

from raftd.node.clock import LoopLag, SystemClock, Ticker
from tests.raftd.node.cluster import MemberCluster
from tests.support.waiting import eventually, wait_until


def test_the_maximum_delay_is_reported_for_two_windows() -> None:
    lag = LoopLag()
    lag.record(100.0, 100.3)
    lag.record(101.0, 101.0)
    assert round(lag.max_ms) == 300
    lag.record(112.0, 112.1)
    assert round(lag.max_ms) == 300, "the delay was in the previous window"
    lag.record(121.0, 121.0)
    assert round(lag.max_ms) == 100
    lag.record(155.0, 155.0)
    assert lag.max_ms == 0


async def test_a_node_reports_that_its_loop_is_late() -> None:
    async with MemberCluster(1) as cluster:
        node = (await cluster.leader()).node
        until_s = time.monotonic() + 0.6  # an idle loop wakes up every 450 ms
        wait_until(lambda: time.monotonic() > until_s, 10, "the whole process to be blocked for 600 ms")
        await eventually(lambda: node.lag_ms >= 100, 10, "the loop to notice the delay")


async def test_a_delay_is_noticed_if_another_event_runs_the_loop_first() -> None:
    clock = SystemClock()
    ticks = Ticker(clock, 10, lambda: None)
    ticks.schedule(0)
    until_s = time.monotonic() + 0.2
    wait_until(lambda: time.monotonic() > until_s, 10, "the process to be blocked for 200 ms")
    ticks.advance()
    ticks.schedule(0)
    ticks.stop()
    assert ticks.lag.max_ms >= 100
