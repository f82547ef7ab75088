"""Converts log records to and from `call_output`. A separate module, since slots do not import ``logging``."""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftd.calls.reporting import call_output
from raftd.environment.runtime_env import Forwarding
from raftd.environment.submitted_code import entered

_FORMATTER = logging.Formatter()
_STANDARD_ATTRIBUTES = frozenset(
    {"name", "levelno", "levelname", "msg", "args", "message", "exc_info", "exc_text", "stack_info"}
    | {"pathname", "filename", "module", "lineno", "funcName", "created", "msecs", "relativeCreated"}
    | {"process", "processName", "thread", "threadName"}
)


def encode_record(record: logging.LogRecord) -> call_output.Record:
    """Convert a log record to a message. This formats its arguments, which runs user code."""
    _FORMATTER.format(record)  # sets `message` and `exc_text`
    return call_output.Record(
        name=str(record.name),
        levelno=record.levelno,
        levelname=record.levelname,
        message=record.message,
        pathname=record.pathname,
        lineno=record.lineno,
        function=record.funcName,
        created=record.created,
        process=record.process,
        process_name=record.processName,
        thread=record.thread,
        thread_name=record.threadName,
        exc_text=record.exc_text,
        stack_info=record.stack_info,
        extra={name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES},
    )


def decode_record(message: call_output.Record) -> logging.LogRecord:
    """Convert a message to a log record, using this process's record factory."""
    record = logging.getLogRecordFactory()(
        message.name, message.levelno, message.pathname, message.lineno, message.message, None, None
    )
    vars(record).update(
        message.extra,
        levelname=message.levelname,
        message=message.message,
        funcName=message.function,
        created=message.created,
        msecs=message.created % 1 * 1000 // 1,
        relativeCreated=record.relativeCreated + (message.created - record.created) * 1000,
        process=message.process,
        processName=message.process_name,
        thread=message.thread,
        threadName=message.thread_name,
        exc_text=message.exc_text,
        stack_info=message.stack_info,
    )
    return record


class _ForwardingHandler(logging.Handler):
    """Forwards the records that no other handler in this process takes."""

    def emit(self, record: logging.LogRecord) -> None:
        if _has_own_handler(record):
            return
        try:
            call_output.WRITER.write(encode_record(record))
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
_LAST_RESORT = logging.lastResort
_applied: list[Forwarding | None] = [None]  # the configuration that is in effect


def begin_call(set_up: Callable[[], None]) -> None:
    """Start forwarding if the caller asks for it, and run `set_up`, which runs the initializer.

    Levels are set first, so that the initializer can override them. The handler is added last, because a root handler
    would disable the initializer's ``basicConfig``.
    """
    main = entered()[1]
    forwarding = main.forwarding if main else None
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
