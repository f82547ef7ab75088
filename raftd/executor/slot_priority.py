"""Lowers slot priority after CPU starvation has cost the node its lease.

The evidence is the run-queue wait, because event loop lag also results from suspension and swapping. The node's own
processes must have been busy too: if other programs starve it, a lower priority would only starve its tasks.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

from raftd.base import capacity
from raftd.base.backoff import until_next_multiple_s
from raftd.executor.config import Clock
from raftd.slot.system.resource_limits import SlotProcesses, read_trees

log = logging.getLogger(__name__)

SCHEDSTAT = Path("/proc/thread-self/schedstat")
LOWEST_PRIORITY = 19
POLL_S = 2.0

MIN_WAIT_MS = 1_000
STARVATION_RATIO = 50
"""A starved node waits for a core this many times longer than it runs, and at least ``MIN_WAIT_MS`` between samples."""

STARVATION_WINDOW_MS = 10_000
"""A lease expiry this soon after starvation is attributed to it."""

MIN_TASK_SHARE = 0.05
"""Tasks that used less of the node's cores did not cause the starvation. Low, because local nodes share their cores."""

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


def read_task_cpu_ms() -> int | None:
    """Return the total CPU time of this process's descendants, or None without /proc. Scans all processes."""
    pid = os.getpid()
    try:
        tree = read_trees([SlotProcesses(pid)])[pid]
    except OSError:  # out of descriptors, or a sandbox hides /proc
        return None
    return sum(process.cpu_ms for process in tree.values()) if tree else None


class TaskCpuMeter:
    """Measures the tasks' CPU usage since the last reset. Killed tasks count too, because the supervisor reaps them.

    Args:
        is_idle: returns whether the node has no attempts.
        read_cpu_ms: see ``read_task_cpu_ms``.

    Attributes:
        is_stale: set this when a slot has started or an attempt has finished. An idle node then scans once more.
    """

    def __init__(
        self,
        clock: Clock,
        is_idle: Callable[[], bool],
        read_cpu_ms: Callable[[], int | None] = read_task_cpu_ms,
    ) -> None:
        self._clock = clock
        self._is_idle = is_idle
        self._read_cpu_ms = read_cpu_ms
        self._cores = capacity.cores()
        self._reset_at_ms = clock()
        self._cpu_ms = 0
        self.is_stale = True

    async def reset(self) -> None:
        """Start a new measurement, unless the scan is slow."""
        now_ms = self._clock()
        if self.is_stale or not self._is_idle():
            self.is_stale = False
            cpu_ms = await asyncio.to_thread(self._read_cpu_ms)
            if self._clock() - now_ms > MIN_WAIT_MS:
                # Starvation has begun, and this reading would hide its cause.
                self.is_stale = True
                return
            self._cpu_ms = cpu_ms or 0
        self._reset_at_ms = now_ms

    def were_busy(self) -> bool:
        """Return whether the tasks used at least ``MIN_TASK_SHARE``, or their usage is unknown."""
        cpu_ms, elapsed_ms = self._read_cpu_ms(), self._clock() - self._reset_at_ms
        return cpu_ms is None or cpu_ms - self._cpu_ms >= MIN_TASK_SHARE * self._cores * elapsed_ms


class SlotPriority:
    """Decides which slot processes run at the lowest priority.

    Args:
        is_starved: see ``StarvationDetector.sample``.
        task_cpu: is reset until starvation begins, and so tells whether the node's own tasks caused it.
        replace_if_idle: see ``SlotCore``. Only root could raise a running process's priority.

    Attributes:
        lowered: the indexes of the slots whose current process has the lowest priority.
    """

    def __init__(
        self,
        clock: Clock,
        is_starved: Callable[[], bool],
        task_cpu: TaskCpuMeter,
        replace_if_idle: Callable[[int], None],
    ) -> None:
        self._clock = clock
        self._is_starved = is_starved
        self.task_cpu = task_cpu
        self._replace_if_idle = replace_if_idle
        self._starved_until_ms = 0
        self._lower_until_ms = 0
        self._next_expiry_ms = 0
        self.lowered: set[int] = set()

    @property
    def should_lower(self) -> bool:
        """Whether new slot processes get the lowest priority."""
        return self._clock() < self._lower_until_ms

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await asyncio.sleep(until_next_multiple_s(POLL_S))
            await self.poll()

    async def poll(self) -> None:
        """Check for starvation, and replace idle lowered slots once the quiet period is over."""
        self._sample()
        if not self.should_lower:
            for slot in sorted(self.lowered):
                self._replace_if_idle(slot)
        if self._clock() >= self._starved_until_ms:
            await self.task_cpu.reset()

    def on_lease_expired(self) -> None:
        """Start or extend the period of low priority if the node was starved by its own tasks."""
        if self._clock() < self._next_expiry_ms:  # every slot reports the same expiry
            return
        self._sample()
        if self._clock() < self._starved_until_ms and self.task_cpu.were_busy():
            if not self.should_lower:
                log.warning(
                    "CPU starvation cost this node its lease; new slots run at nice %d", LOWEST_PRIORITY
                )
            self._lower_until_ms = self._clock() + QUIET_MS
        self._next_expiry_ms = self._clock() + round(1000 * POLL_S)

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
