"""One workload run: clients under fault injection, then a fault-free phase, a final read and the audit."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.support.process_cluster import ProcessCluster
from tests.verification.workload import ledger
from tests.verification.workload.audit import audit
from tests.verification.workload.clients import (
    Client,
    SharedState,
    applied_index,
    find_leader,
    map_in_chunks,
    read_final_state,
    watch,
)
from tests.verification.workload.history import FAULT, RECORD, SUBMIT, WATCH, Event, History, load
from tests.verification.workload.nemesis import Nemesis
from tests.verification.workload.operations import CASCADE_CODES

PLUGIN = Path(__file__).parent / "plugin"
SETTLE_S = 60.0
SETTLE_TRIES = 4
"""How many times to wait `SETTLE_S` for all tasks to finish. Once may not be enough on a busy machine."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Run parameters. A plan fixes the random choices, but real timing makes every history different.

    Attributes:
        duration_s: duration of fault injection.
        pause_s: mean time between a client's operations.
        with_map: whether an additional client calls ``RaftExecutor.map``.
    """

    seed: int
    duration_s: float
    client_count: int = 8
    pause_s: float = 0.3
    with_map: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """Result of a run."""

    plan: Plan
    directory: Path
    events: Sequence[Event]
    failures: Sequence[str]

    def __str__(self) -> str:
        counts = Counter(event.kind for event in self.events if event.kind != WATCH)
        unknown = sum(event.response is None for event in self.events)
        [record] = [event for event in self.events if event.kind == RECORD]
        states = Counter(str(task.state) for task in record.tasks)
        outcomes = Counter(str(attempt.outcome) for task in record.tasks for attempt in task.attempts)
        faults = Counter(event.subject.split()[0] for event in self.events if event.kind == FAULT)
        after = {event.subject for event in self.events if event.kind == SUBMIT and event.params["after"]}
        cascaded = sum(task.reason_code in CASCADE_CODES for task in record.tasks)
        lines = [
            f"{self.plan}",
            f"operations: {_format_counts(counts)}; {unknown} without a response",
            f"tasks: {_format_counts(states)}",
            f"dependencies: {len(after)} submissions; {cascaded} tasks cancelled because of one",
            f"attempts: {_format_counts(outcomes)}",
            f"faults: {_format_counts(faults)}",
        ]
        if not self.failures:
            return "\n".join([*lines, "no violations"])
        return "\n".join(
            [*lines, f"{len(self.failures)} violations:", *self.failures[:20], format_reproduction(self)]
        )


def format_reproduction(report: Report) -> str:
    """Return instructions for reproducing a failed run."""
    plan = report.plan
    return (
        f"seed {plan.seed}; history and ledger: {report.directory}\n"
        f"rerun with this seed:  scripts/workload --seed {plan.seed} --for-s {plan.duration_s:g}\n"
        f"repeat the audit:      scripts/workload --audit {report.directory}"
    )


def run(plan: Plan, cluster: ProcessCluster, directory: Path) -> Report:
    """Run the plan on a five-node cluster that has the workload plugin, then heal all faults."""
    directory.mkdir(parents=True, exist_ok=True)
    history = History(directory / "history.jsonl")
    offset_ns = time.time_ns() - time.monotonic_ns()
    (directory / "plan.json").write_text(json.dumps({**asdict(plan), "clock_offset_ns": offset_ns}))
    asyncio.run(_run(plan, cluster, directory, history))
    return audit_saved_run(directory)


def audit_saved_run(directory: Path) -> Report:
    """Audit a saved run."""
    data = json.loads((directory / "plan.json").read_text())
    offset_ns = data.pop("clock_offset_ns")
    events = load(directory / "history.jsonl")
    failures = audit(events, ledger.load(directory / "ledger"), offset_ns)
    return Report(Plan(**data), directory, events, failures)


async def _run(plan: Plan, cluster: ProcessCluster, directory: Path, history: History) -> None:
    shared = SharedState(plan.seed, cluster.endpoints(), str(directory / "ledger"), history, plan.pause_s)
    stopping = threading.Event()
    loop = asyncio.get_running_loop()

    def leader() -> str:
        return asyncio.run_coroutine_threadsafe(find_leader(shared), loop).result()

    nemesis = Nemesis(cluster, plan.seed, history, leader, stopping)
    # Start the watch before the clients: it would otherwise miss their first submissions.
    watch_task = asyncio.create_task(watch(shared, await applied_index(shared)))
    async with asyncio.TaskGroup() as group:
        for number in range(1, plan.client_count + 1):
            group.create_task(Client(shared, number).run())
        if plan.with_map:
            group.create_task(map_in_chunks(shared))
        nemesis_task = group.create_task(asyncio.to_thread(nemesis.run))
        try:
            await asyncio.wait(
                {nemesis_task, watch_task}, timeout=plan.duration_s, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            stopping.set()
        await nemesis_task
        # Stop the clients only after recovery, so that requests started during a fault are retried to completion.
        shared.stopping.set()

    idle = ("cluster", "wait", "--for", "idle", "--timeout", f"{SETTLE_S:g}s")
    # The audit reports any tasks that are still unfinished after this loop.
    for _ in range(SETTLE_TRIES):
        if (await asyncio.to_thread(cluster.run, *idle, code=None)).code == 0:
            break
    await read_final_state(shared)
    assert not watch_task.done(), f"the watch stopped early: {watch_task}"
    watch_task.cancel()


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {kind}" for kind, count in counts.most_common()) or "none"
