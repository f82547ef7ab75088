"""Daylight saving transitions for cron and schedule tests."""

from datetime import datetime

BERLIN = "Europe/Berlin"
SPRING, AUTUMN = "2027-03-28", "2027-10-31"


def ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 1000
