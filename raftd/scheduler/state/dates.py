"""Conversion from cluster time to dates, for users only.

Only schedules depend on dates, because a wall clock may be wrong by hours and may jump.

Cluster time counts only while the cluster runs. So the difference between cluster time and date grows each time that
the whole cluster is down. Each time that this difference changes, the state stores a *reading*: which date the leader's
wall clock shows at which cluster time.

Readings of wrong clocks are removed afterwards. If one reading has another difference than the reading before it, and
the next one has the earlier difference again, then the reading in between was wrong. If a clock shows a date before
2025, it was never set, and its reading counts only until another clock has been read.
"""

from __future__ import annotations

from datetime import UTC, datetime

from raftd.scheduler.state.model import Record

MAX_READINGS = 100
"""The state stores at most this many readings of wall clocks (``Reading``). If another one is added, the oldest is
dropped. Cluster times before all stored readings are converted to dates with the oldest of them."""

JITTER_MS = 100
"""A new reading of the leader's wall clock is stored only if the clock has moved against the cluster time by at least
this much.

Smaller differences arise because the leader does not read the wall clock and the cluster time at the same moment.
"""

JUMP_MS = 300_000
"""The maximum difference between the ``offset_ms`` of a clock before it jumped and after it was corrected.

If the difference is smaller, the reading that was made between the jump and the correction is removed.

The two offsets need not be equal: if the whole cluster is down for a minute, cluster time stands still, and the offset
grows by a minute.
"""

EARLIEST_DATE_MS = 1_735_689_600_000
"""2025-01-01, when raftd did not exist yet. So a clock that shows an earlier date was never set."""


_LATEST_DATE_S = 253_402_300_799  # the end of the year 9999


def format_utc(date_ms: int) -> str:
    """Format Unix milliseconds like ``2026-01-31T01:30:00Z``. Frozen: the request ids of scheduled runs contain it."""
    return datetime.fromtimestamp(min(max(date_ms // 1000, 0), _LATEST_DATE_S), UTC).strftime(
        "%Y-%m-%dT%H:%M:%SZ"
    )


class Reading(Record):
    """At the cluster time ``time_ms``, a wall clock showed the date ``time_ms + offset_ms`` (Unix milliseconds)."""

    time_ms: int
    offset_ms: int

    @property
    def date_ms(self) -> int:
        """The date that the wall clock showed."""
        return self.time_ms + self.offset_ms


class Dates(Record):
    """Converts cluster time to dates.

    Attributes:
        readings: which date a wall clock showed at which cluster time; sorted by cluster time.
    """

    readings: tuple[Reading, ...] = ()

    def date_ms(self, time_ms: int) -> int:
        """Return the date of a cluster time as Unix milliseconds. 0 means "not yet" and stays 0."""
        if not time_ms or not self.readings:
            return time_ms
        reading = self.readings[-1]
        if reading.time_ms > time_ms:
            reading = next((r for r in reversed(self.readings) if r.time_ms <= time_ms), self.readings[0])
        return max(1, time_ms + reading.offset_ms)

    def with_reading(self, time_ms: int, date_ms: int) -> Dates:
        """Return a copy with a new reading: the wall clock showed ``date_ms`` at the cluster time ``time_ms``."""
        new = Reading(time_ms, date_ms - time_ms)
        if self.readings and abs(self.readings[-1].offset_ms - new.offset_ms) < JITTER_MS:
            return self
        readings = self.readings
        if readings and (readings[-1].date_ms >= EARLIEST_DATE_MS) != (date_ms >= EARLIEST_DATE_MS):
            if date_ms < EARLIEST_DATE_MS:
                return self
            readings = ()
        if len(readings) > 1:
            before, last = readings[-2:]
            reverted = abs(before.offset_ms - new.offset_ms) < JUMP_MS
            if reverted and abs(last.offset_ms - new.offset_ms) >= JUMP_MS:
                readings = readings[:-1]
        if readings and abs(readings[-1].offset_ms - new.offset_ms) < JITTER_MS:
            return Dates(readings)
        return Dates((*readings, new)[-MAX_READINGS:])
