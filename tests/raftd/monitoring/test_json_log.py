"""Tests for JSON logging."""

import json
import logging
import sys

from raftd.monitoring.json_log import JsonFormatter


def test_each_message_is_one_line_with_the_same_fields() -> None:
    formatter = JsonFormatter("n1")

    def line(message: str, *args: object, **fields: object) -> dict[str, str]:
        record = logging.LogRecord("raftd.node.loop", logging.WARNING, "", 0, message, args, None)
        record.created = 1_800_000_000.25
        vars(record).update(fields)
        text = formatter.format(record)
        assert "\n" not in text
        found: dict[str, str] = json.loads(text)
        return found

    expected = {
        "time": "2027-01-15T08:00:00.250Z",
        "level": "warning",
        "node": "n1",
        "logger": "raftd.node.loop",
        "message": "two\nlines and a ü",
        "traceback": "",
    }
    assert line("two\nlines and a %s", "ü") == expected
    try:
        raise ValueError("broken")
    except ValueError:
        failed = line("it failed", exc_info=sys.exc_info())
    assert failed.keys() == expected.keys()
    assert failed["traceback"].endswith("ValueError: broken")
