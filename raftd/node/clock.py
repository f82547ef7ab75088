"""Timekeeping: system clocks, cluster time, event loop lag and Raft ticks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol


class Clock(Protocol):
    """A time source that tests can replace."""

    def monotonic_ms(self) -> int:
        """Return non-decreasing milliseconds since an arbitrary origin."""

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, which may jump."""


class SystemClock:
    """The operating system's clocks."""

    def monotonic_ms(self) -> int:
        """See ``Clock``."""
        return time.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        """See ``Clock``."""
        return time.time_ns() // 1_000_000


START_MS = 1 << 40
"""A new cluster's initial cluster time. It is unrelated to wall-clock time.

The offset keeps timestamps positive for events that predate the cluster, such as a request id created a minute before
it started.
"""

TIMESTAMP_INTERVAL_MS = 30_000
"""How often an idle leader appends an entry to persist the cluster time.

Cluster time resumes from the last entry after a full restart, so this bounds the time lost.
"""


class ClusterClock:
    """Cluster time: a log entry's timestamp plus the local monotonic time elapsed since.

    It is monotonic and immune to wall-clock errors and jumps. It advances only while the cluster is running: a
    restarted node resumes from the last timestamp in its log (docs/internals/decisions.md).
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_ms = 0
        """The cluster time at monotonic time ``_observed_at_ms``; 0 until a timestamp is observed."""
        self._observed_at_ms = clock.monotonic_ms()
        self._running = False

    def start(self) -> None:
        """Start the clock when a leader first becomes known. Idempotent.

        Time spent waiting for a quorum, possibly hours, does not count because the cluster was not running.
        """
        if not self._running:
            self._running = True
            self._last_ms = self._last_ms or START_MS
            self._observed_at_ms = self._clock.monotonic_ms()

    def observe(self, cluster_time_ms: int) -> None:
        """Advance to an entry's timestamp, unless the clock is already past it.

        Timestamps can be stale: a partitioned leader's entry may be committed seconds later by its successor, which
        would lose those seconds by adopting it.
        """
        if not self._last_ms or cluster_time_ms > self.now_ms():
            self._last_ms = cluster_time_ms
            self._observed_at_ms = self._clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the cluster time. On a follower it trails by the replication latency."""
        return (self._last_ms or START_MS) + self._clock.monotonic_ms() - self._observed_at_ms

    def wall_ms(self) -> int:
        """Return the local wall-clock time, which is used for display and cron schedules."""
        return self._clock.wall_ms()


MAX_CATCH_UP_TICKS = 2
"""The most ticks that Raft's clock advances after an event loop stall (docs/internals/decisions.md)."""

WINDOW_S = 10.0


class LoopLag:
    """Tracks the maximum event loop lag over the last 10 to 20 seconds, as an overload signal."""

    def __init__(self) -> None:
        self._window = 0
        self._max_s = (0.0, 0.0)
        """The maximum lag in the current and previous windows."""

    def record(self, due_s: float, now_s: float) -> None:
        """Record that a callback scheduled for ``due_s`` ran at ``now_s``."""
        window = int(now_s // WINDOW_S)
        if window != self._window:
            previous = self._max_s[0] if window == self._window + 1 else 0.0
            self._window, self._max_s = window, (0.0, previous)
        self._max_s = (max(self._max_s[0], now_s - due_s), self._max_s[1])

    @property
    def max_ms(self) -> float:
        """The maximum lag across both windows."""
        return 1000 * max(self._max_s)


@dataclass(frozen=True, slots=True)
class ElapsedTicks:
    """The ticks elapsed since the previous loop iteration.

    Attributes:
        quiet: ticks at which the core has no work. Deliver these before new messages, which arrived after them.
        due: ticks that may trigger an election or heartbeats. Deliver these after new messages, or a lagging node could
            campaign despite a queued heartbeat.
        stalled_ms: how long the loop was stalled. Not counted as ticks (docs/internals/decisions.md).
    """

    quiet: int
    due: int
    stalled_ms: int


class Ticker:
    """Counts Raft ticks, and wakes the loop only for those at which the core may have work.

    Args:
        tick_ms: the tick interval.
        wake: runs a loop iteration.

    Attributes:
        last_ms: monotonic time of the last counted tick.
        now_ms: monotonic time of the last ``advance``.
        lag: the event loop lag.
    """

    def __init__(self, clock: Clock, tick_ms: int, wake: Callable[[], None]) -> None:
        self._clock = clock
        self._tick_ms = tick_ms
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self.lag = LoopLag()
        self._quiet_ticks = 0
        self._due_ms = 0
        """The time of the next non-quiet tick."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        """The monotonic time at which ``_timer`` fires."""
        self._tick_elapsed = False
        """Whether the last ``advance`` counted a tick."""
        self.last_ms = self.now_ms = clock.monotonic_ms()

    def stop(self) -> None:
        """Stop waking the loop."""
        if self._timer is not None:
            self._timer.cancel()

    def advance(self) -> ElapsedTicks:
        """Return the ticks elapsed since the last call."""
        self.now_ms = self._clock.monotonic_ms()
        elapsed = (self.now_ms - self.last_ms) // self._tick_ms
        self._tick_elapsed = elapsed > 0
        if not self._tick_elapsed:
            return _NO_TICKS
        self.last_ms += elapsed * self._tick_ms
        quiet, self._quiet_ticks = self._quiet_ticks, 0
        if elapsed > quiet + MAX_CATCH_UP_TICKS:
            return ElapsedTicks(0, MAX_CATCH_UP_TICKS, (elapsed - MAX_CATCH_UP_TICKS) * self._tick_ms)
        quiet = min(elapsed, quiet)
        return ElapsedTicks(quiet, elapsed - quiet, 0)

    def schedule(self, quiet: int) -> None:
        """Arm the timer to fire after the next ``quiet`` ticks. Other events can still wake the loop."""
        self._quiet_ticks = quiet
        self._due_ms = self.last_ms + (quiet + 1) * self._tick_ms
        if self._timer is not None:
            if self._timer_ms == self._due_ms or (self._timer_ms < self._due_ms and not self._tick_elapsed):
                # Letting an early timer re-arm itself is cheaper than replacing it on every call. It is replaced once a
                # tick has elapsed, though, to spare an idle node the spurious wakeup.
                return
            self._timer.cancel()
            # After a stall, another event may run the loop before the timer fires.
            self.lag.record(self._timer.when(), self._loop.time())
        self._timer_ms = self._due_ms
        due_s = self._loop.time() + max(0, self._due_ms - self._clock.monotonic_ms()) / 1000
        self._timer = self._loop.call_at(due_s, self._on_timer, due_s)

    def _on_timer(self, due_s: float) -> None:
        self.lag.record(due_s, self._loop.time())
        self._timer = None
        if self._clock.monotonic_ms() < self._due_ms:
            self.schedule(self._quiet_ticks)
        else:
            self._wake()


_NO_TICKS = ElapsedTicks(0, 0, 0)
