"""The arguments that name nodes, and their checks."""

import shlex
from collections.abc import Sequence
from typing import Annotated

import typer

from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.cluster.membership import LEADER, PROBE_TIMEOUT_S, resolve_nodes
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.errors import UsageError

Node = Annotated[str, typer.Argument(metavar="NODE", help="A node like n1, or leader.")]
Nodes = Annotated[list[str], typer.Argument(metavar="NODE", help="A node like n1, or leader.")]


async def resolve_local_nodes(
    options: GlobalOptions, client: AsyncClient, record: ClusterRecord, selectors: Sequence[str]
) -> list[str]:
    """Return the nodes of a local cluster that these words name. Raises CliError (exit code 3) for an unknown name."""
    return [
        record.node(name).name
        for name in await resolve_nodes(client, selectors, options.timeout_s(PROBE_TIMEOUT_S))
    ]


async def resolve_local_node(
    options: GlobalOptions, client: AsyncClient, record: ClusterRecord, selector: str
) -> str:
    """Return the one node of a local cluster that this word names. Raises UsageError if it names several."""
    names = await resolve_local_nodes(options, client, record, [selector])
    if len(names) > 1:
        problem = f"{selector} names {len(names)} nodes, but this command takes one"
        raise UsageError(problem, "run it once for each node")
    return names[0]


def check_leader_alias(
    selectors: Sequence[str],
    candidates: Sequence[str],
    state: str,
    command: str,
    resolved: Sequence[str] = (),
) -> None:
    """Refuse the word ``leader`` if it does not name the node that the user probably means.

    For example, ``node pause leader`` pauses n1, and then n2 leads. Now ``node resume leader`` would mean n2, which is
    not paused.

    Args:
        words: the nodes as they were typed.
        affected: the nodes that the command could change: for ``node resume``, the paused ones.
        state: how the message describes these nodes, for example ``paused``.
        command: the command to suggest, without names of nodes.
        chosen: the nodes that `selectors` name, if known.

    Raises:
        UsageError: the leader is not in `candidates`. The message names the nodes that are.
    """
    uses_alias = any(LEADER in selector.split(",") for selector in selectors)
    if uses_alias and candidates and set(candidates).isdisjoint(resolved):
        verb = "is" if len(candidates) == 1 else "are"
        raise UsageError(
            f"the leader is not {state}, but {', '.join(candidates)} {verb}",
            shlex.join(["raftctl", *command.split(), *candidates]),
        )
