"""Leader scalability benchmarks: many workers, watchers and task classes.

Members run no tasks, and workers are simulated (see `fleet`).
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from raftctl import AsyncClient, Submission
from raftctl.client import diagnostics
from raftctl.client.routing.router import Router
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from scripts.lib.bench.clusters import print_result, raftctl
from scripts.lib.bench.fleet import BUSY_TASK_S, SLOTS, simulate_workers
from scripts.lib.bench.processes import cpu_ms
from scripts.lib.bench.timing import percentile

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
    return (await diagnostics.node_info(client, status.leader or "")).pid, status.term


async def time_submits_ms(client: AsyncClient, duration_s: float, pause_s: float = 0.0) -> list[float]:
    """Submit tasks sequentially and return the latencies in milliseconds."""
    times_ms: list[float] = []
    deadline_s = time.monotonic() + duration_s
    while (start_s := time.monotonic()) < deadline_s:
        await client.submit(DELAYED_TASK)
        times_ms.append(1000 * (time.monotonic() - start_s))
        await asyncio.sleep(pause_s)
    return times_ms


def _format_latencies(times_ms: list[float]) -> str:
    return f"{median(times_ms):.1f} ms (p90 {percentile(times_ms, 90):.0f}, max {max(times_ms):.0f})"


def run_array(count: int, task_s: float = 0.0) -> None:
    """Run a large job array on `count` workers while another client submits five tasks per second."""

    async def measure() -> None:
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(count, task_s) as fleet:
            pid, term = await find_leader(client)
            job_id = (await client.submit(Submission("noop", array=range(1, 900_001)))).job_id or ""
            await asyncio.sleep(WARM_UP_S + task_s)

            initial_count = (await client.job(job_id)).succeeded
            start_s = time.monotonic()
            start_cpu_ms = cpu_ms([pid])
            times_ms = await time_submits_ms(client, MEASURE_S, 0.2)
            task_count = (await client.job(job_id)).succeeded - initial_count
            elapsed_s = time.monotonic() - start_s
            used_ms = cpu_ms([pid]) - start_cpu_ms
            status = await client.status()
            counts = await fleet.counts()

        print_result(
            f"{count:,} workers with {SLOTS} slots, tasks of {task_s:g} s",
            f"{task_count / elapsed_s:,.0f} tasks per second",
            f"{status.term - term} elections, {counts.lost} workers lost, {counts.killed} attempts killed; "
            f"the leader uses {used_ms / elapsed_s / 10:.0f} % of a core, "
            f"{used_ms / max(task_count, 1):.2f} ms per task",
        )
        print_result("  concurrent `submit` latency", _format_latencies(times_ms), f"{len(times_ms)} calls")

    with slotless_cluster():
        raftctl("settings", f"lease_ms={LEASE_MS}")
        asyncio.run(measure())


def run_failover(count: int, lease_ms: int = LEASE_MS) -> None:
    """Kill the leader of `count` busy workers, and count the attempts that are killed as a result."""

    async def measure() -> None:
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(count, BUSY_TASK_S) as fleet:
            pid, term = await find_leader(client)
            await client.submit(Submission("noop", array=range(100_000)))
            await fleet.wait_until_steady(lease_ms)

            before = await fleet.counts()
            os.kill(pid, signal.SIGKILL)
            recovery_s = await fleet.wait_until_steady(lease_ms)
            after = await fleet.counts()
            overlap_count = await fleet.count_overlaps()
            status = await client.status()

        print_result(
            f"failover of {count:,} busy workers, {lease_ms / 1000:g} s lease",
            f"{after.killed - before.killed:,} of {before.running:,} attempts killed",
            f"steady after {recovery_s:.0f} s; {status.term - term} elections, "
            f"{after.lost - before.lost} workers lost, {overlap_count} overlapping attempts",
        )

    with slotless_cluster():
        raftctl("settings", f"lease_ms={lease_ms}")
        asyncio.run(measure())


def bench_workers() -> None:
    """No-op task throughput and `submit` latency with 10 and 200 simulated workers, and a failover."""
    run_array(10)
    run_array(200)
    run_failover(200)


def bench_thousand() -> None:
    """Like `workers`, with 1,000 workers and tasks of 0 s and 10 s."""
    run_array(1_000)
    run_array(1_000, 10.0)
    run_failover(1_000)


async def _compare_latency(client: AsyncClient, scenario: str, baseline_ms: list[float]) -> None:
    times_ms = await time_submits_ms(client, MEASURE_S / 2)
    conditions = (
        f"{median(times_ms) / median(baseline_ms):.2f} times the baseline ({median(baseline_ms):.1f} ms)"
    )
    print_result(f"commit {scenario}", _format_latencies(times_ms), conditions)


def bench_watchers(count: int = 100) -> None:
    """Commit latency while 100 clients watch all changes."""

    async def measure() -> None:
        async with AsyncClient() as client:
            baseline_ms = await time_submits_ms(client, MEASURE_S / 2)
            status = await client.status()
            address = (await diagnostics.node_info(client, status.leader or "")).address
            code = f"from {__name__} import watch; watch({address!r}, {count})"
            child = await asyncio.create_subprocess_exec(sys.executable, "-c", code, stdout=subprocess.PIPE)
            try:
                assert child.stdout is not None
                await child.stdout.readline()
                await _compare_latency(client, f"while {count} clients watch everything", baseline_ms)
            finally:
                child.kill()
                await child.wait()

    with slotless_cluster():
        asyncio.run(measure())


def watch(address: str, count: int) -> None:
    """Consume `count` Watch streams, each on its own connection. Print a line once all are open.

    Messages are parsed and discarded: 100 full SDK clients on this machine would starve the members of CPU.
    """

    async def consume_stream(barrier: asyncio.Barrier) -> None:
        router = Router(find_endpoints())
        call = router.stubs(address).scheduler.Watch(pb.WatchRequest(), metadata=router.metadata)
        await call.read()
        if await barrier.wait() == 0:
            print(flush=True)
        while await call.read():
            pass

    async def consume_all() -> None:
        barrier = asyncio.Barrier(count)
        await asyncio.gather(*(consume_stream(barrier) for _ in range(count)))

    asyncio.run(consume_all())


def bench_labels(count: int = 10_000) -> None:
    """Commit latency with 10,000 pending tasks that each require a different label."""

    async def measure() -> None:
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(10, 0.0):
            baseline_ms = await time_submits_ms(client, MEASURE_S / 2)
            tasks = [Submission("noop", require={"rack": str(rack)}, owner="eve") for rack in range(count)]
            rejected_count = sum(isinstance(reply, Exception) for reply in await client.submit_many(tasks))
            await _compare_latency(client, f"with {count - rejected_count:,} different labels", baseline_ms)

    with slotless_cluster():
        asyncio.run(measure())
