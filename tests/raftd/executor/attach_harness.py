"""Runs an ``AttachLoop`` with fake leaders, fake slots and a manual clock."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftd.base.config import NodeConfig
from raftd.errors import (
    IncarnationLost,
)
from raftd.executor.attach_loop import AttachLoop
from raftd.executor.config import ExecutorConfig
from tests.raftd.executor.fakes import (
    FakeClock,
    FakeLeader,
    FakeLeaderWatcher,
    FakeNetwork,
    FakeSlotCore,
    IncarnationCounter,
)
from tests.support.waiting import eventually

WAIT_S = 20.0

LEASE_MS = 6_000


class AttachHarness:
    """An ``AttachLoop`` and two fake leaders. n1 is the first leader."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.n1 = FakeLeader("n1", LEASE_MS, heartbeat_ms=50)
        self.n2 = FakeLeader("n2", LEASE_MS, heartbeat_ms=50)
        self.leaders = FakeLeaderWatcher(("n1", "nowhere:1"))
        self.network = FakeNetwork(self.n1, self.n2)
        self.slots = FakeSlotCore()
        self.incarnations = IncarnationCounter()
        self.supervisor_deadlines: list[int] = []
        self.running: asyncio.Task[None] | None = None
        self.loop = AttachLoop(
            config=ExecutorConfig(
                NodeConfig(Path("unused"), slots=2),
                store_id=9,
                name="n5",
                kinds=("noop",),
                progress_ms=10,
            ),
            incarnation=1,
            next_incarnation=self.incarnations.next,
            leaders=self.leaders,
            transport=self.network,
            attempts=self.slots,
            clock=self.clock,
            set_lease=self.supervisor_deadlines.append,
        )

    def elect(self, name: str) -> None:
        """Tell the executor that this node is now the leader."""
        self.leaders.set((name, "nowhere:1"))

    def declare_lost(self) -> None:
        """Make n1 close the stream because the cluster has declared this incarnation lost."""
        assert self.n1.stream is not None
        self.n1.stream.push(IncarnationLost("declared lost"))

    async def wait_until_attached(self, name: str = "n1") -> None:
        await eventually(lambda: self.loop.attached_to == name, WAIT_S, f"a Welcome from {name}")

    async def wait_for_lease(self) -> None:
        await eventually(lambda: self.loop.lease_valid, WAIT_S, "a lease")


@asynccontextmanager
async def start_harness() -> AsyncIterator[AttachHarness]:
    harness = AttachHarness()
    harness.running = running = asyncio.create_task(harness.loop.run())
    try:
        yield harness
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
