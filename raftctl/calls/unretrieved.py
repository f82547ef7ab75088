"""Tracks failures that only this process knows of: calls that never became tasks, and output that it could not write.

A program that only submits work never looks at its futures. Like asyncio's "exception was never retrieved", closing the
client or exiting therefore reports such a failure, unless a future has already delivered it.
"""

from __future__ import annotations

import math
import os
import threading
import time
import weakref

from raftctl.base.text import pluralize
from raftd import errors
from raftd.errors.futures import ClusterLost

_TAG = "_raftctl_tracker"
"""The attribute by which an error names its tracker. It is a string, because errors get pickled."""

_RETRIEVED_S = "_raftctl_retrieved_s"
"""The attribute that holds when the program last received an error.

An accepted call can deliver a shared error before the first unacknowledged call is recorded with it.
"""

_trackers = weakref.WeakValueDictionary[str, "UnretrievedErrors"]()
_pending: set[UnretrievedErrors] = set()  # strong references, because the client may be garbage collected
os.register_at_fork(after_in_child=_trackers.clear)


class UnretrievedErrors:
    """One client's failures of one kind. Thread-safe.

    One cause fails many calls. A program that retrieves one of the errors has been told about all calls that it had
    submitted by then, so it can handle the failure of a ``map`` once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tag = os.urandom(8).hex()
        self._count = 0
        self._first: BaseException | None = None
        self._retrieved_s = -math.inf
        _trackers[self._tag] = self

    def record(self, error: BaseException, submitted_s: float, count: int = 1) -> None:
        """Record the failure of calls that were submitted at this monotonic time, before their futures complete."""
        vars(error)[_TAG] = self._tag
        with self._lock:
            if submitted_s > max(self._retrieved_s, vars(error).get(_RETRIEVED_S, -math.inf)):
                self._first = self._first if self._count else error
                self._count += count
                _pending.add(self)

    def includes(self, error: BaseException) -> bool:
        """Return whether this error was recorded here."""
        return vars(error).get(_TAG) == self._tag

    def retract(self, count: int) -> None:
        """Discount calls that the client is resubmitting."""
        with self._lock:
            self._count = max(self._count - count, 0)

    def take(self) -> BaseException | None:
        """Return an error that reports the unretrieved failures, if any, and count them as retrieved."""
        with self._lock:
            _pending.discard(self)
            count, first, self._count, self._first = self._count, self._first, 0, None
            self._retrieved_s = time.monotonic()
        return self._summarize(first, count) if first is not None and count else None

    def _summarize(self, first: BaseException, count: int) -> BaseException:
        return first


class DroppedCalls(UnretrievedErrors):
    """One client's calls that failed before the cluster acknowledged them."""

    def _summarize(self, first: BaseException, count: int) -> BaseException:
        message, hint = (
            (first.message, first.hint) if isinstance(first, errors.RaftdError) else (repr(first), "")
        )
        error_type = ClusterLost if isinstance(first, ClusterLost) else errors.ClientClosed
        error = error_type(f"{describe_unacknowledged(count)}: {message}", hint)
        error.__cause__ = first
        return error


def is_tracked(error: BaseException) -> bool:
    """Return whether any `UnretrievedErrors` has recorded this error."""
    return vars(error).get(_TAG, "") in _trackers


def mark_retrieved(error: BaseException) -> None:
    """Record that the program has received a future's error."""
    if isinstance(error, errors.RaftdError):  # leave the program's own exceptions unchanged
        vars(error)[_RETRIEVED_S] = time.monotonic()  # before reading the tag, which `record` sets first
    if tracker := _trackers.get(vars(error).get(_TAG, "")):
        tracker.take()


def take_all_errors() -> list[BaseException]:
    """Return the unretrieved errors of all clients. Later failures of the calls made so far are not reported."""
    trackers = [tracker for reference in _trackers.valuerefs() if (tracker := reference()) is not None]
    return [error for tracker in trackers if (error := tracker.take()) is not None]


def format_error(error: BaseException) -> str:
    """Return an error's message and notes."""
    return "\n".join([str(error), *getattr(error, "__notes__", ())])


def describe_unacknowledged(count: int) -> str:
    """Return the start of a message about calls that never became tasks, as far as the client knows."""
    pronoun = "it" if count == 1 else "them"
    return f"{pluralize(count, 'call')} may not run, because the cluster has not acknowledged {pronoun}"


def loop_stopped_error() -> errors.RaftdError:
    """Return the error for calls that an unclosed `AsyncClient` had not sent when its event loop stopped."""
    return errors.RaftdError("the event loop stopped first", "async with AsyncClient() as client: ...")
