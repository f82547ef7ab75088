"""An event loop whose time passes only while it has nothing to do. The mark ``steady_time`` selects it for a test.

Use it if one short timeout must pass, and the same timeout must not pass for another step of the test. Example: a node
hangs and is given up, and the next node answers. On a busy machine, real time would end the wait for that node, too.

Only the timers of asyncio use this time. ``time.monotonic`` and the deadlines of gRPC do not.
"""

import asyncio
import selectors
from typing import Any

STEP_S = 0.01
"""A wait counts as at most this long, even if the process has not run for seconds."""


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.threads_count = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        step_s = STEP_S if timeout is None else min(timeout, STEP_S)
        events = super().select(step_s)
        if not events and not self.threads_count:
            self.now_s += step_s
        return events


class SteadyLoop(asyncio.SelectorEventLoop):
    """Its time stands still while it runs code, and while a function of ``run_in_executor`` runs."""

    def __init__(self) -> None:
        self._steady = _Selector()
        super().__init__(self._steady)

    def time(self) -> float:
        return self._steady.now_s

    def run_in_executor(self, *args: Any) -> "asyncio.Future[Any]":  # type: ignore[override]  # any arguments
        def count_end(_: object) -> None:
            self._steady.threads_count -= 1

        future: asyncio.Future[Any] = super().run_in_executor(*args)
        self._steady.threads_count += 1
        future.add_done_callback(count_end)
        return future
