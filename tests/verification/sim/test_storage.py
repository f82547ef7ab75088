"""The simulated storage thread behaves like the real one on a full disk.

The log starts with entry 1 in a preallocated 4 KiB segment, so only a write that needs a new segment needs free space.
Writes are numbered by the first argument of ``submit``, and ``harness.completed`` collects the numbers reported done.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine

from raftd.raft.types import HardState
from raftd.storage.writer_thread import FULL_RETRY_S
from tests.raftd.storage.logs import SEGMENT_BYTES, entry, make_log, reopen
from tests.verification.sim.disk import SimulatedDisk
from tests.verification.sim.loop import Process, SimulatedLoop, sleep
from tests.verification.sim.storage import SteppedStorage


class StorageHarness:
    """A log on a disk with limited free space."""

    def __init__(self, loop: SimulatedLoop, free_bytes: int) -> None:
        self.disk = SimulatedDisk()
        make_log(self.disk)
        self.completed: list[int] = []
        self.full_events: list[bool] = []
        self.failures: list[BaseException] = []
        wal, _ = reopen(self.disk)
        self.disk.free_bytes = free_bytes
        self.storage = SteppedStorage(
            wal,
            self.completed.append,
            self.failures.append,
            process=Process(loop, "n1"),
            latency_s=lambda: 0.001,
            on_full=self.full_events.append,
        )

    def recover_last_index(self) -> int:
        self.disk.power_off()
        _, recovered = reopen(self.disk)
        return recovered.last_index


def run_simulated(scenario: Callable[[SimulatedLoop], Coroutine[None, None, None]]) -> None:
    loop = SimulatedLoop()
    try:
        loop.run_until_complete(scenario(loop))
    finally:
        loop.close()


def test_full_disk_completes_writes_that_fit_in_order() -> None:
    async def scenario(loop: SimulatedLoop) -> None:
        harness = StorageHarness(loop, free_bytes=0)
        harness.storage.submit(1, hard_state=HardState(term=1, vote=0, commit=1), entries=(), must_sync=True)

        # Writes 2 and 3 fit. Write 4 needs a new segment. Write 5 would fit, but must not overtake it.
        for number, size in enumerate((900, 900, 2000, 10), start=2):
            harness.storage.submit(
                number, hard_state=None, entries=[entry(number, term=1, data=bytes(size))], must_sync=True
            )

        await sleep(3 * FULL_RETRY_S)
        assert harness.completed == [1, 2, 3]
        assert harness.full_events == [True]

        harness.storage.close()
        assert harness.completed == [1, 2, 3]
        assert harness.failures == []
        assert harness.recover_last_index() == 3

    run_simulated(scenario)


def test_compaction_overtakes_write_blocked_on_full_disk() -> None:
    async def scenario(loop: SimulatedLoop) -> None:
        harness = StorageHarness(loop, free_bytes=5 * SEGMENT_BYTES)
        # Write N appends entry N + 1. Two of these entries fit in a segment, so 16 exceed the free space.
        for number in range(1, 17):
            harness.storage.submit(
                number, hard_state=None, entries=[entry(number + 1, term=1, data=bytes(1400))], must_sync=True
            )

        await sleep(3 * FULL_RETRY_S)
        assert harness.full_events == [True]
        assert harness.completed[-1] < 15, "several writes must be blocked"

        # The compaction is queued behind the blocked writes, but must run first to free their space.
        harness.storage.submit(17, hard_state=None, entries=[entry(18)], must_sync=True)
        harness.storage.compact(harness.completed[-1])
        await sleep(3 * FULL_RETRY_S)
        assert harness.completed[-1] == 17
        assert harness.failures == []
        assert harness.recover_last_index() == 18

    run_simulated(scenario)
