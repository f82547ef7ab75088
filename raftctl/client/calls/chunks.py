"""Sends the calls of a ``map`` in the chunks that `chunk_core` chooses, and gives each call its result or exception.

The function is pickled once, and the arguments of each call by themselves. ``raftd.tasks.chunks`` runs them.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

from raftctl.client import errors, parts, pickling
from raftctl.client.calls.chunk_core import ChunkCore
from raftctl.client.calls.core import Call
from raftctl.client.calls.driver import CallDriver
from raftctl.client.calls.futures import Future, add_inline_callback
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.chunks import run_chunk, run_single

_CONNECTION_ERRORS = errors.ClusterLost, errors.ClientClosed


class ChunkedFuture(Future[Any]):
    """The future of a call that may share its task with others.

    Attributes:
        arguments: the pickled arguments.
        kept: see `Call`.
        task: the future of its chunk; None while it has none.
    """

    def __init__(self, chunker: ChunkDriver, arguments: bytes, refs: object) -> None:
        super().__init__()
        self._chunker = chunker
        self.arguments = arguments
        self.refs = refs
        self.task: Future[Any] | None = None

    def running(self) -> bool:
        """Return whether its chunk runs."""
        task = self.task
        return task is not None and task.running()

    def cancel(self) -> bool:
        """Cancel the call and the others of its chunk, unless that has started. ``map`` never cancels only one call."""
        if self.done():
            return self.cancelled()
        self._chunker.is_cancelled = True  # before `task` is read: the event loop may be about to set it
        if (task := self.task) is not None and not task.cancel():
            self.task_id = task.task_id
            return False
        return super().cancel()


class ChunkDriver:
    """The calls of one ``map``. The private methods that send and end tasks run on the client's event loop.

    Args:
        calls: sends the tasks.
        function: a call of the function without arguments. It is never sent.
        max_in_flight: see `ChunkCore`.

    Attributes:
        is_cancelled: whether calls that have not started are no longer wanted.
    """

    def __init__(self, driver: CallDriver, function: Call, max_in_flight: int) -> None:
        self.is_cancelled = False
        self._driver = driver
        self._function = function
        self._core = ChunkCore[ChunkedFuture](max_in_flight)
        self._wakeup_pending = False  # whether the event loop is going to run `_send`
        self._timer: asyncio.TimerHandle | None = None
        self._is_reachable = False  # whether the cluster has accepted a task
        self._last_task: Future[Any] | None = None  # the task that was sent last, until a task ends
        self._connection_error: BaseException | None = None  # why no further task can be sent

    def create_future(self, args: tuple[Any, ...]) -> ChunkedFuture | None:
        """Return the future for a call; None if it must be an ordinary call, for example with large arguments."""
        try:
            pieces = pickling.dump_arguments(args, by_name=self._function.pickled.by_name)
        except Exception:  # an ordinary call reports this error, or waits for the futures among the arguments
            return None
        if sum(map(len, pieces)) > parts.PAYLOAD_BYTES:
            return None
        return ChunkedFuture(self, b"".join(pieces), self._function.refs and args)

    def add(self, future: ChunkedFuture) -> None:
        """Send a call, now or together with later ones."""
        self._core.pending.append(future)
        if self._core.is_ready or self._timer is None:
            self._wake()

    def flush(self) -> None:
        """Stop waiting for further calls to fill the chunks."""
        self._core.is_flushed = True
        self._wake()

    def _wake(self) -> None:
        if not self._wakeup_pending:
            self._wakeup_pending = True
            self._driver.call_soon(self._send)

    def _send(self) -> None:
        self._wakeup_pending = False
        loop = asyncio.get_running_loop()
        self._is_reachable |= self._last_task is not None and self._last_task.task_id is not None
        for futures in self._core.take_chunks(loop.time(), is_reachable=self._is_reachable):
            self._start(futures)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # before `pending` is read: `add` must wake the loop for later calls
        if self._core.pending:
            self._timer = loop.call_at(self._core.due_s, self._send)

    def _start(self, futures: list[ChunkedFuture]) -> None:
        task = self._last_task = Future[Any](self._driver)
        for future in futures:
            future.task = task
        add_inline_callback(
            task, lambda done: self._driver.call_soon(partial(self._on_task_done, done, futures))
        )
        if self.is_cancelled:
            task.cancel()
        elif self._connection_error is not None:
            task.set_exception(self._connection_error)
        else:
            rows, function = [future.arguments for future in futures], self._function
            if len(rows) == 1:
                pickled = function.pickled.passed_to(run_single, *rows)
            else:
                pickled = function.pickled.passed_to(run_chunk, rows)
            self._driver.start(Call(task, function.template, pickled, function.blobs))

    def _on_task_done(self, task: concurrent.futures.Future[Any], futures: list[ChunkedFuture]) -> None:
        assert isinstance(task, Future)
        self._is_reachable, self._last_task = True, None
        error = task.error
        if isinstance(error, _CONNECTION_ERRORS) and not isinstance(
            error.__cause__, pickling.RemoteTraceback
        ):
            self._connection_error = error
        for future in futures:
            future.task = None
        ran_count, elapsed_s, remaining = 0, 0.0, futures[:0]
        if task.cancelled():
            for future in futures:
                concurrent.futures.Future.cancel(future)
        elif error is None and len(futures) == 1:
            ran_count, (value, elapsed_s) = 1, task.result()
            _set_unless_cancelled(futures[0].set_result, value)
        elif error is None:
            outcomes, elapsed_s = task.result()
            ran_count, remaining = len(outcomes), futures[len(outcomes) :]
            self._complete(task.task_id or "", futures, outcomes)
        elif len(futures) == 1 or isinstance(error, errors.TaskCancelled):
            for future in futures:
                _set_unless_cancelled(future.set_exception, error)
        else:
            remaining = futures  # for example, the chunk has exceeded a limit that its calls alone may keep
        self._core.on_finished(ran_count, elapsed_s, remaining)
        self._wake()

    def _complete(
        self, task_id: str, futures: list[ChunkedFuture], outcomes: list[tuple[bool, bytes]]
    ) -> None:
        succeeded = pb.TaskEnd(task_id=task_id, state=pb.TASK_STATE_SUCCEEDED)
        failed = pb.TaskEnd(task_id=task_id, state=pb.TASK_STATE_FAILED)
        for future, (has_succeeded, data) in zip(futures, outcomes, strict=False):
            self._driver.complete(future, succeeded if has_succeeded else failed, data)


def _set_unless_cancelled(setter: Callable[[Any], None], outcome: object) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):  # the call was cancelled meanwhile
        setter(outcome)
