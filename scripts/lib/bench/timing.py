"""Latency and throughput measurement.

Import only the standard library here: ``scripts/bench run`` uses this module to time other systems, in environments
without this project's dependencies.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence

Action = Callable[[], Awaitable[object]]


async def measure_latency(action: Action, duration_s: float) -> list[float]:
    """Run an action sequentially for `duration_s`, at least once. Return the latencies in milliseconds."""
    times_ms: list[float] = []
    deadline_s = time.monotonic() + duration_s
    while not times_ms or time.monotonic() < deadline_s:
        start_s = time.monotonic()
        await action()
        times_ms.append(1000 * (time.monotonic() - start_s))
    return times_ms


async def measure_throughput(action: Action, concurrency: int, duration_s: float) -> float:
    """Run an action in concurrent loops for `duration_s`, at least once each. Return calls per second."""
    start_s = time.monotonic()
    times_ms = await asyncio.gather(*(measure_latency(action, duration_s) for _ in range(concurrency)))
    return sum(map(len, times_ms)) / (time.monotonic() - start_s)


async def measure_burst(action: Callable[[int], Awaitable[object]], count: int) -> float:
    """Time an action that makes `count` calls. Return calls per second."""
    start_s = time.monotonic()
    await action(count)
    return count / (time.monotonic() - start_s)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile, for `percent` from 0 to 100."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]
