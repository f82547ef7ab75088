"""A single-line progress bar, shared by the CLI and the SDK.

    j1 ━━━━━━━╸──── 12/20, 3 running, 0 failed, 40 s left

rich is imported lazily, because it is slow to load and most SDK users do not need it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftctl.base.durations import format_rough_duration

if TYPE_CHECKING:
    from rich.text import Text

BAR_WIDTH = 20
LINE_WIDTH = 80  # the bar shrinks so that the text fits
OVERDUE_S = 2.0  # how far the estimate may be overrun before the bar names a straggler


def render_bar(fraction: float, width: int, colour: str = "cyan") -> Text:
    """Render a bar `width` columns wide. The unfilled part is thinner, so that it is legible without colour."""
    from rich.text import Text

    halves = round(min(max(fraction, 0.0), 1.0) * width * 2)
    filled = "━" * (halves // 2) + "╸" * (halves % 2)
    return Text(filled, style=colour).append("─" * (width - len(filled)), style="bright_black")


class TaskProgress:
    """A rich renderable that shows the progress of a group of tasks.

    Args:
        name: the label, such as a job id.
        total: the number of tasks.
        now_s: a monotonic clock, in seconds.
    """

    def __init__(self, name: str, total: int, now_s: Callable[[], float] = time.monotonic) -> None:
        self.is_disconnected = False  # the remaining outcomes will not be reported
        self.is_hidden = False
        self.straggler = ""  # a hint about the oldest running task, shown while `is_overdue`
        self.name = name
        self.total = total
        self._now_s = now_s
        self._finished = self._running = self._failed = 0
        self._paused = False
        # The time and finished count from which the rate is measured.
        self._baseline: tuple[float, int] | None = None
        self._last_finish_s = 0.0

    def update(self, *, finished: int, running: int, failed: int, paused: bool = False) -> None:
        """Update the counts. `finished` includes failed and cancelled tasks."""
        now_s = self._now_s()
        self._paused = paused
        if self._baseline is None or paused or finished < self._finished:  # a pause or retry resets the rate
            self._baseline = now_s, finished
        if finished != self._finished:
            self._last_finish_s = now_s
        self._finished, self._running, self._failed = finished, running, failed

    def _eta_s(self) -> float | None:
        """Estimate the remaining time from the average rate so far. Return None if there is no rate yet."""
        if self._baseline is None or self._finished <= self._baseline[1]:
            return None
        started_s, initial_count = self._baseline
        per_task_s = (self._last_finish_s - started_s) / (self._finished - initial_count)
        return (self.total - self._finished) * per_task_s - (self._now_s() - self._last_finish_s)

    @property
    def is_overdue(self) -> bool:
        """Whether the remaining tasks have overrun the estimate or, without one, stopped finishing."""
        eta_s = self._eta_s() or self._last_finish_s - self._now_s()
        return 0 < self._finished < self.total and eta_s < -OVERDUE_S

    def __rich__(self) -> Text:
        from rich.text import Text

        if self.is_hidden:
            return Text()
        line = Text(f" {self._finished}/{self.total}, ")
        line.append("" if self.is_disconnected else f"{self._running} running, ")
        line.append(f"{self._failed} failed", style="red" if self._failed else "")
        if self.is_disconnected:
            line.append("; disconnected, accepted calls keep running")
        elif self._paused:
            line.append(", paused", style="yellow")
        elif self.straggler and self.is_overdue:
            line.append(f", {self.straggler}", style="yellow")
        elif (eta_s := self._eta_s()) is not None and self._finished < self.total and not self.is_overdue:
            line.append(f", {format_rough_duration(eta_s)} left")
        width = min(BAR_WIDTH, max(LINE_WIDTH - len(f"{self.name} {line}"), 0))
        bar = render_bar(self._finished / self.total if self.total else 1.0, width)
        return Text.assemble(f"{self.name} ", bar, line, no_wrap=True, overflow="ellipsis")
