"""``raftctl status``: show the leader, the running tasks, the free nodes and the latest results."""

from typing import TYPE_CHECKING, Annotated

import typer

from raftctl.cli import output
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import run
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from rich.console import RenderableType

    from raftctl.client.reads.cluster_view import ClusterView


app = typer.Typer(add_completion=False)


@app.command()
def status(
    ctx: typer.Context,
    watch: Annotated[
        bool,
        typer.Option("--watch", "-w", help="Show changes until Ctrl-C. In a pipe, print each as a line."),
    ] = False,
    stale: Annotated[
        bool, typer.Option("--stale", help="Do not wait for a leader; the answer may be out of date.")
    ] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Exit with code 7 if the cluster is degraded.")
    ] = False,
) -> None:
    """Show the leader, running tasks, free nodes and recent results.

    Without a leader it shows the last state that the largest group of connected nodes knows, marked as stale.

    Examples:
      raftctl status
      raftctl status --watch
    """
    asked = invocation(ctx)
    if watch:
        from raftctl.commands.status.live import watch_status

        run(watch_status(asked, stale=stale))
        return
    view, name = run(_look(asked, stale=stale))
    _print(asked, view, name)
    if check and view.degraded:
        raise typer.Exit(ExitCode.DEGRADED)


async def _look(asked: Invocation, *, stale: bool) -> "tuple[ClusterView, str]":
    """Return the state of the cluster, and its name."""
    # Use the router directly, because importing `AsyncClient` would add a tenth to the time of this command.
    from raftctl.client.reads.cluster_view import LEADER_S, RECENT_COUNT, view_cluster
    from raftctl.client.routing.router import Router
    from raftctl.discovery.find import find_endpoints

    endpoints = find_endpoints(asked.cluster, asked.address)
    timeout_s = endpoints.timeout_s(asked.chosen_timeout_s())
    # Without --timeout, wait only briefly for a leader. If there is none, the user still wants to see a status.
    leader_timeout_s = asked.timeout_s(LEADER_S)
    router = Router(endpoints)
    try:
        view = await view_cluster(
            router, timeout_s, RECENT_COUNT, stale=stale, leader_timeout_s=leader_timeout_s
        )
    finally:
        await router.close()
    return view, endpoints.cluster


def _print(asked: Invocation, view: "ClusterView", name: str) -> None:
    from raftctl.client.models import now_ms

    def draw() -> "RenderableType":
        from raftctl.views import status as views

        return views.page(view, name, now_ms(view.status.read), columns=output.width_for_lines())

    def brief() -> "RenderableType":
        from raftctl.views import status as views

        return views.summary(view, name)

    value = None  # only machine-readable output needs it
    if asked.machine:
        from raftctl.views import data

        value = data.status(view, name)
    output.emit(asked, value, [row.name for row in view.status.nodes], draw, brief=brief)
