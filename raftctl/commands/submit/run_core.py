"""Decides what `raftctl run` does if the user presses Ctrl-C, and with which status it ends.

Nothing here does any input or output: `raftctl.commands.submit.run_program` gets the signals and calls the cluster.
"""

from __future__ import annotations

from enum import Enum, auto

from raftctl.client.models import AttemptOutcome, Task, TaskState
from raftd.errors import ExitCode

FIRST_SPECIAL_STATUS = 126
"""From this exit status on, a program could not be started, or a signal has ended it. Shells print a message then."""


class Reaction(Enum):
    """What to do after Ctrl-C."""

    INTERRUPT = auto()  # send SIGINT to the program; cancel the task if the program does not run
    CANCEL = auto()
    LEAVE = auto()  # end at once


class RunCore:
    """Counts how often the user has pressed Ctrl-C."""

    def __init__(self) -> None:
        self._interrupts = 0

    def on_interrupt(self) -> Reaction:
        """Return what to do now: the program can end itself, then the cluster ends it, then nothing is waited for."""
        self._interrupts += 1
        return (Reaction.INTERRUPT, Reaction.CANCEL, Reaction.LEAVE)[min(self._interrupts, 3) - 1]

    def exit_status(self, task: Task) -> tuple[int, bool]:
        """Return the exit status for a task that has ended, and whether to print how it ended.

        A failure of the program itself needs no message: the program has written what it has to say.
        """
        if task.state is TaskState.SUCCEEDED:
            return 0, False
        last = task.last_attempt
        status = None if last is None else last.exit_status
        if self._interrupts and (task.state is TaskState.CANCELLED or status in (0, ExitCode.INTERRUPTED)):
            return ExitCode.INTERRUPTED, False
        if last is None or status is None:
            return ExitCode.NOT_RUN, True
        is_plain = last.outcome is AttemptOutcome.FAILED and 0 < status < FIRST_SPECIAL_STATUS
        return status or ExitCode.NOT_RUN, not is_plain
