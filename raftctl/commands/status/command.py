"""``raftctl status``: show the leader, running tasks, free nodes and recent results."""

from functools import partial
from typing import Annotated

import typer

from raftctl import views
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.connection import get_connection
from raftctl.client.models import now_ms
from raftctl.client.reads.cluster_view import LEADER_TIMEOUT_S
from raftctl.cluster.readiness import wait_for_repairs
from raftctl.commands.status.details import read_details
from raftctl.commands.status.live import watch_status
from raftd.errors import ExitCode

app = CommandGroup()


@app.command()
async def status(
    options: GlobalOptions,
    client: AsyncClient,
    watch: Annotated[
        bool,
        typer.Option("--watch", "-w", help="Update live (q quits). If piped, print one line per change."),
    ] = False,
    stale: Annotated[
        bool, typer.Option("--stale", help="Allow stale data; do not wait for a leader.")
    ] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Exit with code 7 if the cluster is degraded.")
    ] = False,
) -> None:
    """Show the leader, running tasks, free nodes and recent results.

    Without a leader, show the last state known to the largest partition, marked as stale.

    Examples:
      raftctl status
      raftctl status --watch
    """
    if watch:
        await watch_status(options, client, stale=stale)
        return
    # By default, wait only briefly for a leader: a stale status is better than none.
    fetch = partial(
        diagnostics.cluster_view, client, stale=stale, leader_timeout=options.timeout_s(LEADER_TIMEOUT_S)
    )
    view = await (wait_for_repairs(fetch) if check else fetch())
    name, details = get_connection(client).endpoints.heading, views.status.Details()
    if not options.for_scripts and not options.quiet:
        details = await read_details(client, view.status, details)
    output.emit(
        options,
        views.data.dump_status(view, name),
        [row.name for row in view.status.nodes],
        lambda: views.status.render_status(
            view, name, now_ms(view.status.read), details, width=output.stdout_width()
        ),
        brief=lambda: views.status.render_summary(view, name),
    )
    if check and view.degraded:
        raise typer.Exit(ExitCode.DEGRADED)
