"""Leader scalability benchmarks: many workers, watchers and task classes.

Members run no tasks, and workers are simulated (see `workers`).
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from statistics import median

from raftctl import AsyncClient, Submission
from raftctl.client import diagnostics
from raftctl.client.routing.router import Router
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from scripts.lib.bench.clusters import RAFTCTL, print_result, raftctl
from scripts.lib.bench.processes import cpu_ms
from scripts.lib.bench.timing import percentile

SLOTS = 8
WORKERS_PER_PROCESS = 250
WARM_UP_S = 4.0
MEASURE_S = 12.0
TIMEOUT_S = 60.0
REGISTRATION_TIMEOUT_S = 300.0  # 1,000 workers need over a minute on two slow cores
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


@asynccontextmanager
async def simulate_workers(client: AsyncClient, count: int, task_s: float) -> AsyncIterator[None]:
    """Run simulated workers for the duration of the block, which is entered once all have registered."""
    with tempfile.TemporaryDirectory() as scratch:
        invite = (RAFTCTL, "cluster", "invite", "workers", "--role", "worker", "-q")
        await asyncio.to_thread(subprocess.run, invite, cwd=scratch, check=True, capture_output=True)
        program = (sys.executable, "-m", "scripts.lib.bench.workers", f"{scratch}/workers.join")
        children = []
        try:
            for first in range(0, count, WORKERS_PER_PROCESS):
                arguments = first, min(WORKERS_PER_PROCESS, count - first), SLOTS, task_s
                children.append(await asyncio.create_subprocess_exec(*program, *map(str, arguments)))
            await _wait_for_workers(client, count)
            yield
        finally:
            for child in children:
                with suppress(ProcessLookupError):
                    child.kill()
                await child.wait()


async def _wait_for_workers(client: AsyncClient, count: int) -> None:
    deadline_s = time.monotonic() + REGISTRATION_TIMEOUT_S
    while True:
        status = await client.status()
        worker_count = sum(node.name.startswith("w") for node in status.nodes)
        if worker_count >= count:
            return
        if time.monotonic() > deadline_s:
            sys.exit(f"only {worker_count} of {count} simulated workers registered. Is the machine busy?")
        await asyncio.sleep(1)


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
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(client, count, task_s):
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

        lost_count = sum(node.health != "up" for node in status.nodes)
        print_result(
            f"{count:,} workers with {SLOTS} slots, tasks of {task_s:g} s",
            f"{task_count / elapsed_s:,.0f} tasks per second",
            f"{status.term - term} elections, {lost_count} nodes lost; the leader uses "
            f"{used_ms / elapsed_s / 10:.0f} % of a core, {used_ms / max(task_count, 1):.2f} ms per task",
        )
        print_result("  concurrent `submit` latency", _format_latencies(times_ms), f"{len(times_ms)} calls")

    with slotless_cluster():
        asyncio.run(measure())


def bench_workers() -> None:
    """No-op task throughput and `submit` latency with 10 and 200 simulated workers."""
    run_array(10)
    run_array(200)


def bench_thousand() -> None:
    """Like `workers`, with 1,000 workers and tasks of 0 s and 10 s."""
    run_array(1_000)
    run_array(1_000, 10.0)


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
        async with AsyncClient(timeout=TIMEOUT_S) as client, simulate_workers(client, 10, 0.0):
            baseline_ms = await time_submits_ms(client, MEASURE_S / 2)
            tasks = [Submission("noop", require={"rack": str(rack)}, owner="eve") for rack in range(count)]
            rejected_count = sum(isinstance(reply, Exception) for reply in await client.submit_many(tasks))
            await _compare_latency(client, f"with {count - rejected_count:,} different labels", baseline_ms)

    with slotless_cluster():
        asyncio.run(measure())
