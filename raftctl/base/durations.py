"""Parsing and formatting of durations (``500ms``, ``1h30m``) and timestamps. The default duration unit is seconds."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import overload

from raftd.base import durations

format_duration = durations.format_duration
parse_duration_ms = durations.parse_duration_ms


def format_elapsed(ms: int) -> str:
    """Format a duration for the live view, truncated to seconds: ``4 s``, ``3m05s``."""
    return f"{ms // 1_000} s" if ms < 60_000 else format_duration(ms)


@overload
def format_iso(ms: float) -> str: ...
@overload
def format_iso(ms: None) -> None: ...
def format_iso(ms: float | None) -> str | None:
    """Format a Unix timestamp as ISO 8601 in UTC (``2026-01-31T12:00:00.123000Z``), passing None through."""
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def format_time(ms: float | None) -> str:
    """Format a Unix timestamp as the local time of day (``12:00:00``), or None as dashes."""
    if ms is None:
        return "--:--:--"
    return datetime.fromtimestamp(ms / 1000, UTC).astimezone().strftime("%H:%M:%S")


def format_age(ms: int | None, now: int) -> str:
    """Format a timestamp's age: ``4.2s ago``. A negative age, caused by clock skew, is clamped to zero."""
    return "-" if ms is None else f"{format_duration(max(now - ms, 0))} ago"


def format_span(start_ms: int | None, end_ms: int | None) -> str:
    """Format the interval between two timestamps (``4.2s``), or a dash if either is unknown."""
    return "-" if start_ms is None or end_ms is None else format_duration(end_ms - start_ms)


def format_rough_duration(seconds: float) -> str:
    """Format a duration rounded to a single unit: ``40 s``, ``3 min``, ``2 h``."""
    if seconds < 60:
        return f"{max(round(seconds), 1)} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 60 else f"{round(minutes / 60)} h"
