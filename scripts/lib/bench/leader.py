"""Leader scalability benchmarks: many workers, watchers and task classes, and a long queue.

Members run no tasks, and workers are simulated (see `workers`).
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from statistics import median

from raftctl import ArrayRange, AsyncClient, Submission
from raftctl.client.routing.router import Router
from raftctl.commands.bench.timing import percentile
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from scripts.lib.bench.clusters import RAFTCTL, figure, raftctl, seconds
from scripts.lib.bench.processes import cpu_ms

SLOTS = 8
WORKERS_IN_A_PROCESS = 250
WARM_UP_S = 4.0
MEASURE_S = 12.0
ANSWER_S = 60.0
STORED = Submission("noop", delay_ms=3_600_000)
"""Delayed by an hour, so it is committed but never runs."""


@contextmanager
def members(count: int = 3) -> Iterator[None]:
    """Start a cluster whose members have no slots."""
    raftctl("cluster", "up", "-n", str(count), "--slots", "0", "-q")
    try:
        yield
    finally:
        raftctl("cluster", "down", "--purge", "-q")


@asynccontextmanager
async def attached(client: AsyncClient, count: int, task_s: float) -> AsyncIterator[None]:
    """Run simulated workers for the duration of the block, which is entered once all have registered."""
    with tempfile.TemporaryDirectory() as scratch:
        invite = (RAFTCTL, "cluster", "invite", "farm", "--role", "worker", "-q")
        await asyncio.to_thread(subprocess.run, invite, cwd=scratch, check=True, capture_output=True)
        program, children = (sys.executable, "-m", "scripts.lib.bench.workers", f"{scratch}/farm.join"), []
        try:
            for first in range(0, count, WORKERS_IN_A_PROCESS):
                numbers = first, min(WORKERS_IN_A_PROCESS, count - first), SLOTS, task_s
                children.append(await asyncio.create_subprocess_exec(*program, *map(str, numbers)))
            until_s = time.monotonic() + ANSWER_S
            while (found := sum(node.name.startswith("w") for node in (await client.status()).nodes)) < count:
                if time.monotonic() > until_s:
                    sys.exit(
                        f"only {found} of {count} simulated workers have registered. Is the machine busy?"
                    )
                await asyncio.sleep(1)
            yield
        finally:
            for child in children:
                with suppress(ProcessLookupError):
                    child.kill()
                await child.wait()


async def leader_of(client: AsyncClient) -> tuple[int, int]:
    """Return the leader's pid and term."""
    status = await client.status()
    return (await client.admin.node_info(status.leader or "")).pid, status.term


async def submit_times_ms(client: AsyncClient, duration_s: float, pause_s: float = 0.0) -> list[float]:
    """Submit tasks sequentially and return the latencies in milliseconds."""
    times_ms: list[float] = []
    until_s = time.monotonic() + duration_s
    while (began_s := time.monotonic()) < until_s:
        await client.submit(STORED)
        times_ms.append(1000 * (time.monotonic() - began_s))
        await asyncio.sleep(pause_s)
    return times_ms


def _times(times_ms: list[float]) -> str:
    return f"{median(times_ms):.1f} ms (p90 {percentile(times_ms, 90):.0f}, max {max(times_ms):.0f})"


def run_array(count: int, task_s: float = 0.0) -> None:
    """Run a large job array on `count` workers while another client submits five tasks per second."""

    async def measure() -> None:
        async with AsyncClient(timeout_s=ANSWER_S) as client, attached(client, count, task_s):
            pid, term = await leader_of(client)
            job_id = (await client.submit(Submission("noop", array=ArrayRange(1, 900_000)))).job_id or ""
            await asyncio.sleep(WARM_UP_S + task_s)
            before, began_s, began_ms = (await client.job(job_id)).succeeded, time.monotonic(), cpu_ms([pid])
            times_ms = await submit_times_ms(client, MEASURE_S, 0.2)
            ended = (await client.job(job_id)).succeeded - before
            took_s, used_ms = time.monotonic() - began_s, cpu_ms([pid]) - began_ms
            status = await client.status()
        lost = sum(node.health != "up" for node in status.nodes)
        figure(
            f"{count:,} workers with {SLOTS} slots, tasks of {task_s:g} s",
            f"{ended / took_s:,.0f} tasks per second",
            f"{status.term - term} elections, {lost} nodes lost; the leader uses "
            f"{used_ms / took_s / 10:.0f} % of a core, {used_ms / max(ended, 1):.2f} ms per task",
        )
        figure("  concurrent `submit` latency", _times(times_ms), f"{len(times_ms)} calls")

    with members():
        asyncio.run(measure())


def workers() -> None:
    """No-op task throughput and `submit` latency with 10 and 200 simulated workers."""
    run_array(10)
    run_array(200)


def thousand() -> None:
    """Like `workers`, with 1,000 workers and tasks of 0 s and 10 s."""
    run_array(1_000)
    run_array(1_000, 10.0)


async def _beside(client: AsyncClient, what: str, alone_ms: list[float]) -> None:
    times_ms = await submit_times_ms(client, MEASURE_S / 2)
    how = f"{median(times_ms) / median(alone_ms):.2f} times the baseline ({median(alone_ms):.1f} ms)"
    figure(f"a commit {what}", _times(times_ms), how)


def watchers(count: int = 100) -> None:
    """Commit latency while 100 clients watch all changes."""

    async def measure() -> None:
        async with AsyncClient() as client:
            alone_ms = await submit_times_ms(client, MEASURE_S / 2)
            status = await client.status()
            address = (await client.admin.node_info(status.leader or "")).address
            code = f"from {__name__} import watch; watch({address!r}, {count})"
            pipe = subprocess.PIPE
            child = await asyncio.create_subprocess_exec(sys.executable, "-c", code, stdout=pipe)
            try:
                assert child.stdout is not None
                await child.stdout.readline()
                await _beside(client, f"while {count} clients watch everything", alone_ms)
            finally:
                child.kill()
                await child.wait()

    with members():
        asyncio.run(measure())


def watch(address: str, count: int) -> None:
    """Consume `count` Watch streams, each on its own connection. Print a line once all are open.

    Messages are parsed and discarded: 100 full SDK clients on this machine would starve the members of CPU.
    """

    async def one(opened: asyncio.Barrier) -> None:
        router = Router(find_endpoints())
        call = router.stubs(address).scheduler.Watch(pb.WatchRequest(), metadata=router.metadata)
        await call.read()
        if await opened.wait() == 0:
            print(flush=True)
        while await call.read():
            pass

    async def everybody() -> None:
        opened = asyncio.Barrier(count)
        await asyncio.gather(*(one(opened) for _ in range(count)))

    asyncio.run(everybody())


def labels(count: int = 10_000) -> None:
    """Commit latency with 10,000 pending tasks that each require a different label."""

    async def measure() -> None:
        async with AsyncClient(timeout_s=ANSWER_S) as client, attached(client, 10, 0.0):
            alone_ms = await submit_times_ms(client, MEASURE_S / 2)
            tasks = [
                Submission("noop", require={"rack": str(number)}, owner="eve") for number in range(count)
            ]
            refused = sum(isinstance(answer, Exception) for answer in await client.submit_many(tasks))
            await _beside(client, f"with {count - refused:,} different labels", alone_ms)

    with members():
        asyncio.run(measure())


def restart(arrays: int = 99) -> None:
    """Time from restart to first commit for a member with 990,000 pending tasks."""

    async def fill() -> None:
        async with AsyncClient(timeout_s=ANSWER_S) as client:
            for _ in range(arrays):
                await client.submit(Submission("noop", array=ArrayRange(1, 10_000)))

    def start() -> None:
        raftctl("node", "start", "n1", "--timeout", "5m", "-q")
        raftctl("submit", "noop", "--timeout", "5m")

    def kill_and_start(how: str) -> None:
        raftctl("kill", "n1", "-q")
        took_s = seconds(start)
        used_s = cpu_ms([json.loads(raftctl("node", "list", "-o", "json"))[0]["pid"]]) / 1000
        figure(f"restart with {arrays * 10_000:,} pending tasks", f"{took_s:.1f} s, CPU {used_s:.1f} s", how)

    with members(1):
        asyncio.run(fill())
        kill_and_start(f"1 member, killed just after it has accepted {arrays} arrays")
        raftctl("raft", "snapshot", "n1", "--timeout", "5m")
        kill_and_start("the same, just after a snapshot")
