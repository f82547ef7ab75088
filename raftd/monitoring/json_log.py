"""Log messages as JSON: one object per line, always with the same fields."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime


class JsonFormatter(logging.Formatter):
    """Formats each message as one line. docs/monitoring.md explains the fields.

    Args:
        node: the name of this node; empty if it is not known yet.

    Attributes:
        node: see above; can be set later.
    """

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node = node

    def format(self, record: logging.LogRecord) -> str:
        """Return the line for a message."""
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
