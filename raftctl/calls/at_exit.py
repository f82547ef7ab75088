"""What a program's exit does to the clients that are still open. Importing this module registers the hooks.

Like a normal ``close``, it waits until their calls are acknowledged. Calls that never became tasks, and output that
could not be written, make the program fail. Executors wait for their results first (``wait_at_exit``).
"""

from __future__ import annotations

import logging
import sys

from raftctl.calls import interrupts, task_callbacks, unread_failures, unretrieved
from raftctl.calls.session import open_sessions
from raftctl.client.process.exit import (
    fail_exit,
    is_multiprocessing_child,
    register_exit_hook,
    register_last_exit_hook,
    uncaught_exception,
)
from raftctl.client.routing.channels import attempt_token
from raftd.tasks.context import FINISH_CALLBACKS, STOP_CALLBACKS, AttemptCancelled

log = logging.getLogger(__name__)  # warnings go to stderr by default


def _flush(interrupt: BaseException | None) -> None:
    has_failed = interrupt is None and uncaught_exception() is not None
    if interrupt is not None:
        interrupts.cancel_all_uncollected(interrupt=interrupt)
    elif has_failed and not attempt_token():
        return
    for session in open_sessions():
        session.flush_from_thread(interrupt, named_only=has_failed)


def _flush_and_report() -> None:
    interrupts.run_exit_wait(_flush)
    for session in open_sessions():
        loop = session.driver.inbox.loop
        if loop is not None and not loop.is_running():
            session.drop_unacknowledged(unretrieved.loop_stopped_error())
        else:  # the program has failed, or a callback or daemon thread has made further calls
            session.warn_unacknowledged("the program exited first")
    unread_failures.warn_all()
    errors = unretrieved.take_all_errors()
    if sys.stderr is not None and not getattr(sys.stderr, "closed", False):
        for error in errors:
            # Bypass the program's logging configuration, which could hide the reason for its exit status.
            record = logging.makeLogRecord({"msg": f"error: {unretrieved.format_error(error)}"})
            logging.StreamHandler().emit(record)
    if errors and uncaught_exception() is None:
        fail_exit()


def _before_joining_threads() -> None:
    if is_multiprocessing_child():
        _flush_and_report()
    else:
        interrupts.run_exit_wait(_flush)


def _after_task(has_returned: bool) -> None:
    """Treat a task's end like an exit. Its clients may stay open for later tasks, but this one's token expires."""
    task_callbacks.finish_task()
    for session in open_sessions():
        loop = session.driver.inbox.loop
        if loop is None or loop.is_running():
            session.flush_from_thread(named_only=not has_returned)
        elif loop.is_closed():
            session.drop_unacknowledged(unretrieved.loop_stopped_error())
        elif session.list_unacknowledged():
            loop.run_until_complete(session.flush(named_only=not has_returned))
        session.canceller.spare_existing_calls()
    errors = unretrieved.take_all_errors()  # also after a failure, or they would fail the next task
    if errors and has_returned:
        raise errors[0]
    for error in errors:
        log.warning("%s", unretrieved.format_error(error))


def _after_stop() -> None:
    """Treat a stopped task like an exit after Ctrl-C, except that only named cleanup calls outlive it."""
    interrupts.cancel_all_uncollected()
    for session in open_sessions():
        session.flush_from_thread(AttemptCancelled(), named_only=True)
        session.warn_unacknowledged("the task was stopped first")


STOP_CALLBACKS.append(_after_stop)
FINISH_CALLBACKS.append(_after_task)
# The first hook precedes the program's own handlers. The second covers the calls that those and other threads make.
register_exit_hook(_before_joining_threads)
register_last_exit_hook(_flush_and_report)
