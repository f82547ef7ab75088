"""The progress line that counts finished tasks.

The estimate extrapolates the rate since the first update. Once it is overdue, the line names a straggler instead: a
task that is still running.
"""

from __future__ import annotations

import contextvars
import io
import logging
import sys
from types import SimpleNamespace

import pytest
import rich.console

from raftctl.base.durations import format_rough_duration
from raftctl.base.progress_bar import TaskProgress, render_bar
from raftctl.calls.futures import Future
from raftctl.calls.output.output_printer import OutputPrinter, hide_progress_bars
from raftctl.calls.progress import CallProgress, show_progress
from raftctl.client.models import LogChunk, OutputStream
from raftd.calls.reporting import call_output
from raftd.calls.reporting.call_logging import encode_record
from raftd.errors.futures import ClusterLost
from tests.support.waiting import wait_until

TIMEOUT_S = 20


class FakeClock:
    def __init__(self, now_s: float = 0.0) -> None:
        self.now_s = now_s

    def __call__(self) -> float:
        return self.now_s


def render(progress: TaskProgress) -> str:
    return progress.__rich__().plain


def test_line_shows_counts_and_estimate() -> None:
    clock = FakeClock(now_s=100.0)
    progress = TaskProgress("j1", total=20, now_s=clock)
    assert render(progress) == "j1 ──────────────────── 0/20, 0 running, 0 failed"

    progress.update(finished=0, running=3, failed=0)
    assert render(progress) == "j1 ──────────────────── 0/20, 3 running, 0 failed"

    # Twelve tasks take 5 s each, and eight remain.
    clock.now_s += 60
    progress.update(finished=12, running=3, failed=0)
    assert render(progress) == "j1 ━━━━━━━━━━━━──────── 12/20, 3 running, 0 failed, 40 s left"

    # The estimate counts down until another task finishes, never reaches zero, and disappears once overdue.
    clock.now_s += 10
    assert render(progress).endswith("30 s left")
    progress.update(finished=12, running=3, failed=0)
    assert render(progress).endswith("30 s left")
    clock.now_s += 31
    assert render(progress).endswith("1 s left")
    clock.now_s += 69
    assert render(progress).endswith("0 failed")

    progress.update(finished=20, running=0, failed=1)
    assert render(progress) == "j1 ━━━━━━━━━━━━━━━━━━━━ 20/20, 0 running, 1 failed"


def test_estimate_ignores_previously_finished_tasks() -> None:
    clock = FakeClock()
    progress = TaskProgress("j1", total=100, now_s=clock)
    progress.update(finished=90, running=1, failed=0)
    clock.now_s = 4.0
    progress.update(finished=92, running=1, failed=0)

    # Eight tasks remain, at 2 s each.
    assert render(progress).endswith("16 s left")


@pytest.mark.parametrize(
    ("fraction", "expected"), [(0.0, "────"), (0.13, "╸───"), (0.5, "━━──"), (0.9, "━━━╸"), (2.0, "━━━━")]
)
def test_bar_is_readable_without_color(fraction: float, expected: str) -> None:
    assert render_bar(fraction, width=4).plain == expected


@pytest.mark.parametrize(
    ("seconds", "expected"), [(-5, "1 s"), (59.4, "59 s"), (90, "2 min"), (3_599, "1 h"), (7_300, "2 h")]
)
def test_rough_duration_uses_single_unit(seconds: float, expected: str) -> None:
    assert format_rough_duration(seconds) == expected


def test_notebook_line_is_updated_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []

    class Display:
        """A fake of IPython's `DisplayHandle`."""

        def update(self, data: dict[str, str], *, raw: bool) -> None:
            lines.append(data["text/plain"])

    def display(data: dict[str, str], *, raw: bool, display_id: bool) -> Display:
        lines.append(data["text/plain"])
        return Display()

    ipython = SimpleNamespace(
        get_ipython=lambda: SimpleNamespace(kernel=object()), display=SimpleNamespace(display=display)
    )
    monkeypatch.setitem(sys.modules, "IPython", ipython)

    futures: list[Future[int]] = [Future(), Future()]
    with show_progress(CallProgress(futures)):
        assert lines[0].endswith("0/2, 0 running, 0 failed")
        futures[0].set_result(1)
        wait_until(lambda: " 1/2, " in lines[-1], TIMEOUT_S, "the line to change while the calls run")
        futures[1].set_exception(ValueError())
    assert lines[-1].endswith("2/2, 0 running, 1 failed")


def test_forwarded_output_does_not_share_a_line_with_the_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    # The bar, stdout and log records all go to one fake terminal.
    terminal = io.StringIO()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(rich, "_console", rich.console.Console(force_terminal=True, _environ={}))
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(terminal)])

    # A task sends its log records encoded in its stderr.
    record = encode_record(
        logging.LogRecord(
            "app", logging.ERROR, pathname="job.py", lineno=1, msg="record", args=None, exc_info=None
        )
    )
    stderr = b"".join(call_output.encode(record))
    printer = OutputPrinter(contextvars.copy_context())

    with show_progress(CallProgress([Future()])):
        wait_until(lambda: "1 call" in terminal.getvalue(), TIMEOUT_S, "the bar")
        with hide_progress_bars():
            # Rich would reject "[/markup]" if it parsed the task's output.
            for stream, data in (OutputStream.STDOUT, b"[/markup]"), (OutputStream.STDERR, stderr):
                printer.write(LogChunk(stream=stream, data=data, node="n1", attempt=1, offset=0))
                printer.flush()

    # Keep what is visible after the last "erase line" sequence.
    first, second, bar, *_ = (line.rpartition("\x1b[2K")[2] for line in terminal.getvalue().split("\n"))
    assert first == "[/markup]"
    assert second == "record"
    assert "1 call" in bar


def test_lost_cluster_does_not_count_calls_as_failed() -> None:
    futures: list[Future[int]] = [Future(), Future()]
    progress = CallProgress(futures)
    futures[0].set_result(1)
    futures[1].set_exception(ClusterLost("no node responded"))
    assert render(progress.refresh()).endswith("1/2, 0 failed; disconnected, accepted calls keep running")


def test_straggler_replaces_overdue_estimate() -> None:
    clock = FakeClock()
    progress = TaskProgress("j1", total=3, now_s=clock)
    progress.straggler = "t7"
    progress.update(finished=0, running=1, failed=0)

    clock.now_s = 20.0
    progress.update(finished=2, running=1, failed=0)
    assert render(progress).endswith("10 s left")

    clock.now_s = 40.0  # 10 s past the estimated finish
    assert render(progress).endswith("t7")


def test_straggler_hint_fits_in_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TaskProgress, "is_overdue", True)
    futures = [Future[None]() for _ in range(5000)]  # a large count and a long id widen the line
    futures[0].task_id = "t123456"
    futures[0].set_running_or_notify_cancel()

    line = render(CallProgress(futures).refresh())
    assert "raftctl task stack t123456" in line[:80]


def test_estimate_restarts_after_a_retry() -> None:
    clock = FakeClock()
    progress = TaskProgress("j1", total=20, now_s=clock)
    for finished in (15, 0, 10):
        clock.now_s += 30
        progress.update(finished=finished, running=1, failed=0)

    # Since the retry reset the count, half of the tasks took 30 s.
    assert render(progress).endswith("30 s left")
