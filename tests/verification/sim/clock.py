"""Simulated clocks with drift and wall clock jumps."""

from __future__ import annotations

from collections.abc import Callable

EPOCH_MS = 1_700_000_000_000
"""Unix time at the start of every run."""


class MachineClock:
    """One machine's clocks (implements ``raftd.node.clock.Clock``).

    Args:
        now_s: returns the simulated time.
        start_ms: initial monotonic time.
        wall_offset_ms: wall clock error.
    """

    def __init__(self, now_s: Callable[[], float], start_ms: int, wall_offset_ms: int) -> None:
        self._now_s = now_s
        self._since_s = now_s()
        self._start_ms = float(start_ms)
        self.rate = 1.0
        self.wall_offset_ms = wall_offset_ms

    def set_rate(self, rate: float) -> None:
        """Set the clock rate; above 1, the clock runs fast."""
        self._start_ms += (self._now_s() - self._since_s) * 1000 * self.rate
        self._since_s = self._now_s()
        self.rate = rate

    def monotonic_ms(self) -> int:
        return int(self._start_ms + (self._now_s() - self._since_s) * 1000 * self.rate)

    def boottime_ms(self) -> int:
        """Return the monotonic time: simulated machines are never suspended."""
        return self.monotonic_ms()

    def wall_ms(self) -> int:
        """Return the wall-clock time, which may be skewed and may jump."""
        return EPOCH_MS + int(self._now_s() * 1000) + self.wall_offset_ms

    def until_s(self, monotonic_ms: int) -> float:
        """Return the simulated seconds until the monotonic clock reaches this time, or 0 if it has."""
        return max(0.0, (monotonic_ms - self.monotonic_ms()) / 1000 / self.rate)
