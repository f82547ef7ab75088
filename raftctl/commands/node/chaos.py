"""``raftctl chaos``: cut the connections between nodes, and heal them. Clients still reach every node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from raftctl.cli.options import invocation
from raftctl.cli.output import emit, say
from raftctl.cluster import faults
from raftctl.cluster.cuts import Pair, in_words, isolated, sides
from raftctl.cluster.faults import FaultChange
from raftctl.cluster.nodes import look
from raftctl.commands.cluster.local import LocalCluster, change_cuts, local_cluster
from raftctl.discovery.cluster_files import BrokenState, ClusterRecord

app = typer.Typer(
    add_completion=False, help="Cut connections between nodes, and heal them.", no_args_is_help=True
)

LOOK_TIMEOUT_S = 2.0

Nodes = Annotated[list[str], typer.Argument(metavar="NODE", help="A node like n1, or leader.")]


@app.command()
def partition(
    ctx: typer.Context,
    groups: Annotated[
        list[str], typer.Argument(metavar="GROUP", help="Nodes separated by commas, like n1,n2.")
    ],
) -> None:
    """Cut groups of nodes off from each other.

    This replaces all earlier cuts. Nodes that are not named form one more group.

    Examples:
      raftctl partition n1,n2
      raftctl partition n1,n2 n3,n4,n5
    """
    with local_cluster(invocation(ctx)) as cluster:
        record = cluster.record()
        chosen = [_names(cluster, record, [group]) for group in groups]
        _change(cluster, record, faults.partition(chosen, record.names))


@app.command()
def isolate(ctx: typer.Context, nodes: Nodes) -> None:
    """Cut each of these nodes off from all other nodes.

    Earlier cuts stay.

    Examples:
      raftctl isolate n3
      raftctl isolate leader
    """
    with local_cluster(invocation(ctx)) as cluster:
        record = cluster.record()
        _change(cluster, record, faults.isolate(_names(cluster, record, nodes), record.names))


@app.command()
def cut(
    ctx: typer.Context,
    sender: Annotated[str, typer.Argument(metavar="FROM", help="The node whose messages are dropped.")],
    receiver: Annotated[str, typer.Argument(metavar="TO", help="The node that does not get these messages.")],
) -> None:
    """Cut the connection between two nodes in one direction.

    Messages from FROM to TO are dropped; messages from TO to FROM arrive.

    Examples:
      raftctl chaos cut n1 n2
      raftctl chaos cut leader n3
    """
    with local_cluster(invocation(ctx)) as cluster:
        record = cluster.record()
        timeout_s = cluster.asked.timeout_s(LOOK_TIMEOUT_S)
        one, other = (
            faults.resolve_node(record, word, cluster.nodes, timeout_s).name for word in (sender, receiver)
        )
        _change(cluster, record, faults.cut(one, other))


@app.command()
def heal(
    ctx: typer.Context,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(metavar="NODE", help="Restore only the connections of these nodes."),
    ] = None,
) -> None:
    """Restore all connections that were cut, or those of some nodes.

    Examples:
      raftctl heal
      raftctl heal n3
    """
    with local_cluster(invocation(ctx)) as cluster:
        record = cluster.record()
        chosen = _names(cluster, record, nodes or [])
        try:
            before = _cuts(cluster, record)
        except BrokenState:
            before = []  # `heal` without nodes replaces the damaged file
        cut_off = isolated(before, record.names)
        faults.check_leader_is_meant(nodes or [], cut_off, "cut off", "heal", chosen)
        change = faults.heal(chosen, record.names)
        _change(cluster, record, change, before)


@app.command()
def status(ctx: typer.Context) -> None:
    """Show which connections between nodes are cut now.

    Examples:
      raftctl chaos status
      raftctl chaos status -o json
    """
    with local_cluster(invocation(ctx)) as cluster:
        found = _status(cluster, cluster.record())
        emit(
            cluster.asked,
            found,
            [f"{one['from']}->{one['to']}" for one in found["cuts"]],
            lambda: _sentence(found),
        )


def _names(cluster: LocalCluster, record: ClusterRecord, words: Sequence[str]) -> list[str]:
    timeout_s = cluster.asked.timeout_s(LOOK_TIMEOUT_S)
    return [node.name for node in faults.resolve_nodes(record, words, cluster.nodes, timeout_s)]


def _change(
    cluster: LocalCluster, record: ClusterRecord, change: FaultChange, before: Sequence[Pair] = ()
) -> None:
    """Cut or restore connections, and print which connections are cut afterwards.

    Args:
        before: the cut connections before the change. If one of them works again, "healed" is printed.
    """
    change_cuts(cluster, record, change)
    found = _status(cluster, record)
    if found["groups"] and change.add:
        _note_lost_majority(cluster, record, found["groups"])
    healed = "healed; " if set(before).difference(_cuts(cluster, record)) else ""
    emit(
        cluster.asked,
        found,
        [f"{one['from']}->{one['to']}" for one in found["cuts"]],
        lambda: healed + _sentence(found),
    )


def _note_lost_majority(
    cluster: LocalCluster, record: ClusterRecord, groups: Sequence[Sequence[str]]
) -> None:
    """Print a note if no group of nodes can elect a leader."""
    members = {node.name for node in record.members}
    largest = max(len(members.intersection(group)) for group in groups)
    if largest <= len(members) // 2:
        say(
            cluster.asked,
            f"note: no group has a majority of the {len(members)} members, so the cluster accepts nothing now; "
            "to connect them again: raftctl heal",
        )


def _cuts(cluster: LocalCluster, record: ClusterRecord) -> list[Pair]:
    return sorted(cluster.directory.read_cuts()) if record.options.fault_injection else []


def _status(cluster: LocalCluster, record: ClusterRecord) -> dict[str, Any]:
    pairs = _cuts(cluster, record)
    cuts = [{"from": sender, "to": receiver} for sender, receiver in pairs]
    running = [node for node in record.nodes if faults.node_status(cluster.directory, node).word == "running"]
    # A node reads the file of cuts for its answer. So a new cut appears in its timeline now, not with its next message.
    views = look(running, cluster.nodes, cluster.asked.timeout_s(LOOK_TIMEOUT_S)).views
    rows = [
        {
            "id": name,
            "answers": (view := views.get(name)) is not None,
            "fault_injection": None if view is None else view.fault_injection,
            "cuts": [one for one in cuts if name in one.values()],
        }
        for name in record.names
    ]
    groups = sides(pairs, record.names)
    return {
        "cluster": cluster.name,
        "cuts": cuts,
        "groups": groups if groups is None or len(groups) > 1 else None,
        "nodes": rows,
        "silent": [row["id"] for row in rows if not row["answers"]],
    }


def _sentence(found: dict[str, Any]) -> str:
    if found["groups"] is not None:
        text = "partitioned: " + " | ".join(" ".join(group) for group in found["groups"])
    elif found["cuts"]:
        pairs = [(one["from"], one["to"]) for one in found["cuts"]]
        text = "cut: " + in_words(pairs, [row["id"] for row in found["nodes"]])
    else:
        text = "no cuts"
    return text + (f"  (silent: {', '.join(found['silent'])})" if found["silent"] else "")
