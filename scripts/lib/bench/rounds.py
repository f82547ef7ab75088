"""Runs one ``scripts/bench run`` round for one system, under that system's interpreter::

    python -m scripts.lib.bench.rounds SYSTEM SCALE TASK_STEPS METRIC...

Each figure is saved to `FIGURES_FILE` immediately, so that a later failure does not lose it.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from scripts.lib.bench import cpu_job, processes, timing
from scripts.lib.bench.functions import square
from scripts.lib.bench.metrics import JOB, JOB_METRICS, KILLED_JOB, METRICS, OURS
from scripts.lib.bench.systems import SYSTEMS, FunctionSystem, JobSystem, System
from scripts.lib.bench.workloads import WORKLOADS, warm_up

BATCH_SIZES = (1_000, 10_000)
KILLS = 3
DURATION_S = 1.0
"""Minimum duration of each measurement that has no fixed size."""
IDLE_S = 3.0
FIGURES_FILE = "figures.json"
MAX_BURST_GROWTH = 30
"""Maximum size ratio between consecutive bursts."""
MIN_BURST_SIZE = 1_500
"""Minimum burst size per second of target duration.

Some systems poll for results once per second. A small burst would measure that delay instead of their throughput.
"""

Burst = Callable[[int], Awaitable[None]]


class Round:
    """Measures a running system. `scale` multiplies all sizes and durations, including `task_steps`."""

    def __init__(self, system: System, scale: float, task_steps: int = 0) -> None:
        self._system = system
        self._scale = scale
        self._duration_s = DURATION_S * scale
        self._task_steps = math.ceil(task_steps * scale)

    async def measure(self, name: str) -> float:
        """Measure one of `METRICS`, and return the result of the system's best configuration."""
        if name in JOB_METRICS:
            return self._measure_job(name)
        values = [await self._measure_once(name) for _ in self._system.apply_tunings(name)]
        return min(values, key=METRICS[name].cost)

    def _measure_job(self, name: str) -> float:
        system: Any = self._system
        cpu_job.warm_up(system, self._task_steps)
        if name == JOB:
            return cpu_job.time_job_ms(system, self._task_steps)
        kill_after_s = cpu_job.KILL_AFTER_S * self._scale
        return cpu_job.time_killed_job_ms(system, self._task_steps, system.find_scheduler(), kill_after_s)

    async def _measure_once(self, name: str) -> float:
        system: Any = self._system
        if name in ("call_ms", "submit") and isinstance(system, FunctionSystem):
            warm_up(system.call_each)
        match name:
            case "idle_cpu":
                system.submit(range(10))  # some systems start workers lazily
                return await self._measure_idle_cpu()
            case "idle_mib":
                return sum(map(processes.memory_mib, processes.list_pids()))
            case "failover_ms" | "frozen_failover_ms":
                signum = signal.SIGKILL if name == "failover_ms" else signal.SIGSTOP
                kills = range(math.ceil(KILLS * self._scale))
                return float(median([await system.fail_leader(signum) for _ in kills]))
            case "call_ms":
                return await self._measure_latency_ms(partial(_make_burst(system.submit), 1))
            case "submit":
                return await self._measure_throughput(_make_burst(system.submit))
            case "map":
                return await self._measure_throughput(_make_burst(partial(system.map, size=None)))
            case "batches":
                bursts = {size: _make_burst(partial(system.map, size=size)) for size in BATCH_SIZES}
                return max(
                    [await self._measure_throughput(burst, 3 * size) for size, burst in bursts.items()]
                )
            case "programs":
                return await self._measure_throughput(system.run_programs)
            case "commit_ms":
                return await self._measure_latency_ms(system.store)
            case "commits_256":
                return await timing.measure_throughput(system.store, 256, 2 * self._duration_s)
        return WORKLOADS[name](system, self._scale)

    async def _measure_throughput(self, burst: Burst, count: int = 100) -> float:
        """Run growing bursts until one lasts long enough, and return its operations per second."""
        await burst(count)  # warm up: some systems start workers lazily
        count = max(count, math.ceil(MIN_BURST_SIZE * self._duration_s))
        while True:
            rate = await timing.measure_burst(burst, count)
            if count / rate >= self._duration_s:
                return rate
            count = min(MAX_BURST_GROWTH * count, math.ceil(1.4 * self._duration_s * rate))

    async def _measure_latency_ms(self, action: timing.Action) -> float:
        await timing.measure_latency(action, self._duration_s / 4)
        return median(await timing.measure_latency(action, self._duration_s))

    async def _measure_idle_cpu(self) -> float:
        """Return the percentage of a core that is used in this PID namespace, which holds only the system."""
        duration_s = IDLE_S * self._scale
        await asyncio.sleep(duration_s)  # let startup activity settle
        before_ms = {pid: processes.cpu_ms([pid]) for pid in processes.list_pids()}
        await asyncio.sleep(duration_s)
        used_ms = sum(processes.cpu_ms([pid]) - before_ms.get(pid, 0) for pid in processes.list_pids())
        return used_ms / duration_s / 10


def _make_burst(squares: Callable[[range], list[int]]) -> Burst:
    """Wrap `squares` in a burst that verifies the results."""

    async def burst(count: int) -> None:
        results = squares(range(count))
        if len(results) != count or results[-1] != square(count - 1):
            raise RuntimeError(f"the results of {count} calls are wrong")

    return burst


def _has_ipv4_routes() -> bool:
    return len(Path("/proc/net/route").read_text().splitlines()) > 1  # the first line is a header


def save_figures(figures: dict[str, object]) -> None:
    """Replace `FIGURES_FILE`."""
    temporary = Path(f"{FIGURES_FILE}.new")
    temporary.write_text(json.dumps(figures))
    temporary.replace(FIGURES_FILE)


async def main(name: str, scale: str, task_steps: str, *metrics: str) -> None:
    """Start a system, measure it and stop it."""
    if name != OURS and _has_ipv4_routes():
        sys.exit(f"refusing to run {name} with network access\ntry: scripts/bench run {name}")
    system = SYSTEMS[name]()
    benchmark = Round(system, float(scale), int(task_steps))
    await system.start()
    try:
        figures: dict[str, object] = {"version": system.version()}
        if isinstance(system, JobSystem) and JOB in metrics:
            system.prepare_job()
        for metric in metrics:
            try:
                figures[metric] = round(await benchmark.measure(metric), 3)
            except cpu_job.Unfinished as error:
                figures[metric] = str(error)
            except Exception:  # the remaining metrics can still succeed
                traceback.print_exc()
            save_figures(figures)
        if KILLED_JOB in metrics:
            # Without its scheduler, a client can hang while it stops. `peers.measure` kills what remains.
            os._exit(0)
    finally:
        await system.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
