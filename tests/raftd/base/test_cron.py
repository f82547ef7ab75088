"""Tests for cron expressions and local time zone detection."""

from itertools import takewhile
from pathlib import Path

import pytest

from raftd.base.cron import fire_times, format_timestamp, local_timezone
from raftd.errors import InvalidRequest
from tests.raftd.base.dates import AUTUMN, BERLIN, SPRING, epoch_ms


@pytest.mark.parametrize(
    ("date", "cron", "utc_times"),
    [
        # At 01:00 UTC, Berlin's clocks jump from 02:00 to 03:00.
        pytest.param(SPRING, "30 2 * * *", "01:00", id="skipped time fires at the jump"),
        pytest.param(SPRING, "0,30 2,3 * * *", "01:00 01:30", id="skipped times merge with 03:00"),
        pytest.param(SPRING, "15 * * * *", "00:15 01:15 02:15", id="hourly in spring"),
        # At 01:00 UTC, they go back from 03:00 to 02:00.
        pytest.param(AUTUMN, "30 2 * * *", "00:30", id="repeated time fires once"),
        pytest.param(AUTUMN, "0,30 2,3 * * *", "00:00 00:30 02:00 02:30", id="repeated hour is skipped"),
        pytest.param(AUTUMN, "15 * * * *", "00:15 01:15 02:15", id="hourly in autumn"),
    ],
)
def test_fire_times_are_consistent_across_dst_transitions(date: str, cron: str, utc_times: str) -> None:
    expected = [epoch_ms(f"{date}T{time}Z") for time in utc_times.split()]
    end_ms = epoch_ms(f"{date}T03:00Z")

    # Start from every minute of the night, beginning half an hour before midnight.
    for now_ms in range(epoch_ms(f"{date}T00:00Z") - 30 * 60_000, end_ms, 60_000):
        actual = takewhile(lambda wall_ms: wall_ms < end_ms, fire_times(cron, BERLIN, now_ms))
        assert list(actual) == [wall_ms for wall_ms in expected if wall_ms > now_ms]


@pytest.mark.parametrize(
    ("cron", "timezone"),
    [
        pytest.param("61 * * * *", "UTC", id="minute out of range"),
        pytest.param("0 0 30 2 *", "UTC", id="February 30"),
        pytest.param("0 0 */31 2 1#5", "UTC", id="never fires"),
        pytest.param("* * *", "UTC", id="too few fields"),
        pytest.param("0," * 200 + "0 * * * *", "UTC", id="too long"),
        pytest.param("* * * * *", "Mars/Olympus", id="unknown zone"),
        pytest.param("* * * * *", "Europe", id="zone directory"),
        pytest.param("* * * * *", "../etc/passwd", id="path traversal"),
        pytest.param("* * * * *", "localtime", id="host-dependent zone"),
        pytest.param("* * * * *", "a\0", id="null byte"),
    ],
)
def test_invalid_expression_or_timezone_is_rejected(cron: str, timezone: str) -> None:
    with pytest.raises(InvalidRequest) as exc_info:
        next(fire_times(cron, timezone, epoch_ms("2027-01-01T00:00Z")))
    assert exc_info.value.parameter == ("cron" if timezone == "UTC" else "timezone")


@pytest.mark.parametrize(
    ("alias", "next_time"),
    [
        ("@hourly", "2027-02-02T11:00Z"),
        ("@daily", "2027-02-03T00:00Z"),
        ("@weekly", "2027-02-07T00:00Z"),
        ("@monthly", "2027-03-01T00:00Z"),
    ],
)
def test_crontab_aliases(alias: str, next_time: str) -> None:
    now_ms = epoch_ms("2027-02-02T10:10Z")
    assert next(fire_times(alias, "UTC", now_ms)) == epoch_ms(next_time)


def test_format_timestamp_falls_back_to_utc_for_unknown_timezone() -> None:
    assert format_timestamp(epoch_ms("2027-07-01T00:30Z"), BERLIN) == "2027-07-01 02:30 CEST"
    assert format_timestamp(epoch_ms("2027-07-01T00:30:02Z"), "Mars/Olympus") == "2027-07-01 00:30:02 UTC"


def test_local_timezone_accepts_name_or_symlink(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "localtime").symlink_to(tmp_path / "zoneinfo/Asia/Tokyo")
    for value, timezone in ((BERLIN, BERLIN), ("", "UTC"), (f":{tmp_path}/localtime", "Asia/Tokyo")):
        monkeypatch.setenv("TZ", value)
        assert local_timezone() == timezone
