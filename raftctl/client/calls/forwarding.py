"""Forwards the output of a client's calls to its process, and holds back each result until its output is printed.

An `OutputFollower` reads on the event loop. Printing and completing the futures share the result thread's queue, which
keeps them in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec import Struct

from raftctl.client.calls.futures import Future, add_inline_callback, output_context
from raftctl.client.calls.output_printer import OutputPrinter, best_effort, hide_progress_bars
from raftctl.client.reads.output_events import Done, Missing, Output, OutputEvent, Rerun
from raftctl.client.reads.output_follower import OutputFollower
from raftctl.client.routing.router import Router

log = logging.getLogger(__name__)  # warnings go to stderr by default

READ_TIMEOUT_S = 5.0
"""How long unreachable output delays a result."""
CLOSE_TIMEOUT_S = 0.5
"""How long closing waits for the output of finished calls. Ctrl-C waits for it too."""
WARNING_QUIET_S = 60.0
"""A lost node affects many calls, so another warning needs this long a period without missing output."""

Work = Callable[[], object]


class _ForwardedTask(Struct):
    """A task whose output is being read.

    Attributes:
        printer: only the result thread may call it.
        completions: each completes a future. A reattached map can have several for one task.
    """

    printer: OutputPrinter
    completions: list[Work] = []
    is_finished: bool = False
    has_output: bool = False
    has_missing_output: bool = False


class OutputForwarder:
    """Connects one client's futures to an `OutputFollower`. Use it only on the event loop.

    Args:
        run_in_thread: queues work for the result thread.
        call_soon: schedules work on the event loop, from any thread.
    """

    def __init__(
        self, router: Router, run_in_thread: Callable[[Work], None], call_soon: Callable[[Work], None]
    ) -> None:
        self._follower = OutputFollower(router, self._on_events, READ_TIMEOUT_S)
        self._run_in_thread = run_in_thread
        self._call_soon = call_soon
        self._tasks: dict[str, _ForwardedTask] = {}
        self._reader: asyncio.Task[None] | None = None
        self._delivered = asyncio.Event()  # set after each batch
        self._last_missing_s = -math.inf

    @property
    def pending_count(self) -> int:
        """The number of results that are waiting for output. Thread-safe."""
        return sum(len(task.completions) for task in tuple(self._tasks.values()))

    def follow(self, future: Future[Any]) -> None:
        """Start forwarding a running call's output, if its caller wants it. Idempotent."""
        task_id = future.task_id
        if task_id and task_id not in self._tasks and self._track(task_id, future):
            self._follower.follow(task_id)
            add_inline_callback(future, self._on_future_done)

    def finish(self, task_id: str, future: Future[Any], complete: Work) -> None:
        """Forward the rest of a finished call's output, then run `complete` on the result thread."""
        if task := self._tasks.get(task_id) or self._track(task_id, future):
            task.completions.append(complete)
            task.is_finished = True
            self._follower.finish(task_id)
        else:
            self._run_in_thread(complete)

    def flush(self) -> None:
        """See `OutputFollower.flush`."""
        self._follower.flush()

    def discard(self, task_id: str) -> None:
        """Stop reading a task's output, and release its result."""
        if task := self._tasks.pop(task_id, None):
            self._follower.discard(task_id)
            self._deliver([task.printer.flush] if task.has_output else [], task.completions)

    def announce_rerun(self, future: Future[Any], text: str) -> None:
        """Announce that the client is resubmitting a task's calls, which will print their output again."""
        if (context := output_context(future)) is not None:
            self._deliver([partial(OutputPrinter(context).announce_rerun, text)])

    async def drain(self) -> None:
        """Wait briefly for the output of finished calls."""
        with contextlib.suppress(TimeoutError):  # `stop` reports what is missing
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                while any(task.is_finished for task in self._tasks.values()):
                    self._delivered.clear()
                    await self._delivered.wait()

    def stop(self) -> list[asyncio.Task[None]]:
        """Release all results, and cancel and return the background tasks. The next call restarts them."""
        self._discard_all("the client disconnected")
        reader, self._reader = self._reader, None
        return [reader] if reader is not None and reader.cancel() else []

    def _track(self, task_id: str, future: Future[Any]) -> _ForwardedTask | None:
        """Add a task, or return None if its caller has turned forwarding off."""
        context = output_context(future)
        if context is None:
            return None
        if self._reader is None or self._reader.done():
            self._reader = asyncio.create_task(self._read())
        task = self._tasks[task_id] = _ForwardedTask(OutputPrinter(context))
        return task

    async def _read(self) -> None:
        try:
            await self._follower.run()
        except Exception as error:  # any error must release the results, or their futures would hang
            log.exception("cannot read the output of calls")
            self._discard_all(repr(error))

    def _discard_all(self, reason: str) -> None:
        for task_id, task in list(self._tasks.items()):
            if task.completions:
                self._deliver(self._record_missing(task_id, reason))
            self.discard(task_id)

    def _on_future_done(self, future: Any) -> None:
        if future.task_id in self._tasks:
            self._call_soon(partial(self._abandon, future))

    def _abandon(self, future: Future[Any]) -> None:
        """Stop forwarding if the future completed before its task did, for example because the client was closed."""
        assert future.task_id is not None
        task = self._tasks.get(future.task_id)
        if task is not None and not task.is_finished:
            self.discard(future.task_id)

    async def _on_events(self, events: list[OutputEvent]) -> None:
        """Pass a batch to the result thread and wait for it, so that a slow stdout pauses reading."""
        writes: list[Work] = []
        completions: list[Work] = []
        for event in events:
            if (task := self._tasks.get(event.task_id)) is None:
                continue  # discarded since the read
            match event:
                case Output(chunk=chunk):
                    task.has_output = True
                    writes.append(partial(task.printer.write, chunk))
                    if chunk.gap_bytes:
                        reason = f"{chunk.gap_bytes} bytes of {chunk.stream} were truncated, lost or expired"
                        writes += self._record_missing(event.task_id, reason)
                case Rerun() if task.has_output:
                    # The note explains repeated output. A lost node can hold hundreds of calls that printed nothing.
                    writes.append(
                        partial(task.printer.announce_rerun, f"{event.task_id}: {event.description}")
                    )
                case Missing():
                    writes += self._record_missing(event.task_id, event.reason)
                case Done():
                    writes.append(task.printer.flush)
                    completions += self._tasks.pop(event.task_id).completions
        self._delivered.clear()
        self._deliver(writes, completions)
        self._run_in_thread(partial(self._call_soon, self._delivered.set))
        await self._delivered.wait()

    def _deliver(self, writes: Sequence[Work], completions: Sequence[Work] = ()) -> None:
        if writes:
            self._run_in_thread(partial(_print, writes))
        for complete in completions:
            self._run_in_thread(complete)

    def _record_missing(self, task_id: str, reason: str) -> list[Work]:
        """Record that output is missing. Return the work that logs a warning, unless it would be a repeat."""
        task, now_s = self._tasks[task_id], asyncio.get_running_loop().time()
        is_repeat = task.has_missing_output or now_s - self._last_missing_s < WARNING_QUIET_S
        task.has_missing_output, self._last_missing_s = True, now_s
        return [] if is_repeat else [partial(_warn_missing, task_id, reason)]


def _print(writes: Sequence[Work]) -> None:
    with hide_progress_bars():
        for write in writes:
            write()


def _warn_missing(task_id: str, reason: str) -> None:
    with best_effort:
        log.warning(
            "note: the output of %s, and possibly of other calls, is incomplete: %s; try: raftctl logs %s",
            task_id,
            reason,
            task_id,
        )
