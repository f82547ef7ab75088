"""An event loop whose clock advances only while it is idle. Select it with the ``steady_time`` marker.

Use it when a short timeout must expire in one step of a test but not in another: for example, one node hangs and the
next responds. On a busy machine, a real clock would time out both.

Only asyncio timers use this clock; ``time.monotonic`` and gRPC deadlines do not.
"""

import asyncio
import selectors
from typing import Any

STEP_S = 0.01
"""Maximum clock advance per wait, even if the process was descheduled for seconds."""


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.busy_threads = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        step_s = STEP_S if timeout is None else min(timeout, STEP_S)
        events = super().select(step_s)
        if not events and not self.busy_threads:
            self.now_s += step_s
        return events


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock stops while callbacks or ``run_in_executor`` functions run."""

    def __init__(self) -> None:
        self._steady_selector = _Selector()
        super().__init__(self._steady_selector)

    def time(self) -> float:
        return self._steady_selector.now_s

    def run_in_executor(self, *args: Any) -> "asyncio.Future[Any]":  # type: ignore[override]  # any arguments
        def on_done(_: object) -> None:
            self._steady_selector.busy_threads -= 1

        future: asyncio.Future[Any] = super().run_in_executor(*args)
        self._steady_selector.busy_threads += 1
        future.add_done_callback(on_done)
        return future
