"""How the process of a node is started from its join file.

A node is detached: it has its own session, has no stdin, and writes to files. So it outlives the command that has
started it, and that command's terminal.
"""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from raftctl.cluster.ports import metrics_address
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_files import DATA, ERROR, LOG, MARKER_VARIABLE, STDERR, ClusterDirectory
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord

if TYPE_CHECKING:
    from plumbum.commands.base import BaseCommand

# Nodes must not get these variables, which would override the options in cluster.json, or name another cluster.
_EXCLUDED_PREFIXES = ("RAFTD_", "RAFTCTL_")


def raftd() -> BaseCommand:
    """Return the command ``raftd`` of this Python installation."""
    from plumbum import local

    return local[sys.executable]["-m", "raftd"]


def spawn(
    run_command: BaseCommand, join_file: Path, directory: Path, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Start a node, and return at once.

    Args:
        run: ``raftd run``, with the options that the join file does not contain.
        directory: where the node runs, and where it keeps its data and its logs.
    """
    command = run_command[
        f"--join-file={join_file}",
        f"--data-dir={directory / DATA}",
        f"--log-file={directory / LOG}",
        f"--error-file={directory / ERROR}",
    ]
    directory.mkdir(mode=0o700, exist_ok=True)
    (directory / ERROR).unlink(missing_ok=True)
    with open(directory / STDERR, "wb") as output:
        return subprocess.Popen(
            command.formulate(),
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def build_common_args(options: ClusterOptions) -> list[str]:
    """Return the options of ``raftd run`` that are the same on this machine and on hosts."""
    # If no kind is allowed, pass an empty one: without any --allow, the settings file would decide.
    args = [f"--allow={kind}" for kind in options.allow or ("",)]
    return args if options.log_format == "text" else [*args, f"--log-format={options.log_format}"]


def build_run_args(directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> list[str]:
    """Return the options of ``raftd run`` for a node of a local cluster."""
    options = record.options
    args = [
        f"--name={node.name}",
        f"--listen={node.address}",
        f"--advertise={node.address}",
        "--one-machine",
        f"--slots={record.slot_count(node)}",
        *build_common_args(options),
    ]
    if options.fault_injection:
        args.append(f"--cuts-file={directory.partitions_file}")
    if options.metrics:
        args.append(f"--metrics={metrics_address(node)}")
    if options.slow:
        args += slow_elections.NODE_OPTIONS
    if options.config is not None:
        args.append(f"--config={directory.config_file}")
    # Pass the addresses of the other members, because their ports may have changed while this node was down.
    peers = [peer for peer in record.members if peer != node] if node in record.members else []
    return [*args, *(f"--peer={peer.peer_spec}" for peer in peers)]


def build_environment(mark: str) -> dict[str, str]:
    """Return the environment of a node: that of this process, without variables that configure raftd or raftctl."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(_EXCLUDED_PREFIXES)
    }
    search_path = _build_python_path(environment.get("PYTHONPATH", ""))
    if search_path:
        environment["PYTHONPATH"] = search_path
    return {**environment, MARKER_VARIABLE: mark}


def _build_python_path(inherited: str) -> str:
    """Return PYTHONPATH for a node. Its entries are absolute, because the node runs in another directory.

    If raftd is not installed, for example in a checkout, add the directory that contains it.
    """
    entries = [os.path.abspath(entry) for entry in inherited.split(os.pathsep) if entry]
    spec = importlib.util.find_spec("raftd")
    locations = spec.submodule_search_locations if spec is not None else None
    if locations:
        source_root = str(Path(locations[0]).resolve().parent)
        if source_root not in {sysconfig.get_path("purelib"), sysconfig.get_path("platlib"), *entries}:
            entries.insert(0, source_root)
    return os.pathsep.join(entries)
