"""Chunks of a user-specified size (``chunksize``).

Each chunk is one ordinary call. ``Client.map`` still returns a future per item, which `split_futures` derives from the
chunk's future. ``raftd.calls.wrappers.chunks.EachItem`` is the node side.
"""

# ruff: noqa: SLF001  # an item shares its chunk's internal state, which `Future` hides from users

from __future__ import annotations

import concurrent.futures
import operator
import threading
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, cast

from raftctl.calls.decoding import set_outcome
from raftctl.calls.futures import Future, add_inline_callback, notify_cancelled
from raftctl.calls.serialization import pickling
from raftd.calls.wrappers.chunks import EachRow, ItemsFailed
from raftd.errors import DeserializationError
from raftd.pb import scheduler_pb2 as pb

Row = tuple[Any, ...]
"""One call's arguments."""


def validate_chunksize(size: int) -> None:
    """Raise TypeError or ValueError unless the size is a positive integer."""
    if operator.index(size) < 1:
        raise ValueError("chunksize must be >= 1.")


def split_rows(rows: Iterator[Row], size: int) -> Iterator[list[Row]]:
    """Yield chunks of `size` rows. The last one may be shorter."""
    while chunk := list(islice(rows, size)):
        yield chunk


def map_items(fn: object, index: int, args: Row) -> Sequence[int]:
    """Return the indexes of the items that a map's call covers: several if it is a chunk."""
    if isinstance(fn, EachRow):
        start, rows = args
        return range(start, start + len(rows))
    return (index,)


class _LazyCondition:
    """A ``threading.Condition`` that is only a lock until a thread waits on it.

    A real one accounts for two thirds of a future's memory, and few of a million items ever have a waiter.
    """

    __slots__ = ("_condition", "_lock")

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._condition: threading.Condition | None = None

    def acquire(self) -> None:
        self._lock.acquire()

    def release(self, *_: object) -> None:
        self._lock.release()

    __enter__, __exit__ = acquire, release

    def wait(self, timeout: float | None) -> bool:
        if self._condition is None:
            self._condition = threading.Condition(self._lock)
        return self._condition.wait(timeout)

    def notify_all(self) -> None:
        if self._condition is not None:
            self._condition.notify_all()


class ItemFuture(Future[Any]):
    """The future for one item in a chunk."""

    def __init__(self, chunk: Future[Any], index: int) -> None:
        super().__init__(chunk._owner, (index,))
        self._condition = cast(threading.Condition, _LazyCondition())
        self._chunk = chunk
        self._call.is_named = chunk._call.is_named

    @property
    def task_id(self) -> str | None:  # type: ignore[override]  # only the chunk's id is ever assigned
        """The chunk's task id."""
        return self._chunk.task_id

    def running(self) -> bool:
        """Return whether the chunk is running."""
        return self._chunk.running()

    def cancel(self) -> bool:
        """Cancel the whole chunk unless it has started. Return whether it is cancelled."""
        return self._chunk.cancel() and concurrent.futures.Future.cancel(self)

    def _check_deadlock(self) -> None:
        self._chunk._check_deadlock()


def split_futures(chunks: Iterable[Future[Any]]) -> list[Future[Any]]:
    """Return a future for each item in the chunks, in order."""
    futures: list[Future[Any]] = []
    for chunk in chunks:
        items = {index: ItemFuture(chunk, index) for index in chunk._call.items}
        futures += items.values()
        add_inline_callback(chunk, partial(_on_chunk_done, items))
    return futures


def _on_chunk_done(items: dict[int, ItemFuture], chunk: concurrent.futures.Future[Any]) -> None:
    assert isinstance(chunk, Future)
    if chunk._call.on_read is not None:
        for item in items.values():
            item._call.on_read = chunk._call.on_read
    if chunk.cancelled():
        for item in items.values():
            item.reason_code = chunk.reason_code
            concurrent.futures.Future.cancel(item)
            notify_cancelled(item)
    elif chunk._exception is None or isinstance(chunk._exception, ItemsFailed):
        try:
            _distribute_outcomes(chunk, items)
        except DeserializationError as error:
            _fail_all(chunk, items, error)
    else:
        _fail_all(chunk, items, chunk._exception)
    items.clear()  # each item references the chunk, which must not keep the other items alive


def _distribute_outcomes(chunk: Future[Any], items: dict[int, ItemFuture]) -> None:
    """Give each item its own result or exception. Raises DeserializationError before completing any of them."""
    task_id = chunk.task_id or ""
    if isinstance(chunk._exception, ItemsFailed):
        results, errors = pickling.load_value(task_id, chunk._exception.results), chunk._exception.errors
    else:
        results, errors = chunk._result, {}
    if not isinstance(results, list) or len(results) != len(items):
        raise DeserializationError(
            f"{task_id} did not return a result for each of its {len(items)} items", "rerun the map"
        )
    failed = pb.TaskFinished(
        task_id=task_id, node=chunk.node, state=pb.TASK_STATE_FAILED, reason_code=chunk.reason_code or ""
    )
    for (index, item), result in zip(items.items(), results, strict=True):
        item.node, item._call.write_error = chunk.node, chunk._call.write_error
        if index in errors:
            set_outcome(item, failed, errors[index])
        elif chunk._call.write_error is not None:
            item.set_exception(chunk._call.write_error)
        else:
            item.set_result(result)
    results.clear()  # the items own them now


def _fail_all(chunk: Future[Any], items: dict[int, ItemFuture], error: BaseException) -> None:
    for item in items.values():
        item.node, item.reason_code = chunk.node, chunk.reason_code
        item.set_exception(error)
