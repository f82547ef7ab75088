"""Simulates many workers in one process. `fleet` starts and queries these processes::

    python -m scripts.lib.bench.workers JOIN_FILE FIRST COUNT SLOTS TASK_S

Each worker has a real certificate, leader discovery, connections and Attach loop, and enforces its lease. Its tasks are
timers of TASK_S seconds. It has no output or blobs, and serves no RPCs.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import resource
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

from raftd.app.bootstrap import create_worker_dir
from raftd.app.credentials import accept_invitation
from raftd.base.config import NodeConfig
from raftd.executor import attach_loop
from raftd.executor.attach_loop import AttachLoop
from raftd.executor.config import ExecutorConfig
from raftd.executor.executor import REPORT_POLL_S
from raftd.executor.slot_core import SlotCore
from raftd.executor.slot_states import AttemptState
from raftd.executor.usage_sampler import MIN_RUN_TIME_MS
from raftd.scheduler.attach.leases import LeasePolicy
from raftd.scheduler.attach.messages import Assignment, UsageSample
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.security import join_file
from raftd.security.tls import TlsConfig
from raftd.slot.system.lease_clock import boottime_ms
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import FencingToken
from raftd.storage.key_files import read_certificate, read_trusted
from raftd.transport.attach_client import GrpcAttachStream, GrpcAttachTransport
from raftd.transport.channels import LocalNode
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import watch_members
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient

USAGE = UsageSample(1_000, 2**27)

_clock_offset_s: ContextVar[float] = ContextVar("clock_offset_s")


@dataclass(frozen=True, slots=True)
class _Run:
    """A running attempt, which succeeds at `due_ms`."""

    attempt: AttemptState
    due_ms: int
    timer: asyncio.TimerHandle


class SimulatedSlots:
    """The subset of `SlotCore` that the Attach loop uses, combined with the supervisor's lease enforcement.

    Real slots and supervisors are separate processes. An attempt therefore ends at its due time or its deadline, even
    if this process is too busy to notice that until later.
    """

    is_closed = has_discarded = is_stuck = restart_required = False
    health_error = ""
    loop: AttachLoop

    def __init__(self, count: int, task_s: float) -> None:
        self.succeeded_count = self.killed_count = 0
        self._task_s = task_s
        # Shortening each slot's first task spreads the reports evenly, as in a job that has run for a while.
        self._first_task_s = {slot: random.uniform(0, task_s) for slot in range(count)}
        self._queues: list[deque[Assignment]] = [deque() for _ in range(count)]
        self._runs: dict[int, _Run] = {}  # by slot, for the head of its queue
        self._intervals: list[tuple[int, int, int]] = []
        self._refill_at = [0] * count
        self._latest_tokens: dict[int, FencingToken] = {}
        self._deadline_ms = 0
        self._attempt_deadlines_ms: Mapping[FencingToken, int] = {}

    def is_stale(self, assignment: Assignment) -> bool:
        """Return whether the slot has already accepted this attempt or a later one."""
        return (
            assignment.slot in self._latest_tokens
            and assignment.token <= self._latest_tokens[assignment.slot]
        )

    def assign(self, assignment: Assignment) -> None:
        """Queue an attempt, to start once its slot is free and the lease is valid."""
        if self.is_stale(assignment):
            return
        self._latest_tokens[assignment.slot] = assignment.token
        queue = self._queues[assignment.slot]
        queue.append(assignment)
        self._refill_at[assignment.slot] = len(queue) // 2
        if assignment.stop is not None:
            self.stop(assignment.token, assignment.stop)
        self._start_next(assignment.slot)

    def set_deadline(self, deadline_ms: int, attempts: Mapping[FencingToken, int]) -> None:
        """Update the node and attempt leases. A late renewal saves no attempt."""
        self.enforce_leases()
        # Dropping the lease (a deadline of 0) does not end attempts retroactively.
        self._deadline_ms = max(deadline_ms, boottime_ms())
        self._attempt_deadlines_ms = attempts
        for slot in range(len(self._queues)):
            self._start_next(slot)

    def enforce_leases(self) -> None:
        """Finish the attempts whose leases have expired."""
        now_ms = boottime_ms()
        if now_ms >= self._deadline_ms:
            for slot, run in list(self._runs.items()):
                if now_ms >= self._end_ms(run):
                    self._finish(slot)

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """Retract an attempt that has not started. A running attempt is left to finish."""
        for slot, queue in enumerate(self._queues):
            for assignment in list(queue)[1 if slot in self._runs else 0 :]:
                if assignment.token == token:
                    self._report(AttemptState(assignment, ""), AttemptOutcome.RETRACTED, None, 0)

    def discard(self, tokens: Collection[FencingToken]) -> None:
        """Kill attempts without reporting them."""
        for slot, queue in enumerate(self._queues):
            if slot in self._runs and queue[0].token in tokens:
                self._pop_run(slot)
                self.killed_count += 1
            self._queues[slot] = deque(assignment for assignment in queue if assignment.token not in tokens)
            self._start_next(slot)

    def tokens(self) -> set[FencingToken]:
        """Return the tokens of all running and queued attempts."""
        return {assignment.token for queue in self._queues for assignment in queue}

    def running(self) -> list[AttemptState]:
        """Return the running attempts."""
        return [run.attempt for run in self._runs.values()]

    def waiting(self) -> tuple[()]:
        """Return the attempts that wait for other tasks: none."""
        return ()

    def intervals(self) -> list[tuple[int, int, int]]:
        """Return the task id, start time and end time of every attempt so far."""
        return self._intervals + [self._interval(run) for run in self._runs.values()]

    def _start_next(self, slot: int) -> None:
        now_ms = boottime_ms()
        if slot in self._runs or not self._queues[slot] or now_ms >= self._deadline_ms:
            return
        duration_s = self._first_task_s.pop(slot, self._task_s)
        due_ms = now_ms + int(1000 * duration_s)
        # The usage sample stays fresh until the end, so every heartbeat carries it.
        attempt = AttemptState(
            self._queues[slot][0], "", started_at_ms=now_ms, usage=USAGE, sampled_at_ms=due_ms
        )
        timer = asyncio.get_running_loop().call_later(duration_s, self._finish, slot)
        self._runs[slot] = _Run(attempt, due_ms, timer)

    def _end_ms(self, run: _Run) -> int:
        """Return when an attempt ends, barring a renewal."""
        attempt_deadline_ms = self._attempt_deadlines_ms.get(run.attempt.assignment.token, 0)
        return min(run.due_ms, max(self._deadline_ms, attempt_deadline_ms))

    def _interval(self, run: _Run) -> tuple[int, int, int]:
        attempt = run.attempt
        return attempt.assignment.task_id, attempt.started_at_ms, min(boottime_ms(), self._end_ms(run))

    def _pop_run(self, slot: int) -> _Run:
        run = self._runs.pop(slot)
        run.timer.cancel()
        self._intervals.append(self._interval(run))
        return run

    def _finish(self, slot: int) -> None:
        run = self._pop_run(slot)
        end_ms = self._end_ms(run)
        if end_ms == run.due_ms:
            self.succeeded_count += 1
            self._report(run.attempt, AttemptOutcome.SUCCEEDED, None, end_ms)
        else:
            self.killed_count += 1
            self._report(run.attempt, AttemptOutcome.LOST, Reason.of(ReasonCode.LEASE_EXPIRED), end_ms)
        self._start_next(slot)

    def _report(
        self, attempt: AttemptState, outcome: AttemptOutcome, reason: Reason | None, end_ms: int
    ) -> None:
        slot = attempt.assignment.slot
        self._queues[slot].remove(attempt.assignment)
        can_defer = len(self._queues[slot]) > self._refill_at[slot]
        self.loop.on_finished(attempt.end(outcome, reason, None, end_ms), can_defer)


class _CountingTransport(GrpcAttachTransport):
    connect_count = 0

    async def connect(self, leader_name: str, address: str, timeout_s: float) -> GrpcAttachStream:
        self.connect_count += 1
        return await super().connect(leader_name, address, timeout_s)


class SimulatedWorker:
    """A worker's leader discovery and Attach loop, on simulated slots."""

    def __init__(self, client: PeerClient, seeds: list[str], slot_count: int, task_s: float) -> None:
        local = client.local
        node = NodeConfig(Path(), listen="127.0.0.1:9", slots=slot_count)
        self.slots = slots = SimulatedSlots(slot_count, task_s)
        self._discovery = LeaderDiscovery(partial(watch_members, client), lambda: seeds, (), lambda _: None)
        self._transport = _CountingTransport(client)
        self.loop = slots.loop = AttachLoop(
            ExecutorConfig(node, local.store_id, local.name, "worker", ("noop",)),
            1,
            self._next_incarnation,
            self._discovery,
            self._transport,
            cast(SlotCore, slots),
            boottime_ms,
            lambda _: None,
        )

    async def _next_incarnation(self) -> int:
        return self.loop.incarnation + 1

    async def run(self) -> None:
        """Run until cancelled."""
        _clock_offset_s.set(random.uniform(0, 3_600))
        await asyncio.gather(self._discovery.run(), self.loop.run(), self._send_early_heartbeats())

    async def _send_early_heartbeats(self) -> None:
        """Report each attempt's first usage sample promptly, as `Executor` does."""
        reported: set[AttemptState] = set()
        while True:
            await asyncio.sleep(_until_next_multiple_s(REPORT_POLL_S))
            cutoff_ms = boottime_ms() - MIN_RUN_TIME_MS
            sampled = {attempt for attempt in self.slots.running() if attempt.started_at_ms <= cutoff_ms}
            if sampled - reported and LeasePolicy(self.loop.lease_ms).heartbeat_ms > 1000 * REPORT_POLL_S:
                self.loop.on_progress()
            reported = sampled

    def counts(self) -> dict[str, int]:
        """Return this worker's share of `fleet.Counts`."""
        return {
            "attached": int(bool(self.loop.attached_to) and self.loop.lease_valid),
            "running": len(self.slots.running()),
            "succeeded": self.slots.succeeded_count,
            "killed": self.slots.killed_count,
            "lost": self.loop.incarnation - 1,
            "connects": self._transport.connect_count,
        }


def _until_next_multiple_s(period_s: float) -> float:
    """Align timers to the worker's own clock. With a shared one, all heartbeats would arrive together."""
    return period_s - (time.monotonic() + _clock_offset_s.get(0.0)) % period_s


async def enroll_worker(invitation: join_file.JoinFile, directory: Path) -> PeerClient:
    """Enroll a worker named after `directory` and return its client."""
    cluster_id = int(invitation.cluster_id, 16)
    path = str(directory)
    store_id = create_worker_dir(directory, directory.name, cluster_id)
    await accept_invitation(path, invitation)
    local = LocalNode(
        cluster_id, store_id, directory.name, TlsConfig(read_trusted(path), read_certificate(path))
    )
    return PeerClient(local, FaultTable(local.name, None))


async def _supervise(workers: list[SimulatedWorker]) -> None:
    while True:
        await asyncio.sleep(0.1)
        for worker in workers:
            worker.slots.enforce_leases()


async def _answer_queries(workers: list[SimulatedWorker]) -> None:
    """Answer each line of stdin, ``counts`` or ``intervals``, with a line of JSON. Exit at the end of the input."""
    stdin = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    async for query in stdin:
        if query == b"counts\n":
            counts: Counter[str] = Counter()
            for worker in workers:
                counts.update(worker.counts())
            print(json.dumps(counts), flush=True)
        else:
            print(json.dumps([row for worker in workers for row in worker.slots.intervals()]), flush=True)
    sys.exit()


async def main(path: Path, first: int, count: int, slot_count: int, task_s: float) -> None:
    """Run the workers until stdin is closed."""
    invitation = join_file.read(path)
    seeds = [address for _, address in invitation.addresses]
    workers: list[SimulatedWorker] = []
    async with asyncio.TaskGroup() as group:
        group.create_task(_supervise(workers))
        group.create_task(_answer_queries(workers))
        for index in range(first, first + count):
            with tempfile.TemporaryDirectory() as scratch:
                client = await enroll_worker(invitation, Path(scratch, f"w{index}"))
            worker = SimulatedWorker(client, seeds, slot_count, task_s)
            workers.append(worker)
            group.create_task(worker.run())
            while not worker.loop.attached_to:  # noqa:ASYNC110  # workers join one at a time
                await asyncio.sleep(0.005)


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)
    vars(attach_loop).update(until_next_multiple_s=_until_next_multiple_s)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    asyncio.run(
        main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5]))
    )
