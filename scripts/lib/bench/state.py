"""Scheduler state scalability, measured on one in-process replica without disk or network."""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Sequence
from itertools import count
from statistics import median

from raftd.codec.entries import decode_batch, encode_batch
from raftd.codec.snapshot import encode_snapshot
from raftd.scheduler.planning import planner
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Command, Header, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec
from raftd.scheduler.state.replies import Occupied, Reply
from raftd.spec.resources import Resources, new_resources
from scripts.lib.bench.clusters import print_result
from tests.raftd.scheduler.world import BOOTSTRAP, START_MS, registration, submission

PENDING = (10, 1_000, 100_000)
NODES = (5, 100, 1_000)
PLACEMENTS = 2_000
TASKS = 100_000
COMMANDS_PER_ENTRY = 500


class Replica:
    """One node's state machine. Every change goes through a log entry, as in a real cluster."""

    def __init__(self, nodes: int, slots: int = 1) -> None:
        self.machine = StateMachine()
        self.machine.apply_bootstrap(1, BOOTSTRAP)
        self._counter = count(1)
        for index in range(1, nodes + 1):
            self.apply([registration(f"n{index}", slots=slots, labels=(("mem", "64G"),))])

    @property
    def now_ms(self) -> int:
        """Timestamp of the next entry."""
        return START_MS + self.machine.applied_index

    def apply(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        """Encode, decode and apply an entry."""
        entry = encode_batch(Batch(Header(self.now_ms, 0), tuple(commands)))
        return self.machine.apply(self.machine.applied_index + 1, decode_batch(entry)).replies

    def submit(self, tasks: int) -> None:
        """Submit single tasks, each with its own argument and request id."""
        while tasks > 0:
            indices = [next(self._counter) for _ in range(min(tasks, COMMANDS_PER_ENTRY))]
            self.apply(
                [
                    submission(f"{START_MS:012x}-{index:020x}", TaskSpec("noop", args=(f"input-{index}",)))
                    for index in indices
                ]
            )
            tasks -= len(indices)

    def place(self) -> list[Occupied]:
        """Place tasks on free slots, as the leader does."""
        view = planner.PlanningView(self.machine.state, planner.InFlight())
        replies = self.apply(planner.plan(view, planner.Observations(), self.now_ms))
        return [reply for reply in replies if isinstance(reply, Occupied)]

    def finish(self, attempts: Sequence[Occupied]) -> None:
        """Finish these attempts successfully."""
        times = (self.now_ms, self.now_ms)
        succeeded = AttemptOutcome.SUCCEEDED
        self.apply(
            [
                Vacate(attempt.task_id, attempt.attempt, attempt.token, succeeded, None, b"ok", (), *times)
                for attempt in attempts
            ]
        )


def bench_placement() -> None:
    """CPU time to place and finish a task, by queue length and node count."""
    for nodes in NODES:
        for pending in PENDING:
            replica = Replica(nodes)
            replica.submit(pending)
            spent_us = 0.0
            task_count = 0
            while task_count < PLACEMENTS:
                start_ns = time.thread_time_ns()
                attempts = replica.place()
                replica.finish(attempts)
                spent_us += (time.thread_time_ns() - start_ns) / 1000
                task_count += len(attempts)
                replica.submit(len(attempts))
            conditions = f"{pending:,} pending tasks, {nodes:,} nodes; mean of {task_count:,} tasks"
            print_result("place and finish a task: CPU time", f"{spent_us / task_count:.0f} us", conditions)


def bench_classes() -> None:
    """CPU time per plan when pending tasks have many distinct sizes, limits or owners."""
    queues = {
        "5,000 sizes": [
            TaskSpec("noop", resources=new_resources(f"{1_000 + 20 * n}M", 0, {})) for n in range(5_000)
        ],
        "1,000 limits": [
            TaskSpec("noop", resources=Resources(limits=((f"l{n % 1_000}", 1),))) for n in range(5_000)
        ],
        "1,000 owners": [TaskSpec("noop", owner=f"o{n % 1_000}") for n in range(5_000)],
    }
    for nodes in NODES[:2]:
        for name, specs in queues.items():
            replica = Replica(nodes, slots=4)
            replica.apply([submission(f"r{index}", spec) for index, spec in enumerate(specs)])
            running = replica.place()
            times_ms = []
            for _ in range(20):
                replica.finish([running.pop(0)])
                start_ns = time.thread_time_ns()
                running += replica.place()
                times_ms.append((time.thread_time_ns() - start_ns) / 1e6)
            print_result(
                f"one plan with {name}", f"{median(times_ms):.1f} ms", f"{nodes} nodes; median of 20"
            )


def bench_snapshot() -> None:
    """Longest event loop stall while snapshotting 100,000 tasks."""
    replica = Replica(5)
    replica.submit(TASKS)
    stalls_ms = []
    steps_ms: list[float] = []
    for _ in range(5):
        steps_ms.clear()
        start_ns = time.thread_time_ns()
        parts = encode_snapshot(replica.machine.state.freeze())
        while True:
            part = next(parts, None)
            steps_ms.append((time.thread_time_ns() - start_ns) / 1e6)
            start_ns = time.thread_time_ns()
            if part is None:
                break
        stalls_ms.append(max(steps_ms))
    conditions = f"{TASKS:,} tasks, 5 snapshots, encoded in {len(steps_ms)} parts"
    print_result(
        "longest snapshot step", f"{median(stalls_ms):.1f} ms (max {max(stalls_ms):.1f})", conditions
    )


def bench_memory() -> None:
    """Memory per pending task."""
    replica = Replica(5)
    replica.submit(COMMANDS_PER_ENTRY)
    gc.collect()
    tracemalloc.start(1)
    try:
        replica.submit(TASKS)
        gc.collect()
        allocated_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    print_result(
        "memory per pending task",
        f"{allocated_bytes / TASKS:.0f} bytes",
        f"{TASKS:,} tasks with distinct arguments",
    )
