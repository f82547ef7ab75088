"""``raftctl node``: show and change the nodes of a cluster."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from raftctl.base.durations import parse_duration_ms
from raftctl.cli.options import OutputFormat, invocation
from raftctl.cli.output import emit, say, show_log
from raftctl.cluster import faults
from raftctl.cluster.start_errors import NotStarted
from raftctl.commands.cluster.local import LocalCluster, Moved, local_cluster, names_of, showing_logs
from raftctl.commands.node import membership, new_nodes
from raftctl.commands.node.logs import FOLLOW_POLL_S, follow_log, print_log
from raftctl.commands.node.rows import LOOK_TIMEOUT_S, look_at_nodes, node_rows, why_no_leader
from raftctl.discovery.cluster_files import NodeRecord
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode

app = typer.Typer(
    add_completion=False,
    help="List, add, remove, start, stop and drain nodes.",
    no_args_is_help=True,
)

START_TIMEOUT_S = 30.0

Nodes = Annotated[list[str], typer.Argument(metavar="NODE", help="A node like n1, or leader.")]
Node = Annotated[str, typer.Argument(metavar="NODE", help="A node like n1, or leader.")]
KeepData = Annotated[bool, typer.Option("--keep-data", help="Keep the files of the removed node.")]
At = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="HOST:PORT",
        help="The address of the new node, for clusters on other machines. [default: NAME:7411]",
    ),
]


@app.command("list")
def list_(ctx: typer.Context) -> None:
    """List nodes with their role, health and process.

    Examples:
      raftctl node list
      raftctl node list -o wide
    """
    asked = invocation(ctx)
    view = look_at_nodes(asked)
    rows = node_rows(asked, view)

    def draw() -> Any:
        from rich.console import Group

        from raftctl.views import status, style

        wide = asked.format is OutputFormat.WIDE
        more = (">TERM", ">APPLIED", "STORE", "ELIGIBILITY", "STARTED") if wide else ()
        table = style.table("Nodes", "NODE", "ROLE", "PROCESS", "HEALTH", "SLOTS", "ADDRESS", ">PID", *more)
        for row in rows:
            slots = "-" if row["slots"] is None else f"{row['slots_free']}/{row['slots']}"
            cells = [
                row["id"],
                style.state(row["raft_role"] if row["role"] == "voter" or row["leads"] else row["role"]),
                style.state(row["process"]),
                style.state(row["health"]),
            ]
            cells += [slots, row["address"], _dash(row["pid"])]
            if wide:
                cells += [
                    _dash(row[key])
                    for key in ("term", "last_applied", "store_id", "eligibility", "started_at")
                ]
            table.add_row(*cells)
        stale = status.staleness(view) if view is not None else None
        return table if stale is None else Group(stale, table)

    emit(asked, rows, [row["id"] for row in rows], draw)


@app.command()
def info(ctx: typer.Context, node: Node) -> None:
    """Show everything that is known about one node.

    Examples:
      raftctl node info n1
      raftctl node info leader -o json
    """
    asked = invocation(ctx)
    rows = {row["id"]: row for row in node_rows(asked, look_at_nodes(asked))}
    leader = next((name for name, row in rows.items() if row["leads"]), None)
    if node == faults.LEADER and leader is None:
        raise why_no_leader(asked)
    name = leader if node == faults.LEADER and leader is not None else node
    if name not in rows:
        raise CliError(f"there is no node {name!r}", f"one of: {', '.join(rows)}, leader", ExitCode.NOT_FOUND)
    found = rows[name]
    emit(asked, found, [name], lambda: "\n".join(f"{key:<16} {_dash(value)}" for key, value in found.items()))


@app.command()
def add(
    ctx: typer.Context,
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="A new name, like n4. [default: the next number]")
    ] = None,
    worker: Annotated[
        bool, typer.Option("--worker", help="A worker: it only runs tasks, and has no log.")
    ] = False,
    learner: Annotated[
        bool, typer.Option("--learner", help="Add a learner, which gets the log but has no vote.")
    ] = False,
    replaced: Annotated[
        str | None,
        typer.Option("--replace", metavar="OLD", help="Remove OLD when the new node becomes a voter."),
    ] = None,
    at: At = None,
    keep_data: KeepData = False,
) -> None:
    """Start a new node and add it to the cluster.

    The node is a learner first, and becomes a voter when it has caught up with the log.

    If the cluster runs on other machines, the command prints how to start the node there, and waits for it.

    Examples:
      raftctl node add
      raftctl node add --worker
    """
    if worker and (learner or replaced is not None):
        raise UsageError(
            "--worker cannot be combined with --learner or --replace", "raftctl node add --worker"
        )
    if learner and replaced is not None:
        raise UsageError("--learner and --replace cannot be combined", "only one of them")
    _add(ctx, name, at, worker=worker, learner=learner, replaced=replaced, keep_data=keep_data)


def _add(
    ctx: typer.Context,
    name: str | None,
    at: str | None,
    *,
    worker: bool = False,
    learner: bool = False,
    replaced: str | None = None,
    keep_data: bool = False,
) -> None:
    """Add a node. This is for both ``node add`` and ``node replace``."""
    asked = invocation(ctx)
    words = f"node add{' --worker' * worker}" if replaced is None else f"node replace {replaced}"
    new_nodes.check_choice(asked, name, at, words)
    if worker:
        new_nodes.add_worker(asked, name or "")
    else:
        new_nodes.add_member(asked, name or "", at, learner=learner, replaced=replaced, keep_data=keep_data)


@app.command()
def replace(
    ctx: typer.Context,
    old: Annotated[
        str, typer.Argument(metavar="OLD", help="The node to remove: a name, or the word 'leader'.")
    ],
    new: Annotated[str | None, typer.Argument(metavar="NEW", help="The name of the new node.")] = None,
    at: At = None,
    keep_data: KeepData = False,
) -> None:
    """Replace a node by a new one, in one step.

    The old node may be down. It is removed when the new node becomes a voter.

    If the cluster runs on other machines, the command prints how to start the new node there, and waits for it.

    Examples:
      raftctl node replace n2
      raftctl node replace n2 n7
    """
    _add(ctx, new, at, replaced=old, keep_data=keep_data)


@app.command()
def promote(ctx: typer.Context, node: Node) -> None:
    """Make a learner a voter when it has caught up.

    Examples:
      raftctl node promote n6
      raftctl node promote n6 --timeout 5m
    """
    membership.promote(invocation(ctx), node)


@app.command()
def remove(
    ctx: typer.Context,
    node: Node,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Remove the node even if the quorum or some data is lost.",
        ),
    ] = False,
    keep_data: KeepData = False,
) -> None:
    """Remove a node from the cluster, and delete its files.

    The node may be down. If it is the leader, another node takes over first.

    Examples:
      raftctl node remove n2
      raftctl node remove n2 --keep-data
    """
    membership.remove(invocation(ctx), node, force=force, keep_data=keep_data)


@app.command()
def start(ctx: typer.Context, nodes: Nodes, moved: Moved = False) -> None:
    """Start nodes that are down, and resume paused ones.

    Examples:
      raftctl node start n2
      raftctl node start n2 n3
    """
    asked = invocation(ctx)
    with local_cluster(asked) as cluster, showing_logs(cluster):
        faults.check_leader_is_meant(
            nodes, _in_state(cluster, "down", "paused"), "down or paused", "node start"
        )
        chosen = _chosen(cluster, nodes)
        paused = [node for node in chosen if faults.is_paused(cluster.directory, node)]
        resumed = faults.resume_nodes(cluster.directory, paused)
        if resumed:
            say(asked, f"resumed {', '.join(resumed)}")
        _start(cluster, chosen, "started", resumed, moved=moved)


@app.command()
def stop(ctx: typer.Context, nodes: Nodes) -> None:
    """Stop nodes with SIGTERM; `node start` starts them again.

    Examples:
      raftctl node stop n2
      raftctl node stop leader
    """
    with local_cluster(invocation(ctx)) as cluster:
        chosen = _chosen(cluster, nodes)
        stopped = cluster.launcher.stop_nodes([node.name for node in chosen])
        _report(cluster, chosen, stopped, "stopped", "already down")


@app.command()
def restart(ctx: typer.Context, nodes: Nodes) -> None:
    """Stop nodes with SIGTERM, and start them again.

    Examples:
      raftctl node restart n2
      raftctl node restart leader
    """
    with local_cluster(invocation(ctx)) as cluster, showing_logs(cluster):
        chosen = _chosen(cluster, nodes)
        cluster.launcher.stop_nodes([node.name for node in chosen])
        _start(cluster, chosen, "restarted")


@app.command()
def kill(ctx: typer.Context, nodes: Nodes) -> None:
    """Kill nodes with SIGKILL; `node start` starts them again.

    Examples:
      raftctl kill leader
      raftctl kill n1 n2
    """
    with local_cluster(invocation(ctx)) as cluster:
        chosen = _chosen(cluster, nodes)
        _report(cluster, chosen, faults.kill_nodes(cluster.directory, chosen), "killed", "already down")


@app.command()
def pause(ctx: typer.Context, nodes: Nodes) -> None:
    """Pause nodes with SIGSTOP; `node resume` continues them.

    Examples:
      raftctl node pause leader
      raftctl node pause n2 n3
    """
    with local_cluster(invocation(ctx)) as cluster:
        chosen = _chosen(cluster, nodes)
        _report(cluster, chosen, faults.pause_nodes(cluster.directory, chosen), "paused", "already paused")


@app.command()
def resume(ctx: typer.Context, nodes: Nodes) -> None:
    """Resume paused nodes with SIGCONT.

    Examples:
      raftctl node resume n1
      raftctl node resume n2 n3
    """
    asked = invocation(ctx)
    with local_cluster(asked) as cluster:
        faults.check_leader_is_meant(nodes, _in_state(cluster, "paused"), "paused", "node resume")
        chosen = _chosen(cluster, nodes)
        resumed = faults.resume_nodes(cluster.directory, chosen)
        _report(cluster, chosen, resumed, "resumed", "not paused")


@app.command()
def cordon(ctx: typer.Context, nodes: Nodes) -> None:
    """Give nodes no new tasks; running tasks continue.

    Examples:
      raftctl node cordon n2
      raftctl node cordon n2 n3
    """
    from raftctl.commands.node import eligibility

    eligibility.set_eligibility(invocation(ctx), nodes, "cordoned")


@app.command()
def uncordon(
    ctx: typer.Context,
    nodes: Annotated[
        list[str] | None, typer.Argument(metavar="NODE", help="A node like n1, or leader.")
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="All nodes, and those that join later.")] = False,
) -> None:
    """Give cordoned or drained nodes new tasks again.

    A cluster that was made from a backup starts its tasks after `raftctl node uncordon --all`.

    Examples:
      raftctl node uncordon n2 n3
      raftctl node uncordon --all
    """
    from raftctl.commands.node import eligibility

    if every == bool(nodes):
        raise UsageError("name the nodes, or use --all", "raftctl node uncordon --all")
    if every:
        eligibility.uncordon_all(invocation(ctx))
    else:
        eligibility.set_eligibility(invocation(ctx), nodes or [], "ready")


@app.command()
def drain(
    ctx: typer.Context,
    nodes: Nodes,
    deadline: Annotated[
        str | None,
        typer.Option("--deadline", metavar="5m", help="After this time, return running tasks to the queue."),
    ] = None,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the nodes run no task.")] = True,
) -> None:
    """Give nodes no new tasks, and wait for the running ones.

    Examples:
      raftctl node drain n2
      raftctl node drain n2 --deadline 5m
    """
    from raftctl.commands.node import eligibility

    deadline_ms = parse_duration_ms(deadline) if deadline else 0
    eligibility.drain(invocation(ctx), nodes, deadline_ms, wait=wait)


@app.command()
def declare_dead(
    ctx: typer.Context,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="An unreachable node like n1.")],
) -> None:
    """Start the tasks of unreachable nodes elsewhere at once.

    Tasks that have run for long wait up to 10 minutes for their node. Use this only if the machine is off or `raftd`
    has ended there. Otherwise, these tasks run twice at the same time.

    Examples:
      raftctl node declare-dead n3
      raftctl node declare-dead n3 n4
    """
    from raftctl.commands.node import eligibility

    eligibility.declare_dead(invocation(ctx), nodes)


@app.command()
def label(
    ctx: typer.Context,
    node: Node,
    labels: Annotated[
        list[str], typer.Argument(metavar="K=V|K-", help="gpu=yes sets a label, gpu- removes it.")
    ],
) -> None:
    """Set or remove labels of a node.

    `submit --require gpu=yes` runs a task only on nodes with this label. Labels survive restarts.

    Examples:
      raftctl node label n3 gpu=yes zone=a
      raftctl node label n3 gpu-
    """
    from raftctl.commands.node import eligibility

    eligibility.label(invocation(ctx), node, labels)


@app.command()
def logs(
    ctx: typer.Context,
    node: Node,
    follow: Annotated[
        bool, typer.Option("-f", "--follow", help="Continue with new lines until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("-n", "--lines", metavar="N", min=0, help="Print only the last N lines; 0: all.")
    ] = 0,
) -> None:
    """Print the log file of a node.

    The output of a task is printed by `raftctl logs TASK`.

    Examples:
      raftctl node logs n1
      raftctl node logs leader -n 100
    """
    with local_cluster(invocation(ctx), only_reads=True) as cluster:
        timeout_s = cluster.asked.timeout_s(LOOK_TIMEOUT_S)
        chosen = faults.resolve_node(cluster.record(), node, cluster.nodes, timeout_s)
        path = cluster.directory.log(chosen.name)
        position = print_log(path, lines)
        if not follow:
            stderr = cluster.directory.stderr(chosen.name)
            print_log(stderr, lines)
            return
        for chunk in follow_log(path, position, lambda: time.sleep(FOLLOW_POLL_S)):
            show_log(chunk)


def _chosen(cluster: LocalCluster, words: Sequence[str]) -> tuple[NodeRecord, ...]:
    return faults.resolve_nodes(
        cluster.record(), words, cluster.nodes, cluster.asked.timeout_s(LOOK_TIMEOUT_S)
    )


def _in_state(cluster: LocalCluster, *words: str) -> list[str]:
    """Return the names of the nodes whose process is in one of these states."""
    nodes = cluster.record().nodes
    return [node.name for node in nodes if faults.node_status(cluster.directory, node).word in words]


def _start(
    cluster: LocalCluster,
    chosen: tuple[NodeRecord, ...],
    verb: str,
    resumed: Sequence[str] = (),
    *,
    moved: bool = False,
) -> None:
    """Start nodes, and print which have started even if others fail.

    Args:
        resumed: nodes that were paused and already run again. They are printed too.
    """
    timeout_s = cluster.asked.timeout_s(START_TIMEOUT_S)
    try:
        launcher = cluster.launcher.accepting_copies(moved)
        started = launcher.start_nodes([node.name for node in chosen], timeout_s)
    except NotStarted as failure:
        lost = [one.node for one in failure.failures]
        if len(lost) < len(chosen):
            left = tuple(node for node in chosen if node.name not in lost)
            _report(cluster, left, (*resumed, *failure.started), verb, "already running")
        raise
    _report(cluster, chosen, (*resumed, *started), verb, "already running")


def _report(
    cluster: LocalCluster, chosen: tuple[NodeRecord, ...], done: Sequence[str], verb: str, otherwise: str
) -> None:
    """Print which nodes were changed, and which were already in the wanted state. The latter is not an error."""
    left = tuple(node for node in chosen if node.name not in done)
    if left and done:
        say(cluster.asked, f"{names_of(left)}: {otherwise}")
    text = f"{verb} {', '.join(done)}" if done else f"{names_of(left)}: {otherwise}"
    emit(cluster.asked, {"cluster": cluster.name, verb.replace(" ", "_"): list(done)}, done, lambda: text)


def _dash(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(str(item) for item in value) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else str(value)
