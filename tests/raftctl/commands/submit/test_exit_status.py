"""The exit status of ``raftctl run``."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.client.models import AttemptOutcome, Task, TaskState
from raftctl.commands.submit.run_program import exit_status
from tests.raftctl.views.samples import make_attempt, make_task

SUCCEEDED = TaskState.SUCCEEDED
FAILED = TaskState.FAILED
CANCELLED = TaskState.CANCELLED

NOT_RUN = 125  # the program's own status does not show the failure
NOT_FOUND = 127
# As in a shell, 128 + N means signal N.
INTERRUPTED = 130
KILLED = 137
TERMINATED = 143


def make_finished_task(
    state: TaskState, status: int | None, outcome: AttemptOutcome = AttemptOutcome.FAILED
) -> Task:
    return make_task(1, state, replace(make_attempt(outcome=outcome), exit_status=status))


@pytest.mark.parametrize("was_interrupted", [False, True])
@pytest.mark.parametrize(
    ("task", "expected"),
    [
        pytest.param(
            make_finished_task(SUCCEEDED, status=0, outcome=AttemptOutcome.SUCCEEDED), 0, id="success"
        ),
        pytest.param(make_finished_task(FAILED, status=3), 3, id="failure"),
    ],
)
def test_ordinary_exit_status_is_returned_silently(task: Task, expected: int, was_interrupted: bool) -> None:
    status, is_printed = exit_status(task, was_interrupted=was_interrupted)
    assert status == expected
    assert is_printed is False


@pytest.mark.parametrize(
    "task",
    [
        pytest.param(make_finished_task(FAILED, INTERRUPTED), id="program-interrupted"),
        pytest.param(make_finished_task(FAILED, status=0), id="waiting-for-background-process"),
        pytest.param(make_finished_task(CANCELLED, TERMINATED, AttemptOutcome.CANCELLED), id="cancelled"),
        pytest.param(make_task(1, CANCELLED), id="still-queued"),
    ],
)
def test_ctrl_c_exits_silently(task: Task) -> None:
    status, is_printed = exit_status(task, was_interrupted=True)
    assert status == INTERRUPTED
    assert is_printed is False


@pytest.mark.parametrize(
    ("state", "program_status", "outcome"),
    [
        pytest.param(FAILED, NOT_FOUND, AttemptOutcome.FAILED, id="command-not-found"),
        pytest.param(FAILED, INTERRUPTED, AttemptOutcome.FAILED, id="interrupted-by-another-user"),
        pytest.param(FAILED, KILLED, AttemptOutcome.FAILED, id="killed"),
        pytest.param(FAILED, TERMINATED, AttemptOutcome.TIMED_OUT, id="timed-out"),
        pytest.param(CANCELLED, TERMINATED, AttemptOutcome.CANCELLED, id="cancelled-by-another-user"),
    ],
)
def test_abnormal_exit_status_is_returned_and_explained(
    state: TaskState, program_status: int, outcome: AttemptOutcome
) -> None:
    task = make_finished_task(state, program_status, outcome)
    status, is_printed = exit_status(task, was_interrupted=False)
    assert status == program_status
    assert is_printed is True


@pytest.mark.parametrize(
    "task",
    [
        pytest.param(
            make_finished_task(FAILED, status=0, outcome=AttemptOutcome.TIMED_OUT), id="clean-exit-on-timeout"
        ),
        pytest.param(make_finished_task(FAILED, status=None), id="no-exit-status"),
        pytest.param(make_finished_task(FAILED, status=0), id="background-process-exceeded-limit"),
        pytest.param(make_task(1, CANCELLED), id="cancelled-while-queued"),
    ],
)
def test_failure_without_failing_status_is_explained(task: Task) -> None:
    status, is_printed = exit_status(task, was_interrupted=False)
    assert status == NOT_RUN
    assert is_printed is True
