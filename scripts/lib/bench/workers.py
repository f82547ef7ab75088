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
from raftd.scheduler.state.attach import Assignment, AttemptEnded
from raftd.scheduler.state.model import AttemptOutcome, FencingToken, StopReason
from raftd.security import join_file
from raftd.security.tls import TlsConfig
from raftd.slot.syscalls import boottime_ms
from raftd.storage.key_files import read_certificate, read_trusted
from raftd.transport.attach_client import GrpcAttachTransport
from raftd.transport.channels import LocalNode
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import watch_members
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient


class Slots:
    """The subset of `SlotCore` that the Attach loop uses. The head of each slot's queue is running."""

    is_closed = has_discarded = False
    loop: AttachLoop

    def __init__(self, count: int, task_s: float) -> None:
        self._task_s = task_s
        self._queues: list[deque[Assignment]] = [deque() for _ in range(count)]
        self._refill_at = [0] * count
        self._newest: dict[int, FencingToken] = {}

    def is_stale(self, one: Assignment) -> bool:
        """Return whether the slot has already accepted this attempt or a later one."""
        return one.slot in self._newest and one.token <= self._newest[one.slot]

    def assign(self, one: Assignment) -> None:
        """Queue an attempt."""
        if self.is_stale(one):
            return
        self._newest[one.slot] = one.token
        queue = self._queues[one.slot]
        queue.append(one)
        self._refill_at[one.slot] = len(queue) // 2
        if len(queue) == 1:
            self._begin(one)

    def _begin(self, one: Assignment) -> None:
        asyncio.get_running_loop().call_later(self._task_s, self._end, one, boottime_ms())

    def _end(self, one: Assignment, began_ms: int) -> None:
        queue = self._queues[one.slot]
        if queue and queue[0] is one:
            self._report(one, AttemptOutcome.SUCCEEDED, began_ms, began_ms + round(1000 * self._task_s))
            if queue:
                self._begin(queue[0])

    def _report(self, one: Assignment, outcome: AttemptOutcome, began_ms: int, ended_ms: int) -> None:
        queue = self._queues[one.slot]
        queue.remove(one)
        ended = AttemptEnded(one.task_id, one.attempt, one.token, outcome, "", None, (), began_ms, ended_ms)
        self.loop.on_ended(ended, len(queue) > self._refill_at[one.slot])

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """Retract a prefetched attempt. A running attempt is left to finish, which it soon does."""
        for one in [one for queue in self._queues for one in list(queue)[1:] if one.token == token]:
            self._report(one, AttemptOutcome.WITHDRAWN, 0, 0)

    def discard(self, tokens: Collection[FencingToken]) -> None:
        """Drop attempts without reporting them."""
        for slot, before in enumerate(self._queues):
            queue = self._queues[slot] = deque(one for one in before if one.token not in tokens)
            if queue and queue[0] is not before[0]:
                self._begin(queue[0])

    def tokens(self) -> set[FencingToken]:
        """Return the tokens of all running and queued attempts."""
        return {one.token for queue in self._queues for one in queue}

    def nothing(self, *_: Any) -> tuple[()]:
        """Stub for the progress, prefetch and lease methods."""
        return ()

    running = waiting = set_deadline = nothing


async def new_caller(joined: join_file.JoinFile, directory: Path) -> PeerClient:
    """Enroll a worker named after `directory` and return its client."""
    cluster_id, path = int(joined.cluster_id, 16), str(directory)
    store_id = create_worker_dir(directory, directory.name, cluster_id)
    await accept_invitation(path, joined)
    local = LocalNode(
        cluster_id, store_id, directory.name, TlsConfig(read_trusted(path), read_certificate(path))
    )
    return PeerClient(local, FaultTable(local.name, None))


def new_worker(caller: PeerClient, leaders: LeaderDiscovery, slot_count: int, task_s: float) -> AttachLoop:
    """Build a worker's Attach loop without starting it."""

    async def next_incarnation() -> int:
        return slots.loop.incarnation + 1

    local, slots = caller.local, Slots(slot_count, task_s)
    node = NodeConfig(Path(), listen="127.0.0.1:9", slots=slot_count)
    config = ExecutorConfig(node, local.store_id, local.name, "worker", ("noop",))
    transport, core = GrpcAttachTransport(caller), cast(SlotCore, slots)
    slots.loop = AttachLoop(
        config, 1, next_incarnation, leaders, transport, core, boottime_ms, lambda _: None
    )
    return slots.loop


async def main(path: Path, first: int, count: int, slot_count: int, task_s: float) -> None:
    """Run the workers until the process is stopped."""
    joined = join_file.read(path)
    with tempfile.TemporaryDirectory() as scratch:
        callers = [
            await new_caller(joined, Path(scratch, f"w{number}")) for number in range(first, first + count)
        ]
    addresses = [address for _, address in joined.addresses]
    leaders = LeaderDiscovery(partial(watch_members, callers[0]), lambda: addresses, (), lambda _: None)
    async with asyncio.TaskGroup() as group:
        group.create_task(leaders.run())
        for caller in callers:
            worker = new_worker(caller, leaders, slot_count, task_s)
            group.create_task(worker.run())
            while not worker.attached_to:  # noqa:ASYNC110  # one process cannot handle all handshakes together
                await asyncio.sleep(0.005)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    asyncio.run(
        main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5]))
    )
