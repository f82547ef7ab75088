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


def make_finished_task(
    state: TaskState, status: int | None, outcome: AttemptOutcome = AttemptOutcome.FAILED
) -> Task:
    return make_task(1, state, replace(make_attempt(outcome=outcome), exit_status=status))


@pytest.mark.parametrize(
    ("final_task", "interrupts", "status", "is_printed"),
    [
        (make_finished_task(SUCCEEDED, 0, AttemptOutcome.SUCCEEDED), 0, 0, False),
        # The program handled Ctrl-C.
        (make_finished_task(SUCCEEDED, 0, AttemptOutcome.SUCCEEDED), 1, 0, False),
        (make_finished_task(FAILED, 3), 0, 3, False),
        (make_finished_task(FAILED, 3), 1, 3, False),
        (make_finished_task(FAILED, 127), 0, 127, True),
        (make_finished_task(FAILED, 130), 1, 130, False),
        (make_finished_task(FAILED, 130), 0, 130, True),  # interrupted by another user
        (make_finished_task(FAILED, 137), 0, 137, True),
        # The program exited cleanly on SIGTERM.
        (make_finished_task(FAILED, 0, AttemptOutcome.TIMED_OUT), 0, 125, True),
        (make_finished_task(FAILED, 143, AttemptOutcome.TIMED_OUT), 0, 143, True),
        (make_finished_task(FAILED, None), 0, 125, True),
        (make_finished_task(FAILED, 0), 0, 125, True),  # a background process exceeded a limit
        (make_finished_task(FAILED, 0), 1, 130, False),  # Ctrl-C while waiting for a background process
        (make_finished_task(CANCELLED, 143, AttemptOutcome.CANCELLED), 2, 130, False),
        # Another user cancelled the task.
        (make_finished_task(CANCELLED, 143, AttemptOutcome.CANCELLED), 0, 143, True),
        (make_task(1, CANCELLED), 1, 130, False),  # still queued
        (make_task(1, CANCELLED), 0, 125, True),
    ],
)
def test_exit_status_reflects_program_outcome(
    final_task: Task, interrupts: int, status: int, is_printed: bool
) -> None:
    """As in a shell, 128 + N means signal N. 125 means that the program's own status does not show the failure."""
    assert exit_status(final_task, was_interrupted=interrupts > 0) == (status, is_printed)
