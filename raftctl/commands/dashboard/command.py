"""``raftctl dashboard``: serve a web page that shows the cluster, to the browser of this user."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import run
from raftctl.cluster import faults
from raftctl.commands.cluster.local import LocalCluster, change_cuts, local_cluster
from raftctl.commands.dashboard.page_server import OpenOption, PortOption, check_packages, serve_page
from raftctl.discovery.cluster_files import ClusterDirectory, NodeRecord

if TYPE_CHECKING:
    from raftctl.dashboard.server import NodeAction

app = typer.Typer(add_completion=False)

START_TIMEOUT_S = 30.0


@app.command()
def dashboard(ctx: typer.Context, port: PortOption = None, open_: OpenOption = False) -> None:
    """Show the cluster on a web page: who leads, what runs where, and what has failed.

    Only this machine can open the page, and only with the printed address: it contains a secret. Ctrl-C ends the
    server.

    Examples:
      raftctl dashboard --open
      raftctl dashboard --port 9000
    """
    check_packages()
    run(_serve(invocation(ctx), port, opens=open_))


async def _serve(asked: Invocation, port: int | None, *, opens: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.dashboard.server import Dashboard

    async with connect(asked) as client:
        await client.admin.members()  # a wrong cluster or token is an error of this command, not of the page
        pages = Dashboard(client, client.cluster or client.title, _node_actions(asked))
        await serve_page(asked, port, pages.app, before_token="/#", opens=opens)


def _node_actions(asked: Invocation) -> Mapping[str, NodeAction]:
    """Return what the page can do to nodes and their connections: nothing if this machine does not run them."""
    record = ClusterDirectory(asked.cluster_name()).read() if asked.address is None else None
    if record is None:
        return {}
    changes = {"kill": _kill, "start": _start, "pause": _pause, "resume": _resume}
    if record.options.fault_injection:
        changes |= {"isolate": _isolate, "heal": _heal}

    def action(change: Callable[[LocalCluster, NodeRecord], None]) -> NodeAction:
        def apply(name: str) -> None:
            with local_cluster(replace(asked, quiet=True)) as cluster:
                change(cluster, cluster.record().node(name))

        return lambda name: asyncio.to_thread(apply, name)

    return {name: action(change) for name, change in changes.items()}


def _kill(cluster: LocalCluster, node: NodeRecord) -> None:
    faults.kill_nodes(cluster.directory, [node])


def _start(cluster: LocalCluster, node: NodeRecord) -> None:
    cluster.launcher.start_nodes([node.name], START_TIMEOUT_S)


def _pause(cluster: LocalCluster, node: NodeRecord) -> None:
    faults.pause_nodes(cluster.directory, [node])


def _resume(cluster: LocalCluster, node: NodeRecord) -> None:
    faults.resume_nodes(cluster.directory, [node])


def _isolate(cluster: LocalCluster, node: NodeRecord) -> None:
    record = cluster.record()
    change_cuts(cluster, record, faults.isolate([node.name], record.names))


def _heal(cluster: LocalCluster, node: NodeRecord) -> None:
    record = cluster.record()
    change_cuts(cluster, record, faults.heal([node.name], record.names))
