"""Starts and observes simulated workers (see `workers`), for the benchmarks and the nightly `overload` check."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from scripts.lib.bench.clusters import RAFTCTL

SLOTS = 8
WORKERS_PER_PROCESS = 250
BUSY_TASK_S = 60.0
"""The longest task that never earns an attempt lease above 6 s, so that only the node lease protects it."""
BUSY_FRACTION = 0.9
"""The slot utilization of a busy fleet. Some slots are always between two tasks."""
TIMEOUT_S = 300.0  # 1,000 workers need over a minute to register on two slow cores
POLL_S = 0.5


@dataclass(frozen=True)
class Counts:
    """Totals over all workers.

    Attributes:
        attached: workers that now have a stream and a valid lease.
        running: attempts that are now running.
        succeeded: attempts that ran to completion.
        killed: attempts whose lease expired, or that the leader abandoned.
        lost: how often a worker learned that it was declared lost.
        connects: how often a worker tried to open an Attach stream.
    """

    attached: int = 0
    running: int = 0
    succeeded: int = 0
    killed: int = 0
    lost: int = 0
    connects: int = 0


@dataclass(frozen=True)
class Fleet:
    """Simulated workers. Observing them adds no load to the cluster."""

    size: int
    processes: list[asyncio.subprocess.Process]

    async def counts(self) -> Counts:
        """Return the current totals."""
        totals: Counter[str] = Counter()
        for process in self.processes:
            totals.update(await _query(process, "counts"))
        return Counts(**totals)

    async def count_overlaps(self) -> int:
        """Return how many attempts started while another attempt of their task was running."""
        return count_overlaps(
            [row for process in self.processes for row in await _query(process, "intervals")]
        )

    async def wait_until_attached(self) -> None:
        """Wait until every worker holds a lease, or raise `TimeoutError`."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while (counts := await self.counts()).attached < self.size:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"only {counts.attached} of {self.size} simulated workers attached")
            await asyncio.sleep(POLL_S)

    async def wait_until_steady(self, lease_ms: int) -> float:
        """Wait until all workers have been attached and busy for a whole lease, and have killed no attempt in it.

        By then, every worker has renewed its lease, so an earlier fault can kill no more attempts.

        Returns:
            The seconds until that period began.

        Raises:
            TimeoutError: the fleet did not become steady.
        """
        start_s = steady_since_s = time.monotonic()
        counts = await self.counts()
        while time.monotonic() - steady_since_s <= lease_ms / 1000:
            if steady_since_s - start_s > TIMEOUT_S:
                raise TimeoutError(f"{self.size} workers are not steady after {TIMEOUT_S:g} s: {counts}")
            await asyncio.sleep(POLL_S)
            previous, counts = counts, await self.counts()
            is_busy = counts.attached == self.size and counts.running >= BUSY_FRACTION * SLOTS * self.size
            if not is_busy or counts.killed > previous.killed:
                steady_since_s = time.monotonic()
        return steady_since_s - start_s


def count_overlaps(intervals: Iterable[Sequence[int]]) -> int:
    """Count the ``(task id, start, end)`` intervals that start within another one of the same task."""
    count = 0
    ends_ms: dict[int, int] = {}
    for task_id, start_ms, end_ms in sorted(map(tuple, intervals)):
        previous_end_ms = ends_ms.get(task_id, 0)
        count += start_ms < previous_end_ms
        ends_ms[task_id] = max(previous_end_ms, end_ms)
    return count


async def _query(process: asyncio.subprocess.Process, query: str) -> Any:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(f"{query}\n".encode())
    if line := await process.stdout.readline():
        return json.loads(line)
    raise RuntimeError(f"a process of simulated workers exited with status {await process.wait()}")


@asynccontextmanager
async def simulate_workers(
    count: int, task_s: float, environment: Mapping[str, str] | None = None
) -> AsyncIterator[Fleet]:
    """Run simulated workers for the duration of the block, which is entered once all have attached.

    Args:
        environment: the variables that select the cluster; by default, those of this process.
    """
    with tempfile.TemporaryDirectory() as scratch:
        invite = (RAFTCTL, "cluster", "invite", "workers", "--role", "worker", "-q")
        await asyncio.to_thread(
            subprocess.run, invite, cwd=scratch, env=environment, check=True, capture_output=True
        )
        program = (sys.executable, "-m", "scripts.lib.bench.workers", f"{scratch}/workers.join")
        fleet = Fleet(count, [])
        try:
            for first in range(0, count, WORKERS_PER_PROCESS):
                arguments = first, min(WORKERS_PER_PROCESS, count - first), SLOTS, task_s
                process = await asyncio.create_subprocess_exec(
                    *program,
                    *map(str, arguments),
                    env=environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    limit=2**30,
                )
                fleet.processes.append(process)
            await fleet.wait_until_attached()
            yield fleet
        finally:
            for process in fleet.processes:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
