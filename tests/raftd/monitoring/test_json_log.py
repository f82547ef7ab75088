"""Tests for JSON logging."""

import json
import logging
import sys

from raftd.monitoring.json_log import JsonFormatter


def format_record(message: str, *args: object, **fields: object) -> dict[str, str]:
    """Format a warning, check that it is a single line, and parse it."""
    record = logging.LogRecord(
        "raftd.node.loop", logging.WARNING, pathname="", lineno=0, msg=message, args=args, exc_info=None
    )
    record.created = 1_800_000_000.25
    vars(record).update(fields)
    line = JsonFormatter("n1").format(record)
    assert "\n" not in line
    entry: dict[str, str] = json.loads(line)
    return entry


def test_multiline_message_is_one_json_line() -> None:
    assert format_record("two\nlines and a %s", "ü") == {
        "time": "2027-01-15T08:00:00.250Z",
        "level": "warning",
        "node": "n1",
        "logger": "raftd.node.loop",
        "message": "two\nlines and a ü",
        "traceback": "",
    }


def test_exception_fills_traceback_field() -> None:
    try:
        raise ValueError("broken")
    except ValueError:
        entry = format_record("failed", exc_info=sys.exc_info())
    assert entry.keys() == format_record("no exception").keys()
    assert entry["traceback"].endswith("ValueError: broken")
