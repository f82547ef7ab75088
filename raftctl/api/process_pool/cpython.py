"""Adapts ``multiprocessing``'s pool, results and processes. No other module of `Pool` uses their private names.

The ``cpython`` check runs CPython's own tests against them.
"""

# The type stubs omit the private names.
# mypy: disable-error-code="attr-defined, union-attr"
# ruff: noqa: SLF001

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from multiprocessing import pool
from typing import Any, TypeVar

log = logging.getLogger(__name__)  # errors go to stderr by default

T = TypeVar("T")

Callback = Callable[[Any], object] | None


class Failure(Exception):
    """Takes an error's place in a result, to learn when the program reads it.

    Args:
        read: returns the error.
    """

    def __init__(self, read: Callable[[], Exception]) -> None:
        self.read = read


class BasePool(pool.Pool, ABC):
    """The standard pool's state, without its processes and threads.

    Attributes:
        unfinished: the results that are not complete, by job number. They add and remove themselves.
    """

    _state = pool.INIT  # for the finalizer, if a subclass's constructor raises

    def __init__(self) -> None:
        self._state = pool.RUN
        self._cache = self.unfinished = dict[int, Result]()

    @property
    def _processes(self) -> int:
        """Libraries read this attribute to divide their work."""
        return self._count_slots()

    @abstractmethod
    def _count_slots(self) -> int:
        """Return how many calls can run concurrently."""

    def __repr__(self) -> str:
        return f"<raftctl.Pool state={self._state}>"


def is_running(owner: BasePool) -> bool:
    """Return whether a pool accepts calls."""
    return owner._state == pool.RUN


def mark_stopped(owner: BasePool, *, is_terminated: bool) -> None:
    """Make a pool reject further calls."""
    if is_terminated or is_running(owner):
        owner._state = pool.TERMINATE if is_terminated else pool.CLOSE


def job_number(result: Result) -> int:
    """Return a result's key in `BasePool.unfinished`."""
    return int(result._job)


class ApplyResult(pool.ApplyResult[T]):
    """The result of one call."""

    def __init__(self, owner: BasePool, callback: Callback, error_callback: Callback) -> None:
        pool.ApplyResult.__init__(self, owner, _guard(callback), _guard(error_callback))

    def get(self, timeout: float | None = None) -> T:
        """Wait for the result and return it, or raise its error."""
        try:
            return super().get(timeout)
        except Failure as failure:
            error = failure.with_traceback(None).read()
        raise error  # outside the handler, which would become its context

    def successful(self) -> bool:
        """Return whether there was no error. Raises ValueError if the result is not ready."""
        if not (is_successful := super().successful()):
            self._value.read()
        return is_successful

    def deliver(self, index: int, value: object) -> None:
        """Store a call's result or `Failure`. After the last one, run the callback."""
        self._set(index, (type(value) is not Failure, value))

    def abort(self, failure: Failure, *, runs_callback: bool) -> None:
        """Complete the result with a failure, unless it already has one."""
        if not runs_callback:
            self._error_callback = None
        self._number_left = 1
        self.deliver(0, failure)


class MapResult(ApplyResult[list[T]], pool.MapResult[T]):
    """The results of `length` calls, or the first error to arrive."""

    def __init__(self, owner: BasePool, length: int, callback: Callback, error_callback: Callback) -> None:
        pool.MapResult.__init__(self, owner, min(length, 1), length, _guard(callback), _guard(error_callback))

    def deliver(self, index: int, value: object) -> None:
        """See `ApplyResult.deliver`."""
        self._set(index, (False, value) if type(value) is Failure else (True, [value]))

    def deliver_all(self, start: int, values: list[Any]) -> None:
        """Like `deliver`, for consecutive calls. Either all values are failures, or none."""
        if self._success:
            self._value[start : start + len(values)] = values
        self._number_left -= len(values) - 1
        self.deliver(start, values[0])


class IMapIterator(pool.IMapIterator):  # type: ignore[type-arg]  # not subscriptable at run time
    """Yields results in the order of the input. It continues after a call's error.

    Args:
        progress: set after it has received or yielded an outcome.

    Attributes:
        finished_count: how many outcomes it has received.
    """

    def __init__(self, owner: BasePool, progress: threading.Event) -> None:
        super().__init__(owner)
        self.finished_count = 0
        self._progress = progress

    @property
    def read_count(self) -> int:
        """The number of outcomes yielded."""
        with self._cond:
            return int(self._index - len(self._items))

    def next(self, timeout: float | None = None) -> Any:
        """Wait for the next result and return it, or raise its error."""
        try:
            return super().next(timeout)
        except Failure as failure:
            error = failure.read()
        finally:
            self._report_progress()
        if isinstance(error, StopIteration):  # it would end the caller's loop, as if all calls had succeeded
            raise RuntimeError("a call raised StopIteration") from error
        raise error

    __next__ = next

    def deliver(self, index: int, value: object) -> None:
        """Store a call's result or `Failure`."""
        self._set(index, (type(value) is not Failure, value))
        self.finished_count += 1
        self._report_progress()

    def _report_progress(self) -> None:
        if not self._progress.is_set():  # setting it takes longer than delivering a result
            self._progress.set()

    def set_length(self, length: int) -> None:
        """Record that the input has ended after this many items."""
        self._set_length(length)

    def abort(self, failure: Failure, *, runs_callback: bool) -> None:  # it has none
        """Make a failure the next and last outcome."""
        self._unsorted.clear()
        self._length = self._index + 1
        self.deliver(self._index, failure)


class IMapUnorderedIterator(IMapIterator, pool.IMapUnorderedIterator):  # type: ignore[type-arg]  # likewise
    """Yields results as they arrive."""


Result = ApplyResult[Any] | IMapIterator


def _guard(callback: Callback) -> Callback:
    return None if callback is None else partial(_run_callback, callback)


def _run_callback(callback: Callable[[Any], object], value: object) -> None:
    try:
        callback(value.read() if type(value) is Failure else value)
    except BaseException:  # including SystemExit: the result must still become ready
        log.exception("exception in a pool callback")


def create_initializer() -> Callable[..., object]:
    """Return a function that names its process, and then calls its first argument, if any, with the others.

    It is a local function, which is pickled by value, so that nodes of any version can run it.
    """

    def initialize(initializer: Callable[..., object] | None, *initargs: Any) -> object:
        from multiprocessing import current_process

        from raftd.tasks.context import current_context

        # An attempt runs in one process, so the counter of a process's first attempt is unique.
        number = int(current_context().fencing_token.partition(".")[2])
        process = current_process()
        process.name, process._identity = f"PoolWorker-{number}", (number,)
        return None if initializer is None else initializer(*initargs)

    return initialize
