"""Printing task output.

A task's stdout and stderr go to raftctl's corresponding streams. Messages about the task go to stderr.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence

from msgspec.structs import replace

from raftctl import views
from raftctl.base.identifiers import is_job
from raftctl.base.text import format_size, pluralize, sanitize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import task_group
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import LogChunk, OutputStream, Task, TaskState
from raftctl.client.reads.selectors import last_run_id
from raftctl.client.reads.task_output import inline_stdout
from raftctl.client.wire import reject_hidden
from raftctl.commands.waiting.bulk_read import read_each
from raftctl.commands.waiting.downloads import Downloader
from raftctl.commands.waiting.messages import warn_evicted
from raftctl.commands.waiting.transcript import redirected_streams
from raftctl.errors import CliError
from raftd.errors import LogsGone, RaftdError


class LogWriter:
    """Writes task output to stdout and stderr, and reports gaps on stderr."""

    def __init__(self) -> None:
        self._mid_line = False

    def write(self, chunk: LogChunk) -> None:
        """Write a chunk, or the size of the gap if the node discarded it."""
        if chunk.left_out_bytes:
            # Keep the marker out of stdout, which another program may be parsing.
            line_end = "\n" if self._mid_line else ""
            size = format_size(chunk.left_out_bytes)
            output.print_error(f"{line_end}... {size} of {chunk.stream} missing here ...")
            self._mid_line = False
            return
        output.write_output(chunk.data, stderr=chunk.stream is OutputStream.STDERR)
        self._mid_line = not chunk.data.endswith(b"\n")

    def end_line(self) -> None:
        """Terminate a partial line if stdout is a terminal."""
        if self._mid_line and sys.stdout.isatty():
            output.write_output(b"\n")
        self._mid_line = False


def last_lines(chunks: Sequence[LogChunk], count: int | None) -> list[LogChunk]:
    """Return the last `count` lines across stdout and stderr, or everything if `count` is None."""
    if count is None or not chunks:
        return list(chunks)
    tail: list[LogChunk] = []
    newlines = -1 if chunks[-1].data.endswith(b"\n") else 0  # a trailing newline does not start a line
    for chunk in reversed(chunks):
        start = len(chunk.data)
        while newlines < count and (offset := chunk.data.rfind(b"\n", 0, start)) >= 0:
            start, newlines = offset, newlines + 1
        if newlines == count:
            return [replace(chunk, data=chunk.data[start + 1 :]), *reversed(tail)]
        tail.append(chunk)
    return list(chunks)


async def resolve_last_runs(client: AsyncClient, ids: Sequence[str]) -> list[str]:
    """Replace each schedule id with that of its last run. Raises NotFound if a schedule has never run."""
    runs = {}
    # Use a stale read so that output stays available without a leader.
    async for task in client.tasks(task_ids=[ident for ident in ids if not is_job(ident)], stale=True):
        if task.schedule is not None:
            runs[task.task_id] = last_run_id(task)
    return list(dict.fromkeys(runs.get(ident, ident) for ident in ids))


async def print_output(
    options: GlobalOptions, client: AsyncClient, task_id: str, attempt: int = 0, *, tail: int | None = None
) -> None:
    """Print a task's output so far.

    Args:
        attempt: the attempt number; 0 for the latest.
        tail: the number of trailing lines to print; None for all.
    """
    # Fetch everything first, so that other messages are not interleaved with the output.
    _print_chunks(options, last_lines([chunk async for chunk in client.logs(task_id, attempt=attempt)], tail))


def _print_chunks(options: GlobalOptions, chunks: Sequence[LogChunk], heading: str = "") -> bool:
    """Print chunks, under an optional heading on stderr. Return whether stdout was complete."""
    if chunks and heading:
        output.notify(options, heading)
    writer = LogWriter()
    for chunk in chunks:
        writer.write(chunk)
    writer.end_line()
    if superseded := max((chunk.attempt for chunk in chunks if chunk.superseded), default=0):
        output.notify(options, f"note: attempt {superseded} was superseded: the task has restarted")
    return not any(chunk.left_out_bytes and chunk.stream is OutputStream.STDOUT for chunk in chunks)


def _read_outputs(
    client: AsyncClient, tasks: Sequence[Task], attempt: int = 0, *, skip_redirected: bool = False
) -> AsyncIterator[tuple[Task, list[LogChunk] | RaftdError]]:
    """Yield each task, in order, with its output or the error from reading it.

    `skip_redirected` omits streams that the task redirects to files.
    """

    async def read(task: Task) -> list[LogChunk] | RaftdError:
        skipped = redirected_streams(task) if skip_redirected else set()
        if not task.attempts or (not attempt and task.attempts[-1].silent) or skipped == set(OutputStream):
            return []
        try:
            logs = client.logs(task.task_id, attempt=attempt)
            return [chunk async for chunk in logs if chunk.stream not in skipped]
        except RaftdError as error:
            return error

    return read_each(tasks, read)


async def print_outputs(
    options: GlobalOptions,
    client: AsyncClient,
    ids: Sequence[str],
    attempt: int,
    tail: int | None,
    *,
    failed_only: bool,
) -> None:
    """Print the output of tasks and jobs, with a heading per task. See `print_output` for the arguments."""
    states = [TaskState.FAILED] if failed_only else []
    is_empty = True
    for ident in ids:
        if is_job(ident):
            tasks = [task async for task in client.tasks(states=states, job_id=ident, missing_ok=True)]
            warn_evicted(await client.job(ident))
        else:
            tasks = [await client.task(ident)]
        reject_hidden(*tasks)
        reasons = Counter[tuple[TaskState, str]]()
        matches = (task for task in tasks if not failed_only or task.state is TaskState.FAILED)
        distinct = [task for task in matches if not _is_repeated(task, reasons)]
        async for task, logs in _read_outputs(client, distinct, attempt):
            is_empty = False
            _print_task(options, task, logs, attempt, tail)
        if omitted := reasons.total() - len(reasons):
            text = f"{pluralize(omitted, 'more task')} finished the same way without running"
            output.suggest(options, f"{text}; to see all: raftctl task list --job {ident}")
    if is_empty and failed_only:
        output.notify(options, "no failed tasks")


def _is_repeated(task: Task, reasons: Counter[tuple[TaskState, str]]) -> bool:
    """Count a task that finished without running in `reasons`, and return whether its reason was already seen.

    A cancelled job can have thousands of such tasks; one line per reason is enough.
    """
    if task.attempts or not task.state.terminal:
        return False
    reasons[task.state, task.reason] += 1
    return reasons[task.state, task.reason] > 1


def _print_task(
    options: GlobalOptions,
    task: Task,
    logs: Sequence[LogChunk] | RaftdError,
    attempt: int = 0,
    tail: int | None = None,
    skipped: Collection[OutputStream] = (),
) -> bool:
    """Print a task's heading, output and failure reason. Return whether stdout was complete."""
    if isinstance(logs, RaftdError):
        stdout = None if attempt or tail is not None else inline_stdout(task)
        stdout = b"" if OutputStream.STDOUT in skipped else stdout
        is_complete = stdout is not None
        missing = "stderr" if is_complete else "output"
        # A task that was cancelled between assignment and start has no output to miss.
        has_started = any(run.started_at_ms is not None for run in task.attempts)
        if has_started or not (task.state is TaskState.CANCELLED and isinstance(logs, LogsGone)):
            output.notify(options, f"cannot read the {missing} of {task.task_id}: {logs.message}")
        output.write_output(stdout or b"")
    else:
        # With stdout redirected, the terminal would show nothing but headings.
        omit_heading = task.state is TaskState.SUCCEEDED and sys.stderr.isatty() and not sys.stdout.isatty()
        heading = "" if omit_heading else f"==> {task.task_id} {sanitize(task.title)} <=="
        is_complete = _print_chunks(options, last_lines(logs, tail), heading)
    if task.state in (TaskState.FAILED, TaskState.CANCELLED):
        output.notify(options, views.tasks.format_outcome(task))
    return is_complete


async def print_as_completed(
    options: GlobalOptions,
    client: AsyncClient,
    task_ids: Sequence[str],
    job_id: str,
    downloader: Downloader | None,
) -> tuple[list[Task], list[str]]:
    """Print each task's output and download its files as it finishes.

    Args:
        job_id: the job that contains all the tasks; empty if there is none.

    Returns:
        The finished tasks, and the ids of successful ones whose stdout was incomplete.
    """
    finished: asyncio.Queue[Task | None] = asyncio.Queue()
    incomplete: list[str] = []

    async def print_all() -> None:
        reasons = Counter[tuple[TaskState, str]]()  # the final summary reports the counts
        is_done = False
        while not is_done:
            batch = [await finished.get(), *(finished.get_nowait() for _ in range(finished.qsize()))]
            is_done = batch[-1] is None
            distinct = [task for task in batch if task is not None and not _is_repeated(task, reasons)]
            async for task, logs in _read_outputs(client, distinct, skip_redirected=True):
                if downloader is not None:
                    await downloader.fetch(task)
                is_complete = _print_task(options, task, logs, skipped=redirected_streams(task))
                if not is_complete and task.state is TaskState.SUCCEEDED:
                    incomplete.append(task.task_id)

    async with task_group() as group:
        group.create_task(print_all())
        tasks = await client.wait(task_ids, job_id=job_id, on_ended=finished.put_nowait)
        finished.put_nowait(None)
    return tasks, incomplete


def raise_if_incomplete(task_ids: Sequence[str]) -> None:
    """Raise CliError if `task_ids`, the tasks with incomplete stdout, is not empty."""
    if task_ids:
        first, *rest = task_ids
        tasks = f"{first} and {pluralize(len(rest), 'other task')}" if rest else first
        raise CliError(
            f"the stdout of {tasks} is incomplete",
            "--stdout 'logs/{}.log', because a node keeps only 1 MiB per array task",
        )
