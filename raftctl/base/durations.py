"""Durations and dates as text, such as ``500ms``, ``1h30m`` and ``12:00:00``. A number without unit means seconds."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import overload

from raftctl.errors import UsageError
from raftd.base import durations
from raftd.errors import ConfigError

format_duration = durations.format_duration


def parse_duration_ms(text: str) -> int:
    """Return a duration in milliseconds. Raises ``UsageError`` if it is not valid, or is longer than a year."""
    try:
        return durations.parse_duration_ms(text)
    except ConfigError as error:
        raise UsageError(error.message, error.try_) from None


def format_whole_seconds(ms: int) -> str:
    """Return a duration without fractions of a second, for the live screen: ``4 s``, ``3m05s``."""
    return f"{ms // 1_000} s" if ms < 60_000 else format_duration(ms)


@overload
def format_iso(ms: float) -> str: ...
@overload
def format_iso(ms: None) -> None: ...
def format_iso(ms: float | None) -> str | None:
    """Return a date like ``2026-01-31T12:00:00.123000Z``, always in UTC; None for None."""
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def format_time(ms: float | None) -> str:
    """Return the local time of a date, like ``12:00:00``; dashes for None."""
    if ms is None:
        return "--:--:--"
    return datetime.fromtimestamp(ms / 1000, UTC).astimezone().strftime("%H:%M:%S")


def format_age(ms: int | None, now: int) -> str:
    """Return how long ago this was, like ``4.2s ago``. A date in the future counts as now: clocks differ a little."""
    return "-" if ms is None else f"{format_duration(max(now - ms, 0))} ago"


def format_span(start_ms: int | None, end_ms: int | None) -> str:
    """Return the time between two dates, like ``4.2s``; a dash if one of them is unknown."""
    return "-" if start_ms is None or end_ms is None else format_duration(end_ms - start_ms)
