"""``raftctl cluster``: create, start, stop, inspect and delete local clusters."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftctl.cli.options import Invocation, invocation
from raftctl.cli.output import emit, progress, say
from raftctl.client.sync_client import Client
from raftctl.cluster import faults
from raftctl.cluster.launcher import Backup, UpOutcome
from raftctl.cluster.nodes import look
from raftctl.cluster.request import (
    DEFAULT_SIZE,
    MAX_SIZE,
    MAX_WORKERS,
    UpRequest,
    check_kinds,
)
from raftctl.commands.cluster import join_files, recovery
from raftctl.commands.cluster.local import (
    LocalCluster,
    LogFormat,
    Metrics,
    Moved,
    Name,
    explaining_interruption,
    first_commands,
    local_cluster,
    node_rows,
    print_preview,
    print_warnings,
    report_up,
    showing_logs,
)
from raftctl.discovery import defaults as config
from raftctl.discovery import slow_elections
from raftctl.discovery.choice import chosen_address, default_cluster, resolve_cluster
from raftctl.discovery.cluster_files import BrokenState, ClusterDirectory, cluster_names
from raftctl.discovery.process import ProcessState
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.reads.cluster_view import ClusterView

app = typer.Typer(
    add_completion=False,
    help="Create and manage local clusters, and prepare clusters on several machines.",
    no_args_is_help=True,
)

UP_TIMEOUT_S = 60.0
WORKER_TIMEOUT_S = 2.0
RESTORED_BYTES_PER_S = 5e6
"""The lowest speed at which all members together read a backup and write it to their disks."""
RESTORED_COMMANDS = ("raftctl task list --state pending", "raftctl node uncordon --all")
LOOK_TIMEOUT_S = 1.0

Slots = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, max=1024, help="Tasks that a node runs at once; 1 in a new cluster."),
]
Allow = Annotated[
    list[str] | None,
    typer.Option(metavar="KIND", help="Allow shell, python or none; a new cluster allows shell and python."),
]
FaultInjection = Annotated[
    bool | None,
    typer.Option(
        "--fault-injection/--no-fault-injection",
        help="Allow `partition`, `isolate` and `cut`; a new cluster allows them by default.",
    ),
]
AllowOnly = Annotated[
    list[str] | None,
    typer.Option(metavar="KIND", help="Allow only shell, python or none. [default: all kinds]"),
]
Force = Annotated[bool, typer.Option("--force", help="Replace existing files.")]
Invited = Annotated[str, typer.Argument(metavar="NAME", help="The name of the invitation.")]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the cluster is ready.")]


@app.command()
def up(
    ctx: typer.Context,
    name: Name = None,
    nodes: Annotated[
        int | None,
        typer.Option(
            "-n",
            "--nodes",
            metavar="N",
            min=1,
            max=MAX_SIZE,
            help=f"Number of nodes. [default: {DEFAULT_SIZE}]",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=0, max=MAX_WORKERS, help="Additional nodes that only run tasks. [default: 0]"
        ),
    ] = None,
    slots: Slots = None,
    allow: Allow = None,
    fault_injection: FaultInjection = None,
    config: Annotated[
        Path | None,
        typer.Option(
            exists=True, dir_okay=False, metavar="FILE", help="A TOML file with settings for all nodes."
        ),
    ] = None,
    metrics: Metrics = None,
    log_format: LogFormat = None,
    slow: Annotated[
        bool, typer.Option("--slow", help="Let elections take seconds, so that you can watch them.")
    ] = False,
    from_: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="FILE",
            help="Make a new cluster from a backup. It starts no task until `node uncordon --all`.",
        ),
    ] = None,
    wait: Wait = True,
    keep_on_failure: Annotated[
        bool, typer.Option("--keep-on-failure", help="Keep the files and logs of a failed start.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the commands, and start nothing.")
    ] = False,
) -> None:
    """Create a cluster, or start its nodes that are down.

    Examples:
      raftctl cluster up -n 5
      raftctl cluster up test --slots 4 --allow none
      raftctl cluster up again --from monday.backup
    """
    asked = invocation(ctx, name)
    check_kinds(allow or ())
    kinds = tuple(allow) if allow else None
    request = UpRequest(nodes, slots, kinds, fault_injection, config, workers, slow, metrics, log_format)
    if name is not None and name.isdecimal() and nodes is None and not ClusterDirectory(name).exists():
        raise UsageError(f"{name} would be the name of the new cluster", f"raftctl cluster up -n {name}")
    with explaining_interruption(asked), local_cluster(asked) as found:
        cluster = found if from_ is None else _restoring(found, from_)
        if dry_run:
            print_preview(asked, cluster, request)
            return
        restore_s = 0.0 if from_ is None else from_.stat().st_size / RESTORED_BYTES_PER_S
        timeout_s = asked.timeout_s(UP_TIMEOUT_S + WORKER_TIMEOUT_S * (workers or 0) + restore_s)
        outcome = _up(asked, cluster, request, timeout_s, wait=wait, keep_on_failure=keep_on_failure)
        if not asked.machine:
            first = first_commands(outcome.record) if from_ is None else RESTORED_COMMANDS
            say(asked, "try: " + "\n     ".join(first))


def _restoring(cluster: LocalCluster, backup: Path) -> LocalCluster:
    """Return the same cluster, with a launcher that creates it from a backup. Raises StorageError if it is damaged."""
    from raftd.backup.archive import check_backup  # imports modules that no other command needs

    checked = Backup(backup, check_backup(backup).checksum)
    return replace(cluster, launcher=replace(cluster.launcher, backup=checked))


def _up(
    asked: Invocation,
    cluster: LocalCluster,
    request: UpRequest,
    timeout_s: float,
    *,
    wait: bool,
    keep_on_failure: bool,
) -> UpOutcome:
    """Create the cluster or start its nodes, and print what was started."""
    began = time.monotonic()
    with showing_logs(cluster):
        outcome = cluster.launcher.up(
            request, wait=wait, timeout_s=timeout_s, keep_on_failure=keep_on_failure
        )
        if outcome.created:
            print_warnings(asked, outcome.record)
            if request.slow:
                _lengthen_leases(cluster.nodes.client())
                again = cluster.launcher.start(wait=wait, timeout_s=timeout_s)  # wait for the new leader
                outcome = replace(outcome, seen=again.seen)
        report_up(asked, cluster, outcome, time.monotonic() - began)
    return outcome


@app.command()
def prepare(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the new cluster.")],
    addresses: Annotated[
        list[str], typer.Argument(metavar="HOST:PORT...", help="The address of each member.")
    ],
    allow: AllowOnly = None,
    from_: Annotated[
        Path | None,
        typer.Option("--from", metavar="FILE", help="Begin with a backup. Copy it to each machine, too."),
    ] = None,
    force: Force = False,
) -> None:
    """Write the files with which several machines start a cluster.

    Each file belongs to one machine and contains secrets. Copy it there, and start the node:
    raftd run --join-file m1.join

    Examples:
      raftctl cluster prepare farm m1:7411 m2:7411 m3:7411
      raftctl cluster prepare farm m1:7411 m2:7411 m3:7411 --allow python
      raftctl cluster prepare farm m1:7411 m2:7411 m3:7411 --from monday.backup
    """
    join_files.prepare(invocation(ctx), name, addresses, allow or (), from_, force=force)


@app.command()
def invite(
    ctx: typer.Context,
    name: Invited,
    role: Annotated[str, typer.Option(metavar="ROLE", help="worker, submitter, viewer or operator.")],
    expires: Annotated[
        str | None, typer.Option(metavar="1d", help="How long the file is valid. [default: until `uninvite`]")
    ] = None,
    allow: AllowOnly = None,
    force: Force = False,
) -> None:
    """Write a file with which workers or a person join the cluster.

    Many workers can use the same file. For now, all roles of persons allow everything.

    Examples:
      raftctl cluster invite farm --role worker --expires 1d
      raftctl cluster invite anna --role operator
    """
    join_files.invite(invocation(ctx), name, role, expires, allow or (), force=force)


@app.command()
def invitations(ctx: typer.Context) -> None:
    """List the invitations that are valid now.

    Examples:
      raftctl cluster invitations
      raftctl cluster invitations -o json
    """
    join_files.show_invitations(invocation(ctx))


@app.command()
def uninvite(ctx: typer.Context, name: Invited) -> None:
    """Withdraw an invitation. Its file cannot be used any more.

    Workers that have joined already stay.

    Examples:
      raftctl cluster uninvite anna
      raftctl cluster uninvite farm
    """
    join_files.uninvite(invocation(ctx), name)


@app.command("renew-key")
def renew_key(ctx: typer.Context) -> None:
    """Replace the key that signs certificates.

    A removed member still has the old key, which is accepted for two more days. The cluster continues to run. Join
    files of persons and workers that were written before work for one more day.

    Examples:
      raftctl cluster renew-key
      raftctl cluster renew-key -o json
    """
    join_files.renew_key(invocation(ctx))


app.command()(recovery.recover)


@app.command()
def down(
    ctx: typer.Context,
    name: Name = None,
    all_: Annotated[bool, typer.Option("--all", help="Delete all local clusters.")] = False,
    purge: Annotated[
        bool, typer.Option("--purge", help="Delete clusters even if their files are damaged.")
    ] = False,
) -> None:
    """Stop a cluster and delete its data.

    This deletes all tasks and results. `raftctl cluster stop` keeps them.

    Examples:
      raftctl cluster down
      raftctl cluster down --all
    """
    asked = invocation(ctx, name)
    if all_ and name is not None:
        raise UsageError("--all cannot be combined with a name", "raftctl cluster down --all")
    chosen = cluster_names() if all_ else (asked.cluster_name(),)
    for directory in map(ClusterDirectory, chosen):  # with --all, do not fail after some are deleted
        directory.check_here(directory.processes())
    gone = []
    for one in chosen:
        of_one = asked.for_cluster(one)
        with explaining_interruption(of_one, stops=True), local_cluster(of_one) as cluster:
            if cluster.launcher.down(purge=purge):
                gone.append(one)
    done = (
        f"deleted {', '.join(gone)}"
        if gone
        else f"nothing to delete: there is no cluster {' or '.join(chosen)}"
    )
    if not chosen:
        done = "nothing to delete: there is no local cluster"
    emit(asked, {"deleted": gone}, gone, lambda: done)


@app.command()
def stop(ctx: typer.Context, name: Name = None) -> None:
    """Stop all nodes, and keep their data for `cluster start`.

    Examples:
      raftctl cluster stop
      raftctl cluster stop test
    """
    asked = invocation(ctx, name)
    with explaining_interruption(asked, stops=True), local_cluster(asked) as cluster:
        stopped = cluster.launcher.stop()
        text = (
            f"{cluster.name}: stopped {', '.join(stopped)}" if stopped else f"{cluster.name}: already stopped"
        )
    emit(asked, {"cluster": cluster.name, "stopped": list(stopped)}, stopped, lambda: text)


@app.command()
def start(ctx: typer.Context, name: Name = None, wait: Wait = True, moved: Moved = False) -> None:
    """Start all nodes that are down, and resume paused ones.

    Examples:
      raftctl cluster start
      raftctl cluster start test --timeout 2m
    """
    asked = invocation(ctx, name)
    with explaining_interruption(asked), local_cluster(asked) as cluster:
        began = time.monotonic()
        with showing_logs(cluster):
            launcher = cluster.launcher.accepting_copies(moved)
            outcome = launcher.start(wait=wait, timeout_s=asked.timeout_s(UP_TIMEOUT_S))
            report_up(asked, cluster, outcome, time.monotonic() - began)


@app.command()
def restart(
    ctx: typer.Context,
    name: Name = None,
    rolling: Annotated[
        bool,
        typer.Option("--rolling", help="One node at a time, so that the cluster stays available."),
    ] = False,
    drain: Annotated[
        bool, typer.Option("--drain", help="With --rolling: let the tasks of a node end before it stops.")
    ] = False,
    slots: Slots = None,
    allow: Allow = None,
    fault_injection: FaultInjection = None,
    metrics: Metrics = None,
    log_format: LogFormat = None,
) -> None:
    """Restart all nodes, and change their options if you name some.

    Tasks and results are kept. Options that you do not name stay as they are.

    Examples:
      raftctl cluster restart --rolling --drain
      raftctl cluster restart --allow shell --slots 2
    """
    asked = invocation(ctx, name)
    if drain and not rolling:
        raise UsageError("--drain needs --rolling", "raftctl cluster restart --rolling --drain")
    check_kinds(allow or ())
    kinds = tuple(allow) if allow else None
    change = UpRequest(None, slots, kinds, fault_injection, metrics=metrics, log_format=log_format)
    with explaining_interruption(asked), local_cluster(asked) as cluster, showing_logs(cluster):
        began = time.monotonic()
        timeout_s = asked.timeout_s(UP_TIMEOUT_S)
        cluster.launcher.change_options(change)
        if rolling:
            from raftctl.commands.cluster.rolling import restart_in_turn

            outcome = restart_in_turn(asked, cluster, timeout_s, drain=drain)
        else:
            cluster.launcher.stop_nodes(cluster.record().names)
            outcome = cluster.launcher.start(wait=True, timeout_s=timeout_s)
        report_up(asked, cluster, outcome, time.monotonic() - began)


@app.command("list")
def list_(ctx: typer.Context) -> None:
    """List the local clusters of this user.

    Examples:
      raftctl cluster list
      raftctl cluster list -o name
    """
    asked = invocation(ctx)
    rows = [_list_row(name) for name in cluster_names()]

    def draw() -> Any:
        from raftctl.views import style

        table = style.table("Local clusters", "NAME", "STATE", ">NODES", ">RUNNING", "CREATED", "")
        for row in rows:
            count = "?" if row["nodes"] is None else str(row["nodes"])
            notes = ["in use"] * row["in_use"] + ["old version"] * row["old_version"]
            table.add_row(
                row["name"],
                style.state(row["state"]),
                count,
                str(row["running"]),
                row["created_at"],
                ", ".join(notes),
            )
        return table if rows else "no local clusters; to create one: raftctl cluster up -n 5"

    emit(asked, rows, [row["name"] for row in rows], draw)


@app.command()
def info(ctx: typer.Context, name: Name = None) -> None:
    """Show the nodes of a local cluster, their addresses and files.

    Examples:
      raftctl cluster info
      raftctl cluster info test -o json
    """
    asked = invocation(ctx, name)
    with local_cluster(asked, only_reads=True) as cluster:
        found = _info(cluster)

    def draw() -> str:
        options = ", ".join(f"{key} {_plain(value)}" for key, value in found["options"].items())
        lines = [
            f"{found['cluster']}  {found['state']}  leader {found['leader'] or 'none'}  id {found['cluster_id']}",
            f"  created {found['created_at']}  {options}",
            f"  files {found['directory']}",
            *(
                f"  {node['id']}  {node['address']}  {node['state']}"
                + (f"  pid {node['pid']}" if node["pid"] else "")
                + f"  store {node['store_id']}"
                for node in found["nodes"]
            ),
        ]
        return "\n".join(lines)

    emit(asked, found, [found["cluster"]], draw)


@app.command()
def use(
    ctx: typer.Context, name: Annotated[str, typer.Argument(metavar="NAME", help="The cluster.")]
) -> None:
    """Choose the default cluster.

    Examples:
      raftctl cluster use test
      raftctl cluster use default
    """
    asked = invocation(ctx)
    chosen = resolve_cluster(name)
    if not ClusterDirectory(chosen).exists():
        known = ", ".join(cluster_names()) or "none yet"
        raise CliError(f"there is no local cluster {chosen!r}", f"one of: {known}", ExitCode.NOT_FOUND)
    config.write_setting("cluster", chosen)
    meant, variable = chosen_address() or default_cluster(), "RAFTCTL_CLUSTER"
    if meant == chosen:
        done = f"commands now use {chosen}"
    else:
        variable = variable if chosen_address() is None else "RAFTCTL_ADDRESS"
        done = f"{chosen} is chosen, but commands in this shell still use {meant}, because {variable} is set"
    emit(asked, {"cluster": chosen}, [chosen], lambda: done)
    if meant != chosen:
        say(asked, f"try: unset {variable}")


@app.command()
def env(ctx: typer.Context, name: Name = None) -> None:
    """Print shell commands that choose a cluster.

    Examples:
      eval "$(raftctl cluster env test)"
      raftctl cluster env
    """
    asked = invocation(ctx, name)
    with local_cluster(asked, only_reads=True) as cluster:
        cluster.record()
        found = {"RAFTCTL_CLUSTER": cluster.name}
    text = "\n".join(f"export {key}={shlex.quote(value)}" for key, value in found.items())
    if chosen_address() is not None:
        text += "\nunset RAFTCTL_ADDRESS"  # otherwise commands would still use these nodes
    emit(asked, found, found, lambda: text, brief=lambda: text)


@app.command()
def wait(
    ctx: typer.Context,
    name: Name = None,
    for_: Annotated[
        str, typer.Option("--for", metavar="STATE", help="leader, healthy or idle (no tasks left).")
    ] = "healthy",
) -> None:
    """Wait until a cluster is healthy, has a leader or is idle.

    Exits with code 124 after --timeout.

    Examples:
      raftctl cluster wait
      raftctl cluster wait --for idle --timeout 10m
    """

    asked = invocation(ctx, name)
    if for_ not in CONDITIONS:
        raise UsageError(f"--for {for_} is not a state to wait for", f"one of: {', '.join(CONDITIONS)}")
    with progress(asked) as say_progress:
        found = wait_for_condition(asked, for_, asked.timeout_s(UP_TIMEOUT_S), say_progress)
    emit(
        asked,
        found,
        [found["cluster"]],
        lambda: f"{found['cluster']}: {for_}, {found['leader'] or 'no node'} leads",
    )


# --- what is shown ---------------------------------------------------------------------------------------------------


def _list_row(name: str) -> dict[str, Any]:
    directory = ClusterDirectory(name)
    row: dict[str, Any] = {
        "name": name,
        "in_use": chosen_address() is None and default_cluster() == name,
        "directory": str(directory.path),
    }
    try:
        record = directory.read()
    except BrokenState:
        record = None
    if record is None:
        return {
            **row,
            "state": "broken",
            "nodes": None,
            "running": len(directory.processes()),
            "created_at": None,
            "old_version": False,
        }
    states = [directory.state(node) for node in record.names]
    return {
        **row,
        "state": faults.cluster_state(directory, record),
        "nodes": len(record.nodes),
        "running": states.count(ProcessState.RUNNING) + states.count(ProcessState.ELSEWHERE),
        "created_at": record.created_at,
        "old_version": record.is_old,
    }


def _info(cluster: LocalCluster) -> dict[str, Any]:
    record, directory = cluster.record(), cluster.directory
    options = record.options
    leader = look(record.members, cluster.nodes, LOOK_TIMEOUT_S).leader
    return {
        "cluster": cluster.name,
        "cluster_id": record.cluster_id,
        "state": faults.cluster_state(directory, record),
        "leader": leader.name if leader is not None else None,
        "created_at": record.created_at,
        "directory": str(directory.path),
        "join_file": str(directory.newest_join_file(record)),
        "options": {
            "slots": options.slots,
            "allow": list(options.allow),
            "fault_injection": options.fault_injection,
            "metrics": options.metrics,
            "log_format": options.log_format,
            "config": str(directory.config_file) if options.config is not None else None,
        },
        "nodes": node_rows(directory, record),
    }


def _plain(value: Any) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, list):
        return ",".join(value) or "none"
    return "none" if value is None else str(value)


# --- cluster wait -----------------------------------------------------------------------------------------------------


POLL_S = 0.1
ASK_S = 1.0


def _lacks_leader(view: ClusterView) -> str:
    return "" if view.status.leader and not view.stale else "no leader"


def _lacks_health(view: ClusterView) -> str:
    cold = sorted(name for name, info in view.infos.items() if not info.slots_ready)
    if lack := _lacks_leader(view):
        return lack
    if view.silent:
        return f"{', '.join(sorted(view.silent))} not answering"
    if view.degraded:
        lost = [node.name for node in view.status.nodes if node.health != "up"]
        return f"{', '.join(lost) or 'a voter'} not up"
    return f"{', '.join(cold)} not ready for tasks" if cold else ""


def _lacks_rest(view: ClusterView) -> str:
    if lack := _lacks_leader(view):
        return lack
    busy = view.status.pending + view.status.running
    return f"{view.status.pending} pending, {view.status.running} running" if busy else ""


CONDITIONS: dict[str, Callable[[ClusterView], str]] = {
    "leader": _lacks_leader,
    "healthy": _lacks_health,
    "idle": _lacks_rest,
}
"""The states to wait for. Each function returns what is still missing, or an empty text."""


def wait_for_condition(
    asked: Invocation, condition: str, timeout_s: float, progress: Callable[[str], None]
) -> dict[str, Any]:
    """Wait for one of `CONDITIONS`. Raises CliError (exit code 124) after `timeout_s`."""
    from raftctl.client.errors import Unavailable
    from raftctl.client.sync_client import Client

    deadline = time.monotonic() + timeout_s
    with Client(asked.cluster, address=asked.address, timeout_s=ASK_S) as client:
        while True:
            try:
                view = client.cluster_view(timeout_s=ASK_S)
                lack = CONDITIONS[condition](view)
            except Unavailable as error:
                view, lack = None, error.message
            if not lack and view is not None:
                return {
                    "cluster": asked.cluster_name() if asked.address is None else view.status.cluster_id,
                    "condition": condition,
                    "leader": view.status.leader,
                    "pending": view.status.pending,
                    "running": view.status.running,
                }
            if time.monotonic() >= deadline:
                raise CliError(
                    f"timed out after {timeout_s:g} s: {lack}",
                    "raftctl status, or a longer --timeout",
                    ExitCode.WAIT_TIMED_OUT,
                )
            progress(f"waiting: {lack}")
            time.sleep(POLL_S)


def _lengthen_leases(client: Client) -> None:
    """Set the leases of a new cluster. They take effect when the next leader begins, so let another node lead."""
    client.admin.set_settings({"lease_ms": slow_elections.LEASE_MS})
    if len(client.admin.members().voters) > 1:
        client.admin.transfer_leadership()
