"""Samples the CPU and memory usage of running attempts. Heartbeats carry the samples; they never enter the log."""

import asyncio
import logging
from collections.abc import Callable, Mapping

from raftd.base.backoff import until_next_multiple_s
from raftd.executor.config import Clock
from raftd.executor.slot_states import AttemptState
from raftd.scheduler.attach.messages import UsageSample
from raftd.slot.system.resource_limits import SlotProcesses, UsageMeter, read_trees

log = logging.getLogger(__name__)

MIN_RUN_TIME_MS = 1_000
"""Shorter attempts are not sampled, so they never cause a scan of /proc."""

_INTERVAL_S = 1.0
_IDLE_INTERVAL_S = 2.0  # coincides with the executor's other polls, so an idle node has no extra wakeups


class UsageSampler:
    """Keeps ``AttemptState.usage`` up to date, with one scan of /proc for all slots.

    Args:
        find_processes: returns the processes of the running attempts that had started by the given time.

    Attributes:
        sampled_count: the number of attempts that have been sampled at least once.
    """

    def __init__(
        self, clock: Clock, find_processes: Callable[[int], Mapping[AttemptState, SlotProcesses]]
    ) -> None:
        self._clock = clock
        self._find_processes = find_processes
        self._meters: dict[AttemptState, UsageMeter] = {}
        self.sampled_count = 0

    async def run(self) -> None:
        """Sample periodically until cancelled."""
        while True:
            await asyncio.sleep(until_next_multiple_s(_INTERVAL_S if self._meters else _IDLE_INTERVAL_S))
            try:
                await self.sample()
            except OSError as error:
                log.warning("cannot sample task usage: %s", error)

    async def sample(self) -> None:
        """Measure the running attempts. CPU usage is a rate, so an attempt's first measurement yields no sample."""
        now_ms = self._clock()
        slots = self._find_processes(now_ms - MIN_RUN_TIME_MS)
        self._meters = {attempt: self._meters.get(attempt) or UsageMeter() for attempt in slots}
        if slots:
            for attempt, usage in (await asyncio.to_thread(self._measure, slots)).items():
                if attempt.usage is None:
                    self.sampled_count += 1
                attempt.usage, attempt.sampled_at_ms = usage, now_ms

    def _measure(self, slots: Mapping[AttemptState, SlotProcesses]) -> dict[AttemptState, UsageSample]:
        trees, now_ms = read_trees(slots.values()), self._clock()
        return {
            attempt: UsageSample(*usage)
            for attempt, slot in slots.items()
            if (usage := self._meters[attempt].measure(trees[slot.pid], now_ms)) is not None
        }
