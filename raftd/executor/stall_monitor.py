"""Watchdog for stalled attempts, whose processes are all blocked and use no CPU time."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from raftd.executor.slot_states import AttemptState
from raftd.slot import syscalls
from raftd.slot.resource_limits import sleeping_trees_cpu_ms

log = logging.getLogger(__name__)

_CHECKS_PER_TIMEOUT = 30
"""CPU samples per stall timeout, based on the shortest timeout of any task kind."""

_MIN_CPU_SHARE = 0.001
"""Usage below this fraction of a core counts as idle, because a blocked process may still wake occasionally."""


class StallMonitor:
    """Detects stalls by sampling CPU time. Runs in raftd because a hung process cannot monitor itself.

    Args:
        timeouts_ms: the stall timeout per task kind. Unlisted kinds are not monitored.
        running: returns the slot pid of each running attempt, excluding attempts that are blocked on this node.
        on_stalled: called with each stalled attempt.
    """

    def __init__(
        self,
        timeouts_ms: Mapping[str, int],
        running: Callable[[], Mapping[AttemptState, int]],
        on_stalled: Callable[[AttemptState], None],
    ) -> None:
        self._timeouts_ms = timeouts_ms
        self._running = running
        self._on_stalled = on_stalled

    async def run(self) -> None:
        """Run until cancelled. Returns immediately on systems without /proc."""
        if not self._timeouts_ms or not syscalls.LINUX:
            return
        interval_ms = min(self._timeouts_ms.values()) / _CHECKS_PER_TIMEOUT
        # (idle time, baseline CPU time) per attempt. Idle time is a sum of sampling intervals, because a clock would
        # also count time during which the machine or this node was suspended.
        samples: dict[AttemptState, tuple[float, int]] = {}
        while True:
            await asyncio.sleep(interval_ms / 1000)
            slot_pids = {
                attempt: pid
                for attempt, pid in self._running().items()
                if attempt.assignment.kind in self._timeouts_ms
            }
            cpu_ms = await self._sample_cpu_ms(list(slot_pids.values()))
            previous, samples = samples, {}
            for attempt, pid in slot_pids.items():
                if pid not in cpu_ms:
                    continue
                timeout_ms = self._timeouts_ms[attempt.assignment.kind]
                idle_ms, baseline_ms = previous.get(attempt, (-interval_ms, cpu_ms[pid]))
                if cpu_ms[pid] - baseline_ms > _MIN_CPU_SHARE * timeout_ms:
                    idle_ms, baseline_ms = -interval_ms, cpu_ms[pid]
                samples[attempt] = (idle_ms + interval_ms, baseline_ms)
                if idle_ms + interval_ms >= timeout_ms:
                    self._on_stalled(attempt)

    async def _sample_cpu_ms(self, pids: list[int]) -> dict[int, int]:
        if not pids:
            return {}
        try:
            return await asyncio.to_thread(sleeping_trees_cpu_ms, pids)
        except OSError as error:  # possibly transient, such as too many open files
            log.warning("cannot check for stalled tasks: %s", error)
            return {}
