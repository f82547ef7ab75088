"""Task details, task rows and event lines.

``make_task(17, ...)`` is t17, "render-tile 42", submitted 61 s before ``NOW``. Its attempts started 59.5 s before
``NOW`` and took 1.5 s if they finished. Attempts 1 and 2 have the fencing tokens 1.57 and 1.58.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.client import models as m
from raftctl.views import status, tasks, titles
from tests.raftctl.views.samples import (
    NOW,
    make_attempt,
    make_task,
    render_text,
)

TIME_WIDTH = len("12:00:00")


@pytest.mark.parametrize("wide", [False, True])
def test_task_internals_need_wide_output(wide: bool) -> None:
    call = replace(make_task(17, m.TaskState.SUCCEEDED, make_attempt(), args=("3.11",)), kind="python")
    text = render_text(tasks.render_task(call, NOW, wide=wide))
    for internal in ("request-17", "1.57", "3.11"):  # request id, fencing token, Python version
        assert (internal in text) == wide


def test_task_view_lists_attempts() -> None:
    lost = make_attempt(number=1, node="n1", outcome=m.AttemptOutcome.LOST, reason="n1 was lost")
    running = make_task(
        17, m.TaskState.RUNNING, lost, make_attempt(number=2, node="n2", outcome=m.AttemptOutcome.RUNNING)
    )

    text = render_text(tasks.render_task(running, NOW, wide=True))
    # Columns: attempt, node, slot, token, outcome, duration, reason.
    assert "1  n1       0  1.57   lost     1.5s  n1 was lost" in text
    assert "2  n2       0  1.58   running   59s" in text


def test_task_row_shows_latest_attempt() -> None:
    lost = make_attempt(number=1, node="n1", outcome=m.AttemptOutcome.LOST, reason="n1 was lost")
    latest = make_attempt(number=2, node="n2", outcome=m.AttemptOutcome.RUNNING)
    running = make_task(17, m.TaskState.RUNNING, lost, latest)

    assert tasks.render_rows([running], NOW, width=60)[0].plain.startswith(
        "t17     running   n2      2       59s"
    )
    assert len(tasks.render_rows([running], NOW, width=60)[0].plain) <= 60


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ("retracted retracted succeeded", "ran once"),
        ("failed retracted succeeded", "ran 2 times"),
        ("retracted retracted running", "run 1"),
        ("failed failed succeeded", None),
        ("retracted lost succeeded", None),  # a prefetched attempt may have started on its lost node
    ],
)
def test_task_row_counts_runs_if_attempts_were_retracted(outcomes: str, expected: str | None) -> None:
    attempts = [
        make_attempt(number, outcome=m.AttemptOutcome(outcome))
        for number, outcome in enumerate(outcomes.split(), 1)
    ]
    attempts = [
        replace(item, occupied_at_ms=None, started_at_ms=None)
        if item.outcome in ("retracted", "lost")
        else item
        for item in attempts
    ]
    row = tasks.render_rows([make_task(17, m.TaskState.SUCCEEDED, *attempts)], NOW, width=100)[0].plain
    assert row.split()[3] == "3"
    assert expected in row if expected else "(" not in row


def test_succeeded_task_lists_all_killed_processes() -> None:
    killed = ", ".join(f"gzip (pid {pid})" for pid in range(1001, 1021))
    assert "1020" in render_text(
        tasks.render_task(make_task(17, m.TaskState.SUCCEEDED, make_attempt(reason=killed)), NOW)
    )


def test_unknown_times_are_dashes() -> None:
    pending = make_task(19, m.TaskState.PENDING)
    cells = tasks.render_rows([pending], NOW, width=80)[0].plain.split()
    assert cells == ["t19", "pending", "-", "-", "-", "1m01s", "ago", "render-tile", "42"]


def test_details_omit_what_is_empty() -> None:
    assert "Attempts" not in render_text(tasks.render_task(make_task(19, m.TaskState.PENDING), NOW))

    attempt = replace(make_attempt(), usage=m.Usage(peak_memory_bytes=0, cpu_ms=1))
    task = replace(make_task(17, m.TaskState.SUCCEEDED, attempt), result=m.TaskResult(b"", blob=None))
    text = render_text(tasks.render_task(task, NOW))
    assert "CPU time" in text
    assert "peak memory" not in text
    assert "result" not in text


def test_explanation_lists_every_wait_condition() -> None:
    explanation = m.Explanation(
        make_task(19, m.TaskState.PENDING),
        "t19 is waiting for a slot to become free; 2 tasks are before it in the queue",
        ("a slot to become free", "its fair share", "2 tasks before it in the queue"),
        ahead_count=2,
        nodes=(),
        read=m.ReadInfo(stale=False, applied_index=7, served_by="n1", leader="n1", term=2),
    )
    text = render_text(tasks.render_explanation(explanation))
    assert set(explanation.waits) <= {line.strip() for line in text.splitlines()}


def test_explanation_for_unreachable_node_names_declare_dead() -> None:
    task = make_task(19, m.TaskState.RUNNING, make_attempt())
    read = m.ReadInfo(stale=False, applied_index=7, served_by="n1", leader="n1", term=2)
    explanation = m.Explanation(task, "t19 is running", (), ahead_count=0, nodes=(), read=read)
    text = render_text(tasks.render_explanation(replace(explanation, code="node_unreachable")))
    assert f"node declare-dead {task.attempts[-1].node}" in " ".join(text.split())


def test_truncated_title_keeps_array_values() -> None:
    array_task = replace(
        make_task(7, m.TaskState.FAILED, args=("--script", "very-long")),
        array_index=3,
        values=(m.Value("lr", "0.1"), m.Value("depth", "5")),
    )
    assert titles.truncate_title(array_task, width=24) == "render-t… lr=0.1 depth=5"
    assert titles.truncate_title(replace(array_task, values=()), width=12) == "render-ti… 3"
    assert titles.truncate_title(array_task, width=60) == "render-tile --script very-long"
    assert titles.truncate_title(make_task(7, m.TaskState.FAILED), width=8) == "render-…"


def test_requeue_event_omits_the_previous_attempt() -> None:
    requeued = make_task(
        17, m.TaskState.PENDING, make_attempt(number=1, node="n2", outcome=m.AttemptOutcome.FAILED)
    )
    event = m.Event(index=12, time_ms=NOW, type="requeued", task=requeued, node="", message="")
    assert "n2" not in status.render_event(event).plain


def test_task_event_renders_as_one_line() -> None:
    running = make_task(
        17, m.TaskState.RUNNING, make_attempt(number=2, node="n2", outcome=m.AttemptOutcome.RUNNING)
    )
    event = m.Event(index=12, time_ms=NOW, type="running", task=running, node="", message="")
    line = status.render_event(event).plain
    assert line[TIME_WIDTH:] == "  t17    running     render-tile 42; on n2, attempt 2, token 1.58"


def test_job_event_renders_as_one_line() -> None:
    event = m.Event(index=14, time_ms=NOW, type="job_finished", task=None, node="", message="j3")
    _time, *words = status.render_event(event).plain.split()
    assert words == ["j3", "finished"]


def test_leader_event_renders_as_one_line() -> None:
    event = m.Event(index=13, time_ms=NOW, type="leader", task=None, node="n2", message="term 5")
    line = status.render_event(event).plain
    assert line[TIME_WIDTH:] == "  n2     leader      term 5"


@pytest.mark.parametrize(
    ("code", "stderr", "hints"),
    [
        ("127", "/usr/bin/bash: line 1: OUT: unbound variable", ["${OUT:-}"]),
        ("1", "job.sh: line 3: $1: unbound variable", ["${1:-}"]),
        ("2", "sh: 1: OUT: parameter not set", ["${OUT:-}"]),
        ("1", "zsh:1: OUT: parameter not set", ["${OUT:-}"]),
        ("127", "bash: line 1: OUT: parameter null or not set", []),
        ("127", "bash: line 1: bwa: command not found", ["install"]),
        ("127", "sh: 1: bwa: not found", ["install"]),
        ("127", "env: 'bwa': No such file or directory", ["install"]),
    ],
)
def test_hint_matches_the_shell_error(code: str, stderr: str, hints: list[str]) -> None:
    task = make_task(17, m.TaskState.FAILED, reason=stderr)
    text = tasks.format_outcome(replace(task, reason_fields={"status": code, "stderr": stderr}))
    assert [hint for hint in ("${OUT:-}", "${1:-}", "install") if hint in text] == hints
