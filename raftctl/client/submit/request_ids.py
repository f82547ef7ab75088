"""Request ids, which make submissions idempotent.

The cluster deduplicates submissions by request id. It retains ids for a limited time and rejects older ones, whose
duplicates it could not detect. Every send therefore includes the id's age, which is unaffected by clock skew.
"""

from __future__ import annotations

import itertools
import os
import re
import time

from raftd.pb import scheduler_pb2 as pb

# `raftctl submit --file` appends each task's position in the file, such as ``-3``.
_ID_PATTERN = re.compile(r"([0-9a-f]{12})-[0-9a-f]{20}(?:-\d+)?")
# CLOCK_BOOTTIME keeps counting during suspend.
_ELAPSED_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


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
