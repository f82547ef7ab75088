"""Collects an interpreter's log records for `call_output`. A separate module, since slots do not import ``logging``."""

from __future__ import annotations

import json
import logging
import sys

from raftd.tasks import call_output
from raftd.tasks.surroundings import Forwarding

MAX_RECORDS_BYTES = 1024 * 1024
"""About 2,000 records per task. The rest reach the caller as stderr text."""


class _ForwardingHandler(logging.Handler):
    """Forwards the records that no other handler in this process takes, and echoes them to stderr."""

    def emit(self, record: logging.LogRecord) -> None:
        if _has_own_handler(record):
            return
        try:
            text = self.format(record) + "\n"  # also sets `message` and `exc_text`
            fields = vars(record) | {"msg": record.message, "args": None, "exc_info": None}
            sys.stderr.write(text)
            data = json.dumps(fields, default=str, skipkeys=True).encode() + b"\n"
            for output in call_output.active:
                if len(output.records) + len(data) <= MAX_RECORDS_BYTES:
                    output.records += data
                    call_output.mark_echo(text)
        except Exception:  # formatting runs user code
            self.handleError(record)


def _has_own_handler(record: logging.LogRecord) -> bool:
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            if record.levelno >= handler.level and type(handler) not in (
                _ForwardingHandler,
                logging.NullHandler,
            ):
                return True
        logger = logger.parent if logger.propagate else None
    return False


_HANDLER = _ForwardingHandler()
_HANDLER.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
_LAST_RESORT = logging.lastResort
_levels: dict[str, int] = {}  # the caller's levels, as last applied


def set_levels(forwarding: Forwarding | None) -> None:
    """Apply the log levels that the caller has changed. Call this before the initializer, which may override them."""
    if forwarding is not None and forwarding.levels != _levels:
        for name, _ in forwarding.levels.items() ^ _levels.items():
            logging.getLogger(name).setLevel(forwarding.levels.get(name, logging.NOTSET))
        _levels.clear()
        _levels.update(forwarding.levels)


def set_handler(forwarding: Forwarding | None) -> None:
    """Install or remove the handler. Call this after the initializer: a root handler disables ``basicConfig``."""
    logging.lastResort = _LAST_RESORT if forwarding is None else _HANDLER
    if forwarding is not None and forwarding.has_root_handler:
        logging.root.addHandler(_HANDLER)
    else:
        logging.root.removeHandler(_HANDLER)
