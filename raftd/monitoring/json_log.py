"""Structured logging: one JSON object per line, with a fixed set of fields."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime


class JsonFormatter(logging.Formatter):
    """Formats log records as JSON lines. docs/deployment/monitoring.md describes the fields.

    Attributes:
        node: this node's name. May be left empty and set once it is known.
    """

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node = node

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line of JSON."""
        time = datetime.fromtimestamp(record.created, UTC)
        return json.dumps(
            {
                "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
                "level": record.levelname.lower(),
                "node": self.node,
                "logger": record.name,
                "message": record.getMessage(),
                "traceback": self.formatException(record.exc_info) if record.exc_info else "",
            },
            ensure_ascii=False,
        )
