"""Sends the chunks that `chunk_core` plans, and stores their calls' outcomes.

The function is pickled once, and each call's arguments separately. A future takes 2 kB, so a call gets one only if it
fails or warns. ``raftd.calls.wrappers.chunks`` is the node side.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import threading
import time
from array import array
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from raftctl.calls.call import Call
from raftctl.calls.decoding import fail_call, set_outcome
from raftctl.calls.driver import SETUP_FAILURES, CallDriver
from raftctl.calls.futures import (
    Future,
    add_inline_callback,
    add_running_note,
    peek_error,
    record_interrupted_wait,
    state_of,
    watch_failure,
)
from raftctl.calls.maps.chunk_core import STRIPE_WIDTH, ChunkCore, Forecast
from raftctl.calls.maps.outcomes import Deferred, Outcomes
from raftctl.calls.maps.pickled_rows import PickledRow, Pieces, create_row, index_of, size_of
from raftctl.calls.serialization import pickling
from raftd import errors
from raftd.base.locations import encode_item
from raftd.calls.reporting import call_warnings
from raftd.calls.wrappers.chunks import run_chunk, run_single
from raftd.errors.futures import ClusterLost, TaskCancelled
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import ReasonCode

_CONNECTION_ERRORS = ClusterLost, errors.ClientClosed
_LIMIT_REASONS = ReasonCode.RESULT_TOO_LARGE, ReasonCode.MEMORY_LIMIT_EXCEEDED, ReasonCode.OUT_OF_MEMORY


class ChunkDriver(Future[None]):
    """Drives a `ChunkCore` for one ``map``, on the client's event loop.

    As a future, it stands for all its calls: it is done once it is closed and none of them is in flight or can still be
    sent. If any were never sent, it is cancelled or has the reason as its exception.

    Args:
        function: an argumentless call that serves as a template and is never sent.
        outcomes: receives each call's result, or a `Deferred` that raises its error.
        may_chunk, forecast: see `ChunkCore`.

    Attributes:
        tasks: the futures of the unfinished chunks.
        call_count, finished_count, failed_count: a call whose outcome the client could not learn is not finished.
        connection_error: why the client cannot reach the cluster any more.
    """

    def __init__(
        self,
        driver: CallDriver,
        function: Call,
        max_in_flight: int,
        outcomes: Outcomes,
        *,
        may_chunk: bool,
        forecast: Forecast | None = None,
    ) -> None:
        super().__init__()
        state_of(self).inherit_submission(state_of(function.future))
        self.tasks: set[Future[Any]] = set()
        self.call_count = self.finished_count = self.failed_count = 0
        self.connection_error: BaseException | None = None
        self._driver = driver
        self._function = function
        self._outcomes = outcomes
        self._context = contextvars.copy_context()  # the caller's, for the futures to capture
        self._core = ChunkCore[PickledRow](
            max_in_flight,
            index_of,
            size_of,
            partial(_count_running, self.tasks),
            may_chunk=may_chunk,
            forecast=forecast,
        )
        self._refs: dict[int, object] = {}  # by index; see `Call`
        self._slot_query: asyncio.Task[None] | None = None
        self._close_lock = threading.RLock()  # keeps calls from being added during `close`
        self._is_cancelled = False
        self._setup_error: BaseException | None = None  # see `_give_up`
        self._sent_count = 0  # the calls in tasks that have not returned them
        self._wakeup_pending = False  # whether `_send` is scheduled
        self._timer: asyncio.TimerHandle | None = None
        self._first_tasks: list[Future[Any]] | None = []  # None once any task is done
        self._changed = changed = threading.Event()  # set after new outcomes, and when there will be no more
        add_inline_callback(self, lambda _: changed.set())
        driver.completer.start()

    @property
    def running_tasks(self) -> list[Future[Any]]:
        """The futures of the running chunks."""
        return list(filter(Future.running, self.tasks.copy()))

    @property
    def chunk_size(self) -> int:
        """How many calls would share the next task."""
        return self._core.chunk_size

    @property
    def elapsed_s(self) -> float:
        """The total duration of the measured calls."""
        return self._core.elapsed_s

    @property
    def needs_client(self) -> bool:
        """Whether the client may still have to send calls. Even an accepted chunk can return some unstarted."""
        if self.done() or self._is_cancelled:
            return False
        unfinished_count = self.call_count - self.finished_count  # first, because both numbers decrease
        return sum(task.task_id is not None for task in self.tasks.copy()) < unfinished_count

    def add(self, args: tuple[Any, ...], pieces: Pieces, placeholder: Deferred) -> bool:
        """Queue a call as the map's next item, or return False if this driver is closed.

        Args:
            pieces: the result of `RowPickler.dump`.
            placeholder: refers to this driver, and is the item's outcome until the call finishes.
        """
        with self._close_lock:
            if self._core.is_flushed:
                return False
            index = self._outcomes.count
            if self._function.refs and not pickling.are_atomic(args):
                self._refs[index] = args
            self._outcomes.append(placeholder)
            self.call_count += 1
            self._core.pending.append(create_row(pieces, index))
        if not self._wakeup_pending and (self._timer is None or self._core.is_ready):
            self._wake()
        return True

    def close(self) -> None:
        """Accept no more calls, and stop waiting for them to fill the chunks. Idempotent."""
        with self._close_lock:
            self._core.is_flushed = True
        self._driver.inbox.call_soon(self._send)  # Ctrl-C may have interrupted `_wake`

    def cancel(self) -> bool:
        """Cancel all calls except those in running chunks. Return False, because the event loop completes this."""
        self._is_cancelled = True  # first, because the event loop may be about to start a chunk
        for task in self.tasks.copy():
            task.cancel()
        self.close()
        return False

    def abandon(self) -> None:
        """Like `cancel`, but release the map's reader now, because the event loop is about to stop."""
        self.cancel()
        super().cancel()

    def wait_for(self, index: int, deadline_s: float | None) -> None:
        """Wait until an item's placeholder is replaced, or until a monotonic time. Raises like `Future.result`."""
        try:
            while True:
                self._changed.clear()
                is_done, outcome = self.done(), self._outcomes[index]
                if type(outcome) is not Deferred or outcome.future is not self:
                    return
                if is_done:
                    raise self.error or concurrent.futures.CancelledError
                if not self._changed.wait(None if deadline_s is None else deadline_s - time.monotonic()):
                    raise self._timeout_error(index)
        except KeyboardInterrupt as interrupt:
            record_interrupted_wait([self], interrupt)
            raise

    def _timeout_error(self, index: int) -> TimeoutError:
        error = TimeoutError()
        for task in self.running_tasks:
            if index in state_of(task).items:
                add_running_note(error, task)
        return error

    def _wake(self) -> None:
        if not self._wakeup_pending:
            self._wakeup_pending = True
            self._driver.inbox.call_soon(self._send)

    # --- on the event loop --------------------------------------------------------------------------------------------

    def _send(self) -> None:
        self._wakeup_pending = False
        loop = asyncio.get_running_loop()
        is_stopped = self._is_cancelled or self.connection_error is not None or self._setup_error is not None
        for rows in () if is_stopped else self._core.take_chunks(loop.time(), may_grow=self._may_grow()):
            self._start(rows)
        if self._core.needs_slot_count and self._core.has_unsent and self._slot_query is None:
            self._slot_query = loop.create_task(self._query_slot_count())
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # clear before reading `has_unsent`, so that a concurrent `add` wakes the loop
        is_closed = self._core.is_flushed  # likewise, because the last call precedes `close`
        if self._core.has_unsent and not is_stopped:
            self._timer = loop.call_at(self._core.due_s, self._send)
        elif is_closed and not self.tasks and not self.done():
            self._finish()

    async def _query_slot_count(self) -> None:
        try:
            count = await self._driver.count_slots()
        except errors.RaftdError:  # the calls themselves report a lost cluster
            count = 0
        self._core.on_slot_count(count)
        self._send()

    def _finish(self) -> None:
        if self._slot_query is not None:
            self._slot_query.cancel()
        error = self._setup_error if self.connection_error is None else self.connection_error
        unsent_count = self.call_count - self._sent_count
        self._core.pending.clear()
        self._refs.clear()
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # it was abandoned
            if not unsent_count:
                self.set_result(None)
            elif error is None or self._is_cancelled:
                super().cancel()
            else:
                if isinstance(error, ClusterLost):
                    self._driver.dropped.record(error, state_of(self).submitted_s, unsent_count)
                self.set_exception(error)

    def _may_grow(self) -> bool:
        """Return whether the core should grow its window, unless the first results are late for a client-side reason.

        Growing the window then would send short calls individually.
        """
        has_chunks = self._sent_count - self.finished_count > len(self.tasks)
        if not self._core.should_grow(time.monotonic() - state_of(self).submitted_s, has_chunks=has_chunks):
            return False
        if self._first_tasks is None:
            return True
        is_accepted = any(task.task_id for task in self._first_tasks)
        awaits_output = any(task.node for task in self._first_tasks)  # set as soon as the result arrives
        return is_accepted and not awaits_output

    def _start(self, rows: Sequence[PickledRow]) -> None:
        function = self._function
        forward_output = state_of(function.future).output_context is not None
        indexes = array("q", map(index_of, rows))
        items = self._outcomes.items_at(indexes[0]) if len(rows) == 1 else indexes
        task = self._context.run(Future[Any], self._driver, items, forward_output)
        state_of(task).inherit_submission(state_of(self))
        if self._first_tasks is not None and len(self._first_tasks) < STRIPE_WIDTH:
            self._first_tasks.append(task)
        self.tasks.add(task)
        self._sent_count += len(rows)
        # A single call is never resent, so its arguments can be freed once the cluster has them.
        kept_rows = rows if len(rows) > 1 else [encode_item(indexes[0])]
        add_inline_callback(task, partial(self._on_task_done, kept_rows))
        if self._is_cancelled:
            task.cancel()
            return
        joined = [row if isinstance(row, bytes) else b"".join(row) for row in rows]
        if len(rows) == 1:
            pickled = function.pickled.passed_to(run_single, *joined)
        else:
            pickled = function.pickled.passed_to(run_chunk, joined)
        self._driver.start(
            Call(
                task,
                function.template,
                pickled,
                function.blobs,
                parent=function.parent,
                directory=function.directory,
            )
        )

    def _retire(
        self, task: Future[Any], rows: Sequence[PickledRow], outcomes: list[Any], failed_count: int
    ) -> None:
        """Store a finished task's outcomes, and resend the calls that it did not run.

        Args:
            outcomes, failed_count: see `_unpickle_outcomes`. Only a successful chunk has any.
        """
        self._first_tasks = None
        error, items = peek_error(task), state_of(task).items
        ran_count, elapsed_s = 0, 0.0
        is_broken = error is not None and self._driver.install_error is not None
        if is_lost := _is_connection_error(error):
            self.connection_error, outcomes = error, [Deferred(task)] * len(rows)
            self.close()
        elif error is None and not task.cancelled():
            result, elapsed_s = task.result()
            outcomes = [result] if len(rows) == 1 else outcomes
            ran_count = len(outcomes)
        elif error is None and self._setup_error is not None:
            pass  # cancelled by `_give_up`, so its calls get that error
        elif len(items) > len(rows) and task.reason_code in _LIMIT_REASONS:
            outcomes = [[]]  # a group whose items may fit separately; see `Outcomes.items_at`
            announce_exceeded_limit(self._driver, task, len(items))
        elif error is None or len(rows) == 1 or is_broken or not may_succeed_individually(task):
            outcomes, failed_count = [Deferred(task)] * len(rows), 0 if error is None else len(rows)
        else:  # the chunk may have exceeded a limit that individual calls would not
            if self._driver.dropped.includes(error):
                self._driver.dropped.retract(len(rows))
            announce_exceeded_limit(self._driver, task, len(rows))
        remaining = rows[len(outcomes) :]
        self.tasks.discard(task)
        self._sent_count -= len(remaining)
        self.finished_count += 0 if is_lost else len(outcomes)
        self.failed_count += failed_count
        self._outcomes.result_bytes += state_of(task).result_bytes
        if is_setup_failure := task.reason_code in SETUP_FAILURES and len(rows) == 1:
            self._driver.note_setup_failure(task)
        if (is_setup_failure and self.failed_count == self.finished_count) or (
            is_broken and self._setup_error is None
        ):
            self._give_up(task)
        # First, because the reader may want the measurement.
        self._core.on_finished(ran_count, elapsed_s, remaining, state_of(task).result_bytes)
        for index, outcome in zip(items, outcomes, strict=False):
            self._refs.pop(index, None)
            if type(outcome) is Deferred:
                state_of(outcome.future).inherit_submission(state_of(self))
                watch_failure(outcome.future, state_of(self).failures)  # once per item
            self._outcomes[index] = outcome
        self._changed.set()
        self._wake()

    def _give_up(self, failed: Future[Any]) -> None:
        """Fail the later calls too, if no process can run the function. Each of them would start another process."""
        self._setup_error, self.reason_code = peek_error(failed), failed.reason_code
        self.close()
        for task in self.tasks.copy():
            if state_of(task).items[0] > state_of(failed).items[0]:
                task.cancel()

    # --- on other threads ---------------------------------------------------------------------------------------------

    def _on_task_done(self, rows: Sequence[PickledRow], task: concurrent.futures.Future[Any]) -> None:
        assert isinstance(task, Future)
        if len(rows) == 1 or task.cancelled() or peek_error(task) is not None:
            self._driver.inbox.call_soon(partial(self._retire, task, rows, [], 0))
        else:
            self._driver.completer.run(
                lambda: self._driver.inbox.call_soon(
                    partial(self._retire, task, rows, *_unpickle_outcomes(task, self._outcomes))
                )
            )


def _unpickle_outcomes(chunk: Future[Any], receiver: Outcomes) -> tuple[list[Any], int]:
    """Return the result or `Deferred` of each call that a chunk ran, and how many failed. This can run user code."""
    outcomes: list[Any] = []
    failed_count = 0
    for index, (end, data) in zip(state_of(chunk).items, iter_outcomes(chunk), strict=False):
        future = None
        try:
            if end.state == pb.TASK_STATE_SUCCEEDED and not data.startswith(call_warnings.MARK):
                outcomes.append(pickling.load_value(end.task_id, data))
            else:
                set_outcome(future := Future[Any](None, receiver.items_at(index)), end, data)
        except BaseException as error:  # any error must reach the reader, or it would hang
            fail_call(future := Future[Any](None, receiver.items_at(index)), error, end)
        if future is not None:
            outcomes.append(Deferred(future))
            failed_count += peek_error(future) is not None
    return outcomes, failed_count


def _is_connection_error(error: BaseException | None) -> bool:
    """Return whether an error is this client's own, rather than that of a call's nested client."""
    return isinstance(error, _CONNECTION_ERRORS) and not isinstance(error.__cause__, pickling.RemoteTraceback)


def _count_running(tasks: set[Future[Any]]) -> int:
    return sum(map(Future.running, tasks))


def iter_outcomes(task: Future[Any]) -> Iterator[tuple[pb.TaskFinished, bytes]]:
    """Yield the outcome and the pickled result or exception of each call that a finished chunk ran."""
    outcomes, _ = task.result()
    succeeded = pb.TaskFinished(task_id=task.task_id or "", node=task.node, state=pb.TASK_STATE_SUCCEEDED)
    failed = pb.TaskFinished(task_id=task.task_id or "", node=task.node, state=pb.TASK_STATE_FAILED)
    for has_succeeded, data in outcomes:
        yield succeeded if has_succeeded else failed, data


def may_succeed_individually(task: Future[Any]) -> bool:
    """Return whether a failed chunk's calls should run again, one by one."""
    return (
        not isinstance(peek_error(task), TaskCancelled | errors.DirectoryError)
        and state_of(task).write_error is None
    )


def announce_exceeded_limit(driver: CallDriver, task: Future[Any], call_count: int) -> None:
    """Announce that a failed chunk's calls will run again, if it exceeded a limit. Call this on the event loop."""
    if task.reason_code in _LIMIT_REASONS:
        text = f"{task.task_id} exceeded a limit; rerunning its {call_count} calls"
        driver.output.announce_rerun(task, text)
