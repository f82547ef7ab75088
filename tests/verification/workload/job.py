"""Workload that checks progress reporting for a large job array and a task graph while leaders are killed.

Clients poll job progress and task explanations during the run. Each response carries the log index at which it was
valid, and each final task record carries the index at which the task finished. `progress_audit` compares the two.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeVar

from raftctl import AsyncClient
from raftctl.client import models
from raftctl.client.submission import Graph, Submission
from raftd.errors import Unavailable
from tests.support.process_cluster import ProcessCluster
from tests.verification.workload import ledger
from tests.verification.workload.progress_audit import (
    ExplanationSample,
    ProgressSample,
    audit_executions,
    audit_progress,
)

T = TypeVar("T")

WIDTH = 8
"""Fan-out of a diamond: one task, then this many in parallel, then one that joins them."""
POLL_INTERVAL_S = 0.05
EXPLAIN_INTERVAL_S = 0.02
RPC_TIMEOUT_S = 10.0
SUBMIT_TIMEOUT_S = 120.0
"""Submission timeout. Submissions must succeed even if a busy machine leaves the cluster leaderless for a while."""
RUN_TIMEOUT_S = 600.0
PRIORITY = 1_000
"""Priority of the graph's tasks, which would otherwise queue behind the job array."""


@dataclass(frozen=True, slots=True)
class JobPlan:
    """Job array size, graph size, and the fractions of job progress at which to kill the leader."""

    job_count: int = 10_000
    graph_count: int = 1_000
    kills_at: tuple[float, ...] = (0.25, 0.6)


@dataclass(frozen=True, slots=True)
class JobReport:
    """Result of `run_job`: killed leaders, collected responses and violations."""

    plan: JobPlan
    duration_s: float
    killed: Sequence[str]
    counts: Sequence[ProgressSample]
    explanations: Sequence[ExplanationSample]
    failures: Sequence[str]

    def __str__(self) -> str:
        waiting = [sample for sample in self.explanations if not sample.state.terminal]
        blocked = sum(bool(sample.waits_for) for sample in waiting)
        lines = [
            f"{self.plan}",
            f"finished after {self.duration_s:.1f} s; leaders killed: {', '.join(self.killed)}",
            f"progress reports: {len(self.counts)}",
            f"explanations: {len(self.explanations)}, {len(waiting)} of unfinished tasks, {blocked} with dependencies",
        ]
        if not self.failures:
            return "\n".join([*lines, "no violations"])
        return "\n".join([*lines, f"{len(self.failures)} violations:", *self.failures[:20]])


def build_diamonds(count: int) -> list[tuple[int, ...]]:
    """Return each task's dependencies in a chain of diamonds."""
    after: list[tuple[int, ...]] = [()]
    while len(after) < count:
        top = len(after) - 1
        middle = range(top + 1, min(top + 1 + WIDTH, count))
        after += [(top,)] * len(middle)
        if len(after) < count:
            after.append(tuple(middle))
    return after


def run_job(plan: JobPlan, cluster: ProcessCluster, directory: Path, seed: int = 1) -> JobReport:
    """Run the workload on a five-node cluster that has the workload plugin."""
    directory.mkdir(parents=True, exist_ok=True)
    return asyncio.run(_Run(plan, cluster, directory, seed).run())


class _Run:
    def __init__(self, plan: JobPlan, cluster: ProcessCluster, directory: Path, seed: int) -> None:
        self._plan = plan
        self._cluster = cluster
        self._rng = Random(seed)
        self._ledger = directory / "ledger"
        self._counts: list[ProgressSample] = []
        self._explanations: list[ExplanationSample] = []
        self._failures: list[str] = []
        self._killed: list[str] = []
        self._finished = asyncio.Event()
        self._endpoints = cluster.endpoints()

    async def run(self) -> JobReport:
        """Submit the job array and the graph, poll them until they finish, and audit the responses."""
        started_s = time.monotonic()
        async with AsyncClient(self._endpoints, timeout=SUBMIT_TIMEOUT_S) as client:
            job, graph = await self._submit(client)
            # Sample the last task while it is blocked. Later requests may all time out during a failover.
            explanation = await client.explain(graph.task_ids[-1])
            self._explanations.append(ExplanationSample.from_response(explanation))
            readers = [
                asyncio.create_task(self._read_counts(job.job_id)),
                asyncio.create_task(self._read_counts(graph.job_id)),
                asyncio.create_task(self._explain(job.task_ids)),
                asyncio.create_task(self._explain(graph.task_ids)),
            ]
            killer = asyncio.create_task(self._kill_leaders(job.job_id))
            waits = [asyncio.create_task(self._wait(accepted.job_id)) for accepted in (job, graph)]
            commands = [
                asyncio.create_task(self._wait_with_cli(accepted.job_id)) for accepted in (job, graph)
            ]
            try:
                async with asyncio.timeout(RUN_TIMEOUT_S):
                    await asyncio.gather(killer, *waits, *commands)
            finally:
                self._finished.set()
                for waiter in (killer, *waits, *commands):
                    waiter.cancel()
            await asyncio.gather(*readers)
            duration_s = time.monotonic() - started_s
            tasks = [task for accepted in (job, graph) async for task in client.tasks(job=accepted.job_id)]

        after = build_diamonds(self._plan.graph_count)
        edges = {
            task_id: tuple(graph.task_ids[position] for position in positions)
            for task_id, positions in zip(graph.task_ids, after, strict=True)
        }
        expected = {job.job_id: self._plan.job_count, graph.job_id: self._plan.graph_count}
        self._failures += audit_progress(expected, tasks, edges, self._counts, self._explanations)
        self._failures += audit_executions(tasks, edges, ledger.load(self._ledger))
        return JobReport(
            self._plan, duration_s, self._killed, self._counts, self._explanations, tuple(self._failures)
        )

    async def _submit(self, client: AsyncClient) -> tuple[models.Accepted, models.Accepted]:
        args = (str(self._ledger), "0", "0", "0", "0")
        array = range(self._plan.job_count)
        job = await client.submit(Submission("workload", args, array=array))
        submission = Submission("workload", args, priority=PRIORITY)
        # The root task runs for 3 s, which leaves time to request explanations for its dependents.
        first = Submission("workload", (args[0], "3000", *args[2:]), priority=PRIORITY)
        conditions = (models.Condition.OK, models.Condition.ANY)
        tasks = {
            str(key): replace(
                submission if positions else first,
                after=tuple(
                    models.Dependency(str(position), self._rng.choice(conditions)) for position in positions
                ),
            )
            for key, positions in enumerate(build_diamonds(self._plan.graph_count))
        }
        return job, await client.submit(Graph(tasks))

    # --- polling ------------------------------------------------------------------------------------------------------

    async def _wait(self, job_id: str) -> None:
        """Record the final progress returned by `wait_job`."""
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            job = await client.wait_job(job_id)
            self._counts.append(ProgressSample.from_response("wait", job))
            if job.finished != job.total:
                self._failures.append(f"wait_job returned before {job_id} finished: {job}")

    async def _wait_with_cli(self, job_id: str) -> None:
        """Run `raftctl job wait`, and check that the job has finished when it exits."""
        error = await asyncio.to_thread(self._run_job_wait, job_id)
        if error:
            self._failures.append(error)
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            job = await self._try_call(lambda: client.job(job_id))
            if job is not None and job.succeeded != job.total:
                self._failures.append(f"raftctl job wait {job_id} returned before the job finished: {job}")

    def _run_job_wait(self, job_id: str) -> str:
        command = self._cluster.start("job", "wait", job_id)
        try:
            output, errors = command.communicate(timeout=RUN_TIMEOUT_S)
        finally:
            command.kill()
        return "" if command.returncode == 0 else f"job wait {job_id}: {command.returncode} {output} {errors}"

    async def _read_counts(self, job_id: str) -> None:
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            while not await self._wait_finished(POLL_INTERVAL_S):
                job = await self._try_call(lambda: client.job(job_id))
                if job is not None:
                    self._counts.append(ProgressSample.from_response("info", job))

    async def _explain(self, task_ids: Sequence[str]) -> None:
        """Request explanations for random tasks and for those about to run."""
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            position = 0  # the latest task known to have finished
            while not await self._wait_finished(EXPLAIN_INTERVAL_S):
                upcoming = min(position + self._rng.randrange(3 * WIDTH), len(task_ids) - 1)
                target = self._rng.choice((upcoming, upcoming, self._rng.randrange(len(task_ids))))
                explanation = await self._try_call(partial(client.explain, task_ids[target]))
                if explanation is not None:
                    self._explanations.append(ExplanationSample.from_response(explanation))
                    if explanation.task.state.terminal and target == upcoming:
                        position = target

    async def _try_call(self, call: Callable[[], Awaitable[T]]) -> T | None:
        """Return the response, or None if the cluster is unavailable."""
        with contextlib.suppress(Unavailable):
            return await call()
        return None

    async def _wait_finished(self, seconds: float) -> bool:
        """Wait for the run to finish. Return False on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._finished.wait()
        return self._finished.is_set()

    # --- faults -------------------------------------------------------------------------------------------------------

    async def _has_reached(self, client: AsyncClient, job_id: str, fraction: float) -> bool:
        job = await self._try_call(lambda: client.job(job_id))
        return job is not None and job.finished >= fraction * job.total

    async def _kill_leaders(self, job_id: str) -> None:
        """Kill and restart the leader at each planned fraction of job progress."""
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            for fraction in self._plan.kills_at:
                while not await self._has_reached(client, job_id, fraction):
                    if await self._wait_finished(POLL_INTERVAL_S):
                        return
                leader = await asyncio.to_thread(self._cluster.leader)
                await asyncio.to_thread(self._cluster.run, "kill", leader)
                self._killed.append(leader)
                await asyncio.to_thread(self._cluster.run, "node", "start", leader)
