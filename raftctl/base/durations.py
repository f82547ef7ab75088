"""Durations and dates as text, such as ``500ms``, ``1h30m`` and ``12:00:00``. A number without unit means seconds."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import overload

from raftctl.errors import UsageError

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_PART = r"(?a)(\d+(?:\.\d+)?)(ms|[smhd])"
_BARE = r"(?a)\d+(?:\.\d+)?"

MAX_MS = 366 * _UNIT_MS["d"]


def parse_duration_ms(text: str) -> int:
    """Return a duration in milliseconds.

    Raises:
        UsageError: the text is not a duration, or the duration is longer than a year.
    """
    stripped = text.strip().lower()
    if re.fullmatch(_BARE, stripped):
        total = float(stripped) * 1000
    else:
        parts = re.findall(_PART, stripped)
        if not parts or "".join(number + unit for number, unit in parts) != stripped:
            raise UsageError(f"{text!r} is not a duration", "500ms, 10s, 5m, 1h30m, or a number of seconds")
        total = sum(float(number) * _UNIT_MS[unit] for number, unit in parts)
    if total > MAX_MS:
        raise UsageError(f"{text!r} is longer than a year", "a shorter duration")
    return round(total)


def format_duration(ms: int) -> str:
    """Return a duration with at most two units: ``850ms``, ``4.2s``, ``3m05s``, ``5d3h``."""
    if ms < 1_000:
        return f"{max(ms, 0)}ms"
    if ms < 10_000:
        return f"{ms // 100 / 10:.1f}s"
    seconds = ms // 1_000
    if seconds < 60:
        return f"{seconds}s"
    if seconds < 3_600:
        return f"{seconds // 60}m{seconds % 60:02d}s"
    minutes = seconds // 60
    if minutes < 24 * 60:
        return f"{minutes // 60}h{minutes % 60:02d}m"
    hours = minutes // 60
    return f"{hours // 24}d{hours % 24}h"


def without_fraction(ms: int) -> str:
    """Return a duration without fractions of a second, for pages that are drawn again and again: ``4s``, ``3m05s``."""
    return f"{ms // 1_000}s" if ms < 60_000 else format_duration(ms)


@overload
def iso(ms: float) -> str: ...
@overload
def iso(ms: None) -> None: ...
def iso(ms: float | None) -> str | None:
    """Return a date like ``2026-01-31T12:00:00.123000Z``, always in UTC; None for None."""
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def clock(ms: float | None) -> str:
    """Return the local time of a date, like ``12:00:00``; dashes for None."""
    if ms is None:
        return "--:--:--"
    return datetime.fromtimestamp(ms / 1000, UTC).astimezone().strftime("%H:%M:%S")


def ago(ms: int | None, now: int) -> str:
    """Return how long ago this was, like ``4.2s ago``. A date in the future counts as now: clocks differ a little."""
    return "-" if ms is None else f"{format_duration(max(now - ms, 0))} ago"


def between(start_ms: int | None, end_ms: int | None) -> str:
    """Return the time between two dates, like ``4.2s``; a dash if one of them is unknown."""
    return "-" if start_ms is None or end_ms is None else format_duration(end_ms - start_ms)
