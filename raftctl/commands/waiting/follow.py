"""Prints the output of a task while it runs, through all its attempts: for `run`, `submit --follow` and `logs -f`."""

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, closing
from functools import partial

from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Attempt, AttemptOutcome, LogChunk, Task
from raftctl.client.reads.task_output import OutputCursor
from raftctl.client.wire import reject_hidden
from raftctl.commands.waiting.messages import report_pending
from raftctl.commands.waiting.task_output import LogWriter, last_lines
from raftctl.commands.waiting.transcript import Transcript, redirected_streams
from raftd.base.backoff import ExponentialBackoff

_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.02, 0.5
"""The pauses before the output of an attempt is requested again. The first is short: most attempts begin soon."""

_PENDING_NOTICE_DELAY_S = 2.0
"""After this time, a message says why a task has not started yet."""

_RELEASE_TIMEOUT_S = 1.0
"""How long a command that ends early tries to tell the node that it reads no more output."""

_RECONNECT_NOTICE_DELAY_S = 2.0
"""After this time without a connection, a message says so. If one node is lost, another one answers sooner."""

_LOST_NODE_TIMEOUT_S = 60.0
"""How long to wait for the rest of the output of an attempt that has ended. Its node may be restarting."""


_OUTPUT_THREAD = ThreadPoolExecutor(1, "output")
"""The thread that prints output. There is only one: if it still writes the output of a lost attempt to a slow reader,
the output of the next attempt must wait."""


class Printer:
    """Prints the output of a task in another thread, because a program such as `less` may read it slowly.

    Meanwhile, Ctrl-C must work. The thread may still wait for the reader when raftctl ends.

    Args:
        transcript: leaves out what earlier attempts have written; None prints everything.
    """

    def __init__(self, transcript: Transcript | None) -> None:
        self.transcript = transcript
        self._writer = LogWriter()

    async def write(self, chunk: LogChunk) -> None:
        """Print a part of the output. Returns when it is written."""
        await asyncio.get_running_loop().run_in_executor(_OUTPUT_THREAD, self._write, chunk)

    def _write(self, chunk: LogChunk) -> None:
        unseen = chunk if self.transcript is None else self.transcript.feed(chunk)
        if unseen is not None:
            self._writer.write(unseen)


class TaskWatch:
    """The latest record of a task, which `watch_task` keeps up to date."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self._changed = asyncio.Event()

    def update(self, task: Task) -> None:
        """Replace the record."""
        self.task = task
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_until(self, predicate: Callable[[Task], bool]) -> Task:
        """Wait until the task meets a condition. `predicate` returns whether it does. Return the task."""
        while not predicate(self.task):
            await self._changed.wait()
        return self.task

    def attempt(self, number: int) -> Attempt | None:
        """Return an attempt; None if it has not begun, or if the cluster has forgotten it."""
        return next((attempt for attempt in self.task.attempts if attempt.number == number), None)

    def outcome(self, number: int) -> AttemptOutcome:
        """Return how an attempt has ended; RUNNING if it has not, also if it has not begun."""
        if (attempt := self.attempt(number)) is not None:
            return attempt.outcome
        last = self.task.last_attempt
        is_evicted = self.task.state.terminal or (last is not None and last.number > number)
        return AttemptOutcome.LOST if is_evicted else AttemptOutcome.RUNNING

    async def wait_finished(self, number: int) -> None:
        """Wait until an attempt has ended."""
        await self.wait_until(lambda _: self.outcome(number) is not AttemptOutcome.RUNNING)

    async def wait_lost(self, number: int) -> None:
        """Wait until the node of an attempt is lost."""
        await self.wait_until(lambda _: self.outcome(number) is AttemptOutcome.LOST)


@asynccontextmanager
async def watch_task(options: GlobalOptions, client: AsyncClient, task_id: str) -> AsyncIterator[TaskWatch]:
    """Watch a task until the block ends. If the connection to the cluster is lost, try again."""
    watch = TaskWatch(await client.task(task_id))
    loop, notice_timer = asyncio.get_running_loop(), contextlib.ExitStack()

    async def receive() -> None:
        if watch.task.state.terminal:
            return  # the record does not change any more
        changes = client.watch(from_index=watch.task.changed_index + 1, task_id=task_id)
        async with aclosing(changes) as batches:
            async for batch in batches:
                notice_timer.close()  # cancels the message about the last interruption
                if batch.interruption is not None:
                    text = f"{batch.interruption}: trying again; {task_id} is still in the cluster"
                    notice_timer.callback(
                        loop.call_later(_RECONNECT_NOTICE_DELAY_S, output.notify, options, text).cancel
                    )
                for change in batch.changes:
                    if change.task is not None:
                        watch.update(change.task)
                while batch.gap:
                    with contextlib.suppress(errors.Unavailable):  # this takes some time before it fails
                        watch.update(await client.task(task_id))
                        break

    with notice_timer:
        async with background_task(receive()):
            yield watch


def open_transcript(options: GlobalOptions, task_id: str) -> closing[Transcript]:
    """Return a context manager with the `Transcript` for a task whose output this command prints."""
    return closing(Transcript(task_id, partial(output.notify, options), is_terminal=sys.stdout.isatty()))


async def follow_tasks(
    options: GlobalOptions, client: AsyncClient, task_ids: Sequence[str], attempt: int, tail: int | None
) -> None:
    """Print the output of tasks until they have ended, one after the other. Args are as in `print_output`."""
    for task_id in task_ids:
        if len(task_ids) > 1:
            output.notify(options, f"==> {task_id} <==")
        async with watch_task(options, client, task_id) as watch:
            reject_hidden(watch.task)
            if attempt:
                await _follow_attempt(options, client, watch, attempt, tail, Printer(None))
            else:
                await follow_task(options, client, watch, tail=tail)


async def follow_task(
    options: GlobalOptions,
    client: AsyncClient,
    watch: TaskWatch,
    *,
    tail: int | None = None,
    transcript: Transcript | None = None,
) -> Task:
    """Print the output of every attempt. Return the task when it has ended.

    Args:
        tail: print only this many lines of the output that exists already, and only of the last attempt; None for all.
        transcript: given if the task was submitted with `complete_output`, and this is the program that reads it. Then
            each part of the output is printed only once, even if the task runs several times.
    """
    if transcript is not None:
        transcript.skipped = redirected_streams(watch.task)
    last_printed = 0
    if tail is not None:
        last_printed = (
            max((prior.number for prior in watch.task.attempts if not prior.reserved), default=1) - 1
        )
    while True:
        task = await _wait_for_attempt(options, client, watch, last_printed)
        attempt = _next_attempt(task, last_printed)
        if attempt is None:
            return task
        if notice := _describe_rerun(watch.attempt(last_printed), attempt):
            output.notify(options, f"{task.task_id}: {notice}")
        if transcript is not None:
            # The printing thread may still be processing a chunk of the lost attempt, so queue the reset behind it.
            await asyncio.get_running_loop().run_in_executor(_OUTPUT_THREAD, transcript.begin_attempt)
        last_printed = attempt.number
        try:
            await _follow_attempt(options, client, watch, last_printed, tail, Printer(transcript))
        except BaseException:  # includes the cancellation after a signal or a closed pipe
            if transcript is not None:
                await _release_output(client, task.task_id, last_printed)
            raise
        tail = None


async def _release_output(client: AsyncClient, task_id: str, attempt: int) -> None:
    """Let the program go on without this command. If the node cannot be told, it notices this later."""
    with contextlib.suppress(errors.RaftdError, TimeoutError):
        async with asyncio.timeout(_RELEASE_TIMEOUT_S):
            await client.release_output(task_id, attempt)


def _next_attempt(task: Task, last_printed: int) -> Attempt | None:
    return next(
        (attempt for attempt in task.attempts if attempt.number > last_printed and not attempt.reserved), None
    )


def _describe_rerun(previous: Attempt | None, attempt: Attempt) -> str:
    """Return why a task runs again, and where; empty if no earlier attempt has run."""
    if previous is None or previous.outcome in (AttemptOutcome.NOT_STARTED, AttemptOutcome.WITHDRAWN):
        return ""
    if previous.outcome is AttemptOutcome.LOST:
        return f"the connection to {previous.node} is lost, so it runs again on {attempt.node}"
    return f"attempt {previous.number} {previous.outcome}, so it runs again on {attempt.node}"


async def _wait_for_attempt(
    options: GlobalOptions, client: AsyncClient, watch: TaskWatch, last_printed: int
) -> Task:
    """Wait until a new attempt has started, or the task has ended. Return the task.

    Args:
        shown: the number of the last attempt whose output was printed; 0 if there is none.
    """

    def is_ready(task: Task) -> bool:
        return task.state.terminal or _next_attempt(task, last_printed) is not None

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_PENDING_NOTICE_DELAY_S):
            return await watch.wait_until(is_ready)
    task_id = watch.task.task_id
    with contextlib.suppress(errors.Unavailable):  # `watch_task` reports a lost connection
        explanation = await client.explain(task_id)
        if not is_ready(explanation.task):
            await report_pending(options, client, explanation)
    return await watch.wait_until(is_ready)


async def _follow_attempt(
    options: GlobalOptions,
    client: AsyncClient,
    watch: TaskWatch,
    attempt_no: int,
    tail: int | None,
    printer: Printer,
) -> None:
    """Print the output of an attempt until it has ended or its node is lost."""
    waiters = [asyncio.create_task(_print_attempt(options, client, watch, attempt_no, tail, printer))]
    if watch.outcome(attempt_no) is AttemptOutcome.RUNNING:
        # The client would try for a long time to read the rest of the output from a lost node.
        waiters.append(asyncio.create_task(watch.wait_lost(attempt_no)))
    try:
        done, _ = await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        for waiter in done:
            waiter.result()
    finally:
        for waiter in waiters:
            waiter.cancel()
        await asyncio.gather(*waiters, return_exceptions=True)


async def _print_attempt(
    options: GlobalOptions,
    client: AsyncClient,
    watch: TaskWatch,
    attempt_no: int,
    tail: int | None,
    printer: Printer,
) -> None:
    """Print the output of an attempt until it has ended. Reconnect if the stream is lost."""
    task_id, seen, transcript = watch.task.task_id, OutputCursor(), printer.transcript
    if tail is not None:
        with contextlib.suppress(errors.LogsGone):  # the attempt has not written anything yet
            existing = [chunk async for chunk in client.logs(task_id, attempt=attempt_no)]
            for chunk in last_lines([part for chunk in existing if (part := seen.advance(chunk))], tail):
                await printer.write(chunk)
    # A client that consumes the output waits long for a node that restarts. A lost attempt is not worth that.
    consume = transcript is not None and watch.outcome(attempt_no) is not AttemptOutcome.LOST
    backoff, lost_at_s = ExponentialBackoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S), None

    def on_interruption(_: str) -> None:
        nonlocal lost_at_s
        node = "its node" if (attempt := watch.attempt(attempt_no)) is None else attempt.node
        if lost_at_s is None:
            lost_at_s = time.monotonic()
            output.notify(options, f"{task_id}: waiting for {node}, which has the output but does not answer")
        is_finished = watch.outcome(attempt_no) is not AttemptOutcome.RUNNING
        if is_finished and time.monotonic() - lost_at_s >= _LOST_NODE_TIMEOUT_S:
            raise errors.LogsGone(f"{node} has the rest, but does not answer")

    while True:
        was_finished = watch.outcome(attempt_no) is not AttemptOutcome.RUNNING
        read_error = ""
        logs = client.logs(
            task_id, attempt=attempt_no, follow=True, consume=consume, on_interruption=on_interruption
        )
        try:
            async with aclosing(logs) as chunks:
                async for chunk in chunks:
                    lost_at_s = None
                    if (fresh := seen.advance(chunk)) is not None:
                        await printer.write(fresh)
        except (errors.LogsGone, errors.Unavailable) as error:
            read_error = error.message  # perhaps the attempt has not begun yet
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(backoff.next_delay()):
                await watch.wait_finished(attempt_no)
        # If the attempt has ended after a request that failed, its output may be there now. So ask again.
        if was_finished or (not read_error and watch.outcome(attempt_no) is not AttemptOutcome.RUNNING):
            break
    attempt = watch.attempt(attempt_no)
    if read_error and attempt is not None and attempt.started_at_ms is not None:
        if transcript is not None and attempt.outcome is AttemptOutcome.SUCCEEDED:
            transcript.mark_incomplete(read_error)
        else:
            output.notify(options, f"the rest of the output cannot be read: {read_error}")
