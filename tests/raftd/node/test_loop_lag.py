"""Tests for measuring the maximum recent event loop lag."""

import time

from raftd.node.clock import LoopLag, SystemClock, Ticker
from tests.raftd.node.cluster import MemberCluster
from tests.support.waiting import eventually, wait_until


def block_event_loop(duration_s: float) -> None:
    deadline = time.monotonic() + duration_s
    wait_until(lambda: time.monotonic() > deadline, timeout_s=10, what=f"{duration_s} s to pass")


def test_maximum_lag_is_retained_for_two_windows() -> None:
    """Windows are 10 s long: 100 to 110, 110 to 120, and so on."""
    lag = LoopLag()
    lag.record(due_s=100.0, now_s=100.3)
    lag.record(due_s=101.0, now_s=101.0)
    assert round(lag.max_ms) == 300

    lag.record(due_s=112.0, now_s=112.1)
    assert round(lag.max_ms) == 300, "the delay was in the previous window"

    lag.record(due_s=121.0, now_s=121.0)
    assert round(lag.max_ms) == 100

    lag.record(due_s=155.0, now_s=155.0)
    assert lag.max_ms == 0


async def test_node_reports_lag_after_blocked_loop() -> None:
    async with MemberCluster(1) as cluster:
        node = (await cluster.leader()).node
        block_event_loop(0.6)  # an idle loop wakes up every 450 ms
        await eventually(lambda: node.lag_ms >= 100, timeout_s=10, what="the loop to notice the delay")


async def test_lag_is_recorded_if_another_event_precedes_the_timer() -> None:
    clock = SystemClock()
    ticker = Ticker(clock, tick_ms=10, wake=lambda: None)
    ticker.schedule(quiet=0)
    block_event_loop(0.2)

    # Do what the node's loop does when a message wakes it. This cancels the overdue timer before it can fire.
    ticker.advance()
    ticker.schedule(quiet=0)
    ticker.stop()

    assert ticker.lag.max_ms >= 100
