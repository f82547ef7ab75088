"""Daylight saving transitions for cron and schedule tests."""

from datetime import datetime

BERLIN = "Europe/Berlin"
SPRING = "2027-03-28"  # clocks jump from 02:00 to 03:00
AUTUMN = "2027-10-31"  # clocks go back from 03:00 to 02:00


def epoch_ms(text: str) -> int:
    """Convert an ISO 8601 timestamp to milliseconds since the epoch."""
    return int(datetime.fromisoformat(text).timestamp()) * 1000
