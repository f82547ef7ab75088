"""Cluster time is the timestamp of a log entry (`observe`) plus the monotonic time elapsed since."""

from __future__ import annotations

import pytest

from raftd.node.clock import ClusterClock

HOUR_MS = 3_600_000
NOON_MS = 1_800_000_000_000


class ManualClock:
    """A manually set clock."""

    elapsed_ms = 0
    epoch_ms = NOON_MS

    def monotonic_ms(self) -> int:
        return self.elapsed_ms

    def wall_ms(self) -> int:
        return self.epoch_ms


@pytest.mark.parametrize("jump_ms", [2 * HOUR_MS, -2 * HOUR_MS, -NOON_MS])
def test_cluster_time_ignores_wall_clock_jumps(jump_ms: int) -> None:
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    first = cluster_clock.now_ms()
    clock.epoch_ms += jump_ms
    assert cluster_clock.now_ms() == first
    clock.elapsed_ms += 500
    assert cluster_clock.now_ms() == first + 500


def test_cluster_time_continues_from_last_entry() -> None:
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += 10
    assert cluster_clock.now_ms() == 7_010
    cluster_clock.observe(7_020)
    assert cluster_clock.now_ms() == 7_020


@pytest.mark.parametrize("written_after_ms", [1, 10, 2_999])
def test_late_entry_does_not_rewind_cluster_time(written_after_ms: int) -> None:
    """A new leader commits an entry that the old one wrote seconds ago."""
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += 3_000
    cluster_clock.observe(7_000 + written_after_ms)
    assert cluster_clock.now_ms() == 10_000


def test_time_before_cluster_start_does_not_count() -> None:
    """A node that starts an hour before the others must not be an hour ahead of them."""
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += HOUR_MS
    cluster_clock.start()
    assert cluster_clock.now_ms() == 7_000

    clock.elapsed_ms += HOUR_MS
    cluster_clock.start()
    assert cluster_clock.now_ms() == 7_000 + HOUR_MS, "only the first start discards elapsed time"
