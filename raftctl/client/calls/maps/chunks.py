"""Sends the chunks that `chunk_core` plans, and distributes their outcomes to the individual futures.

The function is pickled once, and each call's arguments separately.
``raftd.tasks.python.runners.chunks`` is the node side.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from raftctl.client.calls.core import Call
from raftctl.client.calls.driver import CallDriver
from raftctl.client.calls.futures import (
    Future,
    add_inline_callback,
    inherit_submission,
    is_marked_cleanup,
    map_items,
    output_context,
    peek_error,
    submit_time_s,
    write_error,
)
from raftctl.client.calls.maps.chunk_core import STRIPE_WIDTH, ChunkCore
from raftctl.client.serialization import parts, pickling
from raftd import errors
from raftd.errors.futures import ClusterLost, TaskCancelled
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import ReasonCode
from raftd.tasks.python.reporting.locations import encode_item
from raftd.tasks.python.runners.chunks import run_chunk, run_single
from raftd.tasks.python.state.stamps import Stamps

_CONNECTION_ERRORS = ClusterLost, errors.ClientClosed
_LIMIT_REASONS = ReasonCode.RESULT_TOO_LARGE, ReasonCode.MEMORY_LIMIT_EXCEEDED, ReasonCode.OUT_OF_MEMORY


class ChunkedFuture(Future[Any]):
    """The future for a call that may share its task with other calls.

    Attributes:
        index: the item's index in the map.
        arguments: the pickled arguments, followed by the item tag.
        refs: see `Call`.
        task: the chunk's future, or None while the call is unassigned.
    """

    def __init__(self, chunker: ChunkDriver, index: int, arguments: bytes, refs: object) -> None:
        super().__init__(None, (index,))
        self.index = index
        self._chunker = chunker
        self.arguments = arguments
        self.refs = refs
        self.task: Future[Any] | None = None
        self._is_cleanup = chunker.is_cleanup

    def running(self) -> bool:
        """Return whether the call's chunk is running."""
        task = self.task
        return task is not None and task.running()

    @property
    def needs_client(self) -> bool:
        """Whether the client may still have to send the call. Even an accepted chunk can return it unstarted."""
        if self.done() or self._chunker.is_cancelled:
            return False
        task = self.task
        return task is None or task.task_id is None or len(map_items(task)) > 1

    def cancel(self) -> bool:
        """Cancel the whole chunk unless it has started. ``map`` never cancels just one call."""
        if self.done():
            return self.cancelled()
        # Set before reading `task`, which the event loop may be about to assign.
        self._chunker.is_cancelled = True
        if (task := self.task) is not None and not task.cancel():
            return False
        return super().cancel()


class ChunkDriver:
    """Drives a `ChunkCore` for one ``map``. Tasks are sent and completed on the client's event loop.

    Args:
        function: an argumentless call that serves as a template and is never sent.
    """

    def __init__(self, driver: CallDriver, function: Call, max_in_flight: int) -> None:
        self.is_cancelled = False
        self.is_cleanup = is_marked_cleanup(function.future)
        self.tasks: set[Future[Any]] = set()  # the unfinished chunks
        self._driver = driver
        self._function = function
        self._context = contextvars.copy_context()  # the caller's, for the futures to capture
        self._core = ChunkCore[ChunkedFuture](max_in_flight)
        self._wakeup_pending = False  # whether `_send` is scheduled
        self._timer: asyncio.TimerHandle | None = None
        self._first_tasks: list[Future[Any]] | None = []  # None once any task is done
        self._connection_error: Exception | None = None  # fails all subsequent tasks

    def create_future(self, index: int, args: tuple[Any, ...], stamps: Stamps) -> ChunkedFuture | None:
        """Return a future for the call, or None if it cannot be chunked, for example because of large arguments.

        Args:
            stamps: see `pickling.dump_pieces`.
        """
        try:
            pieces = pickling.dump_arguments(args, by_name=self._function.pickled.by_name, stamps=stamps)
        except Exception:  # a regular call reports the error, or waits for future arguments
            return None
        if sum(map(len, pieces)) > parts.PAYLOAD_BYTES:
            return None
        return ChunkedFuture(self, index, b"".join(pieces) + encode_item(index), self._function.refs and args)

    def add(self, future: ChunkedFuture) -> None:
        """Queue a call for the next chunks."""
        self._core.pending.append(future)
        if self._core.is_ready or self._timer is None:
            self._wake()

    def flush(self) -> None:
        """Stop waiting for more calls to fill the chunks."""
        self._core.is_flushed = True
        self._wake()

    def _wake(self) -> None:
        if not self._wakeup_pending:
            self._wakeup_pending = True
            self._driver.call_soon(self._send)

    def _send(self) -> None:
        self._wakeup_pending = False
        loop = asyncio.get_running_loop()
        for futures in self._core.take_chunks(loop.time(), may_grow=self._may_grow()):
            self._start(futures)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # clear before reading `pending`, so that a concurrent `add` wakes the loop
        if self._core.pending:
            self._timer = loop.call_at(self._core.due_s, self._send)

    def _may_grow(self) -> bool:
        """Return False while the first results are late for another reason than slow calls.

        Growing the window then would send short calls individually.
        """
        age_s = time.monotonic() - submit_time_s(self._function.future)
        if self._core.awaits_startup(age_s, map(Future.running, self.tasks)):
            return False
        if self._first_tasks is None:
            return True
        is_accepted = any(task.task_id for task in self._first_tasks)
        awaits_output = any(task.node for task in self._first_tasks)  # set as soon as the result arrives
        return is_accepted and not awaits_output

    def _start(self, futures: list[ChunkedFuture]) -> None:
        items = [future.index for future in futures]
        forward_output = output_context(self._function.future) is not None
        task = self._context.run(Future[Any], self._driver, items, forward_output)
        inherit_submission(task, self._function.future)
        if self._first_tasks is not None and len(self._first_tasks) < STRIPE_WIDTH:
            self._first_tasks.append(task)
        self.tasks.add(task)
        for future in futures:
            future.task = task
        add_inline_callback(
            task, lambda done: self._driver.call_soon(partial(self._on_task_done, done, futures))
        )
        if self.is_cancelled:
            task.cancel()
        elif self._connection_error is not None:
            self._driver.fail(task, self._connection_error)
        else:
            rows, function = [future.arguments for future in futures], self._function
            if len(rows) == 1:
                pickled = function.pickled.passed_to(run_single, *rows)
            else:
                pickled = function.pickled.passed_to(run_chunk, rows)
            self._driver.start(Call(task, function.template, pickled, function.blobs, parent=function.parent))

    def _on_task_done(self, task: concurrent.futures.Future[Any], futures: list[ChunkedFuture]) -> None:
        assert isinstance(task, Future)
        self.tasks.discard(task)
        self._first_tasks = None
        error = peek_error(task)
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
            for future, (end, data) in zip(futures, iter_outcomes(task), strict=False):
                self._driver.complete(future, end, data)
        elif len(futures) == 1 or error is self._connection_error or not may_succeed_individually(task):
            for future in futures:
                _set_unless_cancelled(future.set_exception, error)
        else:
            remaining = futures  # the chunk may have exceeded a limit that individual calls would not
            if self._driver.dropped.includes(error):
                self._driver.dropped.retract(len(futures))
            announce_exceeded_limit(self._driver, task, len(futures))
        self._core.on_finished(ran_count, elapsed_s, remaining)
        self._wake()


def iter_outcomes(task: Future[Any]) -> Iterator[tuple[pb.TaskFinished, bytes]]:
    """Yield the outcome and the pickled result or exception of each call that a finished chunk ran."""
    outcomes, _ = task.result()
    succeeded = pb.TaskFinished(task_id=task.task_id or "", node=task.node, state=pb.TASK_STATE_SUCCEEDED)
    failed = pb.TaskFinished(task_id=task.task_id or "", node=task.node, state=pb.TASK_STATE_FAILED)
    for has_succeeded, data in outcomes:
        yield succeeded if has_succeeded else failed, data


def may_succeed_individually(task: Future[Any]) -> bool:
    """Return whether a failed chunk's calls should run again, one by one."""
    return not isinstance(peek_error(task), TaskCancelled) and write_error(task) is None


def announce_exceeded_limit(driver: CallDriver, task: Future[Any], call_count: int) -> None:
    """Announce that a failed chunk's calls will run again, if it exceeded a limit. Call this on the event loop."""
    if task.reason_code in _LIMIT_REASONS:
        text = f"{task.task_id} exceeded a limit; rerunning its {call_count} calls"
        driver.output.announce_rerun(task, text)


def _set_unless_cancelled(setter: Callable[[Any], None], outcome: object) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):
        setter(outcome)
