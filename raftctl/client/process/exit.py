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


def register_last_exit_hook(hook: Callable[[], None]) -> None:
    """Run a function after all ``atexit`` handlers, even those that were registered earlier."""
    # Python releases the handlers once they have all run, while other threads can still run.
    atexit.register(id, _OnRelease(hook))


class _OnRelease:
    def __init__(self, hook: Callable[[], None]) -> None:
        self._hook = hook

    def __del__(self) -> None:
        self._hook()


def uncaught_exception() -> BaseException | None:
    """Return the exception that is terminating the program, if any. ``SystemExit`` does not count."""
    error: BaseException | None = getattr(sys, "last_value", None)
    # Interactive sessions, which have `sys.ps1`, and hosts such as pytest also store exceptions that they survive.
    if error is None or hasattr(sys, "ps1") or (error.__traceback__ and error.__traceback__.tb_frame.f_back):
        return None
    return error


def is_multiprocessing_child() -> bool:
    """Return whether ``multiprocessing`` started this process, which may then exit without ``atexit`` handlers."""
    module = sys.modules.get("multiprocessing.process")
    return module is not None and module.parent_process() is not None


def fail_exit() -> None:
    """Make the exiting interpreter return a non-zero status. Call this last, after any output.

    An exit hook cannot set the status, and ``os._exit`` would skip the other hooks and lose buffered writes. But Python
    exits with status 120 if its final flush of stderr fails.
    """
    sys.stderr = _UnflushableStream(sys.stderr)


class _UnflushableStream:
    closed = False  # or Python would skip the flush

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        if self._stream is not None and not getattr(self._stream, "closed", False):
            self._stream.flush()
        raise OSError("the program has lost work")
