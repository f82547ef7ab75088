"""Request ids, and sending many submissions in few requests.

If a submission is sent twice with the same request id, the cluster creates only one task. The cluster remembers ids
only for some time. It refuses older ids, because it could not detect a duplicate. So the client sends the age of the id
with every try. The age is right even if the clock of this machine shows a wrong date.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

from raftctl.client import wire
from raftctl.client.errors import InvalidRequest, PayloadTooLarge
from raftctl.client.models import Submission
from raftctl.client.program.runtime_env import RuntimeEnv
from raftd.pb import scheduler_pb2 as pb
from raftd.wire.stream import MAX_MESSAGE_BYTES

# `raftctl submit --file` appends the position of the task in the file, such as ``-3``, to its own request id.
_ID_PATTERN = re.compile(r"([0-9a-f]{12})-[0-9a-f]{20}(?:-\d+)?")
# This clock continues while the machine sleeps.
_ELAPSED_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

MAX_SUBMISSION_BYTES = MAX_MESSAGE_BYTES - 64 * 1024
"""The size of the largest submission. The rest of a message is for what the client adds, such as the environment."""


def _elapsed_ms() -> int:
    return time.clock_gettime_ns(_ELAPSED_CLOCK) // 1_000_000


_CLOCK_OFFSET_MS = max(1, time.time_ns() // 1_000_000) - _elapsed_ms()


def _wall_clock_ms() -> int:
    """Return the current date in milliseconds. If the clock is set while this process runs, that has no effect."""
    return _CLOCK_OFFSET_MS + _elapsed_ms()


_IMPORTED_MS = _wall_clock_ms()


_ID_BITS = 80


_counter: list[itertools.count[int]] = []


def _seed_counter() -> None:
    """Let the ids of this process begin at a random number. A fork calls this, too, so that its ids differ."""
    _counter[:] = [itertools.count(int.from_bytes(os.urandom(_ID_BITS // 8)))]


_seed_counter()
os.register_at_fork(after_in_child=_seed_counter)


def new_request_id() -> str:
    """Return a new id: ``<milliseconds since 1970, 12 hex digits>-<80 bits, hex>``.

    The bits count up from a random number. New random bits for each id would give up the interpreter's lock each time,
    and wait until the thread of the caller releases it.
    """
    return f"{_wall_clock_ms():012x}-{next(_counter[0]) % (1 << _ID_BITS):020x}"


def is_generated_id(request_id: str) -> bool:
    """Return whether `new_request_id` made this id in this process, so that no user can have chosen it."""
    match = _ID_PATTERN.fullmatch(request_id)
    return match is not None and int(match.group(1), 16) >= _IMPORTED_MS


def encode_submission(submission: Submission) -> pb.Submission:
    """Return the message of a submission. Create a request id if it has none.

    Raises:
        InvalidRequest: the submission is invalid.
        PayloadTooLarge: no node accepts a message of this size. The node would end the stream.
    """
    message = wire.encode_submission(submission)
    message.request_id = message.request_id or new_request_id()
    if message.ByteSize() > MAX_SUBMISSION_BYTES:
        raise PayloadTooLarge(
            f"the submission has {message.ByteSize():,} bytes, and the limit is {MAX_SUBMISSION_BYTES:,}",
            "store large data with `blob_put`, or send it as a file",
        )
    return message


def encode_submissions(
    submissions: Sequence[Submission], runtime_env: RuntimeEnv
) -> tuple[Iterable[pb.Submission], Mapping[int, InvalidRequest], Mapping[str, bytes]]:
    """Convert submissions to messages.

    Args:
        surroundings: the directory and environment that the tasks get from this program.

    Returns:
        The messages of the valid submissions, the errors of the others by position, and the blobs to store before you
        send the messages.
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
    """Return how many milliseconds ago `new_request_id` made this id, in this or an earlier process.

    Returns:
        None if the age is not known: the id has another format, or the clock of this machine was set back.
    """
    match = _ID_PATTERN.fullmatch(request_id)
    age = -1 if match is None else _wall_clock_ms() - int(match.group(1), 16)
    return None if age < 0 else age


def set_request_age(request: pb.Submission | pb.Graph | pb.RetryItem) -> None:
    """Write into a request how old its request id is. Call this before every try, because the age grows.

    The cluster refuses ids that are too old (see the docstring of this module).
    """
    age = request_age_ms(request.request_id)
    if age is None:
        request.ClearField("request_age_ms")
    else:
        request.request_age_ms = age


MAX_BATCH_SIZE = 500
MAX_BATCH_TASKS = 10_000  # the maximum number of tasks in one request; each task of an array counts
MAX_BATCH_BYTES = 1024 * 1024


class RequestBudget:
    """The space that is left in one request. The first submission always fits."""

    def __init__(self) -> None:
        self._count = 0
        self._task_count = 0
        self._size_bytes = 0

    def try_add(self, message: pb.Submission) -> bool:
        """Count a submission, and return whether it fits into the request.

        If it does not fit, the caller must send the request without it, and create a new `RequestBudget` for the next request.
        """
        self._task_count += wire.task_count(message)
        self._size_bytes += message.ByteSize()
        self._count += 1
        return self._count == 1 or (
            self._count <= MAX_BATCH_SIZE
            and self._task_count <= MAX_BATCH_TASKS
            and self._size_bytes <= MAX_BATCH_BYTES
        )


def split_batches(submissions: Sequence[Submission]) -> Iterator[Sequence[Submission]]:
    """Split submissions into batches, each of which fits into one request."""
    start, budget = 0, RequestBudget()
    for end, submission in enumerate(submissions):
        try:
            message = wire.encode_submission(submission)
        except InvalidRequest:
            continue  # an invalid submission is refused before it is sent, so it takes no space in a request
        if not budget.try_add(message):
            yield submissions[start:end]
            start, budget = end, RequestBudget()
            budget.try_add(message)
    if start < len(submissions):
        yield submissions[start:]
