"""Time on a node: monotonic time, wall time, cluster time, how late the event loop runs, and the ticks of Raft."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol


class Clock(Protocol):
    """The clocks that the node uses; tests replace them."""

    def monotonic_ms(self) -> int:
        """Return milliseconds since an arbitrary start. They never decrease."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds. It may jump."""


class SystemClock:
    """The clocks of the machine."""

    def monotonic_ms(self) -> int:
        """See ``Clock``."""
        return time.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        """See ``Clock``."""
        return time.time_ns() // 1_000_000


START_MS = 1 << 40
"""The cluster time at which a new cluster starts.

It is not a date. It is greater than 0 because some events are older than the cluster. Example: a client has created a
request id a minute before the cluster started. The cluster time of that event is ``START_MS`` minus a minute.
"""

TIMESTAMP_INTERVAL_MS = 30_000
"""An idle leader writes an entry at this interval, to store the cluster time.

After a restart of the whole cluster, the cluster time continues from the last entry. So it loses at most this much.
"""


class ClusterClock:
    """The cluster's time: the time in a log entry, plus the time that has passed on this node since then.

    It never goes back. It does not depend on any wall clock, so a wall clock that is wrong or jumps has no effect. It
    advances only while the cluster runs: a node that starts continues from the last time in its log
    (docs/internals/decisions/storage.md).
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_ms = 0
        """The cluster time at the monotonic time ``_seen_at_ms``; 0 if no entry with a time is known yet."""
        self._seen_at_ms = clock.monotonic_ms()
        self._running = False

    def run(self) -> None:
        """Let the time advance from now on, because this node knows a leader for the first time. Idempotent.

        Until then, this node may have waited for hours for a majority. This time does not count, because the cluster
        did not run.
        """
        if not self._running:
            self._running = True
            self._last_ms = self._last_ms or START_MS
            self._seen_at_ms = self._clock.monotonic_ms()

    def observe(self, cluster_time_ms: int) -> None:
        """Advance to the time in a log entry, unless this clock is already past it.

        An entry can be applied long after it was written. Example: a leader writes an entry and is cut off. The next
        leader commits it seconds later. If its clock continued from this entry, it would lose these seconds.
        """
        if not self._last_ms or cluster_time_ms > self.now_ms():
            self._last_ms = cluster_time_ms
            self._seen_at_ms = self._clock.monotonic_ms()

    def now_ms(self) -> int:
        """Return the cluster time. On a follower it lags by the time that an entry takes to arrive."""
        return (self._last_ms or START_MS) + self._clock.monotonic_ms() - self._seen_at_ms

    def date_ms(self) -> int:
        """Return this node's wall-clock time. It is shown to people, and says when schedules are due."""
        return self._clock.wall_ms()


MAX_CATCH_UP_TICKS = 2
"""After a delay, the event loop advances Raft's clock by at most this many ticks (docs/internals/decisions/raft.md)."""

WINDOW_S = 10.0


class LoopLag:
    """The maximum delay of the event loop in the last ten to twenty seconds. It shows whether the process keeps up."""

    def __init__(self) -> None:
        self._window = 0
        self._max_s = (0.0, 0.0)
        """The maximum delay in seconds: first in the current window of ``WINDOW_S``, then in the previous window."""

    def record(self, due_s: float, now_s: float) -> None:
        """Record a delay: the event loop should have run a callback at ``due_s``, and runs it at ``now_s``."""
        window = int(now_s // WINDOW_S)
        if window != self._window:
            previous = self._max_s[0] if window == self._window + 1 else 0.0
            self._window, self._max_s = window, (0.0, previous)
        self._max_s = (max(self._max_s[0], now_s - due_s), self._max_s[1])

    @property
    def max_ms(self) -> float:
        """The maximum delay of the event loop, in milliseconds."""
        return 1000 * max(self._max_s)


@dataclass(frozen=True, slots=True)
class ElapsedTicks:
    """The ticks that have passed since the last turn of the loop.

    Attributes:
        quiet: the number of ticks at which the Raft core has nothing to do. Count them before handling new messages,
            because they passed before these arrived.
        due: the number of ticks at which the core may campaign or send heartbeats. Count them after handling the
            messages. Otherwise a late loop could campaign although a heartbeat has already arrived.
        stalled_ms: how long the loop could not run. It does not count as ticks (docs/internals/decisions/raft.md).
    """

    quiet: int
    due: int
    stalled_ms: int


class Ticker:
    """Counts the ticks of the Raft core, and wakes the loop for those at which the core may have something to do.

    Args:
        clock: monotonic time.
        tick_ms: the length of a tick.
        wake: runs a turn of the loop.

    Attributes:
        last_ms: the monotonic time of the last tick that was counted.
        now_ms: the monotonic time of the last call of ``take``.
        lag: how late the event loop runs.
    """

    def __init__(self, clock: Clock, tick_ms: int, wake: Callable[[], None]) -> None:
        self._clock = clock
        self._tick_ms = tick_ms
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self.lag = LoopLag()
        self._quiet = 0
        self._due_ms = 0
        """The time of the next tick at which the core may have something to do."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        """The monotonic time at which ``_timer`` fires."""
        self._tick_elapsed = False
        """Whether a tick had passed at the last call of ``take``."""
        self.last_ms = self.now_ms = clock.monotonic_ms()

    def stop(self) -> None:
        """Stop waking the loop."""
        if self._timer is not None:
            self._timer.cancel()

    def take(self) -> ElapsedTicks:
        """Return the ticks that have passed since the last call."""
        self.now_ms = self._clock.monotonic_ms()
        elapsed = (self.now_ms - self.last_ms) // self._tick_ms
        self._tick_elapsed = elapsed > 0
        if not self._tick_elapsed:
            return _NO_TICKS
        self.last_ms += elapsed * self._tick_ms
        quiet, self._quiet = self._quiet, 0
        if elapsed > quiet + MAX_CATCH_UP_TICKS:
            return ElapsedTicks(0, MAX_CATCH_UP_TICKS, (elapsed - MAX_CATCH_UP_TICKS) * self._tick_ms)
        quiet = min(elapsed, quiet)
        return ElapsedTicks(quiet, elapsed - quiet, 0)

    def sleep(self, quiet: int) -> None:
        """Do not wake the loop for the next ``quiet`` ticks: the core has nothing to do. Other events still wake it."""
        self._quiet = quiet
        self._due_ms = self.last_ms + (quiet + 1) * self._tick_ms
        if self._timer is not None:
            if self._timer_ms == self._due_ms or (self._timer_ms < self._due_ms and not self._tick_elapsed):
                # Keep a timer that fires too early: `_on_timer` then sets another one. That is cheaper than a new timer at
                # every call. But replace it if a tick has passed: an early timer would wake an idle node for nothing.
                return
            self._timer.cancel()
            # After a delay, another event may run the loop before the timer does.
            self.lag.record(self._timer.when(), self._loop.time())
        self._timer_ms = self._due_ms
        due_s = self._loop.time() + max(0, self._due_ms - self._clock.monotonic_ms()) / 1000
        self._timer = self._loop.call_at(due_s, self._on_timer, due_s)

    def _on_timer(self, due_s: float) -> None:
        self.lag.record(due_s, self._loop.time())
        self._timer = None
        if self._clock.monotonic_ms() < self._due_ms:
            self.sleep(self._quiet)
        else:
            self._wake()


_NO_TICKS = ElapsedTicks(0, 0, 0)
