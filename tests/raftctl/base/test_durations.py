"""Parsing and formatting durations."""

from __future__ import annotations

import pytest

from raftctl.base.durations import format_duration, parse_duration_ms
from raftd.errors import InvalidRequest


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("500ms", 500),
        ("10s", 10_000),
        ("5m", 300_000),
        ("1h30m", 5_400_000),
        ("1.5s", 1500),
        ("3", 3000),
        ("0", 0),
        ("0.0001", 1),
        ("00:05:00", 300_000),
        ("48:00:01", 172_801_000),
        ("1-02:03:04", 93_784_000),
        ("1-02:03", 93_780_000),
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
        "9999d",
        "1e3s",
        "٣s",
        "5:00",
        "1-12",
        "0:60:00",
        "400-00:00:00",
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
        (185_000, "3m05s"),
        (7_800_000, "2h10m"),
        (442_800_000, "5d3h"),
    ],
)
def test_format_duration(ms: int, text: str) -> None:
    assert format_duration(ms) == text
