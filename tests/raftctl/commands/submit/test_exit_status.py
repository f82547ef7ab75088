"""The exit status of ``raftctl run``."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.client.models import AttemptOutcome, Task, TaskState
from raftctl.commands.submit.run_program import exit_status
from tests.raftctl.views.samples import attempt, task

SUCCEEDED, FAILED, CANCELLED = TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED


def finished_task(
    state: TaskState, status: int | None, outcome: AttemptOutcome = AttemptOutcome.FAILED
) -> Task:
    return task(1, state, replace(attempt(outcome=outcome), exit_status=status))


@pytest.mark.parametrize(
    ("found", "interrupts", "status", "is_printed"),
    [
        (finished_task(SUCCEEDED, 0, AttemptOutcome.SUCCEEDED), 0, 0, False),
        (finished_task(SUCCEEDED, 0, AttemptOutcome.SUCCEEDED), 1, 0, False),  # it has handled the signal
        (finished_task(FAILED, 3), 0, 3, False),
        (finished_task(FAILED, 3), 1, 3, False),
        (finished_task(FAILED, 127), 0, 127, True),
        (finished_task(FAILED, 130), 1, 130, False),
        (finished_task(FAILED, 130), 0, 130, True),  # another user has interrupted it
        (finished_task(FAILED, 137), 0, 137, True),
        (
            finished_task(FAILED, 0, AttemptOutcome.TIMED_OUT),
            0,
            125,
            True,
        ),  # it has ended itself after SIGTERM
        (finished_task(FAILED, 143, AttemptOutcome.TIMED_OUT), 0, 143, True),
        (finished_task(FAILED, None), 0, 125, True),
        (finished_task(FAILED, 0), 0, 125, True),  # a process that it had left has exceeded a limit
        (finished_task(FAILED, 0), 1, 130, False),  # Ctrl-C has ended the wait for such a process
        (finished_task(CANCELLED, 143, AttemptOutcome.CANCELLED), 2, 130, False),
        (
            finished_task(CANCELLED, 143, AttemptOutcome.CANCELLED),
            0,
            143,
            True,
        ),  # another user has cancelled it
        (task(1, CANCELLED), 1, 130, False),  # it was still in the queue
        (task(1, CANCELLED), 0, 125, True),
    ],
)
def test_the_exit_status_is_that_of_the_program(
    found: Task, interrupts: int, status: int, is_printed: bool
) -> None:
    assert exit_status(found, was_interrupted=interrupts > 0) == (status, is_printed)
