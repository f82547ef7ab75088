"""``raftctl events``: print task, job and node changes, and elections."""

from __future__ import annotations

from collections import deque
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.selectors import IdKind, resolve_ids
from raftctl.commands.status.event_lines import (
    EventPrinter,
    follow_raft,
    print_raft_events,
    warn_about_gaps,
    watch_raft,
)
from raftctl.errors import UsageError

app = CommandGroup()


@app.command()
async def events(
    options: GlobalOptions,
    client: TaskClient,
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
    raft: Annotated[
        bool, typer.Option("--raft", help="Only elections, votes and partitions; needs no leader.")
    ] = False,
) -> None:
    """Print task, job, node and election events.

    Elections, votes and partitions come from each node's memory and are merged by time; --from-index, --job and --task
    omit them. With -o json, each line is one event; only log events have an index.

    Only recent changes are kept. An event names who caused it: an invitation, a task, or an unverified user name.

    Examples:
      raftctl events --follow
      raftctl events --job last --tail 3
      raftctl events --raft
    """
    output.require_streamable(options)
    if raft:
        if job or task or from_index is not None:
            raise UsageError("--raft cannot be combined with --job, --task or --from-index", "omit --raft")
        await _show_raft_events(options, client, tail, follow=follow)
        return
    ids = await resolve_ids(client, [job], IdKind.JOBS) if job else []
    ids += await resolve_ids(client, [task], IdKind.ALL) if task else []
    is_filtered = from_index is not None or bool(ids)
    # A bounded read prints the history up to the current commit index; --follow then resumes from there.
    is_bounded = not follow or not is_filtered or tail is not None
    last_index = (await client._internal.cluster.brief_status()).commit_index if is_bounded else 0
    printer = EventPrinter(options, client, ids, tail, show_leader=follow and is_filtered)
    if is_filtered:
        await printer.print_events(from_index or 1, last_index, warn_on_gap=from_index is not None)
        printer.flush_tail()
        if follow and is_bounded:
            await printer.print_events(last_index + 1, 0, warn_on_gap=True)
        return
    async with watch_raft(options, client, follow=follow) as updates:
        initial = await anext(updates)
        warn_about_gaps(options, initial, initial.events)
        printer.raft_backlog = deque(initial.events)
        await printer.print_events(1, last_index)
        printer.flush_raft_events()
        printer.flush_tail()
        if follow:
            await printer.follow(last_index + 1, updates)


async def _show_raft_events(
    options: GlobalOptions, client: TaskClient, tail: int | None, *, follow: bool
) -> None:
    async with watch_raft(options, client, follow=follow) as updates:
        initial = await anext(updates)
        recent = deque(initial.events, maxlen=tail)
        warn_about_gaps(options, initial, recent)
        print_raft_events(options, recent)
        if follow:
            await follow_raft(options, updates)
