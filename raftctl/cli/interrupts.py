"""How the ``raftctl`` command receives Ctrl-C.

Python raises KeyboardInterrupt in whatever code is running, and some libraries crash then. This module avoids the
known cases; docs/internals/decisions/commands.md lists them. A program that uses the SDK keeps its own handler.
"""

from __future__ import annotations

import math
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType

DEBOUNCE_S = 0.05
"""Signals within this time count as one Ctrl-C.

If a wrapper script has started the command, the terminal sends the signal to both, and the script may pass it on.
"""


class _Handler:
    """A handler of SIGINT that calls `react` once for each Ctrl-C."""

    _pressed_at_s = -math.inf  # shared, because the handler can be replaced between two signals

    def __init__(self, react: Callable[[], None]) -> None:
        self._react = react

    def __call__(self, number: int, frame: FrameType | None) -> None:
        now_s = time.monotonic()
        if now_s - _Handler._pressed_at_s >= DEBOUNCE_S:
            _Handler._pressed_at_s = now_s
            self._react()


def install() -> None:
    """Let Ctrl-C raise KeyboardInterrupt from now on. If a module is being imported, raise it after the import."""
    signal.signal(signal.SIGINT, _Handler(_raise_outside_of_imports))


@contextmanager
def handle_with(react: Callable[[], None]) -> Iterator[None]:
    """Call `react` for each Ctrl-C in this block, instead of raising KeyboardInterrupt.

    Do nothing if the signal is ignored, or if this is not the main thread. `react` can run between any two statements.
    """
    before = signal.getsignal(signal.SIGINT)
    if not callable(before) or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, _Handler(react))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def interruptible() -> AbstractContextManager[None]:
    """Let Ctrl-C raise KeyboardInterrupt in this block, also in a coroutine.

    Use it around code that blocks the event loop, such as reading stdin. Cancelling the coroutine would not end it.
    """
    return handle_with(_raise_outside_of_imports)


def _raise_outside_of_imports() -> None:
    """Raise KeyboardInterrupt now, or when the current import has ended. A second call during this import raises."""
    importing = _outermost_import()
    # This is also true under a profiler, whose function must not be replaced.
    is_waiting_already = sys.getprofile() is not None
    if importing is None or is_waiting_already:
        raise KeyboardInterrupt

    def raise_at_end(frame: FrameType, event: str, _: object) -> None:
        if frame is importing and event == "return":
            raise KeyboardInterrupt

    # Python calls this function whenever a function begins or ends, and removes it when it raises an exception.
    sys.setprofile(raise_at_end)


def _outermost_import() -> FrameType | None:
    """Return the frame with which the current ``import`` statement has begun; None if nothing is being imported."""
    found: FrameType | None = None
    frame: FrameType | None = sys._getframe()  # noqa: SLF001  # documented API
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            found = frame
        frame = frame.f_back
    return found
