"""Parsing and formatting durations."""

from __future__ import annotations

import pytest

from raftctl.base.durations import format_duration, parse_duration_ms
from raftd.errors import InvalidRequest

SECOND_MS = 1000
MINUTE_MS = 60 * SECOND_MS
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("500ms", 500),
        ("10s", 10 * SECOND_MS),
        ("5m", 5 * MINUTE_MS),
        ("1h30m", HOUR_MS + 30 * MINUTE_MS),
        ("1.5s", 1500),
        ("3", 3000),
        ("0", 0),
        pytest.param("0.0001", 1, id="does not round to zero"),
        # Slurm's formats: HH:MM:SS and D-HH:MM[:SS].
        ("00:05:00", 5 * MINUTE_MS),
        ("48:00:01", 48 * HOUR_MS + SECOND_MS),
        ("1-02:03:04", DAY_MS + 2 * HOUR_MS + 3 * MINUTE_MS + 4 * SECOND_MS),
        ("1-02:03", DAY_MS + 2 * HOUR_MS + 3 * MINUTE_MS),
    ],
)
def test_parse_duration(text: str, ms: int) -> None:
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "soon",
        "-5s",
        "5 s",
        "10x",
        "s",
        "1d1",
        pytest.param("9999d", id="longer than a year"),
        "1e3s",
        pytest.param("٣s", id="non-ASCII digit"),
        pytest.param("5:00", id="could be minutes or hours"),
        pytest.param("1-12", id="days and hours without minutes"),
        pytest.param("0:60:00", id="minutes out of range"),
        pytest.param("400-00:00:00", id="longer than a year in Slurm format"),
    ],
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_duration_ms(text)


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0ms"),
        (-5, "0ms"),
        (850, "850ms"),
        (4_250, "4.2s"),
        (59_999, "59s"),
        (3 * MINUTE_MS + 5 * SECOND_MS, "3m05s"),
        (2 * HOUR_MS + 10 * MINUTE_MS, "2h10m"),
        (5 * DAY_MS + 3 * HOUR_MS, "5d3h"),
    ],
)
def test_format_duration(ms: int, text: str) -> None:
    assert format_duration(ms) == text
