"""Leader scalability benchmarks: throughput and failover with many workers.

Members run no tasks, and workers are simulated (see `fleet`).
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from raftctl import AsyncClient, Submission
from scripts.lib.bench.clusters import raftctl
from scripts.lib.bench.fleet import BUSY_TASK_S, simulate_workers
from scripts.lib.bench.processes import cpu_ms
from scripts.lib.bench.results import Figures

LEASE_MS = 20_000
"""The default lease of a cluster that spans machines."""
WARM_UP_S = 4.0
MEASURE_S = 12.0
TIMEOUT_S = 60.0
DELAYED_TASK = Submission("noop", delay=3600)
"""Delayed by an hour, so it is committed but never runs."""


@contextmanager
def slotless_cluster(count: int = 3) -> Iterator[None]:
    """Start a cluster whose members have no slots."""
    raftctl("cluster", "up", "-n", str(count), "--slots", "0", "-q")
    try:
        yield
    finally:
        raftctl("cluster", "down", "--purge", "-q")


async def find_leader(client: AsyncClient) -> tuple[int, int]:
    """Return the leader's pid and term."""
    status = await client.status()
    return (await client._internal.cluster.node_info(status.leader or "")).pid, status.term


async def time_submits_ms(client: AsyncClient, duration_s: float, pause_s: float = 0.0) -> list[float]:
    """Submit tasks sequentially and return the latencies in milliseconds."""
    times_ms: list[float] = []
    deadline_s = time.monotonic() + duration_s
    while (start_s := time.monotonic()) < deadline_s:
        await client.submit(DELAYED_TASK)
        times_ms.append(1000 * (time.monotonic() - start_s))
        await asyncio.sleep(pause_s)
    return times_ms


def run_array(count: int) -> Figures:
    """Run a large job array on `count` workers while another client submits five tasks per second."""

    async def measure() -> Figures:
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(count, 0.0) as fleet:
            pid, term = await find_leader(client)
            job_id = (
                await client.submit(Submission("noop", array=range(1, 900_001), no_keep=True))
            ).job_id or ""
            await asyncio.sleep(WARM_UP_S)

            initial_count = (await client.job(job_id)).succeeded
            start_s = time.monotonic()
            start_cpu_ms = cpu_ms([pid])
            times_ms = await time_submits_ms(client, MEASURE_S, 0.2)
            task_count = (await client.job(job_id)).succeeded - initial_count
            elapsed_s = time.monotonic() - start_s
            used_ms = cpu_ms([pid]) - start_cpu_ms
            status = await client.status()
            counts = await fleet.counts()

        return {
            "rate": task_count / elapsed_s,
            "cpu_ms": used_ms / task_count,
            "submit_ms": median(times_ms),
            "elections": status.term - term,
            "lost_workers": counts.lost,
        }

    with slotless_cluster():
        raftctl("settings", f"lease_ms={LEASE_MS}")
        return asyncio.run(measure())


def run_failover(count: int, lease_ms: int = LEASE_MS) -> Figures:
    """Kill the leader of `count` busy workers, and count the attempts that are killed as a result."""

    async def measure() -> Figures:
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(count, BUSY_TASK_S) as fleet:
            pid, term = await find_leader(client)
            await client.submit(Submission("noop", array=range(100_000), no_keep=True))
            await fleet.wait_until_steady(lease_ms)

            before = await fleet.counts()
            os.kill(pid, signal.SIGKILL)
            recovery_s = await fleet.wait_until_steady(lease_ms)
            after = await fleet.counts()
            overlap_count = await fleet.count_overlaps()
            status = await client.status()

        if overlap_count:
            raise RuntimeError(f"{overlap_count} attempts overlapped")
        return {
            "killed": after.killed - before.killed,
            "running": before.running,
            "recovery_s": recovery_s,
            "elections": status.term - term,
            "lost_workers": after.lost - before.lost,
        }

    with slotless_cluster():
        raftctl("settings", f"lease_ms={lease_ms}")
        return asyncio.run(measure())
