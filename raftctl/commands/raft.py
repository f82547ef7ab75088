"""``raftctl raft``: terms, logs, members, leadership and snapshots."""

import asyncio
from typing import Annotated

import typer
from rich.console import Group

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions, OutputFormat
from raftctl.client.routing import timeouts
from raftctl.cluster.membership import LEADER, check_member, resolve_node
from raftctl.discovery.endpoints import ProbeFailure
from raftctl.errors import CliError
from raftd.errors import ExitCode

SNAPSHOT_TIMEOUT_S = 60.0

app = CommandGroup(help="Show terms, logs and members; transfer leadership.")


@app.command()
async def status(options: GlobalOptions, client: TaskClient) -> None:
    """Show each node's role, term and log position.

    Includes the membership and each follower's replication progress. --timeout defaults to 1s.

    Examples:
      raftctl raft status
      raftctl raft status -o wide
    """
    probe = client._internal.cluster.probe_nodes(timeout=options.timeout_s(timeouts.CLUSTER_PROBE_S))
    (infos, failures), membership = await asyncio.gather(probe, client.admin.members())
    unreachable = tuple(failures)
    payload = views.data.dump_raft(infos, unreachable, client.cluster)
    payload |= views.data.dump_membership(membership)
    wide = options.format is OutputFormat.WIDE
    output.emit(
        options,
        payload,
        sorted(infos),
        lambda: Group(
            views.raft.render_status(infos, unreachable, client.cluster, wide=wide),
            views.raft.render_members(membership),
        ),
    )


@app.command()
async def log(
    options: GlobalOptions,
    client: TaskClient,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="Node name or `leader`. [default: all nodes]")
    ] = None,
    lines: Annotated[
        int, typer.Option("-n", "--tail", metavar="N", min=1, max=500, help="Show the last N entries.")
    ] = 20,
) -> None:
    """Show the latest Raft log entries.

    A ? marks uncommitted entries. Without NODE, all logs are shown side by side, with conflicts marked. Each node
    reports its own log, even when partitioned.

    Examples:
      raftctl raft log
      raftctl raft log n3 -n 50
    """
    timeout_s = options.timeout_s(timeouts.CLUSTER_PROBE_S)
    if node is None:
        infos, failures = await client._internal.cluster.probe_nodes(timeout=timeout_s)
        names = sorted(
            name for name in infos if client._internal.cluster.is_connected(name)
        )  # logs are not proxied
        unreachable = (*failures, *sorted(infos.keys() - names))
    else:
        names, unreachable = [await _resolve_member(client, node)], ()
    logs = await asyncio.gather(
        *(client._internal.cluster.read_log(name, entry_count=lines, timeout=timeout_s) for name in names)
    )
    payload = {"logs": [views.data.dump(node_log) for node_log in logs], "unresponsive": sorted(unreachable)}
    output.emit(options, payload, names, lambda: views.raft_log.render_logs(logs, unreachable, lines))


@app.command("transfer-leader")
async def transfer_leader(
    options: GlobalOptions,
    client: TaskClient,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="The new leader. [default: most up-to-date voter]")
    ] = None,
) -> None:
    """Transfer leadership to another voter.

    Examples:
      raftctl raft transfer-leader
      raftctl raft transfer-leader n2
    """
    membership = await client.admin.members()
    previous = membership._current_leader or None
    target = "" if node is None else await _resolve_member(client, node)
    if target == previous:
        leader, term = target, (await client._internal.cluster.node_info(membership.served_by)).term
    else:
        if target:
            await _require_reachable(options, client, target)
        response = await client.admin.transfer_leadership(target)
        leader, term = response.leader, response.term
    payload = {"cluster": client.cluster, "leader": leader, "term": term, "previous": previous}
    state = "already the leader" if leader == previous else f"the leader in term {term}"
    output.emit(options, payload, [leader], lambda: f"{leader} is {state}")


@app.command()
async def snapshot(
    options: GlobalOptions,
    client: TaskClient,
    node: Annotated[str | None, typer.Argument(metavar="NODE", help="Node name. [default: leader]")] = None,
) -> None:
    """Take a snapshot and compact the log.

    Nodes also do this automatically.

    Examples:
      raftctl raft snapshot
      raftctl raft snapshot n2
    """
    name = await _resolve_member(client, LEADER if node is None else node)
    result = await client._internal.cluster.take_snapshot(name, timeout=options.timeout_s(SNAPSHOT_TIMEOUT_S))
    payload = views.data.dump_snapshot(result, client.cluster)
    output.emit(options, payload, [result.node], lambda: views.raft.format_snapshot(result))


async def _resolve_member(client: TaskClient, selector: str) -> str:
    """Resolve a selector to a node that has a Raft log. Raises CliError for a worker or an unknown node."""
    name, membership = await resolve_node(client, selector), await client.admin.members()
    # A node that is still joining, or was removed, can be queried too.
    if membership.member(name) is None and name not in (await client._internal.cluster.probe_nodes())[0]:
        await check_member(client, membership, name)
    return name


async def _require_reachable(options: GlobalOptions, client: TaskClient, target: str) -> None:
    """Raise CliError if `target` is unreachable, rather than let the transfer stall for an election timeout."""
    infos, failures = await client._internal.cluster.probe_nodes(
        timeout=options.timeout_s(timeouts.CLUSTER_PROBE_S)
    )
    if target not in infos:
        state, hint = failures.get(target, ProbeFailure()).explain(target, options.locate().wake)
        raise CliError(f"{target} is {state} and cannot become the leader", hint, ExitCode.UNAVAILABLE)
