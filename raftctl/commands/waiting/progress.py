"""A live progress line, refreshed twice per second when stderr is a terminal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from raftctl.api.task_client import TaskClient
from raftctl.base.durations import format_rough_duration
from raftctl.base.hints import prog
from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.progress_bar import BAR_WIDTH, TaskProgress, render_bar
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.cli.transfers import TransferDisplay
from raftctl.client.blobs.progress import observe
from raftctl.client.models import Job, Task, TaskState, now_ms
from raftctl.client.reads.explanations import format_summary
from raftctl.client.routing.polling import poll_for
from raftd.errors import RaftdError, Unavailable

if TYPE_CHECKING:
    from rich.console import RenderableType


POLL_INTERVAL_S = 0.5
MAX_POLL_INTERVAL_S = 30.0
"""Without a terminal, polling for paused work backs off exponentially to this interval."""
MAX_PAUSE_CHECKS = 100
"""The maximum number of unfinished tasks and jobs to check per poll."""

ProgressPoller = Callable[[], Awaitable["RenderableType"]]
"""Queries the cluster and returns the line to display."""


@asynccontextmanager
async def show_progress(
    options: GlobalOptions, client: TaskClient, ids: Sequence[str], finished: Mapping[str, Task | Job]
) -> AsyncIterator[None]:
    """Display the progress line during the block. The caller keeps `finished` up to date."""
    with output.live_line(options) as show:
        if show is None:
            async with background_task(watch_for_pause(options, client, ids, finished)):
                yield
            return
        is_single = len(ids) == 1 and not is_job(ids[0])
        poll = partial(_poll_task, client, ids[0]) if is_single else _make_poller(client, ids, finished)
        with observe() as steps:  # a job's files are downloaded as its tasks finish
            display = TransferDisplay(steps)
            async with background_task(_refresh_loop(poll, lambda line: show(display.render(line)))):
                yield


async def watch_for_pause(
    options: GlobalOptions, client: TaskClient, ids: Sequence[str], finished: Mapping[str, Task | Job]
) -> None:
    """Warn once if the work is paused, since the command would otherwise appear to hang."""
    ident = await poll_for(
        lambda: _find_paused(client, [item for item in ids if item not in finished]),
        2 * POLL_INTERVAL_S,
        MAX_POLL_INTERVAL_S,
    )
    output.notify(options, f"note: {ident} is paused; to continue: {prog()} resume {ident}")


async def _find_paused(client: TaskClient, ids: Sequence[str]) -> str | None:
    """Return the id of a paused task or job, if any."""
    for job_id in filter(is_job, ids[:MAX_PAUSE_CHECKS]):
        if (await client.job(job_id)).paused:
            return job_id
    tasks = client.tasks(
        ids=[ident for ident in ids[:MAX_PAUSE_CHECKS] if not is_job(ident)], states=[TaskState.PENDING]
    )
    return min([task.task_id async for task in tasks if task.paused], default=None)


def _make_poller(
    client: TaskClient, ids: Sequence[str], finished: Mapping[str, Task | Job]
) -> ProgressPoller:
    """Return a poller for aggregate progress: ``j1 ━━━╸──── 12/20, 3 running, 0 failed``."""
    task_ids = {ident for ident in ids if not is_job(ident)}
    line: TaskProgress | None = None  # kept across polls to estimate the remaining time

    async def poll() -> TaskProgress:
        nonlocal line
        jobs = [await client.job(ident) for ident in ids if ident not in task_ids]
        unfinished = task_ids - finished.keys()
        status = await client._internal.cluster.brief_status(unfinished) if unfinished else None
        rows = status.executing if status else ()
        paused = status and status.paused and await _find_paused(client, sorted(unfinished))
        running = {row.task_id for row in rows} & task_ids - finished.keys()
        tasks = [item for item in finished.values() if isinstance(item, Task) and item.task_id in task_ids]
        total = len(task_ids) + sum(job.total for job in jobs)
        line = line or TaskProgress(ids[0] if len(ids) == 1 else pluralize(total, "task"), total)
        line.update(
            finished=len(tasks) + sum(job.finished for job in jobs),
            running=len(running) + sum(job.running for job in jobs),
            failed=sum(task.state is TaskState.FAILED for task in tasks) + sum(job.failed for job in jobs),
            paused=bool(paused) or any(job.paused for job in jobs),
        )
        if line.is_overdue:
            if job_id := next((job.job_id for job in jobs if job.running), ""):
                oldest = client.tasks(job=job_id, states=[TaskState.RUNNING], limit=1)
                running |= {task.task_id async for task in oldest}
            line.straggler = f"waiting for {min(running, key=parse_id)}" if running else ""
        return line

    return poll


async def _poll_task(client: TaskClient, task_id: str) -> RenderableType:
    """Return one task's progress (``t7 ━━━━╸──── 45%, n3, 12 s``), or the reason it is not running."""
    from rich.text import Text

    task = await client.task(task_id)
    if task.state is not TaskState.RUNNING:
        summary = format_summary(await client.explain(task_id))
        return Text(summary, no_wrap=True, overflow="ellipsis")
    line = Text(f"{task_id} ", no_wrap=True, overflow="ellipsis")
    attempt, now = task.attempts[-1], now_ms(task.read)
    if task.progress is not None:
        line.append_text(render_bar(task.progress, BAR_WIDTH)).append(f" {task.progress:.0%}, {attempt.node}")
    else:
        line.append(f"running on {attempt.node}")
    line.append(f", {format_rough_duration(max(now - (attempt.occupied_at_ms or now), 0) / 1000)}")
    return line.append(f", {task.progress_message}" if task.progress_message else "")


async def _refresh_loop(poll: ProgressPoller, show: Callable[[RenderableType], None]) -> None:
    from rich.text import Text

    last_reply_s = time.monotonic()
    while True:
        try:
            line = await poll()
            last_reply_s = time.monotonic()
        except Unavailable as error:
            outage = format_rough_duration(time.monotonic() - last_reply_s)
            message = f"no response for {outage}: {error.message}"
            line = Text(message, style="yellow", no_wrap=True, overflow="ellipsis")
        except RaftdError:
            return  # the command itself reports the same error
        show(line)
        await asyncio.sleep(POLL_INTERVAL_S)
