"""Functions that several commands for local clusters use: find the cluster, and print which nodes have started."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from raftctl.cli.options import Invocation
from raftctl.cli.output import emit, print_error, progress, say
from raftctl.cli.parsing import command_line
from raftctl.cluster import faults
from raftctl.cluster.faults import FaultChange, node_status
from raftctl.cluster.launcher import Launcher, UpOutcome
from raftctl.cluster.nodes import LocalNodes, NotReady, has_stayed
from raftctl.cluster.ports import metrics_address
from raftctl.cluster.request import UpRequest
from raftctl.cluster.start_errors import Degraded, StartFailed, last_lines
from raftctl.discovery.cluster_files import ClusterDirectory, ClusterRecord, NodeRecord, OldCluster
from raftctl.discovery.process import ProcessState
from raftctl.errors import CliError

SHOWN_LOGS = 2
LOCK_TIMEOUT_S = 60.0
"""How long to wait while another command changes this cluster. That command may have to wait for nodes."""
STAYED_TIMEOUT_S = 2.0

Name = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="The cluster. [default: -c, or RAFTCTL_CLUSTER]"),
]
Moved = Annotated[
    bool,
    typer.Option(
        "--moved",
        help="Accept copied data directories; the originals must never run again.",
    ),
]

Metrics = Annotated[
    bool | None,
    typer.Option("--metrics/--no-metrics", help="Serve metrics for Prometheus, and print their addresses."),
]
LogFormat = Annotated[
    str | None,
    typer.Option(
        metavar="FORMAT",
        help="Log files of the nodes: text, or json for an object per line; a new cluster writes text.",
    ),
]


@dataclass(frozen=True, slots=True)
class LocalCluster:
    """One local cluster, with the objects that read its files, ask its nodes and change it."""

    asked: Invocation
    directory: ClusterDirectory
    nodes: LocalNodes
    launcher: Launcher

    @property
    def name(self) -> str:
        return self.directory.name

    def record(self) -> ClusterRecord:
        """Return the cluster's record. Raises CliError (exit code 3) if there is no such cluster."""
        return self.directory.require()


@contextlib.contextmanager
def local_cluster(asked: Invocation, *, only_reads: bool = False) -> Iterator[LocalCluster]:
    """Yield the local cluster that the command line means.

    Raises:
        UsageError: the command line means addresses instead.
        CliError: the cluster runs on another machine or in another container, and the command would change it.
    """
    directory = ClusterDirectory(asked.cluster_name())
    if not only_reads:
        directory.check_here(directory.processes())
    with LocalNodes(directory) as nodes, progress(asked) as say_progress:
        launcher = Launcher(
            directory,
            nodes,
            progress=say_progress,
            note=lambda text: say(asked, f"note: {text}"),
            lock_timeout_s=asked.timeout_s(LOCK_TIMEOUT_S),
            has_stayed=lambda name: has_stayed(nodes.client(), name, STAYED_TIMEOUT_S),
        )
        yield LocalCluster(asked, directory, nodes, launcher)


@contextlib.contextmanager
def showing_logs(cluster: LocalCluster) -> Iterator[None]:
    """If nodes fail to start, print their last log lines to stderr before the error."""
    try:
        yield
    except StartFailed as failure:
        for one in failure.failures[:SHOWN_LOGS]:
            _show(one.node, one.log_lines)
        raise
    except NotReady as failure:
        words = {name: last_lines(cluster.directory, name, 5) for name in failure.missing}
        for name in [name for name, log_lines in words.items() if log_lines][:SHOWN_LOGS]:
            _show(name, words[name])
        raise


@contextlib.contextmanager
def explaining_interruption(asked: Invocation, *, stops: bool = False) -> Iterator[None]:
    """After Ctrl-C, print what is left of the cluster, and the command that goes on.

    Put this around `local_cluster`, so that its line of progress has ended before.

    Args:
        stops: whether the command stops nodes, so that some may end only now.
    """
    try:
        yield
    except KeyboardInterrupt:
        directory = ClusterDirectory(asked.cluster_name())
        say(asked, f"{_what_is_left(directory, stops=stops)}; to go on: {command_line(asked.words)}")
        raise


def _what_is_left(directory: ClusterDirectory, *, stops: bool) -> str:
    if not directory.exists():
        return f"interrupted: nothing is left of cluster {directory.name!r}"
    try:
        nodes = directory.require(may_be_old=True).nodes
    except CliError:  # its files were being written or deleted
        return f"interrupted: cluster {directory.name!r} is incomplete"
    states = {node.name: node_status(directory, node).word for node in nodes}
    groups = []
    for state in dict.fromkeys(states.values()):
        names = [name for name, word in states.items() if word == state]
        verb = "is" if len(names) == 1 else "are"
        shown = "running or ending" if stops and state == "running" else state
        groups.append(f"{', '.join(names)} {verb} {shown}")
    return f"interrupted: in cluster {directory.name!r}, {' and '.join(groups)}"


def change_cuts(cluster: LocalCluster, record: ClusterRecord, change: FaultChange) -> None:
    """Cut or restore connections between nodes. Raises CliError if fault injection is off."""
    # Only `heal` works without fault injection. Refuse all other commands, also `isolate` in a cluster with a single
    # node, where `change` is empty.
    if (change.add or not change) and not record.options.fault_injection:
        raise CliError(
            f"cluster {cluster.name!r} was started without fault injection",
            "raftctl cluster restart --fault-injection",
        )
    faults.write_cuts(cluster.directory, change)


def why_silent(asked: Invocation, name: str) -> str:
    """Return why a node of this machine has not answered: ``is down`` or ``is paused``. Else ``does not answer``."""
    if asked.address is None:
        directory = ClusterDirectory(asked.cluster_name())
        known = next((node for node in directory.require().nodes if node.name == name), None)
        word = node_status(directory, known).word if known is not None else "running"
        if word != "running":
            return f"is {word}"
    return "does not answer"


def names_of(nodes: tuple[NodeRecord, ...]) -> str:
    """Return the names of the nodes, separated by commas."""
    return ", ".join(node.name for node in nodes)


def _show(node_name: str, log_lines: tuple[str, ...]) -> None:
    if log_lines:
        print_error("\n".join((f"last log lines of {node_name}:", *(f"  {line}" for line in log_lines))))


def print_preview(asked: Invocation, cluster: LocalCluster, request: UpRequest) -> None:
    """Print what ``cluster up`` would start."""
    record = cluster.directory.read()
    if record is not None:
        if record.is_old:
            raise OldCluster(record)
        statuses = [faults.node_status(cluster.directory, node) for node in record.expected]
        start = [one.record.name for one in statuses if one.state is not ProcessState.RUNNING]
        differences = request.differences(record)
        text = f"{cluster.name} exists: " + (
            f"cluster up would fail, because the existing cluster has {' and '.join(differences)}"
            if differences
            else f"would start {', '.join(start)}"
            if start
            else "all nodes run"
        )
        emit(asked, {"cluster": cluster.name, "start": start, "conflict": differences}, start, lambda: text)
        return
    preview = cluster.launcher.preview(request)
    command = cluster.launcher.command
    lines = [
        shlex.join([*command.prefix, *command.run_arguments(cluster.directory, preview, node)])
        for node in preview.nodes
    ]
    value = {"cluster": cluster.name, "start": list(preview.names), "commands": lines}
    emit(asked, value, preview.names, lambda: "\n".join(lines))


def print_warnings(asked: Invocation, record: ClusterRecord) -> None:
    """Warn about a new cluster with an even number of nodes."""
    size = len(record.members)
    if size % 2 == 0:
        say(
            asked,
            f"warning: {size} nodes survive the loss of {(size - 1) // 2}, like a cluster of {size - 1}; "
            "use an odd number",
        )


def first_commands(record: ClusterRecord) -> tuple[str, ...]:
    """Return some commands to try on a cluster that has just started."""
    runs_programs = "shell" in record.options.allow
    return (
        "raftctl run echo hello" if runs_programs else "raftctl submit noop --wait",
        "raftctl submit sleep 2 --array 0-99",
        "raftctl status --watch",
        "raftctl dashboard --open",
    )


def report_up(asked: Invocation, cluster: LocalCluster, outcome: UpOutcome, took_s: float) -> None:
    """Print what was started. Raises Degraded if nodes did not start."""
    record = outcome.record
    leader = outcome.seen.leader if outcome.seen is not None else None
    if outcome.created:
        done = f"{_count(record)} up in {took_s:.1f} s"
    elif outcome.started:
        done = f"started {', '.join(outcome.started)} in {took_s:.1f} s"
    elif outcome.failures:
        done = "started nothing"
    else:
        done = f"already running, {_count(record)}"
    for node in record.nodes:
        if not node.joined:
            say(
                asked,
                f"warning: {node.name} has not joined yet; to continue: raftctl node add {node.name}; "
                f"to undo: raftctl node remove {node.name}",
            )
    missing = outcome.seen.missing() if outcome.seen is not None else {}
    for name, lack in missing.items():
        say(asked, f"warning: {name} {lack}: fault injection has cut it off; to undo: raftctl heal")
    value = {
        "cluster": cluster.name,
        "cluster_id": record.cluster_id,
        "created": outcome.created,
        "already_running": not outcome.created and not outcome.started,
        "started": list(outcome.started),
        "failed": [{"id": one.node, "reason": one.message, "try": one.try_} for one in outcome.failures],
        "leader": leader.name if leader is not None else None,
        "elapsed_ms": round(took_s * 1000),
        "nodes": node_rows(cluster.directory, record),
    }
    text = f"{cluster.name}: {done}" + (f", {leader.name} leads" if leader is not None else "")
    addresses = [f"metrics of {node.name}: http://{metrics_address(node)}/metrics" for node in record.nodes]
    shown = "\n".join([text, *addresses]) if record.options.metrics else text
    emit(asked, value, record.names, lambda: shown)
    if outcome.failures:
        raise Degraded(record, outcome.started, outcome.failures)


def _count(record: ClusterRecord) -> str:
    size = len(record.members)
    workers = len(record.workers)
    beside = f" and {workers} worker{'s' if workers != 1 else ''}" if workers else ""
    return f"{size} node{'s' if size != 1 else ''}{beside}"


def node_rows(directory: ClusterDirectory, record: ClusterRecord) -> list[dict[str, Any]]:
    """Return the nodes with their processes and files, as ``-o json`` prints them."""
    statuses = [faults.node_status(directory, node) for node in record.nodes]
    return [
        {
            "id": status.record.name,
            "store_id": directory.store_id(status.record),
            "worker": status.record.worker,
            "address": status.record.address,
            "state": status.word,
            "pid": status.pid,
            "started_at": status.started_at,
            "data_dir": str(directory.data(status.record.name)),
            "log_file": str(directory.log(status.record.name)),
            "metrics": f"http://{metrics_address(status.record)}/metrics" if record.options.metrics else None,
        }
        for status in statuses
    ]
