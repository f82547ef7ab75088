"""Retry backoff and timer coalescing."""

from __future__ import annotations

from typing import Generic, TypeVar

Time = TypeVar("Time", int, float)


class ExponentialBackoff(Generic[Time]):
    """A retry delay that doubles after each failure, from ``initial`` up to ``maximum``, in any time unit."""

    def __init__(self, initial: Time, maximum: Time) -> None:
        self._initial: Time = initial
        self._next: Time = initial
        self._maximum: Time = maximum

    def next_delay(self) -> Time:
        """Return the current delay and advance to the next."""
        delay, self._next = self._next, min(2 * self._next, self._maximum)
        return delay

    def reset(self) -> None:
        """Return to the initial delay."""
        self._next = self._initial


def until_next_multiple_s(period_s: float) -> float:
    """Return the seconds until the event loop's clock reaches the next multiple of ``period_s``.

    This aligns all loops with the same period, even across processes, so an idle process wakes up once instead of once
    per loop. That saves CPU time, because code runs several times slower right after a sleep.
    """
    import asyncio  # lazy: slow to import, and the supervisor only needs ExponentialBackoff

    now_s = asyncio.get_running_loop().time()
    # Rounding can leave a remainder too small to advance the clock. In simulated time, the caller would spin forever.
    return max(period_s - now_s % period_s, 1e-6)
