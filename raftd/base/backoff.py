"""How long to wait: before the next try after a failure, and before the next periodic check."""

from __future__ import annotations

from typing import Generic, TypeVar

Time = TypeVar("Time", int, float)


class ExponentialBackoff(Generic[Time]):
    """The pause before the next try. It doubles after each failure, from ``initial`` up to ``maximum``, in any unit."""

    def __init__(self, initial: Time, maximum: Time) -> None:
        self._initial: Time = initial
        self._next: Time = initial
        self._maximum: Time = maximum

    def next_delay(self) -> Time:
        """Return the pause after this failure."""
        delay, self._next = self._next, min(2 * self._next, self._maximum)
        return delay

    def reset(self) -> None:
        """Begin with the first pause again."""
        self._next = self._initial


def until_next_multiple_s(period_s: float) -> float:
    """Return the time until the clock of the event loop shows the next multiple of ``period_s``, in seconds.

    A loop that sleeps for this long runs at the same moments as all others with this period, also in other processes
    on the same machine. An idle process then wakes up once and not once for each loop. This saves CPU time,
    because the same code takes several times as long after a pause (docs/internals/decisions/raft.md).
    """
    import asyncio  # not at the top: it is slow to import, and the supervisor needs only the class above

    now_s = asyncio.get_running_loop().time()
    return period_s - now_s % period_s
