"""``raftctl dashboard``: serve a web page that shows the cluster, to the browser of this user."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.cluster import partitions
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NodesFailed
from raftctl.commands.dashboard.page_server import OpenOption, PortOption, check_packages, serve_page
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.errors import UsageError

if TYPE_CHECKING:
    from raftctl.dashboard.server import NodeAction

app = CommandGroup()

START_TIMEOUT_S = 30.0

_OWN_PATHS = (
    "page",
    "command-prefix",
    "messages",
    "tasks",
    "failures",
    "selection",
    "jobs",
    "nodes",
    "cancel",
    "retry",
    "pause",
    "resume",
)
"""If a proxy had one of these paths, the server could not tell whether the proxy has removed it from a request."""

_URL = re.compile(
    r"(https?)://([a-z0-9._-]+|\[[0-9a-f:]+\])(?::([0-9]{1,5}))?(/[\w.~@%+/-]*)?", re.ASCII | re.IGNORECASE
)


@app.command()
async def dashboard(
    options: GlobalOptions,
    client: AsyncClient,
    port: PortOption = None,
    open_: OpenOption = False,
    url: Annotated[
        str,
        typer.Option("--url", metavar="URL", help="The address in the browser, behind a tunnel or a proxy."),
    ] = "",
) -> None:
    """Show the cluster on a web page: who leads, what runs where, and what has failed.

    Only this machine can open the page, and only with the printed address: it contains a secret. Ctrl-C ends the
    server.

    Examples:
      raftctl dashboard --open
      raftctl dashboard --port 9000
      raftctl dashboard --url http://localhost:9000
    """
    url = url and _as_browsers_write(url)
    check_packages()
    from raftctl.dashboard.server import Dashboard  # needs the packages that were just checked

    await client.admin.members()  # a wrong cluster or token is an error of this command, not of the page
    record = ClusterDirectory(options.cluster_name()).read() if options.target.is_local else None
    actions = {} if record is None else _node_actions(options, can_cut=record.options.fault_injection)
    is_slow = record is not None and record.options.slow
    pages = Dashboard(
        client,
        client.heading or client.title,
        actions,
        is_slow=is_slow,
        command_prefix=options.target.command_prefix,
    )
    await serve_page(
        options, port, partial(pages.create_app, url=url), before_token="/#", opens=open_, url=url
    )


def _as_browsers_write(url: str) -> str:
    """Return the value of ``--url`` with a host in lower case, without a default port and a slash at its end."""
    found = _URL.fullmatch(url)
    if found is None:
        raise UsageError(
            f"--url {url!r} is not an address with only a host, a port and a path",
            "--url http://localhost:9000, or --url https://hub.example.org/user/anna/proxy/8420",
        )
    scheme, host, port, path = found[1].lower(), found[2].lower(), found[3], found[4] or ""
    if path.strip("/") in _OWN_PATHS:
        raise UsageError(f"the page uses the path {path} itself", f"--url {scheme}://{host}/raftd")
    is_default = port is None or int(port) == {"http": 80, "https": 443}[scheme]
    return f"{scheme}://{host}{'' if is_default else f':{int(port)}'}{path.rstrip('/')}"


def _node_actions(options: GlobalOptions, *, can_cut: bool) -> Mapping[str, NodeAction]:
    """Return what the page can do to the nodes that this machine runs, and with `can_cut` to their connections."""
    launcher = Launcher(ClusterDirectory(options.cluster_name()), START_TIMEOUT_S)
    directory = launcher.directory

    async def send(number: int, name: str) -> None:
        await launcher.signal([name], number)

    async def start(name: str) -> None:
        if failures := (await launcher.start_nodes([name])).failures:
            raise NodesFailed(failures)

    def around(name: str) -> set[partitions.Cut]:
        now = directory.require()
        return partitions.isolate([now.node(name).name], now.names)

    async def isolate(name: str) -> None:
        partitions.update_cuts(directory, add=around(name))

    async def heal(name: str) -> None:
        partitions.update_cuts(directory, remove=around(name))

    signals = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
    actions: dict[str, NodeAction] = {word: partial(send, number) for word, number in signals.items()}
    actions["start"] = start
    return actions | {"isolate": isolate, "heal": heal} if can_cut else actions
