"""``raftctl cluster recover``: salvage a backup from a local cluster after permanent quorum loss."""

import json
import shlex
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import typer

from raftctl.base.durations import format_iso
from raftctl.base.text import format_flags
from raftctl.cli import interrupts
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import emit, notify
from raftctl.cluster.offline import run_raftd
from raftctl.commands.cluster.local import Name, open_launcher
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.process import ProcessState
from raftctl.errors import CliError, UsageError


async def recover(
    options: GlobalOptions,
    cluster_name: Name = None,
    *,
    lost: Annotated[str, typer.Option(metavar="NODE,...", help="Permanently lost nodes.")] = "",
    into: Annotated[Path, typer.Option(metavar="FILE", help="The backup to write.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only report what is recoverable.")] = False,
    accept_loss: Annotated[
        bool,
        typer.Option("--accept-loss", help="Continue even if log entries are lost or cannot be applied."),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Continue even if a quorum seems able to start.")
    ] = False,
) -> None:
    """Salvage a backup after losing a majority of the disks.

    Stop all nodes first. The command reads their files, even corrupt ones, and writes a backup. Tasks recorded only on
    the lost disks are not recovered.

    This also helps if the members cannot apply a log entry. With --accept-loss, the backup contains
    everything before this entry.

    `raftctl cluster up NAME --from FILE` makes a new cluster from it.

    Examples:
      raftctl cluster recover farm --lost n1,n2 --into farm.backup --dry-run
      raftctl cluster recover farm --lost n1,n2 --into farm.backup
    """
    with open_launcher(options) as launcher:
        directory = launcher.directory
        record = directory.require()
        if record.uses_ssh:
            raise UsageError(
                f"the data directories of {record.name} are on its hosts, below ~/.local/state/raftd",
                "stop it, copy them to one machine, and run there: raftd recover DIR... --into FILE",
            )
        directories = _find_surviving_stores(directory, record, [node for node in lost.split(",") if node])
        arguments = ["recover", *directories, "--into", str(into), "-o", "json"]
        arguments += format_flags(dry_run=dry_run, accept_loss=accept_loss, force=force)
        launcher.progress("reading the disks")
        with interrupts.interruptible():
            stdout = run_raftd(*arguments)
    report = json.loads(stdout)
    report["last_at"] = format_iso(report.pop("last_wall_ms"))
    emit(options, report, [] if dry_run else [str(into)], lambda: report["text"])
    if not dry_run:
        notify(options, f"try: raftctl cluster up {directory.name}-2 --from {shlex.quote(str(into))}")


def _find_surviving_stores(
    directory: ClusterDirectory, record: ClusterRecord, lost: Collection[str]
) -> list[str]:
    """Return the surviving data directories. All nodes must be stopped, so that none is modified."""
    record.require_nodes(lost)
    running = [name for name in record.names if directory.processes.state(name) is not ProcessState.GONE]
    if running:
        raise CliError(f"nodes still running: {', '.join(running)}", f"raftctl cluster stop {directory.name}")
    paths = []
    for node in record.nodes:
        if node.name in lost:
            continue
        if directory.has_store(node.name):
            paths.append(str(directory.data(node.name)))
        elif not node.worker:
            raise CliError(
                f"{node.name} has no data directory",
                f"add it to the lost nodes: --lost {','.join([*lost, node.name])}",
            )
    if not paths:
        raise CliError("no data directory is left to recover from", "raftctl cluster up NAME --from FILE")
    return paths
