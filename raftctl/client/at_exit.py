"""What a program's exit does to the clients that are still open. Importing this module registers the hooks.

Like a normal ``close``, it waits until their calls are acknowledged. Calls that never became tasks, and output that
could not be written, make the program fail. Executors wait for their results first (``wait_at_exit``).
"""

from __future__ import annotations

import atexit
import logging

from raftctl.client.calls import interrupts, unretrieved
from raftctl.client.connection import open_connections
from raftctl.client.process.exit import (
    fail_exit,
    is_multiprocessing_child,
    register_exit_hook,
    uncaught_exception,
)
from raftd.errors import ClientClosed
from raftd.tasks.context import RETURN_CALLBACKS


def _flush(interrupt: BaseException | None) -> None:
    if interrupt is not None:
        interrupts.cancel_all_uncollected(interrupt=interrupt)
    elif uncaught_exception() is not None:
        return
    for connection in open_connections():
        connection.flush_from_thread(interrupt)


def _flush_and_report() -> None:
    interrupts.run_exit_wait(_flush)
    has_failed = uncaught_exception() is not None
    for connection in open_connections():
        loop = connection.driver.loop
        if loop is not None and not loop.is_running():
            connection.drop_unacknowledged(unretrieved.loop_stopped_error())
        elif has_failed or interrupts.exit_interrupt() is not None:
            connection.drop_unacknowledged(ClientClosed("the program exited first"))
        # Otherwise the flush has succeeded, and only daemon threads can have made further calls.
    if errors := unretrieved.take_all_errors():
        if not has_failed:
            fail_exit()
        for error in errors:
            # Bypass the program's logging configuration, which could hide the reason for its exit status.
            message = f"{'warning' if has_failed else 'error'}: {unretrieved.format_error(error)}"
            logging.StreamHandler().emit(logging.makeLogRecord({"msg": message}))


def _before_joining_threads() -> None:
    if is_multiprocessing_child():
        atexit.unregister(_flush_and_report)
        _flush_and_report()
    else:
        interrupts.run_exit_wait(_flush)


def _after_task() -> None:
    """Treat a task's return like an exit. Its clients may stay open for later tasks, but this one's token expires."""
    for connection in open_connections():
        connection.flush_from_thread()
        if connection.driver.loop is not None and connection.driver.loop.is_closed():
            connection.drop_unacknowledged(unretrieved.loop_stopped_error())
    if errors := unretrieved.take_all_errors():
        raise errors[0]


RETURN_CALLBACKS.append(_after_task)
# The first hook precedes the program's own handlers. The second covers the calls that those and other threads make.
register_exit_hook(_before_joining_threads)
atexit.register(_flush_and_report)
