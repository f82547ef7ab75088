"""Lowers slot priority after CPU starvation has cost the node its lease (docs/internals/decisions/execution.md)."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

from raftd.base.backoff import until_next_multiple_s
from raftd.executor.config import Clock

log = logging.getLogger(__name__)

SCHEDSTAT = Path("/proc/thread-self/schedstat")
LOWEST_PRIORITY = 19
POLL_S = 2.0

MIN_WAIT_MS = 1_000
STARVATION_RATIO = 50
"""A starved node waits for a core this many times longer than it runs, and at least ``MIN_WAIT_MS`` between samples."""

STARVATION_WINDOW_MS = 10_000
"""A lease expiry this soon after starvation is attributed to it."""

QUIET_MS = 600_000
"""The time after the last such expiry until slots get their normal priority again."""


def load_per_core() -> float:
    """Return the machine's one-minute load average per core, or 0 if a sandbox hides it."""
    try:
        return os.getloadavg()[0] / (os.cpu_count() or 1)
    except OSError:
        return 0.0


class StarvationDetector:
    """Detects whether the event loop's thread is starved of CPU time."""

    def __init__(self) -> None:
        self._previous_ms = _read_schedstat()

    def sample(self) -> bool:
        """Return whether it was starved since the last call. Falls back to the load average without ``SCHEDSTAT``."""
        previous_ms, current_ms = self._previous_ms, _read_schedstat()
        self._previous_ms = current_ms
        if previous_ms is None or current_ms is None:
            return load_per_core() >= STARVATION_RATIO
        run_ms, wait_ms = current_ms[0] - previous_ms[0], current_ms[1] - previous_ms[1]
        return wait_ms >= max(MIN_WAIT_MS, STARVATION_RATIO * run_ms)


def _read_schedstat() -> tuple[float, float] | None:
    """Return this thread's run time and run-queue wait in milliseconds, or None if the kernel does not report them."""
    try:
        run_ns, wait_ns = map(int, SCHEDSTAT.read_bytes().split()[:2])
    except (OSError, ValueError):
        return None
    return (run_ns / 1e6, wait_ns / 1e6) if run_ns else None


class SlotPriority:
    """Decides which slot processes run at the lowest priority.

    Args:
        is_starved: see ``StarvationDetector.sample``.
        replace_if_idle: see ``SlotCore``. Only root could raise a running process's priority.

    Attributes:
        lowered: the indexes of the slots whose current process has the lowest priority.
    """

    def __init__(
        self, clock: Clock, is_starved: Callable[[], bool], replace_if_idle: Callable[[int], None]
    ) -> None:
        self._clock = clock
        self._is_starved = is_starved
        self._replace_if_idle = replace_if_idle
        self._starved_until_ms = 0
        self._lower_until_ms = 0
        self.lowered: set[int] = set()

    @property
    def should_lower(self) -> bool:
        """Whether new slot processes get the lowest priority."""
        return self._clock() < self._lower_until_ms

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await asyncio.sleep(until_next_multiple_s(POLL_S))
            self.poll()

    def poll(self) -> None:
        """Check for starvation, and replace idle lowered slots once the quiet period is over."""
        self._sample()
        if not self.should_lower:
            for slot in sorted(self.lowered):
                self._replace_if_idle(slot)

    def on_lease_expired(self) -> None:
        """Start or extend the period of low priority if the node was starved."""
        self._sample()
        if self._clock() < self._starved_until_ms:
            if not self.should_lower:
                log.warning(
                    "CPU starvation cost this node its lease; new slots run at nice %d", LOWEST_PRIORITY
                )
            self._lower_until_ms = self._clock() + QUIET_MS

    def lower(self, slot: int, pid: int) -> None:
        """Give a slot process the lowest priority, before its first attempt."""
        try:
            # On Linux, PRIO_PROCESS would affect only one thread.
            os.setpriority(os.PRIO_PGRP, pid, LOWEST_PRIORITY)
            self.lowered.add(slot)
            if sys.platform == "linux":
                # Hundreds of threads at nice 19 still outweigh the node. This policy has a fifth of that weight.
                os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
        except OSError as error:
            log.warning("cannot lower the priority of slot %d: %s", slot, error)

    def _sample(self) -> None:
        if self._is_starved():
            self._starved_until_ms = self._clock() + STARVATION_WINDOW_MS
