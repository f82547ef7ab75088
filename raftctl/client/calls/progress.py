"""A single-line progress bar, shared by the CLI and the SDK.

    j1 ━━━━━━━╸──── 12/20, 3 running, 0 failed, 40 s left

`TaskProgress` is a rich renderable, and `CallProgress` updates one from futures::

    with rich.live.Live(progress, transient=True):
        ...  # call progress.update()

rich is imported lazily, because it is slow to load and most SDK users do not need it.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import contextvars
import sys
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftctl.base.durations import format_rough_duration
from raftctl.base.identifiers import parse_id
from raftctl.base.text import pluralize
from raftctl.client.calls.futures import (
    Future,
    add_inline_callback,
    count_calls,
    peek_error,
    remove_inline_callback,
    running_task_id,
)
from raftctl.client.calls.output.output_printer import display_guards
from raftctl.client.process import weak_sets
from raftctl.client.serialization.pickling import RemoteTraceback
from raftd.errors.futures import ClusterLost

if TYPE_CHECKING:
    from rich.text import Text

    from raftctl.client.calls.maps.chunks import ChunkDriver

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


T = TypeVar("T")

REFRESH_HZ = 4


class CallProgress:
    """Tracks the progress of futures without keeping their results alive."""

    def __init__(self, futures: Sequence[Future[Any]] = (), chunkers: Sequence[ChunkDriver] = ()) -> None:
        self._futures = weakref.WeakSet[Future[Any]]()
        self._future_count = 0
        self._chunkers = chunkers  # it can grow
        self._failed: list[None] = []  # used as a counter: unlike +=, append is thread-safe
        self._lost: list[None] = []  # likewise, for calls with an unknown outcome
        self._line = TaskProgress("", 0)
        for future in set(futures):
            self.add(future)

    def add(self, future: Future[Any]) -> None:
        """Track another call."""
        self._futures.add(future)
        self._future_count += 1
        add_inline_callback(future, self._on_done)

    def close(self) -> None:
        """Stop tracking the unfinished futures."""
        remove_inline_callback(self._futures, self._on_done)

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        error = peek_error(future)  # the program has not seen it
        if isinstance(error, ClusterLost) and not isinstance(error.__cause__, RemoteTraceback):
            self._lost.append(None)
            self._line.is_disconnected = True
        elif error is not None:
            self._failed.append(None)

    def refresh(self) -> TaskProgress:
        """Update and return the progress bar."""
        total = self._future_count
        pending = [future for future in weak_sets.snapshot(self._futures) if not future.done()]
        running = sum(future.running() for future in pending)
        finished, failed = max(total - len(pending) - len(self._lost), 0), len(self._failed)
        for chunker in self._chunkers:
            pending += (tasks := chunker.running_tasks)
            running += count_calls(tasks)
            finished += chunker.finished_count
            failed += chunker.failed_count
            total += chunker.call_count
            self._line.is_disconnected |= isinstance(chunker.connection_error, ClusterLost)
        self._line.name, self._line.total = pluralize(total, "call"), total
        self._line.update(finished=finished, running=running, failed=failed)
        if self._line.is_overdue:
            oldest = min(filter(None, map(running_task_id, pending)), key=parse_id, default="")
            self._line.straggler = oldest and f"try: raftctl task stack {oldest}"
        return self._line


@contextlib.contextmanager
def show_progress(progress: CallProgress) -> Iterator[None]:
    """Display a progress bar during the block, in a terminal or notebook. Close `progress` afterwards."""
    if (display := _notebook_display()) is not None:
        with contextlib.closing(progress), _show_in_notebook(progress, display):
            yield
        return
    from rich.control import Control
    from rich.errors import LiveError
    from rich.live import Live

    live = Live(get_renderable=progress.refresh, refresh_per_second=REFRESH_HZ, transient=True)
    line = progress.refresh()

    @contextlib.contextmanager
    def hide() -> Iterator[None]:
        line.is_hidden = True
        live.console.print(Control())  # redraws the bar without recounting the futures
        try:
            yield
        finally:
            line.is_hidden = False
            live.console.print(Control())

    with contextlib.closing(progress), contextlib.ExitStack() as stack:
        with contextlib.suppress(LiveError):  # another live display is already active
            stack.enter_context(live)
            display_guards.append(hide)
            stack.callback(display_guards.remove, hide)
        yield


def _notebook_display() -> Callable[..., Any] | None:
    """Return IPython's ``display`` function, or None outside a notebook."""
    ipython = sys.modules.get("IPython")
    if ipython is None or not hasattr(ipython.get_ipython(), "kernel"):
        return None
    display: Callable[..., Any] = ipython.display.display
    return display


@contextlib.contextmanager
def _show_in_notebook(progress: CallProgress, display: Callable[..., Any]) -> Iterator[None]:
    """Display progress as plain text, because rich would require ipywidgets. The final state stays visible."""

    def render() -> dict[str, str]:
        return {"text/plain": progress.refresh().__rich__().plain}

    handle = display(render(), raw=True, display_id=True)
    stop = threading.Event()

    def update() -> None:
        while not stop.wait(1 / REFRESH_HZ):
            handle.update(render(), raw=True)

    # The context routes the output to the right notebook cell.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(update,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        handle.update(render(), raw=True)


def iter_with_progress(results: Iterator[T], progress: CallProgress) -> Generator[T]:
    """Yield results while displaying a progress bar."""
    with show_progress(progress):
        yield from results
