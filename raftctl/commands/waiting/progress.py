"""The progress of tasks: a line on stderr that is updated twice a second, if stderr is a terminal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import Unavailable
from raftctl.client.models import Job, Task, TaskState
from raftctl.client.progress import WIDTH, TaskProgress, bar, rough_time
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from rich.console import RenderableType


LOOK_EVERY_S = 0.5


@asynccontextmanager
async def showing_progress(
    asked: Invocation, client: AsyncClient, ids: Sequence[str], ended: Mapping[str, Task | Job]
) -> AsyncIterator[None]:
    """Show the progress of tasks and jobs while the block runs. The caller adds those that have ended to `ended`."""
    with output.live_line(asked) as show:
        if show is None:
            yield
            return
        looking = asyncio.create_task(_keep_showing(_Progress(client, ids, ended), show))
        try:
            yield
        finally:
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)


class _Progress:
    """Asks the cluster how far tasks and jobs are. The arguments are those of `showing_progress`."""

    def __init__(self, client: AsyncClient, ids: Sequence[str], ended: Mapping[str, Task | Job]) -> None:
        self._client = client
        self._ended = ended
        self._job_ids = [ident for ident in ids if ident.startswith("j")]
        self._task_ids = set(ids) - set(self._job_ids)
        self._line: TaskProgress | None = None

    async def look(self) -> RenderableType:
        """Return the line with the present counts."""
        if len(self._task_ids) == 1 and not self._job_ids:
            return await _one_task(self._client, *self._task_ids)
        jobs = [await self._client.job(job_id) for job_id in self._job_ids]
        rows = (await self._client.status(recent_count=0)).executing if self._task_ids else ()
        running = {row.task_id for row in rows} & self._task_ids - self._ended.keys()
        ended = [one for one in self._ended.values() if isinstance(one, Task)]
        if self._line is None:
            total = len(self._task_ids) + sum(job.total for job in jobs)
            is_one_job = len(jobs) == 1 and not self._task_ids
            self._line = TaskProgress(jobs[0].job_id if is_one_job else count_of(total, "task"), total)
        self._line.update(
            ended=len(ended) + sum(job.ended for job in jobs),
            running=len(running) + sum(job.running for job in jobs),
            failed=sum(task.state is TaskState.FAILED for task in ended) + sum(job.failed for job in jobs),
        )
        return self._line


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


async def _keep_showing(progress: _Progress, show: Callable[[RenderableType], None]) -> None:
    from rich.text import Text

    since_s = time.monotonic()
    while True:
        try:
            show(await progress.look())
            since_s = time.monotonic()
        except Unavailable as error:
            silent = f"no answer for {rough_time(time.monotonic() - since_s)}: {error.message}"
            show(Text(silent, style="yellow", no_wrap=True, overflow="ellipsis"))
        except RaftdError:
            return  # stop updating the progress; the command gets the same error, and reports it
        await asyncio.sleep(LOOK_EVERY_S)
