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

from scripts.lib.bench.systems import START_TIMEOUT_S, WORKERS, FunctionSystem

MB = 1_000_000
CORES = min(WORKERS, os.cpu_count() or 1)
"""Number of cores that a system's workers can saturate."""
FIRST_MS, LONGEST_MS = 4.0, 256.0
"""Initial and maximum task duration in `find_min_granularity_ms`."""


def new_array(size_bytes: int) -> Any:
    """Return a unique numpy array. For speed, it repeats one random block."""
    import numpy as np  # not installed for every system

    return np.tile(np.frombuffer(os.urandom(MB), np.uint8), size_bytes // MB)


def size_of(array: Any) -> int:
    """Return the length of an array. Ray cannot call a built-in function such as `len`."""
    return len(array)


def inverted(array: Any) -> Any:
    """Return a different array of the same size."""
    return ~array


def spin(length_ms: float) -> None:
    """Burn CPU time."""
    end_s = time.thread_time() + length_ms / 1000
    while time.thread_time() < end_s:
        pass


def worker_pid(pause_s: float) -> int:
    """Import numpy, sleep so that other workers receive calls too, and return the pid."""
    new_array(0)
    time.sleep(pause_s)
    return os.getpid()


def warm_up(call_all: Callable[..., list[Any]]) -> None:
    """Wait until every worker has run a call. Some systems start workers on demand."""
    pids, deadline_s = set[int](), time.monotonic() + START_TIMEOUT_S
    while len(pids) < WORKERS:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"only {len(pids)} of {WORKERS} workers run calls")
        pids.update(call_all(worker_pid, [0.05] * 2 * WORKERS))


def timed_ms(action: Callable[[], object], expected: object = None) -> float:
    """Time `action` in milliseconds. Raise RuntimeError unless it returns `expected`."""
    began_s = time.monotonic()
    if (found := action()) != expected:
        raise RuntimeError(f"the result is {found!r:.100}, not {expected!r:.100}")
    return 1000 * (time.monotonic() - began_s)


def values_ms(system: FunctionSystem, name: str) -> float:
    """Measure one of the large-value metrics."""
    warm_up(system.call_each)
    if name == "argument_ms":
        large = new_array(100 * MB)
        return timed_ms(lambda: system.call_each(size_of, [system.share(large)]), [100 * MB])
    if name == "result_ms":
        return timed_ms(lambda: len(system.call_each(new_array, [100 * MB])[0]), 100 * MB)
    if name == "shared_ms":
        shared, count = new_array(20 * MB), 200
        return timed_ms(lambda: system.call_each(size_of, [system.share(shared)] * count), [20 * MB] * count)
    arrays = [new_array(MB) for _ in range(50)]
    return timed_ms(lambda: sum(map(len, system.call_each(inverted, arrays))), 50 * MB)


def file_ms(move: Callable[[Path], int], scale: float) -> float:
    """Time the transfer of a new file of `scale` GB. `transfer` returns the number of bytes received."""
    path, block, count = Path("large"), os.urandom(MB), math.ceil(1000 * scale)
    with path.open("wb", buffering=0) as file:
        file.writelines([block] * count)
        os.fsync(file.fileno())
    return timed_ms(lambda: move(path), count * MB)


def busy_share(call_all: Callable[..., list[Any]], ideal_s: float, length_ms: float) -> float:
    """Return the CPU utilization achieved with calls of `duration_ms`.

    Args:
        call_all: maps a function over a list of arguments.
        ideal_s: total run time on a system without overhead.
    """
    count = max(4 * WORKERS, round(1000 * ideal_s * CORES / length_ms))
    warm_up(call_all)
    return count * length_ms / CORES / timed_ms(lambda: len(call_all(spin, [length_ms] * count)), count)


def find_min_granularity_ms(share_at: Callable[[float], float]) -> float:
    """Return the minimum task duration for 50% utilization.

    This is the "minimum effective task granularity" of Slaughter et al., *Task Bench*. The search doubles or halves the
    duration until utilization crosses 50%, then interpolates between the last two points.
    """
    length_ms, share = FIRST_MS, share_at(FIRST_MS)
    factor = 2.0 if share < 0.5 else 0.5
    while length_ms < LONGEST_MS:
        following = share_at(length_ms * factor)
        if (following < 0.5) != (share < 0.5):
            return length_ms * math.pow(factor, (0.5 - share) / (following - share))
        length_ms, share = length_ms * factor, following
    raise RuntimeError(f"even calls of {LONGEST_MS:g} ms do not reach 50% utilization; try: an idle machine")
