"""Fault injection: ``raftctl kill``, ``partition`` and ``heal``."""

import asyncio
import signal
from collections.abc import Collection, Iterable
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cluster.membership import PROBE_TIMEOUT_S, probe_node
from raftctl.commands.cluster.local import local_directory, open_launcher
from raftctl.commands.node.names import Nodes, check_leader_alias, resolve_local_node, resolve_local_nodes
from raftctl.commands.node.processes import report_changes
from raftctl.discovery import partitions
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.partitions import BlockedLink
from raftctl.errors import CliError, UsageError
from raftd.errors import CorruptState

app = CommandGroup()


@app.command()
async def kill(options: GlobalOptions, client: TaskClient, nodes: Nodes) -> None:
    """Kill nodes with SIGKILL; `node start` starts them again.

    Examples:
      raftctl kill leader
      raftctl kill n1 n2
    """
    with open_launcher(options) as launcher:
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        report_changes(options, names, await launcher.signal(names, signal.SIGKILL), "killed", "already down")


@app.command()
async def partition(
    options: GlobalOptions,
    client: TaskClient,
    groups: Annotated[list[str], typer.Argument(metavar="GROUP", help="Comma-separated nodes, like n1,n2.")],
    add: Annotated[bool, typer.Option("--add", help="Keep the existing partitions.")] = False,
    one_way: Annotated[
        bool,
        typer.Option(
            "--one-way", help="Drop only messages from the first node to the second. Implies --add."
        ),
    ] = False,
) -> None:
    """Partition groups of nodes from each other.

    The remaining nodes form one more group. Without --add, this replaces the existing partitions. Clients still reach
    every node. Undo it with `raftctl heal`.

    Examples:
      raftctl partition n1,n2 n3,n4,n5
      raftctl partition --add leader
      raftctl partition --one-way n1 n2
    """
    directory = local_directory(options)
    record = directory.require()
    if one_way:
        nodes = [await resolve_local_node(options, client, record, group) for group in groups]
        if len(nodes) != 2 or nodes[0] == nodes[1]:
            raise UsageError("--one-way requires two different nodes", f"{prog()} partition --one-way n1 n2")
        links = {(nodes[0], nodes[1])}
    else:
        names = [await resolve_local_nodes(options, client, record, [group]) for group in groups]
        links = partitions.partition(names, record.names)
    await _add_blocked_links(options, client, directory, links, clear=not (add or one_way))


@app.command()
async def heal(
    options: GlobalOptions,
    client: TaskClient,
    nodes: Annotated[
        list[str] | None, typer.Argument(metavar="NODE", help="Reconnect only these nodes.")
    ] = None,
) -> None:
    """Remove all simulated partitions, or reconnect some nodes.

    Examples:
      raftctl heal
      raftctl heal n3
    """
    directory = local_directory(options)
    record = directory.require()
    names = await resolve_local_nodes(options, client, record, nodes or [])
    try:
        previous = _read_active_blocked_links(directory)
    except CorruptState:
        previous = []  # a bare `heal` repairs the corrupt file
    isolated = partitions.find_isolated(previous, record.names)
    check_leader_alias(nodes or [], isolated, "partitioned", "heal", names)
    partitions.update_blocked_links(
        directory, remove=partitions.isolate(names, record.names), clear=not names
    )
    await _report_blocked_links(options, client, directory, previous)


async def _add_blocked_links(
    options: GlobalOptions,
    client: TaskClient,
    directory: ClusterDirectory,
    added: Iterable[BlockedLink],
    *,
    clear: bool,
) -> None:
    """Add blocked links and print the result. With `clear`, they replace the existing ones."""
    record = directory.require()
    if record.uses_ssh:
        raise CliError(
            "fault injection is not supported on ssh hosts",
            f"{prog()} node freeze NODE, or {prog()} kill NODE",
        )
    if not record.options.fault_injection:
        problem = f"cluster {record.name!r} was started without fault injection"
        raise CliError(problem, f"{prog()} cluster restart --fault-injection")
    partitions.update_blocked_links(directory, add=added, clear=clear)
    members = {node.name for node in record.members}
    groups = partitions.find_exact_groups(directory.read_partitions(), record.names)
    if groups and all(len(members.intersection(group)) <= len(members) // 2 for group in groups):
        output.notify(
            options,
            f"note: no group has a majority of the {len(members)} members, so the cluster is unavailable; to "
            f"undo: {prog()} heal",
        )
    await _report_blocked_links(options, client, directory)


def _read_active_blocked_links(directory: ClusterDirectory) -> list[BlockedLink]:
    return sorted(directory.read_partitions()) if directory.require().options.fault_injection else []


async def _report_blocked_links(
    options: GlobalOptions,
    client: TaskClient,
    directory: ClusterDirectory,
    previous: Collection[BlockedLink] = (),
) -> None:
    """Print the active blocked links, prefixed with "healed" if any of the `previous` ones was removed."""
    record, blocked_links = directory.require(), _read_active_blocked_links(directory)
    # A probe makes the node reload the partitions file, so its timeline shows the change now rather than on its next
    # message.
    running = [
        node for node in record.nodes if directory.processes.status(node.name).label in ("running", "unknown")
    ]
    timeout_s = options.timeout_s(PROBE_TIMEOUT_S)
    responses = await asyncio.gather(
        *(probe_node(client, node.name if node.worker else node.address, timeout_s) for node in running)
    )
    infos = {info.name: info for info in responses if info is not None}
    unreachable = [name for name in record.names if name not in infos]
    groups = partitions.find_exact_groups(blocked_links, record.names) if blocked_links else None
    rows = [{"from": sender, "to": receiver} for sender, receiver in blocked_links]
    nodes = [
        {
            "id": name,
            "responsive": name in infos,
            "fault_injection": infos[name].fault_injection if name in infos else None,
            "blocked_links": [row for row in rows if name in row.values()],
        }
        for name in record.names
    ]
    payload = {
        "cluster": record.name,
        "blocked_links": rows,
        "groups": groups,
        "nodes": nodes,
        "unresponsive": unreachable,
    }
    text = "healed; " if set(previous).difference(blocked_links) else ""
    kind = "partitioned" if groups else "cut"
    text += (
        f"{kind}: {partitions.format_blocked_links(blocked_links, record.names)}"
        if blocked_links
        else "no partitions"
    )
    text += f"  (unreachable: {', '.join(unreachable)})" if unreachable else ""
    output.emit(
        options, payload, [f"{sender}->{receiver}" for sender, receiver in blocked_links], lambda: text
    )
