"""The progress of tasks: a line on stderr that is updated twice a second, if stderr is a terminal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.errors import Unavailable
from raftctl.client.models import Task, TaskState
from raftctl.client.progress import WIDTH, TaskProgress, bar, rough_time
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from rich.console import RenderableType

    from raftctl.client.async_client import AsyncClient


LOOK_EVERY_S = 0.5

Look = Callable[[], Awaitable["RenderableType"]]


@asynccontextmanager
async def showing_job(asked: Invocation, client: AsyncClient, job_id: str) -> AsyncIterator[None]:
    """Show the progress of a job while the block runs."""
    progress: TaskProgress | None = None

    async def look() -> RenderableType:
        nonlocal progress
        job = await client.job(job_id)
        progress = progress or TaskProgress(job.job_id, job.total)
        progress.update(ended=job.ended, running=job.running, failed=job.failed)
        return progress

    async with _showing(asked, look):
        yield


@asynccontextmanager
async def showing_tasks(
    asked: Invocation, client: AsyncClient, task_ids: Sequence[str]
) -> AsyncIterator[Callable[[Task], None]]:
    """Show the progress of tasks while the block runs. Yield a function to call with each task that has ended."""
    ended: dict[str, Task] = {}
    wanted = frozenset(task_ids)
    progress = TaskProgress(count_of(len(wanted), "task"), len(wanted))

    async def look_at_all() -> RenderableType:
        rows = (await client.status(recent_count=0)).executing
        running = {row.task_id for row in rows} & wanted - ended.keys()
        failed = sum(task.state is TaskState.FAILED for task in ended.values())
        progress.update(ended=len(ended), running=len(running), failed=failed)
        return progress

    def count(task: Task) -> None:
        ended[task.task_id] = task

    async with _showing(asked, look_at_all if len(wanted) > 1 else lambda: _one_task(client, task_ids[0])):
        yield count


async def _one_task(client: AsyncClient, task_id: str) -> RenderableType:
    """Return what a task does: ``t7 ━━━━╸──── 45%, n3, 12 s``, or why it does not run."""
    from rich.text import Text

    rows = (await client.status(recent_count=0)).executing
    row = next((row for row in rows if row.task_id == task_id), None)
    if row is None:
        return Text((await client.explain(task_id)).summary, no_wrap=True, overflow="ellipsis")
    line = Text(f"{task_id} ", no_wrap=True, overflow="ellipsis")
    if row.progress is not None:
        line.append_text(bar(row.progress, WIDTH)).append(f" {row.progress:.0%}, {row.node}")
    else:
        line.append(f"runs on {row.node}")
    line.append(f", {rough_time(row.elapsed_ms / 1000)}")
    return line.append(f", {row.message}" if row.message else "")


@asynccontextmanager
async def _showing(asked: Invocation, look: Look) -> AsyncIterator[None]:
    with output.live_line(asked) as show:
        if show is None:
            yield
            return
        looking = asyncio.create_task(_look_again_and_again(look, show))
        try:
            yield
        finally:
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)


async def _look_again_and_again(look: Look, show: Callable[[RenderableType], None]) -> None:
    from rich.text import Text

    since_s = time.monotonic()
    while True:
        try:
            show(await look())
            since_s = time.monotonic()
        except Unavailable as error:
            silent = f"no answer for {rough_time(time.monotonic() - since_s)}: {error.message}"
            show(Text(silent, style="yellow", no_wrap=True, overflow="ellipsis"))
        except RaftdError:
            return  # stop updating the progress; the command gets the same error, and reports it
        await asyncio.sleep(LOOK_EVERY_S)
