"""Prints the output of tasks, also while they run.

What a task wrote to stdout goes to stdout, and what it wrote to stderr to stderr. Messages about the task go to stderr.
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
    """Writes a task's output to stdout and stderr. If a part of the output is missing, a message on stderr says so."""

    def __init__(self) -> None:
        self._mid_line = False

    def write(self, chunk: LogChunk) -> None:
        """Write a part of the output. If the node did not keep this part, print how large it was."""
        if chunk.left_out_bytes:
            # Write this to stderr, because a program may read stdout.
            line_end = "\n" if self._mid_line else ""
            output.print_error(
                f"{line_end}... {format_size(chunk.left_out_bytes)} of {chunk.stream} missing here ..."
            )
            self._mid_line = False
            return
        output.write_output(chunk.data, stderr=chunk.stream is OutputStream.STDERR)
        self._mid_line = not chunk.data.endswith(b"\n")

    def end_line(self) -> None:
        """On a terminal, begin a new line if the output has ended in the middle of one."""
        if self._mid_line and sys.stdout.isatty():
            output.write_output(b"\n")
        self._mid_line = False


def last_lines(chunks: Sequence[LogChunk], count: int | None) -> list[LogChunk]:
    """Return the last lines of an output; all of them if `count` is None. Lines of stdout and stderr count together."""
    if count is None or not chunks:
        return list(chunks)
    tail: list[LogChunk] = []
    newlines = -1 if chunks[-1].data.endswith(b"\n") else 0  # the last line end is part of the last line
    for chunk in reversed(chunks):
        start = len(chunk.data)
        while newlines < count and (offset := chunk.data.rfind(b"\n", 0, start)) >= 0:
            start, newlines = offset, newlines + 1
        if newlines == count:
            return [replace(chunk, data=chunk.data[start + 1 :]), *reversed(tail)]
        tail.append(chunk)
    return list(chunks)


async def resolve_last_runs(client: AsyncClient, ids: Sequence[str]) -> list[str]:
    """Return these ids, with the last run in the place of each schedule. Raises NotFound if one has had no run."""
    runs = {}
    # A stale read, because output can be read while the cluster has no leader.
    async for task in client.tasks(task_ids=[ident for ident in ids if not is_job(ident)], stale=True):
        if task.schedule is not None:
            runs[task.task_id] = last_run_id(task)
    return list(dict.fromkeys(runs.get(ident, ident) for ident in ids))


async def print_output(
    options: GlobalOptions, client: AsyncClient, task_id: str, attempt: int = 0, *, tail: int | None = None
) -> None:
    """Print what a task has written so far.

    Args:
        attempt: the number of an attempt; 0 for the last one.
        tail: print only this many of the last lines; None for all.
    """
    # Fetch all output before printing it, so that no other message appears in the middle of the output.
    _print_chunks(options, last_lines([chunk async for chunk in client.logs(task_id, attempt=attempt)], tail))


def _print_chunks(options: GlobalOptions, chunks: Sequence[LogChunk], heading: str = "") -> bool:
    """Print an output, below a heading on stderr if it is not empty. Return whether it has all of stdout."""
    if chunks and heading:
        output.notify(options, heading)
    writer = LogWriter()
    for chunk in chunks:
        writer.write(chunk)
    writer.end_line()
    if superseded := max((chunk.attempt for chunk in chunks if chunk.superseded), default=0):
        output.notify(
            options, f"note: attempt {superseded} is not the current one: the task was started again"
        )
    return not any(chunk.left_out_bytes and chunk.stream is OutputStream.STDOUT for chunk in chunks)


def _read_outputs(
    client: AsyncClient, tasks: Sequence[Task], attempt: int = 0, *, skip_redirected: bool = False
) -> AsyncIterator[tuple[Task, list[LogChunk] | RaftdError]]:
    """Yield each task in turn with its output, or with the reason why that cannot be read.

    Args:
        skip_redirected: leave out the streams that a task writes to files.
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
    """Print the output of tasks and of all tasks of jobs, each below a heading. Args are as in `print_output`."""
    states = [TaskState.FAILED] if failed_only else []
    is_empty = True
    for ident in ids:
        if is_job(ident):
            tasks = [task async for task in client.tasks(states=states, job_id=ident)]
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
            text = f"{pluralize(omitted, 'more task')} ended in the same way without running"
            output.notify(options, f"{text}; to see all: raftctl task list --job {ident}")
    if is_empty and failed_only:
        output.notify(options, "none of these tasks has failed")


def _is_repeated(task: Task, reasons: Counter[tuple[TaskState, str]]) -> bool:
    """Return whether a task has ended without running, for the same reason as an earlier one. Count it in `reasons`.

    A cancelled job can have thousands of such tasks, and one line for each reason is enough.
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
    """Print the output of a task below a heading, and why it failed or was cancelled.

    Returns:
        Whether all of its stdout was printed.
    """
    if isinstance(logs, RaftdError):
        stdout = None if attempt or tail is not None else inline_stdout(task)
        stdout = b"" if OutputStream.STDOUT in skipped else stdout
        is_complete = stdout is not None
        missing = "stderr" if is_complete else "output"
        # A task can be cancelled after it has got a slot, but before it has started. Then no output is missing.
        has_started = any(run.started_at_ms is not None for run in task.attempts)
        if has_started or not (task.state is TaskState.CANCELLED and isinstance(logs, LogsGone)):
            output.notify(options, f"the {missing} of {task.task_id} cannot be read: {logs.message}")
        output.write_output(stdout or b"")
    else:
        # If stdout goes to a file, the terminal would show nothing but headings.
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
    """Print the output of each task when it ends, and fetch its files, until all have ended.

    Args:
        job_id: the job that all of them belong to; empty if there is none.

    Returns:
        The tasks, and the ids of those that have succeeded but whose stdout was not printed completely.
    """
    finished: asyncio.Queue[Task | None] = asyncio.Queue()
    incomplete: list[str] = []

    async def print_all() -> None:
        reasons = Counter[tuple[TaskState, str]]()  # the summary at the end has the numbers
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
    """Raise CliError if there are tasks whose stdout was not printed completely."""
    if task_ids:
        first, *rest = task_ids
        tasks = f"{first} and {pluralize(len(rest), 'other task')}" if rest else first
        raise CliError(
            f"a part of the stdout of {tasks} is missing",
            "--stdout 'logs/{}.log', because a node keeps only 1 MiB for each task of a job",
        )
