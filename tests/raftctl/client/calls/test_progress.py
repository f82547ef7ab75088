"""The progress line that counts finished tasks."""

from __future__ import annotations

import contextvars
import io
import logging
import sys
from types import SimpleNamespace

import pytest
import rich.console

from raftctl.base.durations import format_rough_duration
from raftctl.client.calls.futures import Future
from raftctl.client.calls.output_printer import OutputPrinter, hide_progress_bars
from raftctl.client.calls.progress import (
    CallProgress,
    TaskProgress,
    render_bar,
    show_progress,
)
from raftctl.client.models import LogChunk, OutputStream
from raftd.errors.futures import ClusterLost
from raftd.tasks import call_output
from raftd.tasks.call_logging import encode_record
from tests.support.waiting import wait_until


def test_the_line_shows_counts_and_an_estimate() -> None:
    clock_s = [100.0]
    progress = TaskProgress("j1", 20, lambda: clock_s[0])

    def line(**counts: int) -> str:
        if counts:
            progress.update(paused=False, **counts)
        return progress.__rich__().plain

    empty, twelve = "─" * 20, "━" * 12 + "─" * 8
    assert line() == f"j1 {empty} 0/20, 0 running, 0 failed"
    assert line(finished=0, running=3, failed=0) == f"j1 {empty} 0/20, 3 running, 0 failed", (
        "nothing to estimate from"
    )
    clock_s[0] += 60
    assert line(finished=12, running=3, failed=0) == f"j1 {twelve} 12/20, 3 running, 0 failed, 40 s left"
    clock_s[0] += 10
    assert line().endswith("30 s left")
    assert line(finished=12, running=3, failed=0).endswith("30 s left"), "no other task has ended since"
    clock_s[0] += 100
    assert line().endswith("1 s left"), "late, but not before now"
    assert line(finished=20, running=0, failed=1) == f"j1 {'━' * 20} 20/20, 0 running, 1 failed"


def test_only_tasks_that_ended_while_somebody_watched_count_for_the_estimate() -> None:
    clock_s = [0.0]
    progress = TaskProgress("j1", 100, lambda: clock_s[0])
    progress.update(finished=90, running=1, failed=0)
    clock_s[0] = 4.0
    progress.update(finished=92, running=1, failed=0)
    assert progress.__rich__().plain.endswith("16 s left")


@pytest.mark.parametrize(
    ("fraction", "drawn"), [(0.0, "────"), (0.13, "╸───"), (0.5, "━━──"), (0.9, "━━━╸"), (2.0, "━━━━")]
)
def test_a_bar_is_readable_without_colours(fraction: float, drawn: str) -> None:
    assert render_bar(fraction, 4).plain == drawn


@pytest.mark.parametrize(
    ("seconds", "words"), [(-5, "1 s"), (59.4, "59 s"), (90, "2 min"), (3_599, "1 h"), (7_300, "2 h")]
)
def test_a_time_has_one_unit(seconds: float, words: str) -> None:
    assert format_rough_duration(seconds) == words


def test_a_notebook_shows_one_line_that_is_updated(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []

    class Display:
        """IPython's `DisplayHandle`: what a cell shows, which can be replaced."""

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
        wait_until(lambda: " 1/2, " in lines[-1], 20, "the line to change while the calls run")
        futures[1].set_exception(ValueError())
    assert lines[-1].endswith("2/2, 0 running, 1 failed")


def test_forwarded_output_does_not_share_a_line_with_the_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(rich, "_console", rich.console.Console(force_terminal=True, _environ={}))
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(terminal)])
    record = encode_record(logging.LogRecord("app", logging.ERROR, "job.py", 1, "record", None, None))
    stderr = b"".join(call_output.encode(record))
    printer = OutputPrinter(contextvars.copy_context())
    with show_progress(CallProgress([Future()])):
        wait_until(lambda: "1 call" in terminal.getvalue(), 20, "the bar")
        with hide_progress_bars():
            for stream, data in (OutputStream.STDOUT, b"[/markup]"), (OutputStream.STDERR, stderr):
                printer.write(LogChunk(stream=stream, data=data, node="n1", attempt=1, offset=0))
                printer.flush()
    first, second, bar, *_ = (line.rpartition("\x1b[2K")[2] for line in terminal.getvalue().split("\n"))
    assert (first, second) == ("[/markup]", "record")
    assert "1 call" in bar


def test_calls_do_not_count_as_failed_when_the_client_gives_up() -> None:
    futures: list[Future[int]] = [Future(), Future()]
    progress = CallProgress(futures)
    futures[0].set_result(1)
    futures[1].set_exception(ClusterLost("no node has answered"))
    assert (
        progress.refresh()
        .__rich__()
        .plain.endswith("1/2, 0 failed; disconnected, accepted calls keep running")
    )


def test_a_straggler_replaces_an_overrun_estimate() -> None:
    clock_s = [0.0]
    progress = TaskProgress("j1", 3, lambda: clock_s[0])
    progress.straggler = "t7"
    progress.update(finished=0, running=1, failed=0)
    clock_s[0] = 20.0
    progress.update(finished=2, running=1, failed=0)
    assert progress.__rich__().plain.endswith("10 s left")
    clock_s[0] = 40.0
    assert progress.__rich__().plain.endswith("t7")


def test_the_straggler_hint_fits_in_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TaskProgress, "is_overdue", True)
    futures = [Future[None]() for _ in range(5000)]
    futures[0].task_id = "t123456"
    futures[0].set_running_or_notify_cancel()
    assert "raftctl task stack t123456" in CallProgress(futures).refresh().__rich__().plain[:80]


def test_estimate_restarts_after_a_retry() -> None:
    clock_s = [0.0]
    progress = TaskProgress("j1", 20, lambda: clock_s[0])
    for finished in (15, 0, 10):
        clock_s[0] += 30
        progress.update(finished=finished, running=1, failed=0)
    assert progress.__rich__().plain.endswith("30 s left")
