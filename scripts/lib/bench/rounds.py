"""Runs one ``scripts/bench peers`` round for one system, under that system's interpreter::

    python -m scripts.lib.bench.rounds SYSTEM SECONDS SCALE METRIC...

Starts the system locally, measures it, stops it, and prints the results as one line of JSON.
"""

from __future__ import annotations

import asyncio
import json
import math
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from statistics import median
from typing import Any

from scripts.lib.bench import processes, sized_workloads, timing
from scripts.lib.bench.functions import square
from scripts.lib.bench.systems import (
    SYSTEMS,
    CallSystem,
    FunctionSystem,
    MapSystem,
    ProgramSystem,
    RaftScheduler,
    StoreSystem,
    System,
    TransferSystem,
)

BATCH_SIZES = (1_000, 10_000)
KILLS = 3
ARRAY_COUNT = 1_000
MAX_BURST_GROWTH = 30
"""Maximum size ratio between consecutive bursts."""
MIN_BURST_SIZE = 1_500
"""Minimum burst size per second of target duration.

Some systems poll for results once per second. A small burst would measure that delay instead of their throughput.
"""

Burst = Callable[[int], Awaitable[None]]

METRICS: dict[str, type] = {
    "failover_ms": StoreSystem,  # first, or a restarted node would have to load the other metrics' data
    "frozen_failover_ms": StoreSystem,
    "call_ms": CallSystem,
    "submit": CallSystem,
    "map": MapSystem,
    "batches": MapSystem,
    "programs": ProgramSystem,
    "utilization": FunctionSystem,
    "min_granularity_ms": FunctionSystem,
    "array_sdk": RaftScheduler,
    "array": RaftScheduler,
    "commit_ms": StoreSystem,
    "commits_64": StoreSystem,
    "commits_256": StoreSystem,
    "values_ms": FunctionSystem,  # these run last, because they can leave the disk busy
    "shared_ms": FunctionSystem,
    "argument_ms": FunctionSystem,
    "result_ms": FunctionSystem,
    "in_ms": TransferSystem,
    "out_ms": TransferSystem,
}
"""All metrics in measurement order, each with the interface that a system must implement."""


def filter_supported(system: type[System], metrics: Collection[str]) -> list[str]:
    """Return the selected metrics that a system supports."""
    return [name for name, kind in METRICS.items() if name in metrics and issubclass(system, kind)]


class Round:
    """Measures a running system.

    Args:
        duration_s: minimum duration of each measurement that has no fixed size.
        scale: file size multiplier.

    Attributes:
        cpu_ms: CPU time per operation, by metric and process role (such as ``leader``).
    """

    def __init__(self, system: System, duration_s: float, scale: float) -> None:
        self._scale = scale
        self._system = system
        self._duration_s = duration_s
        self.cpu_ms: dict[str, dict[str, float]] = {}

    async def measure(self, name: str) -> float:
        """Measure one of `METRICS`: milliseconds, a utilization, or operations per second.

        The result and its CPU time are those of the system's best configuration.
        """
        cpu_ms_by_result = {}
        for _ in self._system.apply_tunings(name):
            result = await self._measure_once(name)
            cpu_ms_by_result[result] = dict(self.cpu_ms)
        best = min(cpu_ms_by_result) if name.endswith("_ms") else max(cpu_ms_by_result)
        self.cpu_ms = cpu_ms_by_result[best]
        return best

    async def _measure_once(self, name: str) -> float:
        system: Any = self._system
        match name:
            case "failover_ms" | "frozen_failover_ms":
                signum = signal.SIGKILL if name == "failover_ms" else signal.SIGSTOP
                return float(median([await system.fail_leader(signum) for _ in range(KILLS)]))
            case "utilization":
                return sized_workloads.measure_utilization(system.map_each, 3 * self._duration_s, 3.0)
            case "min_granularity_ms":
                return sized_workloads.find_min_granularity_ms(
                    partial(sized_workloads.measure_utilization, system.call_each, self._duration_s / 2)
                )
            case "array" | "array_sdk":
                run = system.run_array_with_cli if name == "array" else system.run_array_with_sdk
                run(10)  # warm up the bytecode cache of a fresh checkout
                return 1000 * ARRAY_COUNT / sized_workloads.time_action_ms(partial(run, ARRAY_COUNT))
            case "values_ms" | "shared_ms" | "argument_ms" | "result_ms":
                return sized_workloads.time_large_values_ms(system, name)
            case "in_ms" | "out_ms":
                return sized_workloads.time_file_transfer_ms(
                    system.send_file if name == "in_ms" else system.fetch_file, self._scale
                )
        return await self._run_microbenchmark(name)

    async def _run_microbenchmark(self, name: str) -> float:
        """Run a microbenchmark and record its CPU time."""
        system: Any = self._system
        match name:
            case "call_ms":
                return await self._measure_latency_ms(name, partial(_make_burst(system.submit), 1))
            case "submit":
                return await self._measure_throughput(name, _make_burst(system.submit))
            case "map":
                return await self._measure_throughput(name, _make_burst(partial(system.map, size=None)))
            case "batches":
                bursts = {size: _make_burst(partial(system.map, size=size)) for size in BATCH_SIZES}
                return max(
                    [await self._measure_throughput(name, burst, 3 * size) for size, burst in bursts.items()]
                )
            case "programs":
                return await self._measure_throughput(name, system.run_programs)
            case "commit_ms":
                return await self._measure_latency_ms(name, system.store)
        return await self._measure_concurrent(name, system.store, int(name.removeprefix("commits_")))

    async def _measure_throughput(self, name: str, burst: Burst, count: int = 100) -> float:
        """Run growing bursts until one lasts long enough, and return its operations per second."""
        await burst(count)  # warm up: some systems start workers lazily
        count = max(count, math.ceil(MIN_BURST_SIZE * self._duration_s))
        while True:
            record_cpu = await self._start_cpu_meter(name)
            rate = await timing.measure_burst(burst, count)
            if count / rate >= self._duration_s:
                record_cpu(count)
                return rate
            count = min(MAX_BURST_GROWTH * count, math.ceil(1.4 * self._duration_s * rate))

    async def _measure_latency_ms(self, name: str, action: timing.Action) -> float:
        await timing.measure_latency(action, self._duration_s / 4)
        record_cpu = await self._start_cpu_meter(name)
        times_ms = await timing.measure_latency(action, self._duration_s)
        record_cpu(len(times_ms))
        return median(times_ms)

    async def _measure_concurrent(self, name: str, action: timing.Action, callers: int) -> float:
        record_cpu = await self._start_cpu_meter(name)
        start_s = time.monotonic()
        rate = await timing.measure_throughput(action, callers, 2 * self._duration_s)
        record_cpu(rate * (time.monotonic() - start_s))
        return rate

    async def _start_cpu_meter(self, name: str) -> Callable[[float], None]:
        """Start measuring CPU time. The returned callback takes the operation count and records the average."""
        roles = await self._system.processes()

        def sample_cpu_ms() -> dict[str, float]:
            cpu_ms = {role: processes.cpu_ms(pids) for role, pids in roles.items()}
            cpu_ms["client"] = 1000 * time.process_time()
            return cpu_ms

        def record_cpu(operations: float) -> None:
            self.cpu_ms[name] = {
                role: (ms - initial_ms[role]) / operations for role, ms in sample_cpu_ms().items()
            }

        initial_ms = sample_cpu_ms()
        return record_cpu


def _make_burst(squares: Callable[[range], list[int]]) -> Burst:
    """Wrap `squares` in a burst that verifies the results."""

    async def burst(count: int) -> None:
        results = squares(range(count))
        if len(results) != count or results[-1] != square(count - 1):
            raise RuntimeError(f"the results of {count} calls are wrong")

    return burst


async def main(name: str, duration_s: str, scale: str, *metrics: str) -> None:
    """Measure one system and print its results."""
    system = SYSTEMS[name]()
    benchmark = Round(system, float(duration_s), float(scale))
    await system.start()
    try:
        results = {
            metric: await benchmark.measure(metric) for metric in filter_supported(type(system), metrics)
        }
    finally:
        await system.stop()
    print(json.dumps({**results, "version": system.version(), "cpu_ms": benchmark.cpu_ms}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
