"""Hooks into interpreter exit."""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable
from typing import Any, TextIO


def register_exit_hook(hook: Callable[[], None]) -> None:
    """Run a function at interpreter exit, before threads are joined and the ``atexit`` handlers run."""
    try:
        threading._register_atexit(hook)  # type: ignore[attr-defined]  # noqa: SLF001  # no public equivalent
    except RuntimeError:  # the main thread has already exited
        atexit.register(hook)


def uncaught_exception() -> BaseException | None:
    """Return the exception that is terminating the program, if any. ``SystemExit`` does not count."""
    # In an interactive session, which has `sys.ps1`, every uncaught exception sets `sys.last_value`.
    return None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)


def is_multiprocessing_child() -> bool:
    """Return whether ``multiprocessing`` started this process, which may then exit without ``atexit`` handlers."""
    module = sys.modules.get("multiprocessing.process")
    return module is not None and module.parent_process() is not None


def fail_exit() -> None:
    """Make the exiting interpreter return a non-zero status.

    An exit hook cannot set the status, and ``os._exit`` would skip the other hooks and lose buffered writes. But Python
    exits with status 120 if its final flush of stderr fails.
    """
    sys.stderr = _UnflushableStream(sys.stderr)


class _UnflushableStream:
    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        if self._stream is not None:
            self._stream.flush()
        if sys.is_finalizing() or is_multiprocessing_child():
            raise OSError("the program has lost work")
