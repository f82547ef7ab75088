"""Spawns local node processes.

Nodes are detached: each runs in its own session, without stdin, and logs to files, so it outlives the spawning command
and its terminal.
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

from raftctl.cluster.node_variables import select_for_local_node
from raftctl.cluster.ports import metrics_address
from raftctl.cluster.resource_split import NodeResources
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_paths import DATA, ERROR, LOG, STDERR
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftctl.discovery.node_processes import MARKER_VARIABLE
from raftd.base.durability import make_directories

if TYPE_CHECKING:
    from plumbum.commands.base import BaseCommand


def raftd() -> BaseCommand:
    """Return the ``raftd`` command for the current interpreter."""
    from plumbum import local

    return local[sys.executable]["-m", "raftd"]


def spawn(
    run_command: BaseCommand, join_file: Path, directory: Path, env: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Spawn a node without waiting for it.

    Args:
        run_command: ``raftd run`` with any options that the join file does not supply.
        directory: the node's working directory, which also holds its data and logs.
    """
    command = run_command[
        f"--join-file={join_file}",
        f"--data-dir={directory / DATA}",
        f"--log-file={directory / LOG}",
        f"--error-file={directory / ERROR}",
    ]
    make_directories(directory, 0o700)
    (directory / ERROR).unlink(missing_ok=True)
    with open(directory / STDERR, "wb") as output:
        return subprocess.Popen(
            command.formulate(),
            cwd=directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def build_common_args(options: ClusterOptions) -> list[str]:
    """Return the ``raftd run`` arguments shared by local and ssh nodes."""
    # Pass an empty --allow rather than none, which would defer to the config file.
    args = [f"--allow={kind}" for kind in options.allow or ("",)]
    return args if options.log_format == "text" else [*args, f"--log-format={options.log_format}"]


def build_run_args(
    directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord, resources: NodeResources
) -> list[str]:
    """Return the ``raftd run`` arguments for a local node."""
    options = record.options
    args = [
        f"--name={node.name}",
        f"--listen={node.address}",
        f"--advertise={node.address}",
        "--single-host",
        f"--slots={resources.slots}",
        *(f"--label={key}={value}" for key, value in resources.labels.items()),
        *build_common_args(options),
    ]
    if options.fault_injection:
        args.append(f"--partitions-file={directory.partitions_file}")
    if options.metrics:
        args.append(f"--metrics={metrics_address(node)}")
    if options.slow:
        args += slow_elections.NODE_OPTIONS
    if options.config is not None:
        args.append(f"--config={directory.config_file}")
    # Peer ports may have changed while this node was down.
    peers = [peer for peer in record.members if peer != node] if node in record.members else []
    return [*args, *(f"--peer={peer.peer_spec}" for peer in peers)]


def build_environment(mark: str) -> dict[str, str]:
    """Return a node's environment: only the variables that every submitter's tasks may see."""
    env = select_for_local_node(os.environ)
    search_path = build_python_path(env.get("PYTHONPATH", ""))
    if search_path:
        env["PYTHONPATH"] = search_path
    return {**env, MARKER_VARIABLE: mark}


def build_python_path(inherited: str) -> str:
    """Return a node's PYTHONPATH, made absolute because the node has a different working directory.

    If raftd is not installed, as in a source checkout, its parent directory is prepended.
    """
    entries = [os.path.abspath(entry) for entry in inherited.split(os.pathsep) if entry]
    spec = importlib.util.find_spec("raftd")
    locations = spec.submodule_search_locations if spec is not None else None
    if locations:
        source_root = str(Path(locations[0]).resolve().parent)
        if source_root not in {sysconfig.get_path("purelib"), sysconfig.get_path("platlib"), *entries}:
            entries.insert(0, source_root)
    return os.pathsep.join(entries)
