"""Makes sure that a program learns of call output that did not reach its stdout or stderr.

Output that the program could not write becomes an error. Output that the cluster could not deliver becomes a note.
"""

from __future__ import annotations

import contextvars
import math
import os
import threading
import time
from collections.abc import Sequence

from raftctl.base.record import Record
from raftctl.base.text import pluralize
from raftctl.client.calls.output_printer import LineWriter
from raftctl.client.models import OutputStream

QUIET_S = 60.0
"""A lost node affects many calls that may have printed nothing. For this long after a note, they are only counted."""

MAX_LISTED_TASKS = 5


_unreceived: dict[WriteErrors, OSError] = {}
"""Each client's first write error that the program has not received. It outlives the client."""
os.register_at_fork(after_in_child=_unreceived.clear)


def take_all_write_errors() -> list[OSError]:
    """Return the write errors that the program has not received from any client. It must not exit with status 0."""
    return [error for owner in list(_unreceived) if (error := owner.take()) is not None]


class WriteErrors:
    """Tracks whether the program has received one client's write errors. Thread-safe.

    A broken stdout fails many calls at once. A program that receives one of these errors has been told about all calls
    that it had submitted by then, so it can handle the failure of a ``map`` once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._received_s = -math.inf
        self._result_thread: threading.Thread | None = None

    def add(self, error: OSError, submitted_s: float) -> None:
        """Record the error of a call that was submitted at this monotonic time. Call this on the result thread."""
        with self._lock:
            self._result_thread = threading.current_thread()
            if submitted_s > self._received_s:
                _unreceived.setdefault(self, error)

    def on_received(self) -> None:
        """Record that a future has returned or raised a write error."""
        if threading.current_thread() is not self._result_thread:  # which only passes it to a dependent call
            with self._lock:
                _unreceived.pop(self, None)
                self._received_s = time.monotonic()

    def take(self) -> OSError | None:
        """Return the first error that the program has not received, and count it as received."""
        with self._lock:
            if self in _unreceived:
                self._received_s = time.monotonic()
            return _unreceived.pop(self, None)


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

    def __init__(self, write_errors: WriteErrors) -> None:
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
            self._print(f"an unknown amount of the output of {_list_tasks(losses)} may be missing", losses[0])

    def _print(self, summary: str, example: Loss) -> None:
        text = f"{summary}: {example.reason}; try: raftctl logs {example.task_id}"
        stderr = LineWriter(OutputStream.STDERR, self._context)
        stderr.write(f"note: {text}\n".encode(errors="backslashreplace"))
        if stderr.error is not None:
            stderr.error.add_note(text)
            self._write_errors.add(stderr.error, self._submitted_s)


def _list_tasks(losses: Sequence[Loss]) -> str:
    task_ids = list(dict.fromkeys(loss.task_id for loss in losses))
    listed, other_count = ", ".join(task_ids[:MAX_LISTED_TASKS]), len(task_ids) - MAX_LISTED_TASKS
    return f"{listed} and {pluralize(other_count, 'other task')}" if other_count > 0 else listed
