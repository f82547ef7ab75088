"""The ``raftctl node`` command group, including ``node list`` and ``node info``."""

from typing import Any

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions, OutputFormat
from raftctl.client.reads.cluster_view import LEADER_TIMEOUT_S, ClusterView
from raftctl.cluster.membership import PROBE_TIMEOUT_S, resolve_node
from raftctl.commands.node import eligibility, logs, members, processes
from raftctl.commands.node.names import Node
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.errors import CliError
from raftd.errors import ExitCode, Unavailable

app = CommandGroup(help="List, add, remove, start, stop and drain nodes.")


@app.command("list")
async def list_(options: GlobalOptions, client: TaskClient) -> None:
    """List nodes with their role, health and process.

    Examples:
      raftctl node list
      raftctl node list -o wide
    """
    view, rows = await _fetch_nodes(options, client)
    wide = options.format is OutputFormat.WIDE
    output.emit(
        options, list(rows.values()), rows, lambda: views.nodes.render_table(rows.values(), view, wide=wide)
    )


@app.command()
async def info(options: GlobalOptions, client: TaskClient, node: Node) -> None:
    """Show everything that is known about one node.

    Examples:
      raftctl node info n1
      raftctl node info leader -o json
    """
    _, rows = await _fetch_nodes(options, client, probed=node)
    name = await resolve_node(client, node)
    if name not in rows:
        raise CliError(f"node {name!r} not found", f"one of: {', '.join(rows)}, leader", ExitCode.NOT_FOUND)
    output.emit(options, rows[name], [name], lambda: views.nodes.format_details(rows[name]))


async def _fetch_nodes(
    options: GlobalOptions, client: TaskClient, probed: str = ""
) -> tuple[ClusterView | None, dict[str, dict[str, Any]]]:
    """Return the cluster view (None if a local cluster is unreachable) and the node rows by name."""
    directory = ClusterDirectory(options.cluster_name()) if options.target.is_local else None
    try:
        view = await client._internal.cluster.view(
            timeout=options.timeout_s(PROBE_TIMEOUT_S),
            leader_timeout=options.timeout_s(LEADER_TIMEOUT_S),
            must_probe=lambda name: name == probed,
        )
    except Unavailable:
        if directory is None:
            raise
        view = None
    return view, views.nodes.build_rows(view, directory)


app.include(members.app, processes.app, eligibility.app, logs.app)
