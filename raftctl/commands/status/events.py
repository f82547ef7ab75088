"""``raftctl events``: print task, job and node changes, and elections."""

from __future__ import annotations

from collections import deque
from contextlib import aclosing
from typing import Annotated

import typer

from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import stop_when_stdout_closes, task_group
from raftctl.cli.selectors import IdKind, resolve_ids
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.routing import timeouts
from raftctl.commands.status.event_lines import EventPrinter, print_events, warn_about_gaps

app = CommandGroup()


@app.command()
async def events(
    options: GlobalOptions,
    client: AsyncClient,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new events until Ctrl-C.")] = False,
    from_index: Annotated[
        int | None,
        typer.Option("--from-index", min=1, metavar="N", help="First log index. [default: oldest]"),
    ] = None,
    job: Annotated[str, typer.Option("--job", metavar="ID", help="Filter by job.")] = "",
    task: Annotated[str, typer.Option("--task", metavar="ID", help="Filter by task.")] = "",
    tail: Annotated[
        int | None, typer.Option("--tail", "-n", metavar="N", min=0, help="Start with the last N events.")
    ] = None,
) -> None:
    """Print task, job, node and election events.

    Elections, votes and partitions come from each node's memory and are merged by time; --from-index, --job and --task
    omit them. With -o json, each line is one event; only log events have an index.

    Examples:
      raftctl events --follow
      raftctl events --job last --tail 3
    """
    output.require_streamable(options)
    ids = await resolve_ids(client, [job], IdKind.JOBS) if job else []
    ids += await resolve_ids(client, [task], IdKind.ALL) if task else []
    is_filtered = from_index is not None or bool(ids)
    # A bounded read prints the history up to the current commit index; --follow then resumes from there.
    is_bounded = not follow or not is_filtered or tail is not None
    last_index = (await client.status(recent_count=0)).commit_index if is_bounded else 0
    printer = EventPrinter(options, client, ids, tail, show_leader=follow and is_filtered)
    if is_filtered:
        await printer.print_events(from_index or 1, last_index, warn_on_gap=from_index is not None)
        printer.flush_tail()
        if follow and is_bounded:
            await printer.print_events(last_index + 1, 0)
        return
    timeout_s = options.timeout_s(timeouts.CLUSTER_PROBE_S)
    async with aclosing(diagnostics.watch_raft(client, follow=follow, response_timeout=timeout_s)) as updates:
        initial = await anext(updates)
        warn_about_gaps(options, initial, initial.events)
        printer.raft_backlog = deque(initial.events)
        await printer.print_events(1, last_index)
        printer.flush_raft_events()
        printer.flush_tail()
        if follow:
            async with stop_when_stdout_closes(), task_group() as group:
                group.create_task(printer.print_events(last_index + 1, 0))
                async for update in updates:
                    warn_about_gaps(options, update, ())
                    print_events(options, update.events)
