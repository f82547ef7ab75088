"""Finds stalled attempts: their processes all wait, and use no CPU time."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from raftd.executor.slot_states import AttemptState
from raftd.slot import syscalls
from raftd.slot.resource_limits import sleeping_trees_cpu_ms

log = logging.getLogger(__name__)

_CHECKS_PER_TIMEOUT = 30
"""How many times to check whether attempts use CPU time, within the shortest stall timeout of all kinds of tasks."""

_MIN_CPU_SHARE = 0.001
"""An attempt has stalled if it uses less than this share of one CPU: a waiting process may still wake up sometimes."""


class StallMonitor:
    """Finds stalled attempts: all processes of an attempt wait, and have used no CPU time for a while.

    raftd does this, because a stalled process cannot check itself.

    Args:
        timeouts_ms: for each kind of task, the time without CPU use after which an attempt counts as stalled. Attempts
            of other kinds are not checked.
        running: returns the attempts that run, each with the process id of its slot. Attempts that wait for this node
            are left out.
        on_stalled: is called with each stalled attempt.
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
        """Run until cancelled. On systems without /proc, return at once."""
        if not self._timeouts_ms or not syscalls.LINUX:
            return
        interval_ms = min(self._timeouts_ms.values()) / _CHECKS_PER_TIMEOUT
        # For each attempt: how long it has been idle, and how much CPU time it had used before that. To get the idle
        # time, add the interval at each check. A clock would also count the time for which the machine or this node was
        # suspended.
        idle: dict[AttemptState, tuple[float, int]] = {}
        while True:
            await asyncio.sleep(interval_ms / 1000)
            watched = {
                attempt: pid
                for attempt, pid in self._running().items()
                if attempt.assignment.kind in self._timeouts_ms
            }
            cpu_ms = await self._sample_cpu_ms(list(watched.values()))
            previous, idle = idle, {}
            for attempt, pid in watched.items():
                if pid not in cpu_ms:
                    continue
                timeout_ms = self._timeouts_ms[attempt.assignment.kind]
                idle_ms, baseline_ms = previous.get(attempt, (-interval_ms, cpu_ms[pid]))
                if cpu_ms[pid] - baseline_ms > _MIN_CPU_SHARE * timeout_ms:
                    idle_ms, baseline_ms = -interval_ms, cpu_ms[pid]
                idle[attempt] = (idle_ms + interval_ms, baseline_ms)
                if idle_ms + interval_ms >= timeout_ms:
                    self._on_stalled(attempt)

    async def _sample_cpu_ms(self, pids: list[int]) -> dict[int, int]:
        if not pids:
            return {}
        try:
            return await asyncio.to_thread(sleeping_trees_cpu_ms, pids)
        except OSError as error:  # too many open files, for example; the next check may work
            log.warning("cannot check for stalled tasks: %s", error)
            return {}
