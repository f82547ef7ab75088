"""The calendar of schedules: the dates of a cron expression in a time zone. Dates are Unix milliseconds."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, tzinfo

from raftd.errors import InvalidRequest

MAX_CHARS = 200

_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_EXAMPLE = "minute, hour, day, month and weekday, in quotes: --cron '30 2 * * *'"


def fire_times(cron: str, zone: str, after_ms: int) -> Iterator[int]:
    """Yield the dates that are later than this one, in ascending order and without end.

    Raises:
        InvalidRequest: the expression or the zone cannot be read, or there is no further date.
    """
    from cronsim import CronSim  # late, because few commands of raftctl need it

    if len(cron) > MAX_CHARS:
        raise InvalidRequest(f"a cron expression can have {MAX_CHARS} characters, not {len(cron)}", _EXAMPLE)
    if (cron := cron.strip()) == "@reboot":
        raise InvalidRequest(
            "@reboot has no dates, and a schedule does not belong to one machine",
            "put `raftctl run -d PROGRAM` into the crontab of that machine",
        )
    tz = _load_zone(zone)
    try:
        for date in CronSim(_MACROS.get(cron, cron), datetime.fromtimestamp(after_ms // 1000, tz)):
            # In the hour that is repeated in autumn, cronsim can return a past date.
            if (date_ms := int(date.timestamp()) * 1000) > after_ms:
                yield (after_ms := date_ms)
    except Exception as error:  # any other error would stop each leader that reads this schedule
        raise InvalidRequest(f"{cron!r} is not a cron expression: {str(error).lower()}", _EXAMPLE) from None
    raise InvalidRequest(f"no date matches the cron expression {cron!r}", _EXAMPLE)


def format_date(date_ms: int, zone: str) -> str:
    """Return a date like ``2026-01-31 02:30 CET``; in UTC if this machine does not know the zone."""
    date = datetime.fromtimestamp(date_ms // 1000, UTC)
    with suppress(InvalidRequest):
        date = date.astimezone(_load_zone(zone))
    return date.strftime("%Y-%m-%d %H:%M:%S %Z" if date.second else "%Y-%m-%d %H:%M %Z")


def local_zone() -> str:
    """Return the name of this process's time zone. Raises InvalidRequest if it is not known."""
    setting = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    if not setting.startswith("/"):
        return setting or "UTC"
    if match := re.search(r"/zoneinfo[^/]*/(.+)", os.path.realpath(setting)):
        return match[1]
    if time.timezone or time.daylight:
        raise InvalidRequest(f"{setting} does not say which time zone it is", "add --zone Europe/Berlin")
    return "UTC"


def _load_zone(name: str) -> tzinfo:
    if name in ("", "UTC"):  # also on machines without a database of zones
        return UTC
    from zoneinfo import ZoneInfo

    with suppress(KeyError, ValueError, OSError):
        if name != "localtime":  # it would mean another zone on each leader
            return ZoneInfo(name)
    raise InvalidRequest(
        f"unknown time zone {name[:MAX_CHARS]!r}",
        "--zone Europe/Berlin; the machine needs the package tzdata",
    )
