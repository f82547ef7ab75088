"""Reports call output that the cluster could not deliver, or that stderr did not accept."""

from __future__ import annotations

import contextvars
import math
import time
from collections.abc import Sequence

from raftctl.base.record import Record
from raftctl.base.text import pluralize
from raftctl.calls.output.output_printer import LineWriter
from raftctl.calls.unretrieved import UnretrievedErrors
from raftctl.client.models import OutputStream

QUIET_S = 60.0
"""A lost node affects many calls that may have printed nothing. For this long after a note, they are only counted."""

MAX_LISTED_TASKS = 5


class Loss(Record):
    """Part of a task's output that is missing. A size of 0 means that it is unknown."""

    task_id: str
    size_bytes: int
    reason: str


class LossReporter:
    """Reports missing output on stderr, which logging configuration cannot silence. Use it on the result thread.

    Args:
        write_errors: receives a note that stderr did not accept.
    """

    def __init__(self, write_errors: UnretrievedErrors) -> None:
        self._write_errors = write_errors
        self._deferred: list[Loss] = []  # of unknown size
        self._context = contextvars.Context()
        self._submitted_s = self._quiet_until_s = -math.inf

    def report(self, losses: Sequence[Loss], context: contextvars.Context, submitted_s: float) -> None:
        """Print a note with the total size. `context` and `submitted_s` are those of the latest affected call."""
        self._context, self._submitted_s = context, submitted_s
        self._deferred += (loss for loss in losses if not loss.size_bytes)
        if measured := [loss for loss in losses if loss.size_bytes]:
            size_bytes = sum(loss.size_bytes for loss in measured)
            self._print(
                f"{size_bytes:,} bytes of the output of {_list_tasks(measured)} are missing", measured[0]
            )
        if self._deferred and time.monotonic() >= self._quiet_until_s:
            self._quiet_until_s = time.monotonic() + QUIET_S
            self.flush()

    def flush(self) -> None:
        """Report the losses that were only counted so far."""
        losses, self._deferred = self._deferred, []
        if losses:
            self._print(
                f"if {_list_tasks(losses)} printed anything that was not shown, it is missing", losses[0]
            )

    def _print(self, summary: str, example: Loss) -> None:
        text = f"{summary}: {example.reason}; try: raftctl logs {example.task_id}"
        stderr = LineWriter(OutputStream.STDERR, self._context)
        stderr.write(f"note: {text}\n".encode(errors="backslashreplace"))
        if stderr.error is not None:
            stderr.error.add_note(text)
            self._write_errors.record(stderr.error, self._submitted_s)


def _list_tasks(losses: Sequence[Loss]) -> str:
    task_ids = list(dict.fromkeys(loss.task_id for loss in losses))
    listed, other_count = ", ".join(task_ids[:MAX_LISTED_TASKS]), len(task_ids) - MAX_LISTED_TASKS
    return f"{listed} and {pluralize(other_count, 'other task')}" if other_count > 0 else listed
