"""Node selector arguments, and their resolution and validation."""

import shlex
from collections.abc import Sequence
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.cli.options import GlobalOptions
from raftctl.cluster.membership import LEADER, PROBE_TIMEOUT_S, resolve_nodes
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.errors import UsageError

Node = Annotated[str, typer.Argument(metavar="NODE", help="A node like n1, or leader.")]
Nodes = Annotated[list[str], typer.Argument(metavar="NODE", help="A node like n1, or leader.")]


async def resolve_local_nodes(
    options: GlobalOptions, client: TaskClient, record: ClusterRecord, selectors: Sequence[str]
) -> list[str]:
    """Resolve selectors to a local cluster's node names. Raises CliError (exit code 3) for an unknown node."""
    names = await resolve_nodes(client, selectors, options.timeout_s(PROBE_TIMEOUT_S))
    return [record.node(name).name for name in names]


async def resolve_local_node(
    options: GlobalOptions, client: TaskClient, record: ClusterRecord, selector: str
) -> str:
    """Resolve a selector to a single local node. Raises UsageError if it matches several."""
    names = await resolve_local_nodes(options, client, record, [selector])
    if len(names) > 1:
        problem = f"expected one node, but {selector} selects {len(names)}"
        raise UsageError(problem, "run it once for each node")
    return names[0]


def check_leader_alias(
    selectors: Sequence[str],
    candidates: Sequence[str],
    state: str,
    command: str,
    resolved: Sequence[str] = (),
) -> None:
    """Reject the ``leader`` alias when the user probably means a former leader.

    For example, ``node freeze leader`` pauses n1, and n2 is elected. ``node thaw leader`` would then select n2, which
    is not frozen.

    Args:
        selectors: the node arguments as typed.
        candidates: the nodes that the command applies to, such as the frozen ones for ``node thaw``.
        state: describes the candidates in the error message, for example ``frozen``.
        command: the subcommand to suggest, without node names.
        resolved: the names that `selectors` resolve to, if known.

    Raises:
        UsageError: the leader is not among `candidates`, which the message lists.
    """
    uses_alias = any(LEADER in selector.split(",") for selector in selectors)
    if uses_alias and candidates and set(candidates).isdisjoint(resolved):
        verb = "is" if len(candidates) == 1 else "are"
        raise UsageError(
            f"the leader is not {state}, but {', '.join(candidates)} {verb}",
            " ".join([prog(), command, shlex.join(candidates)]),
        )
