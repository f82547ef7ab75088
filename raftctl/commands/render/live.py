"""Keeps the render preview up to date. Polling and drawing are separate, because polls are slow during an outage."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.client.reads.cluster_view import POLL_DELAY_PER_NODE_S
from raftctl.commands.waiting.progress import POLL_INTERVAL_S, watch_for_pause
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from rich.console import RenderableType

    from raftctl.views.preview import Preview

POLL_TIMEOUT_S = 2.0


@asynccontextmanager
async def show_preview(
    options: GlobalOptions, client: TaskClient, job_id: str, preview: Preview
) -> AsyncIterator[None]:
    """Display the preview during the block, if stderr is a terminal. On success, leave the image on the screen."""
    with output.live_line(options) as show:
        if show is None:
            async with background_task(watch_for_pause(options, client, [job_id], {})):
                yield
            return
        async with background_task(_poll_health(client, preview)), background_task(_redraw(preview, show)):
            yield
    output.make_console(stderr=True).print(preview.render_result())


async def _poll_health(client: TaskClient, preview: Preview) -> None:
    start_s = time.monotonic()
    while True:
        try:
            view = await client._internal.cluster.view(
                timeout=POLL_TIMEOUT_S, recent_count=0, leader_timeout=0
            )
        except RaftdError as error:
            preview.record_error(error.message)
        else:
            preview.record_view(view, round((time.monotonic() - start_s) * 1000))
            await asyncio.sleep(POLL_DELAY_PER_NODE_S * (len(view.infos) + len(view.presumed_up)))
        await asyncio.sleep(POLL_INTERVAL_S)


async def _redraw(preview: Preview, show: Callable[[RenderableType], None]) -> None:
    while True:
        show(preview.render_live())
        await asyncio.sleep(POLL_INTERVAL_S)
