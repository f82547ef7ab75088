"""Request ids, submission encoding and batching.

The cluster deduplicates submissions by request id. It retains ids for a limited time and rejects older ones, whose
duplicates it could not detect. Every send therefore includes the id's age, which is unaffected by clock skew.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

from raftctl.client import wire
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.submission import Submission
from raftd.errors import InvalidRequest, PayloadTooLarge
from raftd.pb import scheduler_pb2 as pb
from raftd.wire.stream import MAX_MESSAGE_BYTES

# `raftctl submit --file` appends each task's position in the file, such as ``-3``.
_ID_PATTERN = re.compile(r"([0-9a-f]{12})-[0-9a-f]{20}(?:-\d+)?")
# CLOCK_BOOTTIME keeps counting during suspend.
_ELAPSED_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

MAX_SUBMISSION_BYTES = MAX_MESSAGE_BYTES - 64 * 1024
"""Leaves headroom in a message for fields that the client adds, such as the environment."""


def _elapsed_ms() -> int:
    return time.clock_gettime_ns(_ELAPSED_CLOCK) // 1_000_000


_CLOCK_OFFSET_MS = max(1, time.time_ns() // 1_000_000) - _elapsed_ms()


def _wall_clock_ms() -> int:
    """Return Unix time in milliseconds, ignoring clock adjustments since import."""
    return _CLOCK_OFFSET_MS + _elapsed_ms()


_IMPORTED_MS = _wall_clock_ms()


_ID_BITS = 80


_counter: list[itertools.count[int]] = []


def _seed_counter() -> None:
    """Start the id counter at a random value. Forked children reseed it to avoid collisions."""
    _counter[:] = [itertools.count(int.from_bytes(os.urandom(_ID_BITS // 8)))]


_seed_counter()
os.register_at_fork(after_in_child=_seed_counter)


def new_request_id() -> str:
    """Return a new id: ``<Unix time in ms, 12 hex digits>-<80-bit counter, hex>``.

    A randomly seeded counter avoids calling ``os.urandom`` per id, which would release the GIL and then wait for the
    user's thread to yield it.
    """
    return f"{_wall_clock_ms():012x}-{next(_counter[0]) % (1 << _ID_BITS):020x}"


def is_generated_id(request_id: str) -> bool:
    """Return whether this process generated the id, as opposed to a user supplying it."""
    match = _ID_PATTERN.fullmatch(request_id)
    return match is not None and int(match.group(1), 16) >= _IMPORTED_MS


def encode_submission(submission: Submission) -> pb.Submission:
    """Encode a submission, assigning a request id if it has none.

    Raises:
        InvalidRequest: the submission is invalid.
        PayloadTooLarge: it exceeds the message size limit, which would make the node close the stream.
    """
    message = wire.encode_submission(submission)
    wire.mark_detached(message)
    message.request_id = message.request_id or new_request_id()
    if message.ByteSize() > MAX_SUBMISSION_BYTES:
        raise PayloadTooLarge(
            f"submission too large: {message.ByteSize():,} bytes (limit {MAX_SUBMISSION_BYTES:,})",
            "store large data with `client.blobs.put`, or send it as a file",
        )
    return message


def encode_submissions(
    submissions: Sequence[Submission], runtime_env: RuntimeEnvPacker
) -> tuple[Iterable[pb.Submission], Mapping[int, InvalidRequest], Mapping[str, bytes]]:
    """Encode submissions and attach the runtime environment.

    Returns:
        The valid messages, the errors by position, and the blobs to upload before sending.
    """
    messages: dict[int, pb.Submission] = {}
    invalid: dict[int, InvalidRequest] = {}
    for position, submission in enumerate(submissions):
        try:
            messages[position] = encode_submission(submission)
        except InvalidRequest as error:
            invalid[position] = error
    blobs, failures = runtime_env.add_to_all(messages, submissions)
    for position in failures:
        del messages[position]
        invalid[position] = failures[position]
    return messages.values(), invalid, blobs


def request_age_ms(request_id: str) -> int | None:
    """Return the age of an id that `new_request_id` generated in any process.

    Return None if the id has another format or the clock was set back.
    """
    match = _ID_PATTERN.fullmatch(request_id)
    age = -1 if match is None else _wall_clock_ms() - int(match.group(1), 16)
    return None if age < 0 else age


def set_request_age(request: pb.Submission | pb.Graph | pb.RetryItem) -> None:
    """Stamp a request with its id's current age. Call this before every send."""
    age = request_age_ms(request.request_id)
    if age is None:
        request.ClearField("request_age_ms")
    else:
        request.request_age_ms = age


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
    for end, submission in enumerate(submissions):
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
