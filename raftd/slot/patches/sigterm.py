"""Records that SIGTERM reached an interpreter, whichever Python handler is installed.

Every SIGTERM handler is wrapped as it is installed. Tasks never see the wrapper: ``signal.signal`` and
``signal.getsignal`` return their own handlers.

Slurm and systemd signal all of a node's processes, in any order, so a function may save and return partial work before
raftd has its own signal. ``signal.set_wakeup_fd`` could not record that, because asyncio replaces the descriptor.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # no type stubs
from collections.abc import Callable
from signal import SIG_IGN, SIGTERM
from typing import Any

from raftd.slot.patches import debugging

_real_signal, _real_getsignal = _signal.signal, _signal.getsignal


class RecordingHandler:
    """A SIGTERM handler that sets ``was_received``, writes a requested stack dump, then calls ``handler``."""

    was_received = False
    """Shared by all instances, and cleared when an attempt begins."""
    was_ignored = False
    """Whether a task has set ``SIG_IGN``, which hides the signal. Shared and cleared likewise."""

    def __init__(self, handler: Callable[..., object]) -> None:
        self.handler = handler

    def __call__(self, *args: object) -> None:
        """Handle the signal."""
        RecordingHandler.was_received = True
        debugging.answer_request()  # before the stack unwinds
        self.handler(*args)

    def install(self) -> bool:
        """Make this the SIGTERM handler. Return whether another one had replaced it, or ``was_ignored``."""
        # Hot path: this runs after every attempt, and `signal.signal` spends 5 us on an enum conversion.
        return bool(_unwrap(_real_signal(SIGTERM, self)) != self.handler) or self.was_ignored


def wrap_task_handlers() -> None:
    """Wrap the SIGTERM handlers that this process installs from now on.

    The ``signal`` module delegates to ``_signal`` on every call, so this also covers names imported from it earlier.
    """

    def set_handler(signum: int, handler: Any, /) -> Any:
        if signum == SIGTERM and callable(handler):
            handler = RecordingHandler(handler)
        elif signum == SIGTERM and handler == SIG_IGN:
            RecordingHandler.was_ignored = True
        return _unwrap(_real_signal(signum, handler))

    _signal.signal = set_handler
    _signal.getsignal = lambda signum: _unwrap(_real_getsignal(signum))


def _unwrap(handler: object) -> object:
    return handler.handler if isinstance(handler, RecordingHandler) else handler
