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


class _DebouncedHandler:
    """A handler of SIGINT that calls `react` once for each Ctrl-C."""

    _pressed_at_s = -math.inf  # shared, because the handler can be replaced between two signals

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        now_s = time.monotonic()
        if now_s - _DebouncedHandler._pressed_at_s >= DEBOUNCE_S:
            _DebouncedHandler._pressed_at_s = now_s
            self._callback()


def install() -> None:
    """Let Ctrl-C raise KeyboardInterrupt from now on. If a module is being imported, raise it after the import."""
    signal.signal(signal.SIGINT, _DebouncedHandler(_raise_after_import))


@contextmanager
def handle_with(callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` for each Ctrl-C in this block, instead of raising KeyboardInterrupt.

    Do nothing if the signal is ignored, or if this is not the main thread. `callback` can run between any two statements.
    """
    previous = signal.getsignal(signal.SIGINT)
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, _DebouncedHandler(callback))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


def interruptible() -> AbstractContextManager[None]:
    """Let Ctrl-C raise KeyboardInterrupt in this block, also in a coroutine.

    Use it around code that blocks the event loop, such as reading stdin. Cancelling the coroutine would not end it.
    """
    return handle_with(_raise_after_import)


def _raise_after_import() -> None:
    """Raise KeyboardInterrupt now, or when the current import has ended. A second call during this import raises."""
    import_frame = _find_import_frame()
    # This is also true under a profiler, whose function must not be replaced.
    is_deferred = sys.getprofile() is not None
    if import_frame is None or is_deferred:
        raise KeyboardInterrupt

    def raise_on_return(frame: FrameType, event: str, _: object) -> None:
        if frame is import_frame and event == "return":
            raise KeyboardInterrupt

    # Python calls this function whenever a function begins or ends, and removes it when it raises an exception.
    sys.setprofile(raise_on_return)


def _find_import_frame() -> FrameType | None:
    """Return the frame with which the current ``import`` statement has begun; None if nothing is being imported."""
    outermost: FrameType | None = None
    frame: FrameType | None = sys._getframe()  # noqa: SLF001  # documented API
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            outermost = frame
        frame = frame.f_back
    return outermost
