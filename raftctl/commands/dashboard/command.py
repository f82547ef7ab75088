"""``raftctl dashboard``: serve a web page that shows the cluster, to the browser of this user."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from raftctl.cli.commands import Commands
from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.cluster import cuts
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NotStarted
from raftctl.commands.dashboard.page_server import OpenOption, PortOption, check_packages, serve_page
from raftctl.discovery.cluster_files import ClusterDirectory

if TYPE_CHECKING:
    from raftctl.dashboard.server import NodeAction

app = Commands()

START_TIMEOUT_S = 30.0


@app.command()
async def dashboard(
    asked: Invocation, client: AsyncClient, port: PortOption = None, open_: OpenOption = False
) -> None:
    """Show the cluster on a web page: who leads, what runs where, and what has failed.

    Only this machine can open the page, and only with the printed address: it contains a secret. Ctrl-C ends the
    server.

    Examples:
      raftctl dashboard --open
      raftctl dashboard --port 9000
    """
    check_packages()
    from raftctl.dashboard.server import Dashboard  # needs the packages that were just checked

    await client.admin.members()  # a wrong cluster or token is an error of this command, not of the page
    pages = Dashboard(client, client.heading or client.title, _node_actions(asked))
    await serve_page(asked, port, pages.app, before_token="/#", opens=open_)


def _node_actions(asked: Invocation) -> Mapping[str, NodeAction]:
    """Return what the page can do to nodes and their connections: nothing if this machine does not run them."""
    record = ClusterDirectory(asked.cluster_name()).read() if asked.address is None else None
    if record is None:
        return {}
    launcher = Launcher(ClusterDirectory(asked.cluster_name()), START_TIMEOUT_S)
    directory = launcher.directory

    async def send(number: int, name: str) -> None:
        await launcher.signal([name], number)

    async def start(name: str) -> None:
        if failures := (await launcher.start_nodes([name])).failures:
            raise NotStarted(failures)

    def around(name: str) -> set[cuts.Pair]:
        now = directory.require()
        return cuts.around([now.node(name).name], now.names)

    async def isolate(name: str) -> None:
        cuts.write(directory, add=around(name))

    async def heal(name: str) -> None:
        cuts.write(directory, remove=around(name))

    signals = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
    actions: dict[str, NodeAction] = {word: partial(send, number) for word, number in signals.items()}
    actions["start"] = start
    return actions | {"isolate": isolate, "heal": heal} if record.options.fault_injection else actions
