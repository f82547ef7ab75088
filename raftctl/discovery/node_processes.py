"""The processes of a local cluster's nodes: their pid files, their state, and the host that they run on."""

import fcntl
import os
import shlex
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import msgspec

from raftctl.base.durations import format_iso
from raftctl.base.private_files import write_json
from raftctl.base.record import Record
from raftctl.discovery.cluster_paths import ClusterPaths
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.endpoints import WRONG_HOST_HINT
from raftctl.discovery.locks import try_lock
from raftctl.discovery.process import (
    LINUX,
    ProcessIdentity,
    ProcessState,
    get_state,
    identify,
    is_alive,
    is_exiting,
    is_from_current_boot,
    machine_id,
    read_environment,
)
from raftd.base.bounded_read import decode, read_small
from raftd.base.mounts import is_network_device
from raftd.base.paths import exists
from raftd.errors import RaftdError, Rejected

MARKER_VARIABLE: Final = "RAFTCTL_NODE"
"""The environment variable that tags a node and its descendant processes (see `NodeProcesses.marker`)."""


class NodeProcess(Record):
    """The ``pid.json`` schema: a node's most recent raftd process.

    Attributes:
        started_at: the start time in UTC, as ISO 8601.
        directory: the cluster directory's inode.
        host: the host name. Empty for a process found through its lock, which is always local.
        machine: the host's machine id, if known.
    """

    pid: Annotated[int, msgspec.Meta(gt=0, lt=1 << 31)]
    started: str
    started_at: str
    directory: int | None = None
    host: str = ""
    machine: str = ""

    @property
    def identity(self) -> ProcessIdentity:
        """The pid and start time, which together are unique."""
        return ProcessIdentity(self.pid, self.started)


class NodeStatus(Record):
    """A node's process status. `pid` and `started_at` are None if it is down or runs elsewhere.

    Attributes:
        label: the display text, such as ``running``, ``frozen``, ``down`` or ``running on HOST``.
    """

    state: ProcessState
    label: str
    pid: int | None = None
    started_at: str | None = None


class NodeProcesses:
    """Finds a local cluster's node processes through their ``pid.json`` and lock files.

    Attributes:
        remote_status: the last status fetched over SSH, by node name.
    """

    def __init__(self, paths: ClusterPaths) -> None:
        self._paths = paths
        self.remote_status: dict[str, NodeStatus] = {}

    def marker(self, record: ClusterRecord, name: str) -> str:
        """Return a node's `MARKER_VARIABLE` value.

        It includes the inode because a copied cluster has the same node names and ids as the original.
        """
        return f"{record.cluster_id}/{name}/{self._paths.inode}"

    def _pid_file(self, name: str) -> Path:
        return self._paths.node(name) / "pid.json"

    def record(self, name: str, identity: ProcessIdentity) -> None:
        """Record a newly spawned process in ``pid.json``."""
        started_at, host = format_iso(1000 * time.time()), os.uname().nodename
        process = NodeProcess(
            identity.pid, identity.started, started_at, self._paths.inode, host, machine_id()
        )
        write_json(self._pid_file(name), process)

    def remove_pid_file(self, name: str) -> None:
        """Delete a node's ``pid.json`` after its process has exited."""
        self._pid_file(name).unlink(missing_ok=True)

    def latest(self, name: str) -> NodeProcess | None:
        """Return a node's most recent process, which may have exited, or None if unknown."""
        try:
            process = decode(read_small(self._pid_file(name)), NodeProcess)
        except (OSError, ValueError):
            return self._find_lock_holder(name)
        if process.directory not in (None, self._paths.inode):
            return None  # this directory is a copy, and the process belongs to the original cluster
        if not is_alive(process.identity) and self._was_started_here(process):
            return self._find_lock_holder(name) or process
        return process

    def _was_started_here(self, process: NodeProcess) -> bool:
        if process.host in ("", os.uname().nodename):
            return True
        # Hosts that share a file system may have booted from one image, with the same machine id.
        is_unique = bool(process.machine) and not is_network_device(self._paths.path.stat().st_dev)
        return is_unique and process.machine == machine_id()

    def _find_lock_holder(self, name: str) -> NodeProcess | None:
        """Return the local raftd process that holds a node's lock, if any.

        This covers a launcher that was killed between spawning the node and writing ``pid.json``.
        """
        lock = self._paths.data(name) / "lock"
        if not self._is_locked(name):
            return None
        try:
            pid, locked_at_s = lock.read_bytes().strip(), lock.stat().st_mtime
        except FileNotFoundError:  # the holder was a command that deleted the node
            return None
        if not pid.isdigit() or (identity := identify(int(pid))) is None:
            return None
        # The pid may come from another host. The marker rules that out, but is readable only on Linux and only until
        # the process starts exiting.
        is_marked = (
            read_environment(identity.pid).get(MARKER_VARIABLE, "").endswith(f"/{name}/{self._paths.inode}")
        )
        if LINUX and not is_marked and not is_exiting(identity):
            return None
        return NodeProcess(identity.pid, identity.started, format_iso(1000 * locked_at_s))

    def live(self, name: str) -> ProcessIdentity | None:
        """Return a node's process if it is running or frozen on this machine."""
        process = self.latest(name)
        return process.identity if process is not None and is_alive(process.identity) else None

    def identities(self) -> dict[str, ProcessIdentity]:
        """Return each node's most recent process by name. Works even if ``cluster.json`` is corrupt."""
        processes = {name: self.latest(name) for name in self._paths.node_names()}
        return {name: process.identity for name, process in processes.items() if process is not None}

    def state(self, name: str) -> ProcessState:
        """Return the state of a node's most recent process.

        Another host or container may share these files without seeing the process, so a node is GONE only if its data
        directory is unlocked. If another host started it, ``pid.json`` must also be missing, because some network file
        systems do not share locks between hosts.
        """
        if name in self.remote_status or exists(self._paths.host_file(name)):
            return self.remote_status[name].state if name in self.remote_status else ProcessState.UNKNOWN
        process = self.latest(name)
        if process is not None:
            if (state := get_state(process.identity)) is not ProcessState.GONE:
                return state
            if not self._was_started_here(process) and not is_from_current_boot(process.identity):
                return ProcessState.ELSEWHERE
        return ProcessState.ELSEWHERE if self._is_locked(name) else ProcessState.GONE

    def status(self, name: str) -> NodeStatus:
        """Return a node's process state with details for display."""
        state, process = self.state(name), self.latest(name)
        if name in self.remote_status or state is ProcessState.UNKNOWN:
            return self.remote_status.get(name, NodeStatus(state, str(state)))
        if state is ProcessState.ELSEWHERE:
            return NodeStatus(state, self.describe_location(name))
        if process is None or state is ProcessState.GONE:
            return NodeStatus(ProcessState.GONE, "down")
        return NodeStatus(state, str(state), process.pid, process.started_at)

    def cluster_state(self, record: ClusterRecord) -> str:
        """Return ``running``, ``degraded`` (partly running), ``stopped``, ``unknown`` or ``running on HOST``."""
        states = [self.state(name) for name in record.names]
        if ProcessState.ELSEWHERE in states:
            return self.describe_location(record.names[states.index(ProcessState.ELSEWHERE)])
        if all(state is ProcessState.RUNNING for state in states):
            return "running"
        if ProcessState.UNKNOWN in states and ProcessState.RUNNING not in states:
            return "unknown"
        return "stopped" if all(state is ProcessState.GONE for state in states) else "degraded"

    def _is_locked(self, name: str) -> bool:
        with try_lock(self._paths.data(name) / "lock", fcntl.LOCK_SH) as is_free:
            return not is_free

    def describe_location(self, name: str) -> str:
        """Return the status label for a node on another host: ``running on login1``."""
        process = self.latest(name)
        return f"running on {(process and process.host) or 'an unknown machine'}"

    def require_local(self, names: Iterable[str]) -> None:
        """Raise Rejected if any of these nodes is running on another host or in another container."""
        remote = [name for name in names if self.state(name) is ProcessState.ELSEWHERE]
        if remote:
            hint = WRONG_HOST_HINT
            if not any(map(self._is_locked, remote)):
                path = shlex.quote(str(self._paths.path))
                hint += f". If the nodes have exited, or this is that machine: rm {path}/*/pid.json"
            raise self.wrong_host_error(remote, hint)

    def wrong_host_error(self, names: list[str], hint: str) -> RaftdError:
        """Return the error for nodes that cannot be managed from this machine."""
        location = f"cluster {self._paths.name!r} is {self.describe_location(names[0])}"
        return Rejected(f"{location}: {', '.join(names)} cannot be managed from here", hint)
