"""Progress audit tests: a small valid run passes, and every type of violation is reported."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftctl.client import models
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


def make_task(number: int, index: int, job_id: str = "j1", state: TaskState = SUCCEEDED) -> models.Task:
    """Return a task with the token 1.NUMBER that reached this state at this log index."""
    attempt = models.Attempt(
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
    return models.Task(
        task_id=f"t{number}",
        name="",
        kind="noop",
        args=(),
        env_names=(),
        priority=0,
        state=state,
        job_id=job_id,
        array_index=None,
        request_id="r",
        submitted_at_ms=1,
        finished_at_ms=2,
        not_before_ms=None,
        retries=0,
        run_timeout_ms=0,
        attempts=(attempt,),
        result=None,
        reason="",
        _changed_index=index,
    )


def make_progress(index: int, succeeded: int, running: int = 0) -> ProgressSample:
    """Return a progress sample for the three-task job."""
    pending = 3 - succeeded - running
    return ProgressSample(
        source="info",
        job_id="j1",
        index=index,
        total=3,
        pending=pending,
        running=running,
        succeeded=succeeded,
        failed=0,
        cancelled=0,
    )


def make_explanation(number: int, index: int, state: TaskState, **waits: str) -> ExplanationSample:
    """Return an explanation of task tNUMBER at a log index. ``waits`` maps its unmet dependencies to their states."""
    blocker = next(iter(waits), "a slot")
    summary = f"t{number} is waiting for {blocker}"
    return ExplanationSample(f"t{number}", index, state, summary, tuple(waits.items()), len(waits))


@dataclass
class RecordedRun:
    """A valid run: t1 and t2 finish at indexes 10 and 20, and their dependent t3 at 30."""

    tasks: list[models.Task] = field(
        default_factory=lambda: [make_task(1, index=10), make_task(2, index=20), make_task(3, index=30)]
    )
    progress: list[ProgressSample] = field(
        default_factory=lambda: [
            make_progress(index=5, succeeded=0),
            make_progress(index=10, succeeded=1),
            make_progress(index=12, succeeded=1, running=1),
            make_progress(index=30, succeeded=3),
        ]
    )
    explanations: list[ExplanationSample] = field(
        default_factory=lambda: [
            make_explanation(3, index=9, state=PENDING, t1="running", t2="pending"),
            make_explanation(3, index=15, state=PENDING, t2="running"),
            make_explanation(3, index=25, state=RUNNING),
            make_explanation(3, index=30, state=SUCCEEDED),
            make_explanation(1, index=3, state=PENDING),
        ]
    )
    # EVENT TASK ATTEMPT TOKEN NANOSECONDS PID
    ledger_lines: list[str] = field(
        default_factory=lambda: [
            f"{kind} t{number} 1 1.{number} 1 7" for number in (1, 2, 3) for kind in ("start", "end")
        ]
    )

    def violations(self) -> list[str]:
        """Return the violations that the checks find."""
        edges = {"t3": ("t1", "t2")}
        violations = audit_progress({"j1": 3}, self.tasks, edges, self.progress, self.explanations)
        return violations + audit_executions(self.tasks, edges, ledger.parse("\n".join(self.ledger_lines)))


def assert_violation(run: RecordedRun, expected: str) -> None:
    violations = run.violations()
    assert any(expected in message for message in violations), violations


def test_valid_run_has_no_violations() -> None:
    assert RecordedRun().violations() == []


def test_missing_task_is_reported() -> None:
    run = RecordedRun()
    run.tasks.pop()
    assert_violation(run, "j1 has 2 tasks, not 3")


def test_failed_task_is_reported() -> None:
    run = RecordedRun()
    run.tasks[2] = make_task(3, index=30, state=TaskState.FAILED)
    assert_violation(run, "t3 is failed")


def test_inconsistent_total_is_reported() -> None:
    run = RecordedRun()
    run.progress[1] = dataclasses.replace(run.progress[1], pending=1)
    assert_violation(run, "the counts add up to 2")


@pytest.mark.parametrize(
    ("position", "sample", "expected"),
    [
        pytest.param(4, make_progress(index=20, succeeded=2), "the counts decreased", id="regresses"),
        pytest.param(1, make_progress(index=9, succeeded=1), "0 had succeeded by then", id="ahead"),
        pytest.param(3, make_progress(index=20, succeeded=1), "2 had succeeded by then", id="behind"),
    ],
)
def test_inaccurate_progress_is_reported(position: int, sample: ProgressSample, expected: str) -> None:
    run = RecordedRun()
    run.progress.insert(position, sample)
    assert_violation(run, expected)


@pytest.mark.parametrize(
    ("position", "overrides", "expected"),
    [
        pytest.param(
            0, {"waits_for": (("t1", "running"),)}, "t3 also waits for ['t2']", id="dependency omitted"
        ),
        pytest.param(
            1,
            {"waits_for": (("t1", "running"), ("t2", "running"))},
            "t3 no longer waits for ['t1']",
            id="met dependency listed",
        ),
        pytest.param(
            1,
            {"waits_for": (("t2", "succeeded"),)},
            "t3 waits for finished tasks",
            id="finished dependency listed",
        ),
        pytest.param(
            1,
            {"summary": "t3 is about to start"},
            "unmet dependencies that the summary omits",
            id="wrong summary",
        ),
        pytest.param(3, {"index": 29}, "t3 finished at 30", id="finished too early"),
    ],
)
def test_inaccurate_explanation_is_reported(position: int, overrides: dict[str, Any], expected: str) -> None:
    run = RecordedRun()
    run.explanations[position] = dataclasses.replace(run.explanations[position], **overrides)
    assert_violation(run, expected)


def test_stale_explanation_is_reported() -> None:
    run = RecordedRun()
    run.explanations.append(make_explanation(3, index=31, state=RUNNING))
    assert_violation(run, "t3 finished at 30, but the explanation has another state")


def test_start_before_dependency_finishes_is_reported() -> None:
    run = RecordedRun()
    t3_start = run.ledger_lines.pop(4)
    run.ledger_lines.insert(3, t3_start)  # before the end of t2
    assert_violation(run, "t3 ran before ['t2'] had finished")


def test_incomplete_attempt_is_reported() -> None:
    run = RecordedRun()
    run.ledger_lines.pop()
    assert_violation(run, "t3 did not complete its last attempt")


def test_unrecorded_attempt_is_reported() -> None:
    run = RecordedRun()
    run.ledger_lines.append("start t3 2 1.9 1 7")
    assert_violation(run, "t3 ran, but is not recorded")


def test_overlapping_attempts_are_reported() -> None:
    run = RecordedRun()
    run.ledger_lines.insert(-1, "start t3 2 1.9 1 7")
    assert_violation(run, "attempts of t3 overlap")


def test_build_diamonds_connects_consecutive_layers() -> None:
    after = build_diamonds(1_000)
    assert len(after) == 1_000
    assert after[:2] == [(), (0,)]
    assert after[WIDTH + 1] == tuple(range(1, WIDTH + 1))
    assert after[WIDTH + 2] == (WIDTH + 1,)
    assert after[999] == tuple(range(999 - WIDTH, 999))
