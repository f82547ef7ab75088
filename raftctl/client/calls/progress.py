"""`TaskProgress`: one line that shows how many tasks have ended, redrawn in place on a terminal.

    j1 ━━━━━━━╸──── 12/20, 3 running, 0 failed, 40 s left

Both the commands and the SDK use this line, so it depends on neither of them. `CallProgress` is the same for calls of
Python functions. Draw the line with rich::

    with rich.live.Live(progress, transient=True):
        ...  # call progress.update()

rich is imported only when the line is drawn. The import is slow, and most programs that use the SDK do not need it.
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

from raftctl.base.text import pluralize
from raftctl.client.calls.futures import Future, add_inline_callback
from raftctl.client.errors import ClusterLost
from raftctl.client.pickling import RemoteTraceback

if TYPE_CHECKING:
    from rich.text import Text

BAR_WIDTH = 20


def render_bar(fraction: float, width: int, colour: str = "cyan") -> Text:
    """Return a bar that is `width` columns long. Its empty part is a thinner line, also visible without colours."""
    from rich.text import Text

    halves = round(min(max(fraction, 0.0), 1.0) * width * 2)
    filled = "━" * (halves // 2) + "╸" * (halves % 2)
    return Text(filled, style=colour).append("─" * (width - len(filled)), style="bright_black")


def format_rough_duration(seconds: float) -> str:
    """Return a duration, rounded to one unit: ``40 s``, ``3 min``, ``2 h``."""
    if seconds < 60:
        return f"{max(round(seconds), 1)} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 60 else f"{round(minutes / 60)} h"


class TaskProgress:
    """The progress of a group of tasks, as a renderable of rich.

    Args:
        name: what is shown before the bar, for example the id of a job.
        total: how many tasks there are.
        now_s: returns a time in seconds that never goes back.
    """

    def __init__(self, name: str, total: int, now_s: Callable[[], float] = time.monotonic) -> None:
        self.is_disconnected = False  # whether this program no longer learns how the other tasks end
        self._name = name
        self._total = total
        self._now_s = now_s
        self._finished = self._running = self._failed = 0
        self._paused = False
        # The time of the first update, and how many tasks had ended by then.
        self._baseline: tuple[float, int] | None = None
        self._last_finish_s = 0.0  # when the number of ended tasks changed last

    def update(self, *, finished: int, running: int, failed: int, paused: bool = False) -> None:
        """Set how many tasks have finished in any way, how many run now, and how many have failed."""
        now_s = self._now_s()
        self._paused = paused
        if self._baseline is None or paused:  # the time of a pause says nothing about the speed
            self._baseline = now_s, finished
        if finished != self._finished:
            self._last_finish_s = now_s
        self._finished, self._running, self._failed = finished, running, failed

    def _eta_s(self) -> float | None:
        """Return the time until the last task ends, if the next tasks end as fast as those before; None if unknown."""
        if self._baseline is None or self._finished <= self._baseline[1]:
            return None
        started_s, initial_count = self._baseline
        per_task_s = (self._last_finish_s - started_s) / (self._finished - initial_count)
        return (self._total - self._finished) * per_task_s - (self._now_s() - self._last_finish_s)

    def __rich__(self) -> Text:
        from rich.text import Text

        line = Text(f"{self._name} ", no_wrap=True, overflow="ellipsis")
        line.append_text(render_bar(self._finished / self._total if self._total else 1.0, BAR_WIDTH))
        line.append(f" {self._finished}/{self._total}, ")
        line.append("" if self.is_disconnected else f"{self._running} running, ")
        line.append(f"{self._failed} failed", style="red" if self._failed else "")
        if self.is_disconnected:
            return line.append("; no connection, but accepted calls go on")
        eta_s = self._eta_s()
        if self._paused:
            line.append(", paused", style="yellow")
        elif eta_s is not None and self._finished < self._total:
            line.append(f", {format_rough_duration(eta_s)} left")
        return line


T = TypeVar("T")

REFRESH_HZ = 4  # per second


class CallProgress:
    """Counts how many of the given futures have ended. Does not keep their results in memory."""

    def __init__(self, futures: Sequence[Future[Any]]) -> None:
        self._total = len(futures)
        self._futures = weakref.WeakSet(futures)
        self._failed: list[None] = []  # one None for each failed call: unlike +=, append is thread-safe
        self._lost: list[None] = []  # the same for calls whose end is unknown
        self._line = TaskProgress(pluralize(self._total, "call"), self._total)
        for future in futures:
            add_inline_callback(future, self._on_done)

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if isinstance(error, ClusterLost) and not isinstance(error.__cause__, RemoteTraceback):
            self._lost.append(None)
            self._line.is_disconnected = True
        elif error is not None:
            self._failed.append(None)

    def refresh(self) -> TaskProgress:
        """Return the line with the present counts."""
        pending = [future for future in self._futures if not future.done()]
        running = sum(future.running() for future in pending)
        self._line.update(
            finished=self._total - len(pending) - len(self._lost), running=running, failed=len(self._failed)
        )
        return self._line


@contextlib.contextmanager
def show_progress(progress: CallProgress) -> Iterator[None]:
    """Show the progress of calls while the block runs, if stdout is a terminal or a notebook."""
    if (display := _notebook_display()) is not None:
        with _show_in_notebook(progress, display):
            yield
        return
    from rich.errors import LiveError
    from rich.live import Live

    live = Live(get_renderable=progress.refresh, refresh_per_second=REFRESH_HZ, transient=True)
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(LiveError):  # the program already shows a live display of rich
            stack.enter_context(live)
        yield


def _notebook_display() -> Callable[..., Any] | None:
    """Return IPython's function ``display`` if this program runs in a notebook; None otherwise."""
    ipython = sys.modules.get("IPython")
    if ipython is None or not hasattr(ipython.get_ipython(), "kernel"):
        return None
    display: Callable[..., Any] = ipython.display.display
    return display


@contextlib.contextmanager
def _show_in_notebook(progress: CallProgress, display: Callable[..., Any]) -> Iterator[None]:
    """Show the progress as one line of text, which is updated in place. Its last state stays in the notebook.

    rich would need the package ipywidgets for this.
    """

    def render() -> dict[str, str]:
        return {"text/plain": progress.refresh().__rich__().plain}

    handle = display(render(), raw=True, display_id=True)
    stop = threading.Event()

    def update() -> None:
        while not stop.wait(1 / REFRESH_HZ):
            handle.update(render(), raw=True)

    # The context says to which cell of the notebook the output belongs.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(update,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        handle.update(render(), raw=True)


def iter_with_progress(results: Iterator[T], progress: CallProgress) -> Generator[T]:
    """Yield the results of calls, and show the progress until all results were yielded."""
    with show_progress(progress):
        yield from results
