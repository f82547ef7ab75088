"""A failed background job ends its interpreter, as an uncaught exception would.

The next job then cannot inherit its open transaction or broken connection, and error trackers see the exception.
"""

import sys
import threading
import time

from raftd.calls.reporting import call_output
from raftd.environment.tracebacks import format_traceback
from raftd.slot.attempt.leftovers import LeftoverTracker
from raftd.slot.python import interpreter_shutdown


def install_default_hook() -> None:
    """Replace Python's exception hook, which shows raftd's frames and reads source lines from disk."""
    if sys.excepthook is sys.__excepthook__:  # keep one from `sitecustomize`
        sys.excepthook = _default_hook
    vars(sys)["__excepthook__"] = _default_hook


def _default_hook(_cls: object, error: BaseException, _trace: object) -> None:
    _print(format_traceback(error))


def call_hook(error: BaseException) -> None:
    """Pass a job's exception to ``sys.excepthook``. If that raises, print both exceptions."""
    try:
        sys.excepthook(type(error), error, error.__traceback__)
    except BaseException as hook_error:  # including SystemExit: the failure has yet to be reported
        hook_error.__suppress_context__ = True
        _print(f"Error in sys.excepthook:\n{format_traceback(hook_error)}\n")
        _print(f"Original exception was:\n{format_traceback(error)}")


def wait_for_earlier_jobs(leftovers: LeftoverTracker, timeout_s: float) -> None:
    """Let the non-daemon threads and the child processes of earlier jobs finish."""
    deadline_s = time.monotonic() + timeout_s
    if threads := leftovers.list_earlier_threads():
        interpreter_shutdown.wait_for_threads(threads, timeout_s)
    interpreter_shutdown.wait_for_children(leftovers.earlier_children, deadline_s, _print)


def name_remaining_work() -> None:
    """Print the threads and processes that end with this interpreter."""
    threads = set(threading.enumerate()) - {threading.main_thread()}
    names = sorted(
        f"thread {thread.name}" for thread in threads if thread.name != interpreter_shutdown.HOOK_THREAD
    )
    names += interpreter_shutdown.describe_children(_print)
    if names:
        _print(f"raftd: ending the interpreter, and with it: {', '.join(names)}\n")


def _print(text: str) -> None:
    call_output.WRITER.write(call_output.Diagnostic(text))
