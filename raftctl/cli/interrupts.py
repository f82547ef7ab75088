"""SIGINT handling for the CLI. Programs that use the SDK keep their own handler.

Python raises KeyboardInterrupt in whatever code is running. That can crash protobuf during an import, go unnoticed
during event loop shutdown, or interrupt cleanup. This module handles these cases.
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
"""Signals within this interval count as one Ctrl-C, because a wrapper script may forward a duplicate."""


class _DebouncedHandler:
    """A SIGINT handler that invokes `callback` once per Ctrl-C."""

    _pressed_at_s = -math.inf  # class-level, because the handler may change between duplicate signals

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        now_s = time.monotonic()
        if now_s - _DebouncedHandler._pressed_at_s >= DEBOUNCE_S:
            _DebouncedHandler._pressed_at_s = now_s
            self._callback()


def install() -> None:
    """Make Ctrl-C raise KeyboardInterrupt, deferred until any import in progress completes."""
    signal.signal(signal.SIGINT, _DebouncedHandler(_raise_after_import))


@contextmanager
def handle_with(callback: Callable[[], None]) -> Iterator[None]:
    """Handle Ctrl-C with `callback` inside the block. The callback can run between any two statements.

    This has no effect if SIGINT is ignored, or outside the main thread.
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
    """Make Ctrl-C raise KeyboardInterrupt inside the block, even in a coroutine.

    Use this around calls that block the event loop, such as reading stdin, which cancellation cannot interrupt.
    """
    return handle_with(_raise_after_import)


def _raise_after_import() -> None:
    """Raise KeyboardInterrupt once no import is in progress. A second call raises immediately."""
    import_frame = _find_import_frame()
    # Also true under a profiler, whose hook must not be replaced.
    is_deferred = sys.getprofile() is not None
    if import_frame is None or is_deferred:
        raise KeyboardInterrupt

    def raise_on_return(frame: FrameType, event: str, _: object) -> None:
        if frame is import_frame and event == "return":
            raise KeyboardInterrupt

    # Python invokes the hook on every call and return, and uninstalls it when it raises.
    sys.setprofile(raise_on_return)


def _find_import_frame() -> FrameType | None:
    """Return the outermost importlib frame, or None if no import is in progress."""
    outermost: FrameType | None = None
    frame: FrameType | None = sys._getframe()  # noqa: SLF001  # documented API
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            outermost = frame
        frame = frame.f_back
    return outermost
