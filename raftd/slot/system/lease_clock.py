"""The clock that all of a node's processes use for leases and deadlines."""

from __future__ import annotations

import time

_BOOTTIME_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that advances during system suspend: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""

_UPTIME_CLOCK: int = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock that pauses during system suspend: CLOCK_MONOTONIC on Linux, CLOCK_UPTIME_RAW on macOS."""


class _Clock:
    """The process-wide clock selection."""

    clock_id = _BOOTTIME_CLOCK


def boottime_ms() -> int:
    """Return the time since boot, which is comparable across a node's processes.

    It includes system suspend, during which this node's tasks may have been reassigned. See ``exclude_suspend``.
    """
    return time.clock_gettime_ns(_Clock.clock_id) // 1_000_000


def exclude_suspend() -> None:
    """Make ``boottime_ms`` pause during suspend, for clusters that run entirely on this machine.

    Otherwise every running task would restart when a laptop wakes up.
    """
    _Clock.clock_id = _UPTIME_CLOCK


def includes_suspend() -> bool:
    """Return whether ``boottime_ms`` advances during system suspend."""
    return _Clock.clock_id == _BOOTTIME_CLOCK
