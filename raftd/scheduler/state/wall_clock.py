"""Conversion from cluster time to wall-clock time, for display.

Wall clocks can jump or be hours off, so nothing but schedules depends on them.

Cluster time stops while the whole cluster is down, so its offset from wall-clock time grows with each outage. Whenever
the offset changes, the state stores a *reading* of the leader's wall clock.

Bad readings are discarded in hindsight. If the offset jumps and then returns to its previous value, the reading in
between was an outlier. A time before 2025 comes from an unset clock, and is used only until a set clock is read.
"""

from __future__ import annotations

from datetime import UTC, datetime

from raftd.spec.encoding import Record

MAX_READINGS = 100
"""Beyond this many readings, the oldest is evicted. Times before the oldest remaining reading use its offset."""

JITTER_MS = 100
"""Smaller offset changes are ignored. They are noise: the leader cannot sample both clocks at the same instant."""

JUMP_MS = 300_000
"""Tolerance for deciding that the offset has returned to its value before a clock jump.

The match need not be exact, because a cluster outage in between increases the offset by its duration.
"""

EARLIEST_WALL_MS = 1_735_689_600_000
"""2025-01-01, which predates raftd. An earlier timestamp implies an unset clock."""


_LATEST_WALL_S = 253_402_300_799  # the end of the year 9999


def format_utc(wall_ms: int) -> str:
    """Format Unix milliseconds like ``2026-01-31T01:30:00Z``. Frozen: the request ids of scheduled runs contain it."""
    return datetime.fromtimestamp(min(max(wall_ms // 1000, 0), _LATEST_WALL_S), UTC).strftime(
        "%Y-%m-%dT%H:%M:%SZ"
    )


class ClockSample(Record):
    """A clock sample: at cluster time ``time_ms``, the wall clock read ``time_ms + offset_ms`` (Unix milliseconds)."""

    time_ms: int
    offset_ms: int

    @property
    def wall_ms(self) -> int:
        """The sampled wall-clock time."""
        return self.time_ms + self.offset_ms


class WallClock(Record):
    """A piecewise mapping from cluster time to wall-clock time.

    Attributes:
        samples: sorted by cluster time.
    """

    samples: tuple[ClockSample, ...] = ()

    def wall_ms(self, time_ms: int) -> int:
        """Convert a cluster time to Unix milliseconds. The sentinel 0 ("not yet") maps to 0."""
        if not time_ms or not self.samples:
            return time_ms
        sample = self.samples[-1]
        if sample.time_ms > time_ms:
            sample = next((r for r in reversed(self.samples) if r.time_ms <= time_ms), self.samples[0])
        return max(1, time_ms + sample.offset_ms)

    def with_sample(self, time_ms: int, wall_ms: int) -> WallClock:
        """Return the mapping after observing wall-clock time ``wall_ms`` at cluster time ``time_ms``."""
        sample = ClockSample(time_ms, wall_ms - time_ms)
        if self.samples and abs(self.samples[-1].offset_ms - sample.offset_ms) < JITTER_MS:
            return self
        samples = self.samples
        if samples and (samples[-1].wall_ms >= EARLIEST_WALL_MS) != (wall_ms >= EARLIEST_WALL_MS):
            if wall_ms < EARLIEST_WALL_MS:
                return self
            samples = ()
        if len(samples) > 1:
            baseline, latest = samples[-2:]
            reverted = abs(baseline.offset_ms - sample.offset_ms) < JUMP_MS
            if reverted and abs(latest.offset_ms - sample.offset_ms) >= JUMP_MS:
                samples = samples[:-1]
        if samples and abs(samples[-1].offset_ms - sample.offset_ms) < JITTER_MS:
            return WallClock(samples)
        return WallClock((*samples, sample)[-MAX_READINGS:])
