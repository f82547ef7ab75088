"""Simulates many workers in one process::

    python -m scripts.lib.bench.workers JOIN_FILE FIRST COUNT SLOTS TASK_S

Each has a real certificate, connection and Attach loop, but its tasks are just timers of TASK_S seconds. The workers
share one `LeaderDiscovery`.
"""

from __future__ import annotations

import asyncio
import resource
import sys
import tempfile
from collections import deque
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any, cast

from raftd.app.bootstrap import create_worker_dir
from raftd.app.credentials import accept_invitation
from raftd.base.config import NodeConfig
from raftd.executor.attach_loop import AttachLoop
from raftd.executor.config import ExecutorConfig
from raftd.executor.slot_core import SlotCore
from raftd.scheduler.state.attach import Assignment, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.security import join_file
from raftd.security.tls import TlsConfig
from raftd.slot.syscalls import boottime_ms
from raftd.spec.records import FencingToken
from raftd.storage.key_files import read_certificate, read_trusted
from raftd.transport.attach_client import GrpcAttachTransport
from raftd.transport.channels import LocalNode
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import watch_members
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient


class FakeSlotCore:
    """The subset of `SlotCore` that the Attach loop uses. The head of each slot's queue is running."""

    is_closed = has_discarded = is_stuck = restart_required = False
    health_error = ""
    loop: AttachLoop

    def __init__(self, count: int, task_s: float) -> None:
        self._task_s = task_s
        self._queues: list[deque[Assignment]] = [deque() for _ in range(count)]
        self._refill_at = [0] * count
        self._latest_tokens: dict[int, FencingToken] = {}

    def is_stale(self, assignment: Assignment) -> bool:
        """Return whether the slot has already accepted this attempt or a later one."""
        return (
            assignment.slot in self._latest_tokens
            and assignment.token <= self._latest_tokens[assignment.slot]
        )

    def assign(self, assignment: Assignment) -> None:
        """Queue an attempt."""
        if self.is_stale(assignment):
            return
        self._latest_tokens[assignment.slot] = assignment.token
        queue = self._queues[assignment.slot]
        queue.append(assignment)
        self._refill_at[assignment.slot] = len(queue) // 2
        if len(queue) == 1:
            self._start(assignment)

    def _start(self, assignment: Assignment) -> None:
        asyncio.get_running_loop().call_later(self._task_s, self._finish, assignment, boottime_ms())

    def _finish(self, assignment: Assignment, start_ms: int) -> None:
        queue = self._queues[assignment.slot]
        if queue and queue[0] is assignment:
            self._report(
                assignment, AttemptOutcome.SUCCEEDED, start_ms, start_ms + round(1000 * self._task_s)
            )
            if queue:
                self._start(queue[0])

    def _report(self, assignment: Assignment, outcome: AttemptOutcome, start_ms: int, end_ms: int) -> None:
        queue = self._queues[assignment.slot]
        queue.remove(assignment)
        report = AttemptFinished(
            assignment.task_id,
            assignment.attempt,
            assignment.token,
            outcome,
            None,
            None,
            (),
            start_ms,
            end_ms,
        )
        self.loop.on_finished(report, len(queue) > self._refill_at[assignment.slot])

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """Retract a prefetched attempt. A running attempt is left to finish, which it soon does."""
        for queue in self._queues:
            for assignment in list(queue)[1:]:
                if assignment.token == token:
                    self._report(assignment, AttemptOutcome.RETRACTED, 0, 0)

    def discard(self, tokens: Collection[FencingToken]) -> None:
        """Drop attempts without reporting them."""
        for slot, old_queue in enumerate(self._queues):
            queue = self._queues[slot] = deque(
                assignment for assignment in old_queue if assignment.token not in tokens
            )
            if queue and queue[0] is not old_queue[0]:
                self._start(queue[0])

    def tokens(self) -> set[FencingToken]:
        """Return the tokens of all running and queued attempts."""
        return {assignment.token for queue in self._queues for assignment in queue}

    def _noop(self, *_: Any) -> tuple[()]:
        """Stub for the progress, prefetch and lease methods."""
        return ()

    running = waiting = set_deadline = _noop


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


def new_worker(client: PeerClient, discovery: LeaderDiscovery, slot_count: int, task_s: float) -> AttachLoop:
    """Build a worker's Attach loop without starting it."""

    async def next_incarnation() -> int:
        return slots.loop.incarnation + 1

    local = client.local
    slots = FakeSlotCore(slot_count, task_s)
    node = NodeConfig(Path(), listen="127.0.0.1:9", slots=slot_count)
    config = ExecutorConfig(node, local.store_id, local.name, "worker", ("noop",))
    transport = GrpcAttachTransport(client)
    core = cast(SlotCore, slots)
    slots.loop = AttachLoop(
        config, 1, next_incarnation, discovery, transport, core, boottime_ms, lambda _: None
    )
    return slots.loop


async def main(path: Path, first: int, count: int, slot_count: int, task_s: float) -> None:
    """Run the workers until the process is stopped."""
    invitation = join_file.read(path)
    with tempfile.TemporaryDirectory() as scratch:
        clients = [
            await enroll_worker(invitation, Path(scratch, f"w{index}"))
            for index in range(first, first + count)
        ]
    addresses = [address for _, address in invitation.addresses]
    discovery = LeaderDiscovery(partial(watch_members, clients[0]), lambda: addresses, (), lambda _: None)
    async with asyncio.TaskGroup() as group:
        group.create_task(discovery.run())
        for client in clients:
            worker = new_worker(client, discovery, slot_count, task_s)
            group.create_task(worker.run())
            while not worker.attached_to:  # noqa:ASYNC110  # one process cannot handle all handshakes together
                await asyncio.sleep(0.005)


if __name__ == "__main__":
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    asyncio.run(
        main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5]))
    )
