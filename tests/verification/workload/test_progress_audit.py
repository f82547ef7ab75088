"""Progress audit tests: a small valid run passes, and every type of violation is reported."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from raftctl.client import models as m
from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from tests.verification.workload import ledger
from tests.verification.workload.job import WIDTH, build_diamonds
from tests.verification.workload.progress_audit import (
    ExplanationSample,
    ProgressSample,
    audit_executions,
    audit_progress,
)

pytestmark = pytest.mark.ci

PENDING, RUNNING, SUCCEEDED = TaskState.PENDING, TaskState.RUNNING, TaskState.SUCCEEDED


def task(number: int, index: int, job_id: str = "j1", state: TaskState = SUCCEEDED) -> m.Task:
    """Return a task with the token 1.NUMBER that reached this state at this log index."""
    attempt = m.Attempt(
        number=1,
        node="n1",
        slot=0,
        fencing_token=FencingToken(1, number),
        outcome=AttemptOutcome.SUCCEEDED,
        reason="",
        occupied_at_ms=1,
        started_at_ms=1,
        finished_at_ms=2,
        stopping=False,
    )
    return m.Task(
        f"t{number}", "", "noop", (), (), 0, state, job_id, None, "r", 1, 2, None, 0, 0, (attempt,), None, "", index
    )  # fmt: skip


def counts(index: int, succeeded: int, running: int = 0) -> ProgressSample:
    """Return a progress sample for the three-task job."""
    return ProgressSample("info", "j1", index, 3, 3 - succeeded - running, running, succeeded, 0, 0)


def explanation(number: int, index: int, state: TaskState, *waits: tuple[str, str]) -> ExplanationSample:
    """Return an explanation sample."""
    summary = f"t{number} is waiting for {waits[0][0] if waits else 'a slot'}"
    return ExplanationSample(f"t{number}", index, state, summary, waits, len(waits))


@dataclass
class Run:
    """A valid run: t1 and t2 finish at indexes 10 and 20, and their dependent t3 at 30."""

    tasks: list[m.Task] = field(default_factory=lambda: [task(1, 10), task(2, 20), task(3, 30)])
    counts: list[ProgressSample] = field(
        default_factory=lambda: [counts(5, 0), counts(10, 1), counts(12, 1, 1), counts(30, 3)]
    )
    explanations: list[ExplanationSample] = field(
        default_factory=lambda: [
            explanation(3, 9, PENDING, ("t1", "running"), ("t2", "pending")),
            explanation(3, 15, PENDING, ("t2", "running")),
            explanation(3, 25, RUNNING),
            explanation(3, 30, SUCCEEDED),
            explanation(1, 3, PENDING),
        ]
    )
    lines: list[str] = field(
        default_factory=lambda: [
            f"{kind} t{number} 1 1.{number} 1 7" for number in (1, 2, 3) for kind in ("start", "end")
        ]
    )

    def failures(self) -> list[str]:
        """Return the violations that the checks find."""
        edges = {"t3": ("t1", "t2")}
        violations = audit_progress({"j1": 3}, self.tasks, edges, self.counts, self.explanations)
        return violations + audit_executions(self.tasks, edges, ledger.parse("\n".join(self.lines)))


def test_a_run_with_true_reports_is_accepted() -> None:
    assert Run().failures() == []


def _replace_explanation(run: Run, position: int, **overrides: object) -> None:
    run.explanations[position] = dataclasses.replace(run.explanations[position], **overrides)  # type: ignore[arg-type]  # by name


VIOLATIONS: dict[str, tuple[Callable[[Run], object], str]] = {
    "a task is missing": (lambda run: run.tasks.pop(), "j1 has 2 tasks, not 3"),
    "a task has failed": (
        lambda run: run.tasks.__setitem__(2, task(3, 30, state=TaskState.FAILED)),
        "t3 is failed",
    ),
    "the counts do not add up": (
        lambda run: run.counts.__setitem__(1, dataclasses.replace(counts(10, 1), pending=1)),
        "the counts add up to 2",
    ),
    "the counts decrease": (lambda run: run.counts.append(counts(20, 2)), "the counts decreased"),
    "a task is counted too early": (
        lambda run: run.counts.insert(1, counts(9, 1)),
        "0 had succeeded by then",
    ),
    "a task is counted too late": (
        lambda run: run.counts.insert(3, counts(20, 1)),
        "2 had succeeded by then",
    ),
    "it still waits for an ended task": (
        lambda run: _replace_explanation(run, 1, waits_for=(("t1", "running"), ("t2", "running"))),
        "t3 does not wait for ['t1'] any more",
    ),
    "a dependency is missing": (
        lambda run: _replace_explanation(run, 0, waits_for=(("t1", "running"),)),
        "t3 also waits for ['t2']",
    ),
    "it waits for a task that it reports as ended": (
        lambda run: _replace_explanation(run, 1, waits_for=(("t2", "succeeded"),)),
        "t3 waits for ended tasks",
    ),
    "the summary gives another reason": (
        lambda run: _replace_explanation(run, 1, summary="t3 is about to start"),
        "but the summary does not say so",
    ),
    "an ended task is reported as running": (
        lambda run: run.explanations.append(explanation(3, 31, RUNNING)),
        "t3 ended at 30, but the explanation has another state",
    ),
    "a running task is reported as ended": (
        lambda run: _replace_explanation(run, 3, index=29),
        "t3 ended at 30",
    ),
    "it ran before its dependency": (
        lambda run: run.lines.insert(3, run.lines.pop(4)),
        "t3 ran before ['t2'] had ended",
    ),
    "it did not run to its end": (lambda run: run.lines.pop(), "t3 has not run to its end"),
    "it ran with an unknown token": (
        lambda run: run.lines.append("start t3 2 1.9 1 7"),
        "t3 ran, but is not recorded",
    ),
    "two attempts ran at the same time": (
        lambda run: run.lines.insert(5, "start t3 2 1.9 1 7"),
        "two attempts of t3 at the same time",
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_each_false_report_is_detected(name: str) -> None:
    break_it, expected = VIOLATIONS[name]
    run = Run()
    break_it(run)
    assert any(expected in message for message in run.failures()), run.failures()


def test_the_layers_of_a_graph_of_diamonds_are_connected() -> None:
    after = build_diamonds(1_000)
    assert len(after) == 1_000
    assert after[:2] == [(), (0,)]
    assert after[WIDTH + 1] == tuple(range(1, WIDTH + 1))
    assert after[WIDTH + 2] == (WIDTH + 1,)
    assert after[999] == tuple(range(991, 999))
