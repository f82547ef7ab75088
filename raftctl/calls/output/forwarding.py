"""Forwards the output of a client's calls to its process, and holds back each result until its output is printed.

An `OutputFollower` reads on the event loop. Printing and completing the futures share the result thread's queue, which
keeps them in order.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import io
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec import Struct

from raftctl.calls.decoding import add_note, set_outcome
from raftctl.calls.futures import Future, add_inline_callback, state_of
from raftctl.calls.output.output_losses import Loss, LossReporter
from raftctl.calls.output.output_printer import OutputPrinter, hide_progress_bars
from raftctl.calls.unretrieved import UnretrievedErrors
from raftctl.client.models import LogChunk
from raftctl.client.reads.output_events import Done, Missing, Output, OutputEvent, Rerun
from raftctl.client.reads.output_follower import OutputFollower
from raftctl.client.routing.router import Router
from raftd.errors import ClientClosed
from raftd.pb import scheduler_pb2 as pb

log = logging.getLogger(__name__)  # warnings go to stderr by default

READ_TIMEOUT_S = 5.0
"""How long unreachable output delays a result. Time spent waiting for stdout does not count."""
INTERRUPT_TIMEOUT_S = 0.5
"""How long closing waits for the output of finished calls after Ctrl-C."""
READ_AHEAD_BYTES = 16 * 1024 * 1024
"""How much output may wait for a slow stdout. Short output blocks no call, so nodes would eventually evict it."""

Work = Callable[[], object]
Completion = tuple[Future[Any], pb.TaskFinished, bytes]
"""The arguments of `set_outcome`."""


class _ForwardedTask(Struct):
    """A task whose output is being read.

    Attributes:
        printer, write_error: only the result thread may use them.
        completions: each completes a future. A reattached map can have several for one task.
        is_cancelled: whether the task was cancelled because stdout has no reader.
    """

    task_id: str
    printer: OutputPrinter
    context: contextvars.Context
    submitted_s: float
    is_named: bool
    completions: list[Completion] = []
    is_finished: bool = False
    has_output: bool = False
    write_error: OSError | None = None
    is_cancelled: bool = False
    is_discarded: bool = False


class OutputForwarder:
    """Connects one client's futures to an `OutputFollower`. Use it only on the event loop.

    Args:
        run_in_thread: queues work for the result thread.
        call_soon: schedules work on the event loop, from any thread.
        cancel_task: cancels a task on the cluster.

    Attributes:
        is_interrupted: limits `drain` to `INTERRUPT_TIMEOUT_S`. Any thread may set it.
        write_errors: the failures to write to this process's stdout.
    """

    def __init__(
        self,
        router: Router,
        run_in_thread: Callable[[Work], None],
        call_soon: Callable[[Work], None],
        cancel_task: Callable[[str], None],
    ) -> None:
        self.is_interrupted = False
        self._is_closing = False
        self._follower = OutputFollower(router, self._on_events, READ_TIMEOUT_S, consume=True)
        self._run_in_thread = run_in_thread
        self._call_soon = call_soon
        self._cancel_task = cancel_task
        self._tasks: dict[str, _ForwardedTask] = {}
        self._reader: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.write_errors = UnretrievedErrors()
        self._losses = LossReporter(self.write_errors)
        self._unprinted_bytes = 0
        self._unprinted_batches = 0
        self._waiting_count = 0  # the completions that are queued behind them
        self._printed = asyncio.Event()  # set after each batch

    @property
    def pending_count(self) -> int:
        """The number of results that are waiting for output. Thread-safe."""
        return self._waiting_count + sum(len(task.completions) for task in tuple(self._tasks.values()))

    def follow(self, future: Future[Any]) -> None:
        """Start forwarding a running call's output, if its caller wants it. Idempotent."""
        task_id = future.task_id
        if task_id and task_id not in self._tasks and not self._is_closing and self._track(task_id, future):
            self._follower.follow(task_id)
            add_inline_callback(future, self._on_future_done)

    def finish(self, future: Future[Any], end: pb.TaskFinished, data: bytes) -> None:
        """Forward the rest of a finished call's output, then complete its future on the result thread."""
        if self._is_closing and state_of(future).output_context is not None:  # its output is no longer read
            closed = ClientClosed(f"the client was closed before {end.task_id} finished")
            self._run_in_thread(partial(_fail, future, closed))
        elif task := self._tasks.get(end.task_id) or self._track(end.task_id, future):
            task.completions.append((future, end, data))
            task.is_finished = True
            self._follower.finish(end.task_id)
        else:
            self._run_in_thread(partial(set_outcome, future, end, data))

    def flush(self) -> None:
        """See `OutputFollower.flush`."""
        self._follower.flush()

    def discard(self, task_id: str) -> None:
        """Stop forwarding a task's output, including what waits for a slow stdout, and release its result."""
        if task := self._tasks.get(task_id):
            task.is_discarded = True
            self._remove(task_id)

    def announce_rerun(self, future: Future[Any], text: str) -> None:
        """Announce that the client is resubmitting a task's calls, which will print their output again."""
        if (context := state_of(future).output_context) is not None:
            self._deliver([partial(OutputPrinter(context).announce_rerun, text)])

    async def drain(self) -> None:
        """Detach from the running calls, and wait until the finished ones' output is printed, however slowly."""
        if self._loop is not asyncio.get_running_loop():  # nothing was forwarded, or its event loop is closed
            return
        self._is_closing = True
        for task in list(self._tasks.values()):
            if not task.is_finished:
                self._release(task.task_id)
        with contextlib.suppress(TimeoutError):  # `stop` reports what is missing
            async with asyncio.timeout(INTERRUPT_TIMEOUT_S if self.is_interrupted else None):
                await self._wait_until_printed()
                self._deliver([self._losses.flush])
                await self._follower.flush_acks()
                await self._wait_until_printed()
        if self._unprinted_bytes:  # the result thread is blocked, so it cannot report this itself
            text = (
                f"about {self._unprinted_bytes:,} bytes of call output had not been printed at the interrupt"
            )
            self.write_errors.record(OSError(text), time.monotonic())

    def stop(self) -> list[asyncio.Task[None]]:
        """Release all results, and cancel and return the background tasks. The next call restarts them."""
        self._discard_all("the client disconnected")
        reader, self._reader = self._reader, None
        if reader is None:
            return []
        self._run_in_thread(self._losses.flush)
        return [reader] if reader.cancel() else []

    async def _wait_until_printed(self) -> None:
        while self._unprinted_batches or any(task.is_finished for task in self._tasks.values()):
            self._printed.clear()
            await self._printed.wait()

    def _track(self, task_id: str, future: Future[Any]) -> _ForwardedTask | None:
        """Add a task, or return None if its caller has turned forwarding off."""
        context = state_of(future).output_context
        if context is None:
            return None
        if self._reader is None or self._reader.done():
            self._loop = asyncio.get_running_loop()
            self._reader = asyncio.create_task(self._read())
        task = self._tasks[task_id] = _ForwardedTask(
            task_id, OutputPrinter(context), context, state_of(future).submitted_s, state_of(future).is_named
        )
        return task

    async def _read(self) -> None:
        try:
            await self._follower.run()
        except Exception as error:  # any error must release the results, or their futures would hang
            log.exception("cannot read the output of calls")
            self._discard_all(repr(error))

    def _discard_all(self, reason: str) -> None:
        if finished := [task for task in self._tasks.values() if task.is_finished]:
            losses = [Loss(task.task_id, 0, reason) for task in finished]
            self._deliver([partial(self._report, losses, finished)])
        for task_id in list(self._tasks):
            self._remove(task_id)

    def _on_future_done(self, future: Any) -> None:
        if future.task_id in self._tasks:
            self._call_soon(partial(self._abandon, future))

    def _abandon(self, future: Future[Any]) -> None:
        """Stop forwarding if the future completed before its task did, for example because the client was closed."""
        assert future.task_id is not None
        task = self._tasks.get(future.task_id)
        if task is not None and not task.is_finished:
            self._release(future.task_id)

    def _remove(self, task_id: str) -> None:
        """Stop reading a task's output, and release its result."""
        if task := self._tasks.pop(task_id, None):
            self._follower.discard(task_id)
            if task.has_output or task.completions:
                self._deliver([partial(self._end_output, task)], [task])

    def _release(self, task_id: str) -> None:
        self._follower.release(task_id)
        self._remove(task_id)

    async def _on_events(self, events: list[OutputEvent]) -> None:
        """Pass a batch to the result thread. Beyond `READ_AHEAD_BYTES`, a slow stdout pauses reading."""
        writes: list[Work] = []
        finished: list[_ForwardedTask] = []
        losses: list[Loss] = []
        affected: list[_ForwardedTask] = []
        size_bytes = 0
        for event in events:
            if (task := self._tasks.get(event.task_id)) is None:
                continue  # discarded since the read
            match event:
                case Output(chunk=chunk):
                    task.has_output = True
                    size_bytes += len(chunk.data)
                    writes.append(partial(self._write, task, chunk))
                    if chunk.gap_bytes:
                        reason = f"part of {chunk.stream} was truncated, lost or expired"
                        losses.append(Loss(task.task_id, chunk.gap_bytes, reason))
                        affected.append(task)
                case Rerun() if task.has_output:
                    # The note explains repeated output. A lost node can hold hundreds of calls that printed nothing.
                    writes.append(
                        partial(task.printer.announce_rerun, f"{event.task_id}: {event.description}")
                    )
                case Missing():
                    losses.append(Loss(task.task_id, event.size_bytes or 0, event.reason))
                    affected.append(task)
                case Done():
                    writes.append(partial(self._end_output, task))
                    finished.append(self._tasks.pop(event.task_id))
        if losses:
            writes.append(partial(self._report, losses, affected))
        self._deliver(writes, finished, size_bytes)
        while self._unprinted_bytes > READ_AHEAD_BYTES:
            self._printed.clear()
            await self._printed.wait()

    def _deliver(
        self, writes: Sequence[Work], finished: Sequence[_ForwardedTask] = (), size_bytes: int = 0
    ) -> None:
        """Queue a batch for the result thread: first the writes, then the tasks' results."""
        result_count = sum(len(task.completions) for task in finished)
        self._unprinted_batches += 1
        self._unprinted_bytes += size_bytes
        self._waiting_count += result_count
        if writes:
            self._run_in_thread(partial(_print, writes))
        for task in finished:
            for completion in task.completions:
                self._run_in_thread(partial(self._complete, task, *completion))
        self._run_in_thread(partial(self._call_soon, partial(self._on_printed, size_bytes, result_count)))

    def _on_printed(self, size_bytes: int, result_count: int) -> None:
        self._unprinted_batches -= 1
        self._unprinted_bytes -= size_bytes
        self._waiting_count -= result_count
        self._printed.set()

    def _cancel_unread(self, task: _ForwardedTask) -> None:
        if self._tasks.get(task.task_id) is task and not (task.is_finished or task.is_cancelled):
            task.is_cancelled = True
            self._cancel_task(task.task_id)

    # --- on the result thread -----------------------------------------------------------------------------------------

    def _write(self, task: _ForwardedTask, chunk: LogChunk) -> None:
        if task.is_discarded:
            return
        task.printer.write(chunk)
        stdout = task.printer.stdout_writer
        # In a pool, `print` would have raised by now. An endless call would keep ``program | head`` from exiting.
        is_unread = (
            isinstance(stdout.error, BrokenPipeError) and stdout.dropped_bytes > io.DEFAULT_BUFFER_SIZE
        )
        if is_unread and not task.is_named:
            self._call_soon(partial(self._cancel_unread, task))

    def _end_output(self, task: _ForwardedTask) -> None:
        """Print a task's unfinished lines, and account for everything that could not be written."""
        task.printer.flush()
        stdout, stderr = task.printer.stdout_writer, task.printer.stderr_writer
        if stdout.error is not None:
            task.write_error = error = stdout.error
            add_note(
                error,
                f"{stdout.dropped_bytes:,} bytes of the output of {task.task_id} could not be written to this "
                f"program's stdout\ntry: raftctl logs {task.task_id}",
            )
            self.write_errors.record(error, task.submitted_s)
        if stderr.error is not None:
            self._report([Loss(task.task_id, stderr.dropped_bytes, f"stderr failed: {stderr.error}")], [task])

    def _report(self, losses: Sequence[Loss], affected: Sequence[_ForwardedTask]) -> None:
        latest = max(affected, key=lambda task: task.submitted_s)
        self._losses.report(losses, latest.context, latest.submitted_s)

    def _complete(self, task: _ForwardedTask, future: Future[Any], end: pb.TaskFinished, data: bytes) -> None:
        if (error := task.write_error) is None:
            set_outcome(future, end, data)
            return
        state_of(future).write_error = error
        if end.state == pb.TASK_STATE_SUCCEEDED or (
            task.is_cancelled and end.state == pb.TASK_STATE_CANCELLED
        ):
            _fail(future, error)
        else:
            set_outcome(future, end, data)  # the call's own failure takes precedence


def _fail(future: Future[Any], error: Exception) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future is already done
        future.set_exception(error)


def _print(writes: Sequence[Work]) -> None:
    with hide_progress_bars():
        for write in writes:
            write()
