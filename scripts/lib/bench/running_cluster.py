"""``scripts/bench cluster``: latency and throughput of a cluster that is already running.

Each measurement runs in rounds of about one second. `BenchClient` submits a round's tasks and deletes them afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Any

from msgspec.structs import replace

from raftctl.api.async_client import AsyncClient
from raftctl.calls.futures import Future
from raftctl.client.submission import Submission
from raftd.errors import RaftdError
from scripts.lib.bench import timing
from scripts.lib.bench.clusters import print_result

PYTHON = "python"
ROUND_S = 1.0
CONCURRENCY = 64
BURST_SIZE = 1_000
DELAY_MS = 3_600_000
CLEANUP_BATCH_SIZE = 2_000
"""The maximum number of tasks that the cluster cancels or deletes per request."""


class BenchClient:
    """Submits benchmark tasks and tracks them for cleanup."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self._name = f"benchmark {secrets.token_hex(4)}"
        self._noop = Submission("noop", name=self._name)
        # Never runs: it is deleted before its one-hour delay expires.
        self._delayed = replace(self._noop, delay=DELAY_MS / 1000)
        self._caller = client.with_options(name=self._name)
        self._tasks: list[str | Future[Any]] = []
        self._jobs: list[str] = []

    async def submit_delayed(self) -> None:
        """Submit a task that never starts, and wait for the commit."""
        self._tasks.append((await self.client.submit(self._delayed)).task_id)

    async def submit_delayed_batch(self, count: int) -> None:
        """Submit `count` tasks that never start, in one request."""
        for reply in await self.client.submit_many([self._delayed] * count):
            if isinstance(reply, Exception):
                raise reply
            self._tasks.append(reply.task_id)

    async def run_task(self) -> None:
        """Run a no-op task to completion."""
        accepted = await self.client.submit(self._noop)
        self._tasks.append(accepted.task_id)
        await self.client.wait([accepted.task_id])

    async def run_array(self, count: int) -> None:
        """Run a job array to completion."""
        array = replace(self._noop, array=range(count))
        accepted = await self.client.submit(array)
        self._jobs.append(accepted.job_id)
        await self.client.wait_job(accepted.job_id)

    async def call(self) -> None:
        """Call a Python function, and wait for its result."""
        await self.call_many(1)

    async def call_many(self, count: int) -> None:
        """Submit `count` separate Python calls, and wait for their results."""
        # `map` would submit named calls as a single array.
        futures = [self._caller.call(abs, i) for i in range(count)]
        self._tasks += futures
        await self.client.gather(futures)

    async def clean_up(self) -> None:
        """Cancel and delete all tracked tasks."""
        tasks, self._tasks = self._tasks, []
        jobs, self._jobs = self._jobs, []
        for start in range(0, len(tasks), CLEANUP_BATCH_SIZE):
            cancelled = await self.client.cancel(*tasks[start : start + CLEANUP_BATCH_SIZE], missing_ok=True)
            if running := [reply.id for reply in cancelled if reply.id and not reply.state.terminal]:
                await self.client.wait(running)
            await self.client.purge(*(reply.id for reply in cancelled if reply.id), missing_ok=True)
        for job_id in jobs:
            await self.client.cancel(job_id, missing_ok=True)
            await self.client.wait_job(job_id)
            await self.client.purge(job_id, missing_ok=True)

    async def clean_up_after_error(self) -> None:
        """Delete all benchmark tasks, including those whose submission was interrupted before it returned an id."""
        # One more submission acts as a barrier: the client sends requests in order, so once it is acknowledged, the
        # listing includes every interrupted submission.
        await self.submit_delayed()
        self._jobs = []
        self._tasks = [task.task_id async for task in self.client.tasks() if task.name == self._name]
        await self.clean_up()


@dataclass(slots=True)
class BenchResult:
    """A measurement's samples: either latencies or throughputs.

    Attributes:
        times_ms: the latency of each operation.
        rates: the throughput of each round, in operations per second.
    """

    times_ms: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)

    def summarize(self) -> str:
        """Format the median throughput, or the latency percentiles."""
        if self.rates:
            return f"{median(self.rates):,.0f} per second"
        return ", ".join(f"p{rank} {timing.percentile(self.times_ms, rank):.1f} ms" for rank in (50, 99))


@dataclass(frozen=True, slots=True)
class Measurement:
    """A benchmark workload.

    Attributes:
        description: a short label for the results table.
        run_round: runs one round and adds its samples to the result.
        kind: the task kind, which at least one node must allow.
    """

    description: str
    run_round: Callable[[BenchClient, BenchResult], Awaitable[None]]
    kind: str = "noop"

    async def run(self, bench: BenchClient, duration_s: float) -> BenchResult:
        """Run rounds for about `duration_s`, and at least one. Each round is cleaned up, even on error."""
        result = BenchResult()
        deadline_s = time.monotonic() + duration_s
        while True:
            start_s = time.monotonic()
            try:
                await self.run_round(bench, result)
            except BaseException:  # includes Ctrl-C
                await bench.clean_up_after_error()
                raise
            await bench.clean_up()
            now_s = time.monotonic()
            # Stop if less than half a round remains.
            if now_s + (now_s - start_s) / 2 >= deadline_s:
                return result


async def _latency_round(
    action: Callable[[BenchClient], Awaitable[None]], bench: BenchClient, result: BenchResult
) -> None:
    """Run an operation sequentially for one round, and record its latencies."""
    result.times_ms += await timing.measure_latency(partial(action, bench), ROUND_S)


async def _burst_round(
    action: Callable[[BenchClient, int], Awaitable[None]], bench: BenchClient, result: BenchResult
) -> None:
    """Run one burst of operations, and record its throughput."""
    result.rates.append(await timing.measure_burst(partial(action, bench), BURST_SIZE))


async def _concurrent_round(bench: BenchClient, result: BenchResult) -> None:
    result.rates.append(await timing.measure_throughput(bench.submit_delayed, CONCURRENCY, ROUND_S))


MEASUREMENTS = {
    "commit": Measurement("submissions, one at a time", partial(_latency_round, BenchClient.submit_delayed)),
    "commits": Measurement(f"submissions by {CONCURRENCY} callers", _concurrent_round),
    "bulk": Measurement(
        f"{BURST_SIZE:,} submissions in one request", partial(_burst_round, BenchClient.submit_delayed_batch)
    ),
    "task": Measurement("no-op tasks, one at a time", partial(_latency_round, BenchClient.run_task)),
    "array": Measurement(
        f"an array of {BURST_SIZE:,} no-op tasks", partial(_burst_round, BenchClient.run_array)
    ),
    "call": Measurement("Python calls, one at a time", partial(_latency_round, BenchClient.call), PYTHON),
    "calls": Measurement(
        f"{BURST_SIZE:,} concurrent Python calls", partial(_burst_round, BenchClient.call_many), PYTHON
    ),
}


async def measure(client: AsyncClient, names: Sequence[str], duration_s: float) -> None:
    """Run the named measurements for about `duration_s` in total, and print their results."""
    status = await client.status(recent_count=0)
    if status.pending or status.running:
        print(f"note: competing with {status.running} running and {status.pending} pending tasks")
    kinds = {kind for node in status.nodes if node.slots for kind in node.kinds}
    bench = BenchClient(client)
    for name in names:
        measurement = MEASUREMENTS[name]
        if measurement.kind not in kinds:
            sys.exit(f"cannot measure {name}: no node runs {measurement.kind} tasks")
        result = await measurement.run(bench, duration_s / len(names))
        print_result(name, result.summarize(), measurement.description)


def main(argv: Sequence[str]) -> None:
    """Measure the running cluster that raftctl selects."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench cluster",
        description="Measure a running cluster. Select it with RAFTCTL_CLUSTER or RAFTCTL_JOIN_FILE.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: {' '.join(MEASUREMENTS)}")
    parser.add_argument("--seconds", type=float, default=20, help="approximate total duration; default: 20")
    options = parser.parse_args(argv)
    if unknown := [name for name in options.names if name not in MEASUREMENTS]:
        parser.error(f"unknown measurement: {unknown[0]}")

    async def run() -> None:
        async with AsyncClient() as client:
            await measure(client, options.names or list(MEASUREMENTS), options.seconds)

    try:
        asyncio.run(run())
    except RaftdError as error:
        sys.exit(f"error: {error}")
