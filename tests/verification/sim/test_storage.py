"""The simulated storage thread behaves like the real one on a full disk."""

from __future__ import annotations

from collections.abc import Callable, Coroutine

from raftd.raft.types import HardState
from raftd.storage.writer_thread import FULL_RETRY_S
from tests.raftd.storage.logs import SEGMENT_BYTES, entry, make_log, reopen
from tests.verification.sim.disk import SimulatedDisk
from tests.verification.sim.loop import Process, SimulatedLoop, sleep
from tests.verification.sim.storage import SteppedStorage


class FullNode:
    """A log on a disk with limited free space."""

    def __init__(self, loop: SimulatedLoop, free_bytes: int) -> None:
        self.disk = SimulatedDisk()
        make_log(self.disk)
        self.done: list[int] = []
        self.full: list[bool] = []
        self.failures: list[BaseException] = []
        wal, _ = reopen(self.disk)
        self.disk.free_bytes = free_bytes
        self.storage = SteppedStorage(
            wal,
            self.done.append,
            self.failures.append,
            process=Process(loop, "n1"),
            latency_s=lambda: 0.001,
            on_full=self.full.append,
        )

    def last_index(self) -> int:
        self.disk.power_off()
        return reopen(self.disk)[1].last_index


def run(scenario: Callable[[SimulatedLoop], Coroutine[None, None, None]]) -> None:
    loop = SimulatedLoop()
    try:
        loop.run_until_complete(scenario(loop))
    finally:
        loop.close()


def test_submissions_that_fit_on_a_full_disk_are_written_in_order() -> None:
    async def scenario(loop: SimulatedLoop) -> None:
        node = FullNode(loop, 0)
        node.storage.submit(1, HardState(1, 0, 1), (), True)
        for number, size in enumerate((900, 900, 2000, 10), 2):
            node.storage.submit(number, None, [entry(number, 1, bytes(size))], True)
        await sleep(3 * FULL_RETRY_S)
        assert (node.done, node.full) == ([1, 2, 3], [True])
        node.storage.close()
        assert (node.done, node.failures) == ([1, 2, 3], [])
        assert node.last_index() == 3

    run(scenario)


def test_a_compaction_runs_before_a_write_that_waits_for_room() -> None:
    async def scenario(loop: SimulatedLoop) -> None:
        node = FullNode(loop, 5 * SEGMENT_BYTES)
        for number in range(1, 17):
            node.storage.submit(number, None, [entry(number + 1, 1, bytes(1400))], True)
        await sleep(3 * FULL_RETRY_S)
        assert node.full == [True]
        assert node.done[-1] < 15
        node.storage.submit(17, None, [entry(18)], True)
        node.storage.compact(node.done[-1])
        await sleep(3 * FULL_RETRY_S)
        assert (node.done[-1], node.failures) == (17, [])
        assert node.last_index() == 18

    run(scenario)
