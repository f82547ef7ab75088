"""How calls are timed: one at a time, many at once, and in bursts.

This module imports only the standard library, because ``scripts/bench peers`` times other systems with it, in
environments that lack the packages of this project.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence

Action = Callable[[], Awaitable[object]]


async def measure_latency(action: Action, duration_s: float) -> list[float]:
    """Repeat an action for this long, at least once. Return how long each call took, in milliseconds."""
    times_ms: list[float] = []
    deadline_s = time.monotonic() + duration_s
    while not times_ms or time.monotonic() < deadline_s:
        start_s = time.monotonic()
        await action()
        times_ms.append(1000 * (time.monotonic() - start_s))
    return times_ms


async def measure_throughput(action: Action, concurrency: int, duration_s: float) -> float:
    """Let several callers repeat an action at the same time. Return the number of calls per second.

    Each caller repeats it for `duration_s`, but at least once.
    """
    start_s = time.monotonic()
    times_ms = await asyncio.gather(*(measure_latency(action, duration_s) for _ in range(concurrency)))
    return sum(map(len, times_ms)) / (time.monotonic() - start_s)


async def measure_burst(action: Callable[[int], Awaitable[object]], count: int) -> float:
    """Run an action that makes `count` calls. Return the number of calls per second."""
    start_s = time.monotonic()
    await action(count)
    return count / (time.monotonic() - start_s)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return a percentile of the values. If `percent` is 99, only 1 % of the values are higher than the result."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]
