"""Run many seeds, summarize the results, and shrink a failing run."""

from __future__ import annotations

import gc
import multiprocessing
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field, fields, replace
from itertools import islice

from tests.verification.sim.plan import Plan, generate_plan
from tests.verification.sim.trace import EXPECTED_EVENTS
from tests.verification.sim.world import Outcome, run

BATCH_SIZE = 20
"""Seeds that a worker process runs between reports."""

GC_INTERVAL = 5
"""Runs between garbage collections."""

MIN_FAULT_S = 1.0


@dataclass
class CampaignSummary:
    """Aggregated results of many runs.

    Attributes:
        failures: seed -> violation message.
    """

    seed_count: int = 0
    simulated_s: float = 0.0
    event_count: int = 0
    fault_count: int = 0
    busy_s: float = 0.0
    counters: Counter[str] = field(default_factory=Counter)
    failures: dict[int, str] = field(default_factory=dict)

    def add(self, other: CampaignSummary) -> None:
        """Merge another summary into this one."""
        self.seed_count += other.seed_count
        self.simulated_s += other.simulated_s
        self.event_count += other.event_count
        self.fault_count += other.fault_count
        self.busy_s += other.busy_s
        self.counters += other.counters
        self.failures.update(other.failures)

    def add_run(self, seed: int, outcome: Outcome) -> None:
        self.seed_count += 1
        self.simulated_s += outcome.simulated_s
        self.event_count += outcome.event_count
        self.fault_count += outcome.fault_count
        self.counters += outcome.counters
        if outcome.failure is not None:
            self.failures[seed] = str(outcome.failure)

    def lines(self) -> Iterator[str]:
        """Yield a human-readable report."""
        rate = self.event_count / self.busy_s if self.busy_s else 0.0
        yield (
            f"{self.seed_count} seeds, {self.simulated_s / 3600:.2f} simulated hours, {self.fault_count} faults, "
            f"{self.event_count} events, {rate:,.0f} events/s per CPU"
        )
        for name in sorted(self.counters):
            yield f"  {self.counters[name]:>10}  {name}"
        uncovered = [name for name in EXPECTED_EVENTS if not self.counters[name]]
        if uncovered:
            yield f"not covered: {', '.join(uncovered)}"
        yield f"{len(self.failures)} violations" if self.failures else "no violations"


def run_batch(seeds: tuple[int, ...]) -> CampaignSummary:
    """Run a batch of seeds in this process."""
    summary = CampaignSummary()
    started_s = time.process_time()
    # Automatic collection would scan the simulated cluster several times during each run.
    gc.disable()
    for run_count, seed in enumerate(seeds, 1):
        summary.add_run(seed, run(generate_plan(seed)))
        if run_count % GC_INTERVAL == 0:
            gc.collect()
    gc.enable()
    gc.collect()
    summary.busy_s = time.process_time() - started_s
    return summary


def exit_with_parent() -> None:
    """Exit when the parent process dies, so that a killed parent leaves no orphaned workers."""
    parent = multiprocessing.parent_process()
    if parent is not None:

        def watch() -> None:
            parent.join()
            os._exit(1)

        threading.Thread(target=watch, daemon=True).start()


def run_seeds(
    seeds: Iterable[int],
    jobs: int,
    for_s: float | None,
    on_batch: Callable[[CampaignSummary, CampaignSummary], None],
) -> CampaignSummary:
    """Run seeds in a process pool.

    Args:
        for_s: start no new runs after this many real seconds; None for no limit.
        on_batch: called after each batch with its summary and the running total.
    """
    started_s = time.monotonic()
    summary = CampaignSummary()
    remaining_seeds = iter(seeds)
    with ProcessPoolExecutor(
        jobs, mp_context=multiprocessing.get_context("spawn"), initializer=exit_with_parent
    ) as pool:
        running: set[Future[CampaignSummary]] = set()
        while True:
            in_time = for_s is None or time.monotonic() - started_s < for_s
            while in_time and len(running) < jobs and (batch := tuple(islice(remaining_seeds, BATCH_SIZE))):
                running.add(pool.submit(run_batch, batch))
            if not running:
                return summary
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for future in done:
                batch_summary = future.result()
                summary.add(batch_summary)
                on_batch(batch_summary, summary)


def shrink(plan: Plan, invariant: str) -> Plan:
    """Minimize a plan's fault types, duration and client count while it still violates the same invariant."""

    def still_fails(candidate: Plan) -> bool:
        failure = run(candidate).failure
        return failure is not None and failure.invariant == invariant

    smallest = plan
    for fault in plan.faults:
        candidate = replace(smallest, faults=tuple(kind for kind in smallest.faults if kind != fault))
        if still_fails(candidate):
            smallest = candidate
    for shorter_s in (1.0, 2.0, 4.0, 8.0):
        if MIN_FAULT_S <= shorter_s < smallest.fault_s and still_fails(replace(smallest, fault_s=shorter_s)):
            smallest = replace(smallest, fault_s=shorter_s)
            break
    for clients in range(smallest.clients):
        if still_fails(replace(smallest, clients=clients)):
            smallest = replace(smallest, clients=clients)
            break
    return smallest


def format_regression_test(plan: Plan, failure: str) -> str:
    """Return the source code of a regression test for the plan."""
    original = generate_plan(plan.seed)
    overrides = [
        f"{parameter.name}={getattr(plan, parameter.name)!r}"
        for parameter in fields(plan)
        if getattr(plan, parameter.name) != getattr(original, parameter.name)
    ]
    expression = (
        f"replace(generate_plan({plan.seed}), {', '.join(overrides)})"
        if overrides
        else f"generate_plan({plan.seed})"
    )
    return f'def test_seed_{plan.seed}() -> None:\n    """{failure[:100]}"""\n    run({expression}).check()\n'
