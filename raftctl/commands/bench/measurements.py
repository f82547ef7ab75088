"""Benchmark workloads, and diagnostics for slow disks and busy machines that skew the results.

Each measurement runs in rounds of about one second. `Workbench` submits a round's tasks and deletes them afterwards.
"""

from __future__ import annotations

import os
import secrets
import signal
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Any

from msgspec.structs import replace

from raftctl.base.hints import prog
from raftctl.base.record import Record
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.futures import Future
from raftctl.client.connection import get_connection
from raftctl.client.submission import Submission
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NodesFailed
from raftctl.commands.bench import timing
from raftctl.discovery.process import send_signal
from raftctl.errors import CliError
from raftd.errors import ExitCode
from raftd.spec.arrays import ArrayRange

PYTHON = "python"
ROUND_S = 1.0
CONCURRENCY = 64
BURST_SIZE = 1_000
DELAY_MS = 3_600_000
CLEANUP_BATCH_SIZE = 2_000
"""The maximum number of tasks that the cluster cancels or deletes per request."""


class Workbench:
    """Submits benchmark tasks and tracks them for cleanup."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self._name = f"raftctl bench {secrets.token_hex(4)}"
        self._noop = Submission("noop", name=self._name)
        # Never runs: it is deleted before its one-hour delay expires.
        self._delayed = replace(self._noop, delay=DELAY_MS / 1000)
        self._submitter = get_connection(client).create_submitter(name=self._name)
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
        array = replace(self._noop, array=ArrayRange(0, count - 1))
        accepted = await self.client.submit(array)
        self._jobs.append(accepted.job_id)
        await self.client.wait_job(accepted.job_id)

    async def call(self) -> None:
        """Call a Python function, and wait for its result."""
        await self.call_many(1)

    async def call_many(self, count: int) -> None:
        """Submit `count` separate Python calls, and wait for their results."""
        with self._submitter.batch():  # `map` would submit named calls as a single array
            futures = [self._submitter.send(self._submitter.prepare(abs, (i,), {})) for i in range(count)]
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

    @property
    def p50_ms(self) -> float | None:
        """The median latency, or None for a throughput measurement."""
        return timing.percentile(self.times_ms, 50) if self.times_ms else None

    @property
    def p99_ms(self) -> float | None:
        """The 99th percentile latency, or None for a throughput measurement."""
        return timing.percentile(self.times_ms, 99) if self.times_ms else None

    @property
    def per_second(self) -> float | None:
        """The median throughput, or None for a latency measurement."""
        return median(self.rates) if self.rates else None


@dataclass(frozen=True, slots=True)
class Measurement:
    """A benchmark workload.

    Attributes:
        description: a short label for the results table.
        run_round: runs one round and adds its samples to the result.
        kind: the task kind, which at least one node must allow.
    """

    description: str
    run_round: Callable[[Workbench, BenchResult], Awaitable[None]]
    kind: str = "noop"

    async def run(self, bench: Workbench, duration_s: float) -> BenchResult:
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
    action: Callable[[Workbench], Awaitable[None]], bench: Workbench, result: BenchResult
) -> None:
    """Run an operation sequentially for one round, and record its latencies."""
    result.times_ms += await timing.measure_latency(partial(action, bench), ROUND_S)


async def _burst_round(
    action: Callable[[Workbench, int], Awaitable[None]], bench: Workbench, result: BenchResult
) -> None:
    """Run one burst of operations, and record its throughput."""
    result.rates.append(await timing.measure_burst(partial(action, bench), BURST_SIZE))


async def _concurrent_round(bench: Workbench, result: BenchResult) -> None:
    result.rates.append(await timing.measure_throughput(bench.submit_delayed, CONCURRENCY, ROUND_S))


MEASUREMENTS = {
    "commit": Measurement("submissions, one at a time", partial(_latency_round, Workbench.submit_delayed)),
    "commits": Measurement(f"submissions by {CONCURRENCY} callers", _concurrent_round),
    "bulk": Measurement(
        f"{BURST_SIZE:,} submissions in one request", partial(_burst_round, Workbench.submit_delayed_batch)
    ),
    "task": Measurement("no-op tasks, one at a time", partial(_latency_round, Workbench.run_task)),
    "array": Measurement(
        f"an array of {BURST_SIZE:,} no-op tasks", partial(_burst_round, Workbench.run_array)
    ),
    "call": Measurement("Python calls, one at a time", partial(_latency_round, Workbench.call), PYTHON),
    "calls": Measurement(
        f"{BURST_SIZE:,} concurrent Python calls", partial(_burst_round, Workbench.call_many), PYTHON
    ),
}


PROBE_COUNT = 20
SLOW_FSYNC_MS = 10.0
LATE_MS = 100.0
"""Event loop lag above this threshold indicates CPU contention."""
BUSY_LOAD = 1.5
"""The load average per core above which a machine counts as busy."""


@dataclass(frozen=True, slots=True)
class Baseline:
    """Node metrics sampled before the benchmark, under light load.

    Attributes:
        fsync_ms: each node's median log write latency, including fsync.
        fsync_max_ms: the slowest log write on any node since it started.
        loop_lag_ms: the worst tick delay on any node in the last 10 to 20 seconds.
        load: this machine's load average per core; None for a remote cluster.
    """

    fsync_ms: Mapping[str, float]
    fsync_max_ms: float
    loop_lag_ms: float
    load: float | None

    @property
    def commit_fsync_ms(self) -> float:
        """The time for a quorum to persist an entry, which is the disk's share of commit latency."""
        ordered = sorted(self.fsync_ms.values())
        return ordered[len(ordered) // 2] if ordered else 0.0


class Finding(Record):
    """A one-sentence diagnosis. `code` is good, slow_disk, busy_machine or limit."""

    code: str
    message: str
    hint: str = ""


async def probe_baseline(bench: Workbench, *, local: bool) -> Baseline:
    """Submit a few tasks, sampling every node's log write latency after each."""
    initial_infos = await bench.client.admin.node_infos()
    load = os.getloadavg()[0] / (os.cpu_count() or 1) if local else None
    writes: defaultdict[str, list[float]] = defaultdict(list)
    infos = initial_infos
    for _ in range(PROBE_COUNT):
        await bench.submit_delayed()
        infos = await bench.client.admin.node_infos()
        for name, info in infos.items():
            if info.raft_role != "worker":
                writes[name].append(info.fsync_ms)
    await bench.clean_up()
    return Baseline(
        fsync_ms={name: median(samples) for name, samples in sorted(writes.items())},
        fsync_max_ms=max((info.fsync_max_ms for info in infos.values()), default=0.0),
        loop_lag_ms=max((info.loop_lag_ms for info in initial_infos.values()), default=0.0),
        load=load,
    )


def diagnose(baseline: Baseline, commit: BenchResult | None) -> list[Finding]:
    """Report slow disks, CPU contention and the commit bottleneck."""
    findings = []
    disks = [f"{name} {ms:.0f} ms" for name, ms in baseline.fsync_ms.items() if ms > SLOW_FSYNC_MS]
    if disks:
        message = f"slow disk: fsync takes {SLOW_FSYNC_MS:.0f} ms or more ({', '.join(disks)})"
        findings.append(Finding("slow_disk", message, "put the data directories on a faster disk"))
    symptoms = []
    if baseline.load is not None and baseline.load > BUSY_LOAD:
        symptoms.append(f"the load was {baseline.load:.1f} per core")
    if baseline.loop_lag_ms > LATE_MS:
        symptoms.append(f"a node reacted {baseline.loop_lag_ms:.0f} ms late")
    if symptoms:
        message = f"busy machine: before the measurements, {' and '.join(symptoms)}"
        findings.append(Finding("busy_machine", message, "rerun when the machine is idle"))
    if not findings:
        findings.append(Finding("good", "good: no slow disks or competing load"))
    if commit is not None and commit.p50_ms is not None:
        findings.append(_find_bottleneck(baseline.commit_fsync_ms, commit.p50_ms))
    return findings


def _find_bottleneck(fsync_ms: float, commit_ms: float) -> Finding:
    """Report whether commit latency is dominated by the disk."""
    disk_ms = min(fsync_ms, commit_ms)
    share = f"the disk takes {disk_ms:.1f} of {commit_ms:.1f} ms"
    if disk_ms >= commit_ms / 2:
        return Finding("limit", f"commits are disk-bound: {share}", "a faster disk helps")
    text = f"commits are CPU- or network-bound: {share}"
    return Finding("limit", text, "a faster disk would help little")


async def kill_leader(bench: Workbench, launcher: Launcher) -> float:
    """Kill the leader, and return the milliseconds until the cluster accepts a task again.

    Restarts the node and waits for all nodes to be ready before returning.

    Raises:
        CliError: the leader is not running on this machine.
        NotStarted: the node failed to restart.
    """
    leader = (await bench.client.status(recent_count=0)).leader
    process = launcher.directory.process(leader) if leader else None
    if leader is None or process is None:
        raise CliError("the leader has no process on this machine", f"{prog()} status", ExitCode.UNAVAILABLE)
    start_s = time.monotonic()
    send_signal(process.identity, signal.SIGKILL)
    await bench.submit_delayed()
    elapsed_ms = 1000 * (time.monotonic() - start_s)
    outcome = await launcher.start()
    if outcome.failures:
        raise NodesFailed(outcome.failures)
    return elapsed_ms
