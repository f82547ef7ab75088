"""Collects an interpreter's log records for `call_output`. A separate module, since slots do not import ``logging``."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable

from raftd.tasks import call_output
from raftd.tasks.surroundings import Forwarding, entered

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
            if record.levelno >= handler.level and type(handler) not in _PASSIVE_HANDLERS:
                return True
        logger = logger.parent if logger.propagate else None
    return False


_PASSIVE_HANDLERS = _ForwardingHandler, logging.NullHandler
_HANDLER = _ForwardingHandler()
_HANDLER.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
_LAST_RESORT = logging.lastResort
_applied: list[Forwarding | None] = [None]  # the configuration that is in effect


def begin_call(set_up: Callable[[], None]) -> None:
    """Start collecting if the caller asks for it, and run `set_up`, which runs the initializer.

    Levels are set first, so that the initializer can override them. The handler is added last, because a root handler
    would disable the initializer's ``basicConfig``.
    """
    main = entered()[1]
    forwarding = main.forwarding if main else None
    if forwarding is not None:
        call_output.active.append(call_output.CallOutput())
    if forwarding == _applied[0]:
        set_up()
        return
    old, new = _applied[0] or Forwarding(), forwarding or Forwarding()
    for name, _ in old.levels.items() ^ new.levels.items():
        logging.getLogger(name).setLevel(new.levels.get(name, logging.NOTSET if name else logging.WARNING))
    set_up()
    logging.lastResort = _LAST_RESORT if forwarding is None else _HANDLER
    if new.has_root_handler:
        logging.root.addHandler(_HANDLER)
    else:
        logging.root.removeHandler(_HANDLER)
    _applied[0] = forwarding
