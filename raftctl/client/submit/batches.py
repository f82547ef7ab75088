"""The limits of one submission request, and batching within them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftctl.client import wire
from raftctl.client.submission import Submission
from raftd.errors import InvalidRequest
from raftd.pb import scheduler_pb2 as pb

MAX_BATCH_SIZE = 500
MAX_BATCH_TASKS = 10_000  # counting every task in a job array
MAX_BATCH_BYTES = 1024 * 1024


class RequestBudget:
    """Tracks one request against the batch limits. The first submission always fits."""

    def __init__(self) -> None:
        self._count = 0
        self._task_count = 0
        self._size_bytes = 0

    def try_add(self, message: pb.Submission) -> bool:
        """Add a submission and return whether it fits. After False, the budget is spent and must be replaced."""
        self._task_count += wire.task_count(message)
        self._size_bytes += message.ByteSize()
        self._count += 1
        return self._count == 1 or (
            self._count <= MAX_BATCH_SIZE
            and self._task_count <= MAX_BATCH_TASKS
            and self._size_bytes <= MAX_BATCH_BYTES
        )


def split_batches(submissions: Sequence[Submission]) -> Iterator[Sequence[Submission]]:
    """Split submissions into batches that each fit in one request."""
    start, budget = 0, RequestBudget()
    for end, submission in enumerate(submissions if len(submissions) > 1 else ()):  # one always fits
        try:
            message = wire.encode_submission(submission)
        except InvalidRequest:
            continue  # rejected locally, so it takes up no space
        if not budget.try_add(message):
            yield submissions[start:end]
            start, budget = end, RequestBudget()
            budget.try_add(message)
    if start < len(submissions):
        yield submissions[start:]
