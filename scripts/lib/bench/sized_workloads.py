"""``scripts/bench peers`` workloads with large values, files or fixed-duration calls.

All data is freshly randomized to defeat caching and deduplication. Generating it in the client is not timed.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scripts.lib.bench.functions import MB, get_length, invert, new_array, spin, warm_up_worker
from scripts.lib.bench.systems import START_TIMEOUT_S, WORKERS, FunctionSystem

CORES = min(WORKERS, os.cpu_count() or 1)
"""Number of cores that a system's workers can saturate."""
INITIAL_DURATION_MS = 4.0
MAX_DURATION_MS = 256.0
"""The longest task duration tried by `find_min_granularity_ms`."""


def warm_up(call_all: Callable[..., list[Any]]) -> None:
    """Wait until every worker has run a call. Some systems start workers on demand."""
    pids = set[int]()
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while len(pids) < WORKERS:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"only {len(pids)} of {WORKERS} workers run calls")
        pids.update(call_all(warm_up_worker, [0.05] * 2 * WORKERS))


def time_action_ms(action: Callable[[], object], expected: object = None) -> float:
    """Time `action` in milliseconds. Raise RuntimeError unless it returns `expected`."""
    start_s = time.monotonic()
    if (result := action()) != expected:
        raise RuntimeError(f"the result is {result!r:.100}, not {expected!r:.100}")
    return 1000 * (time.monotonic() - start_s)


def time_large_values_ms(system: FunctionSystem, name: str) -> float:
    """Measure one of the large-value metrics."""
    warm_up(system.call_each)
    if name == "argument_ms":
        large = new_array(100 * MB)
        return time_action_ms(lambda: system.call_each(get_length, [system.share(large)]), [100 * MB])
    if name == "result_ms":
        return time_action_ms(lambda: len(system.call_each(new_array, [100 * MB])[0]), 100 * MB)
    if name == "shared_ms":
        shared = new_array(20 * MB)
        count = 200
        return time_action_ms(
            lambda: system.call_each(get_length, [system.share(shared)] * count), [20 * MB] * count
        )
    arrays = [new_array(MB) for _ in range(50)]
    return time_action_ms(lambda: sum(map(len, system.call_each(invert, arrays))), 50 * MB)


def time_file_transfer_ms(transfer: Callable[[Path], int], scale: float) -> float:
    """Time the transfer of a new file of `scale` GB. `transfer` returns the number of bytes received."""
    path = Path("large")
    block = os.urandom(MB)
    count = math.ceil(1000 * scale)
    with path.open("wb", buffering=0) as file:
        file.writelines([block] * count)
        os.fsync(file.fileno())
    return time_action_ms(lambda: transfer(path), count * MB)


def measure_utilization(call_all: Callable[..., list[Any]], ideal_s: float, duration_ms: float) -> float:
    """Return the CPU utilization achieved with calls of `duration_ms`.

    Args:
        call_all: maps a function over a list of arguments.
        ideal_s: total run time on a system without overhead.
    """
    count = max(4 * WORKERS, round(1000 * ideal_s * CORES / duration_ms))
    warm_up(call_all)
    elapsed_ms = time_action_ms(lambda: len(call_all(spin, [duration_ms] * count)), count)
    return count * duration_ms / CORES / elapsed_ms


def find_min_granularity_ms(utilization_at: Callable[[float], float]) -> float:
    """Return the minimum task duration for 50% utilization.

    This is the "minimum effective task granularity" of Slaughter et al., *Task Bench*. The search doubles or halves the
    duration until utilization crosses 50%, then interpolates between the last two points.
    """
    duration_ms = INITIAL_DURATION_MS
    utilization = utilization_at(INITIAL_DURATION_MS)
    factor = 2.0 if utilization < 0.5 else 0.5
    while duration_ms < MAX_DURATION_MS:
        next_utilization = utilization_at(duration_ms * factor)
        if (next_utilization < 0.5) != (utilization < 0.5):
            return duration_ms * math.pow(factor, (0.5 - utilization) / (next_utilization - utilization))
        duration_ms = duration_ms * factor
        utilization = next_utilization
    raise RuntimeError(
        f"even calls of {MAX_DURATION_MS:g} ms do not reach 50% utilization; try: an idle machine"
    )
