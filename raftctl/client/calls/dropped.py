"""Tracks calls that failed before they became tasks.

Such a call leaves no trace in the cluster, and a program that only submits work never looks at its future. Like
asyncio's "exception was never retrieved", closing the client or exiting therefore reports the failure, unless the
program has already seen it.
"""

from __future__ import annotations

import os
import threading
import weakref

from raftctl.base.text import pluralize
from raftd import errors
from raftd.errors.futures import ClusterLost

_unreported: set[DroppedCalls] = set()  # strong references, because the client may be garbage collected
os.register_at_fork(after_in_child=_unreported.clear)


class DroppedCalls:
    """One client's dropped calls. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._count = 0
        self._cause: BaseException | None = None
        self._errors = weakref.WeakValueDictionary[int, errors.RaftdError]()

    def includes(self, error: BaseException | None) -> bool:
        """Return whether calls were dropped with this error."""
        return error is not None and (error is self._cause or id(error) in self._errors)

    def record(self, count: int, error: BaseException) -> None:
        """Record calls, before their futures fail with `error`."""
        with self._lock:
            self._count += count
            self._cause = error
            if isinstance(error, errors.RaftdError):  # built-in exceptions do not support weak references
                self._errors[id(error)] = error
            _unreported.add(self)

    def take_error(self) -> errors.RaftdError | None:
        """Return an error that reports the calls recorded since the last report, if any."""
        with self._lock:
            _unreported.discard(self)
            count, cause, self._count, self._cause = self._count, self._cause, 0, None
        if cause is None:
            return None
        message, hint = (
            (cause.message, cause.hint) if isinstance(cause, errors.RaftdError) else (repr(cause), "")
        )
        error_type = ClusterLost if isinstance(cause, ClusterLost) else errors.ClientClosed
        error = error_type(f"{describe_unacknowledged(count)}: {message}", hint)
        error.__cause__ = cause
        return error


def describe_unacknowledged(count: int) -> str:
    """Return the start of a message about calls that never became tasks, as far as the client knows."""
    pronoun = "it" if count == 1 else "them"
    return f"{pluralize(count, 'call')} may not run, because the cluster has not acknowledged {pronoun}"


def loop_stopped_error() -> errors.RaftdError:
    """Return the error for calls that an unclosed `AsyncClient` had not sent when its event loop stopped."""
    return errors.RaftdError("the event loop stopped first", "async with AsyncClient() as client: ...")


def mark_retrieved(error: BaseException | None) -> None:
    """Record that the program has received a future's error. One such error stands for all of a client's so far."""
    for dropped in tuple(_unreported):
        if dropped.includes(error):
            dropped.take_error()


def take_all_errors() -> list[errors.RaftdError]:
    """Return the unreported errors of all clients."""
    return [error for dropped in tuple(_unreported) if (error := dropped.take_error())]
