"""The on-disk state of local clusters, in ``$XDG_STATE_HOME/raftctl/<cluster>/``.

- ``cluster.json``: the cluster record (`cluster_record`).
- ``*.join``: the join files (`raftctl.cluster.join_files`).
- ``bundle-KEY.zip``, ``<node>.installed.json``: what ``--install`` installs, and where (`raftctl.cluster.install`).
- ``<node>/``: ``data/``, ``raftd.log``, ``pid.json`` and, after a fatal error, ``error.json``
  (`raftd.base.last_error`). For an SSH node (`raftctl.cluster.hosts`), it holds ``host.json`` and copies of the node's
  identity and log tails.

Files are replaced atomically and durably. This module never starts, signals or connects to a node.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import shlex
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Final, NoReturn

import msgspec

from raftctl.base.durations import format_iso
from raftctl.base.hints import prog
from raftctl.base.mounts import is_network_device
from raftctl.base.record import Record
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_record import ClusterRecord, HexId, NodeRecord
from raftctl.discovery.endpoints import (
    NO_FILES,
    WRONG_HOST_HINT,
    Endpoints,
    failed_entry_hint,
    local_start_hint,
    lost_majority_hint,
)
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
from raftctl.discovery.target import DEFAULT_CLUSTER, Target, state_home
from raftd import __version__
from raftd.base import last_error
from raftd.base.bounded_read import decode, read_small
from raftd.base.durability import make_directories, remove_file, sync_directory
from raftd.base.formats import BASE_FORMAT
from raftd.base.paths import LOST_AND_FOUND, exists, is_dir, is_symlink, list_names
from raftd.base.replacing import replacing
from raftd.base.tree_removal import remove_tree
from raftd.errors import (
    ConfigError,
    CorruptState,
    NotFound,
    RaftdError,
    Rejected,
    Remedy,
)
from raftd.security import join_file
from raftd.security.join_file import JoinFile

DATA: Final = "data"
LOG: Final = "raftd.log"
STDERR: Final = "stderr.log"
ERROR: Final = "error.json"
"""File names within a node's directory."""

MARKER_VARIABLE: Final = "RAFTCTL_NODE"
"""The environment variable that tags a node and its descendant processes (see `ClusterDirectory.marker`)."""


_CLUSTER_DIRECTORY = r"[a-z0-9][a-z0-9-]*"
_INSTALLED = ".installed.json"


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


class HostFile(Record):
    """The ``host.json`` schema. The file is written before an SSH node's first start.

    Attributes:
        ssh: the destination, ``[USER@]HOST``.
        path: the trailing components of the node's remote directory.
    """

    ssh: str
    path: str

    @classmethod
    def for_node(cls, record: ClusterRecord, name: str) -> "HostFile":
        """Return the location of a cluster's node."""
        return cls(record.node(name).ssh, f"{record.name}-{record.cluster_id}/{name}")


class NodeStatus(Record):
    """A node's process status. `pid` and `started_at` are None if it is down or runs elsewhere.

    Attributes:
        label: the display text, such as ``running``, ``frozen``, ``down`` or ``running on HOST``.
    """

    state: ProcessState
    label: str
    pid: int | None = None
    started_at: str | None = None


class _StoreIdentity(Record):
    """The subset of ``identity.json`` that raftctl reads."""

    store_id: HexId


class ClusterDirectory:
    """A local cluster's state directory, which need not exist.

    Attributes:
        remote_status: the last status fetched over SSH, by node name.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = (state_home() / name).absolute()  # nodes have different working directories
        self.remote_status: dict[str, NodeStatus] = {}

    @property
    def inode(self) -> int:
        """The directory's inode, which distinguishes it from its copies. Raises OSError."""
        return self.path.stat().st_ino

    def marker(self, record: ClusterRecord, name: str) -> str:
        """Return a node's `MARKER_VARIABLE` value.

        It includes the inode because a copied cluster has the same node names and ids as the original.
        """
        return f"{record.cluster_id}/{name}/{self.inode}"

    # --- paths --------------------------------------------------------------------------------------------------------

    def join_file(self, node: NodeRecord) -> Path:
        """Return a node's join file. All workers share one."""
        return self.invitation_file if node.worker else self.path / f"{node.name}.join"

    @property
    def invitation_file(self) -> Path:
        """The workers' join file. The extra dot prevents a collision with a member's file."""
        return self.path / "workers.invitation.join"

    @property
    def backup_link(self) -> Path:
        """The link to the ``cluster up --from`` backup, which members expect next to their join files."""
        return self.path / "first.backup"

    @property
    def config_file(self) -> Path:
        """A copy of the ``cluster up --config`` file, unaffected by later edits to the original."""
        return self.path / "raftd.toml"

    @property
    def partitions_file(self) -> Path:
        """The injected network partitions, read by every node. The file exists only while there are any."""
        return self.path / "partitions.json"

    @property
    def resource_split_file(self) -> Path:
        """Each node's slot, memory and GPU allocation (see `raftctl.cluster.resource_split`)."""
        return self.path / "shares.json"

    def node(self, name: str) -> Path:
        """Return a node's directory."""
        return self.path / name

    def data(self, name: str) -> Path:
        """Return a node's data directory, which raftd owns."""
        return self.node(name) / DATA

    def log(self, name: str) -> Path:
        """Return a node's log file."""
        return self.node(name) / LOG

    def error_file(self, name: str) -> Path:
        """Return the file that records a node's last fatal error."""
        return self.node(name) / ERROR

    def stderr(self, name: str) -> Path:
        """Return the file that captures a node's stdout and stderr. It is empty unless the last start failed."""
        return self.node(name) / STDERR

    def read_partitions(self) -> frozenset[tuple[str, str]]:
        """Return the blocked links (see `raftctl.discovery.partitions`). Raises CorruptState if unreadable."""
        try:
            return decode(read_small(self.partitions_file), frozenset[tuple[str, str]])
        except FileNotFoundError:
            return frozenset()
        except (OSError, ValueError) as error:
            raise CorruptState(
                f"{self.partitions_file} cannot be read: {error}", f"{Target(self.name).command_prefix} heal"
            ) from None

    # --- files written by nodes ---------------------------------------------------------------------------------------

    def newest_join_file(self, record: ClusterRecord) -> Path:
        """Return a member join file with the current signing keys. Raises CorruptState if there is none.

        Only running members update their files during ``cluster rotate-key``, so older files may be stale.
        """
        modified_ns = {}
        for path in map(self.join_file, record.possible_members):
            with contextlib.suppress(FileNotFoundError):
                modified_ns[path] = path.stat().st_mtime_ns
        if not modified_ns:
            raise CorruptState(f"the join files in {self.path} are missing", lost_majority_hint(self.name))
        return max(modified_ns, key=lambda path: modified_ns[path])

    def read_join_file(self, record: ClusterRecord) -> JoinFile:
        """Load `newest_join_file`. Raises CorruptState or ConfigError."""
        while True:
            path = self.newest_join_file(record)
            try:
                return join_file.read(path)
            except ConfigError:
                if exists(path):  # otherwise, another command has just removed that member
                    raise

    def has_store(self, name: str) -> bool:
        """Return whether a node has a data directory."""
        return exists(self.identity_file(name))

    def store_id(self, node: NodeRecord) -> str | None:
        """Return a node's store id, or None if it has not generated one yet."""
        with contextlib.suppress(OSError, ValueError):
            return node.store_id or decode(read_small(self.identity_file(node.name)), _StoreIdentity).store_id
        return None

    def identity_file(self, name: str) -> Path:
        """Return the file that identifies a node's store."""
        return self.data(name) / "identity.json"

    # --- cluster.json -------------------------------------------------------------------------------------------------

    @property
    def _record_file(self) -> Path:
        return self.path / "cluster.json"

    def has_files(self) -> bool:
        """Return whether the cluster has any files, even corrupt ones. Empty mount points do not count."""
        return is_dir(self.path) and _has_files(self.path)

    def _node_names(self) -> list[str]:
        """Return the nodes that have a directory, whether or not the record lists them."""
        inaccessible = (LOST_AND_FOUND, self.backup_link.name)
        return [
            name for name in list_names(self.path) if name not in inaccessible and is_dir(self.node(name))
        ]

    def read(self) -> ClusterRecord | None:
        """Load the cluster record, or return None if it is missing. Raises CorruptState if it is invalid."""
        try:
            text = read_small(self._record_file)
        except (FileNotFoundError, NotADirectoryError):
            return None
        try:
            document = decode(text, dict[str, Any])
            if document["format"] != BASE_FORMAT:
                raise CorruptState(
                    f"{self._record_file} has format {document['format']!r:.20}, "
                    f"but version {__version__} reads format {BASE_FORMAT}",
                    "use the version that created the cluster. "
                    f"To delete it and its tasks: raftctl cluster down {self.name} --purge",
                )
            return decode(text, ClusterRecord, strict=False)
        except ValueError as error:
            self._raise_corrupt(f"cannot be read: {error}")
        except KeyError:
            self._raise_corrupt("cannot be read")

    def require(self) -> ClusterRecord:
        """Load the record of a cluster that must exist.

        Raises:
            NotFound: there is no such cluster.
            CorruptState: the record is invalid.
        """
        record = self.read()
        if record is None or not record.complete:
            hint = (
                f"raftctl cluster up {self.name} -n 5, or raftctl cluster list; "
                "with a join file: raftctl cluster use FILE"
            )
            if self.name == DEFAULT_CLUSTER and (names := cluster_names()) and self.name not in names:
                hint = f"raftctl cluster use NAME, or -c NAME, with one of: {', '.join(names)}"
            raise NotFound(f"cluster {self.name!r} not found", hint)
        return record

    def write(self, record: ClusterRecord) -> None:
        """Atomically replace ``cluster.json``."""
        write_json(self._record_file, record)

    def create(self, record: ClusterRecord) -> None:
        """Create a new cluster's directories and record. Any existing directories must be empty."""
        make_directories(self.path, 0o700)
        for node in record.nodes:
            self.node(node.name).mkdir(mode=0o700, exist_ok=True)
        self.write(record)

    def remove(self, node: str = "") -> tuple[Path, ...]:
        """Delete the cluster's files, or one node's, and return the remaining mount points.

        The record is deleted first, so that the next ``up`` cleans up after an interrupted removal.

        Raises:
            RaftdError: a data directory is in use. Nothing was deleted.
        """
        self.remote_status.pop(node, None)
        names = [node] if node else self._node_names()
        locks = {name: lock for name in names if exists(lock := self.data(name) / "lock")}
        with contextlib.ExitStack() as stack:
            for name, lock in sorted(locks.items()):
                if not stack.enter_context(try_lock(lock, fcntl.LOCK_EX)):
                    raise self._wrong_host_error([name], WRONG_HOST_HINT)
            if not node:
                remove_file(self._record_file)
            # NFS cannot remove a directory that contains an open file, so delete the lock files after closing them.
            _delete(self.path / node, keep_name="lock")
        mount_points = _delete(self.path / node)
        for directory in (*mount_points, (self.path / node).parent):
            sync_directory(directory)
        return mount_points

    def _raise_corrupt(self, problem: str) -> NoReturn:
        raise CorruptState(f"{self._record_file} {problem}", f"raftctl cluster down {self.name} --purge")

    # --- host.json ----------------------------------------------------------------------------------------------------

    def host_file(self, name: str) -> Path:
        """Return the path of a node's `HostFile`."""
        return self.node(name) / "host.json"

    def ssh_nodes(self) -> list[str]:
        """Return the nodes that were ever started over SSH. Works even if ``cluster.json`` is corrupt."""
        return [name for name in self._node_names() if exists(self.host_file(name))]

    # --- installations ------------------------------------------------------------------------------------------------

    def bundle_file(self, key: str) -> Path:
        """Return the path of a bundle (see `raftctl.cluster.install.bundle`)."""
        return self.path / f"bundle-{key}.zip"

    def installation_file(self, name: str) -> Path:
        """Return the `HostFile` of a node that may have recorded an installation. It outlasts the node's directory."""
        return self.path / f"{name}{_INSTALLED}"

    def installed_nodes(self) -> list[str]:
        """Return the nodes that have an `installation_file`. Works even if ``cluster.json`` is corrupt."""
        return [name.removesuffix(_INSTALLED) for name in list_names(self.path) if name.endswith(_INSTALLED)]

    # --- pid.json -----------------------------------------------------------------------------------------------------

    def _pid_file(self, name: str) -> Path:
        return self.node(name) / "pid.json"

    def process(self, name: str) -> NodeProcess | None:
        """Return a node's most recent process, which may have exited, or None if unknown."""
        try:
            process = decode(read_small(self._pid_file(name)), NodeProcess)
        except (OSError, ValueError):
            return self._find_lock_holder(name)
        if process.directory not in (None, self.inode):
            return None  # this directory is a copy, and the process belongs to the original cluster
        if not is_alive(process.identity) and self._was_started_here(process):
            return self._find_lock_holder(name) or process
        return process

    def _was_started_here(self, process: NodeProcess) -> bool:
        if process.host in ("", os.uname().nodename):
            return True
        # Hosts that share a file system may have booted from one image, with the same machine id.
        is_unique = bool(process.machine) and not is_network_device(self.path.stat().st_dev)
        return is_unique and process.machine == machine_id()

    def _find_lock_holder(self, name: str) -> NodeProcess | None:
        """Return the local raftd process that holds a node's lock, if any.

        This covers a launcher that was killed between spawning the node and writing ``pid.json``.
        """
        lock = self.data(name) / "lock"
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
        is_marked = read_environment(identity.pid).get(MARKER_VARIABLE, "").endswith(f"/{name}/{self.inode}")
        if LINUX and not is_marked and not is_exiting(identity):
            return None
        return NodeProcess(identity.pid, identity.started, format_iso(1000 * locked_at_s))

    def live_process(self, name: str) -> ProcessIdentity | None:
        """Return a node's process if it is running or frozen on this machine."""
        process = self.process(name)
        return process.identity if process is not None and is_alive(process.identity) else None

    def write_process(self, name: str, identity: ProcessIdentity) -> None:
        """Record a newly spawned process in ``pid.json``."""
        started_at, host = format_iso(1000 * time.time()), os.uname().nodename
        process = NodeProcess(identity.pid, identity.started, started_at, self.inode, host, machine_id())
        write_json(self._pid_file(name), process)

    def recovery_hint(self, name: str) -> str:
        """Return the command that resumes, starts or replaces an unreachable node, depending on its state."""
        unavailable = self.unavailable_nodes()
        reason = unavailable.get(name, "")
        if name in self.failed_entries():
            has_quorum = self.require().has_quorum_without(unavailable)
            return f"{prog()} node replace {name}" if has_quorum else failed_entry_hint(self.name)
        if reason == "frozen":
            return f"{prog()} node thaw {name}"
        return f"{prog()} node replace {name}" if reason == NO_FILES else local_start_hint(name)

    def state(self, name: str) -> ProcessState:
        """Return the state of a node's most recent process.

        Another host or container may share these files without seeing the process, so a node is GONE only if its data
        directory is unlocked. If another host started it, ``pid.json`` must also be missing, because some network file
        systems do not share locks between hosts.
        """
        if name in self.remote_status or exists(self.host_file(name)):
            return self.remote_status[name].state if name in self.remote_status else ProcessState.UNKNOWN
        process = self.process(name)
        if process is not None:
            if (state := get_state(process.identity)) is not ProcessState.GONE:
                return state
            if not self._was_started_here(process) and not is_from_current_boot(process.identity):
                return ProcessState.ELSEWHERE
        return ProcessState.ELSEWHERE if self._is_locked(name) else ProcessState.GONE

    def status(self, name: str) -> NodeStatus:
        """Return a node's process state with details for display."""
        state, process = self.state(name), self.process(name)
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
        with try_lock(self.data(name) / "lock", fcntl.LOCK_SH) as is_free:
            return not is_free

    def describe_location(self, name: str) -> str:
        """Return the status label for a node on another host: ``running on login1``."""
        process = self.process(name)
        return f"running on {(process and process.host) or 'an unknown machine'}"

    def require_local(self, names: Iterable[str]) -> None:
        """Raise Rejected if any of these nodes is running on another host or in another container."""
        remote = [name for name in names if self.state(name) is ProcessState.ELSEWHERE]
        if remote:
            hint = WRONG_HOST_HINT
            if not any(map(self._is_locked, remote)):
                path = shlex.quote(str(self.path))
                hint += f". If the nodes have exited, or this is that machine: rm {path}/*/pid.json"
            raise self._wrong_host_error(remote, hint)

    def _wrong_host_error(self, names: list[str], hint: str) -> RaftdError:
        location = f"cluster {self.name!r} is {self.describe_location(names[0])}"
        return Rejected(f"{location}: {', '.join(names)} cannot be managed from here", hint)

    def unavailable_nodes(self) -> dict[str, str]:
        """Map each node whose process cannot respond to the reason. Implements `Endpoints.process_states`."""
        record = self.read()
        reasons = {}
        for node in record.nodes if record is not None else ():
            status = self.status(node.name)
            if status.state not in (ProcessState.RUNNING, ProcessState.UNKNOWN):
                reason = self._diagnose_unusable(node) if status.state is ProcessState.GONE else ""
                reasons[node.name] = reason or status.label
        return reasons

    def _diagnose_unusable(self, node: NodeRecord) -> str:
        """Return the reason a stopped member cannot restart, or an empty string if it can.

        Either its store is missing, it failed to apply an entry, or raftd rejected the store and recommended replacing
        the node. Workers simply recreate missing files.
        """
        if node.worker:
            return ""
        if not self.has_store(node.name):
            return NO_FILES
        if (error := last_error.read(self.error_file(node.name))) is None:
            return ""
        return {Remedy.RECOVER: error.message, Remedy.REPLACE: NO_FILES}.get(error.remedy, "")

    def failed_entries(self) -> dict[str, str]:
        """Map each unavailable node that failed to apply a log entry to its error message."""
        nodes = filter(self.has_store, self.unavailable_nodes())
        errors = {name: last_error.read(self.error_file(name)) for name in nodes}
        return {
            name: error.message for name, error in errors.items() if error and error.remedy is Remedy.RECOVER
        }

    def remove_pid_file(self, name: str) -> None:
        """Delete a node's ``pid.json`` after its process has exited."""
        self._pid_file(name).unlink(missing_ok=True)

    def processes(self) -> dict[str, ProcessIdentity]:
        """Return each node's most recent process by name. Works even if ``cluster.json`` is corrupt."""
        processes = {name: self.process(name) for name in self._node_names()}
        return {name: process.identity for name, process in processes.items() if process is not None}

    def endpoints(self, record: ClusterRecord) -> Endpoints:
        """Build the cluster's endpoints. Raises CorruptState or ConfigError if its join files are unusable."""
        credentials = self.read_join_file(record)
        return Endpoints(
            tuple((node.name, node.address) for node in record.possible_members),
            credentials.token,
            credentials.signing_certificates,
            self.name,
            self.recovery_hint,
            self.unavailable_nodes,
            None if record.uses_ssh else self.path,
            failed_entries=self.failed_entries,
            runs_elsewhere=lambda: ProcessState.ELSEWHERE in map(self.state, record.names),
            min_timeout_s=slow_elections.TIMEOUT_S if record.options.slow else 0.0,
            reload=lambda: self.endpoints(self.require()),
            owns_state=not record.uses_ssh,
        )


def _has_files(path: Path) -> bool:
    """Return whether a tree contains anything but directories."""
    directories = [path]
    for directory in directories:  # the list grows during iteration
        children = [directory / name for name in list_names(directory) if name != LOST_AND_FOUND]
        if not all(map(is_dir, children)):
            return True
        directories += [child for child in children if not is_symlink(child)]
    return False


def _delete(path: Path, keep_name: str = "") -> tuple[Path, ...]:
    """Call `remove_tree`, and return the mount points, which can only be emptied. Raises OSError."""
    mount_points = []
    for error in remove_tree(path, keep_name=keep_name):
        if error.errno == errno.EBUSY and is_dir(error.filename):
            mount_points.append(Path(error.filename))
        elif error.errno != errno.ENOTEMPTY or not (mount_points or keep_name):
            raise error
    return tuple(mount_points)


def load_endpoints(cluster_name: str) -> Endpoints:
    """Load a local cluster's endpoints.

    Raises:
        NotFound: the cluster does not exist.
        CorruptState, ConfigError: its record or join files are unusable.
    """
    directory = ClusterDirectory(cluster_name)
    return directory.endpoints(directory.require())


def local_nodes(cluster_name: str) -> tuple[NodeRecord, ...]:
    """Return a local cluster's members and workers, or nothing if it does not exist. Raises CorruptState."""
    record = ClusterDirectory(cluster_name).read() if cluster_name else None
    return () if record is None else record.nodes


def cluster_names() -> tuple[str, ...]:
    """Return the sorted names of this user's local clusters, including corrupt ones."""
    names = []
    for name in list_names(state_home()):
        with contextlib.suppress(PermissionError):  # another user's cluster, for example after `sudo -E`
            if re.fullmatch(_CLUSTER_DIRECTORY, name) and ClusterDirectory(name).has_files():
                names.append(name)
    return tuple(names)


def suggest_running_cluster(unavailable: str) -> str:
    """Return a hint if the `unavailable` cluster is ``default`` and exactly one other is running, otherwise ""."""
    if unavailable != DEFAULT_CLUSTER:
        return ""
    running = [name for name in cluster_names() if _is_running(ClusterDirectory(name))]
    if len(running) != 1 or unavailable in running:
        return ""
    return f"raftctl cluster use {running[0]}, or -c {running[0]}; it is the only running cluster"


def _is_running(directory: ClusterDirectory) -> bool:
    return any(get_state(identity) is ProcessState.RUNNING for identity in directory.processes().values())


def write_json(path: Path, value: Record) -> None:
    """Atomically write a record as JSON."""
    replace_file(path, json.dumps(msgspec.to_builtins(value), indent=2) + "\n")


def replace_file(path: Path, text: str) -> None:
    """Atomically and durably replace a file, with owner-only permissions."""
    with replacing(path, mode=0o600) as file:
        file.write(text.encode())
