"""Tests for cron expressions and local time zone detection."""

from itertools import takewhile
from pathlib import Path

import pytest

from raftd.base.cron import fire_times, format_timestamp, local_timezone
from raftd.errors import InvalidRequest
from tests.raftd.base.dates import AUTUMN, BERLIN, SPRING, ms


@pytest.mark.parametrize(
    ("night", "cron", "in_utc"),
    [
        (SPRING, "30 2 * * *", "01:00"),
        (SPRING, "0,30 2,3 * * *", "01:00 01:30"),
        (SPRING, "15 * * * *", "00:15 01:15 02:15"),
        (AUTUMN, "30 2 * * *", "00:30"),
        (AUTUMN, "0,30 2,3 * * *", "00:00 00:30 02:00 02:30"),
        (AUTUMN, "15 * * * *", "00:15 01:15 02:15"),
    ],
)
def test_the_dates_are_the_same_from_each_minute_of_a_night_on_which_clocks_change(
    night: str, cron: str, in_utc: str
) -> None:
    expected = [ms(f"{night}T{time}Z") for time in in_utc.split()]
    end_ms = ms(f"{night}T03:00Z")
    for now_ms in range(ms(f"{night}T00:00Z") - 1_800_000, end_ms, 60_000):
        found = takewhile(lambda wall_ms: wall_ms < end_ms, fire_times(cron, BERLIN, now_ms))
        assert list(found) == [wall_ms for wall_ms in expected if wall_ms > now_ms]


@pytest.mark.parametrize(
    ("cron", "timezone"),
    [
        ("61 * * * *", "UTC"),
        ("0 0 30 2 *", "UTC"),
        ("0 0 */31 2 1#5", "UTC"),
        ("* * *", "UTC"),
        ("0," * 200 + "0 * * * *", "UTC"),
        *[
            ("* * * * *", timezone)
            for timezone in ("Mars/Olympus", "Europe", "../etc/passwd", "localtime", "a\0")
        ],
    ],
)
def test_bad_input_is_refused_with_an_example(cron: str, timezone: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        next(fire_times(cron, timezone, ms("2027-01-01T00:00Z")))
    assert caught.value.parameter == ("cron" if timezone == "UTC" else "timezone")


def test_the_short_forms_of_crontab_work() -> None:
    now_ms = ms("2027-02-02T10:10Z")
    dates_ms = [
        next(fire_times(f"@{word}", "UTC", now_ms)) for word in ("hourly", "daily", "weekly", "monthly")
    ]
    assert dates_ms == [ms(f"2027-{date}:00Z") for date in ("02-02T11", "02-03T00", "02-07T00", "03-01T00")]


def test_a_date_is_shown_in_its_zone_if_this_machine_knows_it() -> None:
    assert format_timestamp(ms("2027-07-01T00:30Z"), BERLIN) == "2027-07-01 02:30 CEST"
    assert format_timestamp(ms("2027-07-01T00:30:02Z"), "Mars/Olympus") == "2027-07-01 00:30:02 UTC"


def test_the_local_zone_is_a_name_or_a_link_to_a_zone(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "localtime").symlink_to(tmp_path / "zoneinfo/Asia/Tokyo")
    for given, timezone in ((BERLIN, BERLIN), ("", "UTC"), (f":{tmp_path}/localtime", "Asia/Tokyo")):
        monkeypatch.setenv("TZ", given)
        assert local_timezone() == timezone
