"""Passes the outcomes of a pool's calls to its result objects, on one thread that also runs the callbacks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError
from functools import partial
from typing import Any

from raftctl.api.process_pool.cpython import Failure, IMapIterator, MapResult, Result
from raftctl.calls.futures import (
    Future,
    add_inline_callback,
    mark_read,
    peek_error,
    state_of,
)
from raftctl.calls.maps.chunks import ChunkDriver
from raftctl.calls.maps.outcomes import Deferred, Outcomes
from raftctl.calls.unread_failures import UnreadFailures
from raftd.errors import TaskFailed

CANCELLED = partial(CancelledError, "the pool was terminated, or the call was cancelled, before it finished")


class Delivery(Outcomes):
    """Receives the outcomes for one result object, in any order and from any thread. It stores none.

    It finds the result by its job number. So late outcomes of an aborted result are dropped, and a finished future does
    not keep its result alive.
    """

    def __init__(
        self, run: Callable[[Callable[[], object]], None], unfinished: dict[int, Result], job: int
    ) -> None:
        super().__init__()
        self._run = run
        self._unfinished = unfinished
        self._job = job
        self._chunker: ChunkDriver | None = None

    @property
    def is_finished(self) -> bool:
        """Whether the result needs no further outcomes."""
        return self._job not in self._unfinished

    def append(self, outcome: object) -> None:
        """Add the next call, as a `Deferred`."""
        assert isinstance(outcome, Deferred)
        index, future = self.count, outcome.future
        self.count += 1
        if not isinstance(future, ChunkDriver):
            add_inline_callback(future, partial(self._on_call_done, index))
        elif future is not self._chunker:
            self._chunker = future
            add_inline_callback(future, self._on_chunker_done)

    def __setitem__(self, index: int, outcome: object) -> None:
        self._run(partial(self._deliver, index, outcome))

    def for_groups(self, size: int, item_count: int) -> GroupDelivery:
        """Return a second receiver for the same result. See `GroupDelivery` for the arguments."""
        return GroupDelivery(self._run, self._unfinished, self._job, size, item_count)

    def end(self) -> None:
        """Tell an iterator that no further calls follow."""
        self._run(self._set_length)

    def abort(self, failure: Failure, *, runs_callback: bool) -> None:
        """Complete the result without its remaining outcomes."""
        self._run(partial(self._abort, failure, runs_callback))

    def _on_call_done(self, index: int, future: Any) -> None:
        self[index] = Deferred(future)

    def _on_chunker_done(self, chunker: Any) -> None:
        if type(failure := _outcome_of(chunker)) is Failure:  # some calls were never sent
            self.abort(failure, runs_callback=not chunker.cancelled())

    # --- on the delivery thread ---------------------------------------------------------------------------------------

    def _deliver(self, index: int, outcome: object) -> None:
        if (result := self._unfinished.get(self._job)) is not None:
            result.deliver(index, _outcome_of(outcome.future) if type(outcome) is Deferred else outcome)

    def _set_length(self) -> None:
        if isinstance(result := self._unfinished.get(self._job), IMapIterator):
            result.set_length(self.count)

    def _abort(self, failure: Failure, runs_callback: bool) -> None:
        if (result := self._unfinished.get(self._job)) is not None:
            result.abort(failure, runs_callback=runs_callback)


class GroupDelivery(Delivery):
    """Receives the outcomes of calls that each cover a group of a map's items. A call's index is its first item's.

    Args:
        size: the number of items in a group, except in the last one.
        item_count: the map's length.

    Attributes:
        unstarted: the items that their groups have not run, and those of groups that exceeded a limit.
    """

    def __init__(
        self,
        run: Callable[[Callable[[], object]], None],
        unfinished: dict[int, Result],
        job: int,
        size: int,
        item_count: int,
    ) -> None:
        super().__init__(run, unfinished, job)
        self._size = size
        self._item_count = item_count
        self.unstarted: deque[range] = deque()

    def items_at(self, index: int) -> range:
        """See `Outcomes.items_at`."""
        return range(index, min(index + self._size, self._item_count))

    def _deliver(self, index: int, outcome: Any) -> None:
        if isinstance(result := self._unfinished.get(self._job), MapResult):
            items = self.items_at(index)
            value: Any = _outcome_of(outcome.future) if type(outcome) is Deferred else outcome
            values = [value] * len(items) if type(value) is Failure else value
            if unstarted := items[len(values) :]:
                self.unstarted.append(unstarted)
            if values:
                result.deliver_all(index, values)


def _outcome_of(future: Future[Any]) -> object:
    """Return a finished call's result or `Failure`."""
    if future.cancelled():
        return Failure(CANCELLED)
    if (error := peek_error(future)) is not None:
        return Failure(partial(_read, error, state_of(future).failures))
    return future.result()


def _read(error: BaseException, failures: UnreadFailures | None) -> Exception:
    mark_read(error, failures)
    if isinstance(error, Exception):
        return error
    # A call's ``sys.exit()`` would otherwise end this program, as if it had succeeded.
    failed = TaskFailed(
        f"a call raised {error!r}", "return from the function, or raise an ordinary exception"
    )
    failed.__cause__ = error
    return failed
