"""The files of local clusters: where they are, and what they contain.

``$XDG_STATE_HOME/raftctl/<cluster>/`` contains ``cluster.json`` (`cluster_record`), the join files of the nodes
(`raftctl.cluster.join_files`) and, for each node, ``<node>/`` with ``data/``, ``raftd.log`` and ``pid.json``, and
``error.json`` if an error has ended its last process (``raftd.base.last_error``). This module replaces a file as a
whole, so that a reader never sees half of one. It does not start or signal processes, and does not connect to nodes.

If a node is started over ssh (`raftctl.cluster.hosts`), its directory here has ``host.json``, and copies of its
identity and of the ends of its logs.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import shlex
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Annotated, Any, Final, NoReturn

import msgspec

from raftctl.base.durations import format_iso
from raftctl.base.record import Record
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_record import FORMAT, LEGACY_FORMAT, ClusterRecord, HexId, NodeRecord
from raftctl.discovery.endpoints import (
    NO_FILES,
    RUNNING_ON,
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
    read_environment,
)
from raftctl.discovery.target import Target, state_home
from raftctl.errors import CliError
from raftd.base import last_error
from raftd.base.bounded_read import decode, read_small
from raftd.base.replacing import replacing
from raftd.errors import ExitCode, Remedy
from raftd.security import join_file

DATA: Final = "data"
LOG: Final = "raftd.log"
STDERR: Final = "stderr.log"
ERROR: Final = "error.json"
"""The files in the directory of a node."""

MARKER_VARIABLE: Final = "RAFTCTL_NODE"
"""A variable in the environment of a node and of the processes that it starts (`ClusterDirectory.mark`)."""

_CLUSTER_DIRECTORY = r"[a-z0-9][a-z0-9-]*"


class CorruptState(CliError):
    """The files of a local cluster are damaged, or have another format."""


class LegacyCluster(CliError):
    """The cluster has `LEGACY_FORMAT`. This version can neither start its nodes nor talk to them."""

    def __init__(self, record: ClusterRecord) -> None:
        super().__init__(
            f"cluster {record.name!r} was made by version 0.3.0, and this version cannot use it",
            "finish its work with the old version. To stop it and delete it with its tasks: "
            f"raftctl cluster down {record.name}",
        )


class NodeProcess(Record):
    """The contents of ``pid.json``: the last raftd process of a node, its start time (UTC, ISO 8601), and its machine.

    Attributes:
        directory: the inode of the cluster's directory.
        host: empty if the process was found by its lock, which shows only those of this machine.
    """

    pid: Annotated[int, msgspec.Meta(gt=0, lt=1 << 31)]
    started: str
    started_at: str
    directory: int | None = None
    host: str = ""

    @property
    def identity(self) -> ProcessIdentity:
        """Return the pid and the start time, which identify the process."""
        return ProcessIdentity(self.pid, self.started)


class HostFile(Record):
    """The contents of ``host.json``, which is written before a node is started on its host for the first time.

    Attributes:
        ssh: ``[USER@]HOST``.
        path: the end of the path of the node's directory there.
    """

    ssh: str
    path: str


class NodeStatus(Record):
    """The state of a node's process. `pid` and `started_at` are None if it is down, or runs elsewhere.

    Attributes:
        word: the state as text for the user: ``live_process``, ``paused``, ``down``, ``running on HOST`` and others.
    """

    state: ProcessState
    label: str
    pid: int | None = None
    started_at: str | None = None


class _StoreIdentity(Record):
    """The part of a node's ``identity.json`` that raftctl reads."""

    store_id: HexId


class ClusterDirectory:
    """The directory with the files of one cluster. It may not exist.

    Attributes:
        seen: what the hosts of nodes have last answered, by the names of the nodes.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = (state_home() / name).absolute()  # absolute, because nodes run in other directories
        self.remote_status: dict[str, NodeStatus] = {}

    @property
    def inode(self) -> int:
        """Return the inode of the directory. It differs between the directory and copies of it. Raises OSError."""
        return self.path.stat().st_ino

    def marker(self, record: ClusterRecord, name: str) -> str:
        """Return the value of MARKER_VARIABLE for a node.

        It contains the inode of the directory, because a copy of a cluster has nodes with the same names and ids.
        """
        return f"{record.cluster_id}/{name}/{self.inode}"

    # --- paths --------------------------------------------------------------------------------------------------------

    def join_file(self, node: NodeRecord) -> Path:
        """Return the join file with which a node is started. All workers have the same one."""
        return self.invitation_file if node.worker else self.path / f"{node.name}.join"

    @property
    def invitation_file(self) -> Path:
        """Return the join file of the workers. Its name has two dots, so it cannot be that of a member."""
        return self.path / "workers.invitation.join"

    @property
    def backup_link(self) -> Path:
        """Return the link to the file given to ``cluster up --from``. Members look for it beside their join files."""
        return self.path / "first.backup"

    @property
    def config_file(self) -> Path:
        """Return the copy of the file given to ``cluster up --config``: later changes of that file have no effect."""
        return self.path / "raftd.toml"

    @property
    def partitions_file(self) -> Path:
        """Return the file with the cuts between nodes, which all nodes read. It exists only while something is cut."""
        return self.path / "cuts.json"

    @property
    def resource_split_file(self) -> Path:
        """Return the file that says which memory and GPUs each node has (`raftctl.cluster.resource_split`)."""
        return self.path / "shares.json"

    def node(self, name: str) -> Path:
        """Return the directory of a node."""
        return self.path / name

    def data(self, name: str) -> Path:
        """Return a node's data directory, which only raftd reads and writes."""
        return self.node(name) / DATA

    def log(self, name: str) -> Path:
        """Return a node's log file."""
        return self.node(name) / LOG

    def error_file(self, name: str) -> Path:
        """Return the file in which a node says which error has ended its last process."""
        return self.node(name) / ERROR

    def stderr(self, name: str) -> Path:
        """Return the file with the stdout and stderr of a node's last start. It is empty unless the start failed."""
        return self.node(name) / STDERR

    def read_partitions(self) -> frozenset[tuple[str, str]]:
        """Return the cuts between nodes (`raftctl.cluster.partitions`). Raises CorruptState if their file is damaged."""
        try:
            return decode(read_small(self.partitions_file), frozenset[tuple[str, str]])
        except FileNotFoundError:
            return frozenset()
        except (OSError, ValueError) as error:
            raise CorruptState(
                f"{self.partitions_file} cannot be read: {error}", f"{Target(self.name).command_prefix} heal"
            ) from None

    # --- what the nodes write -----------------------------------------------------------------------------------------

    def newest_join_file(self, record: ClusterRecord) -> Path:
        """Return the join file of a member that has the present signing keys. Raises CorruptState if there is none.

        After ``cluster renew-key``, each member writes the new key to its file, except for members that are down.
        """
        files = [path for path in map(self.join_file, record.possible_members) if path.exists()]
        if not files:
            raise CorruptState(f"the join files in {self.path} are missing", lost_majority_hint(self.name))
        return max(files, key=lambda path: path.stat().st_mtime_ns)

    def has_store(self, name: str) -> bool:
        """Return whether a node has a data directory."""
        return self.identity_file(name).exists()

    def store_id(self, node: NodeRecord) -> str | None:
        """Return the store id of a node, or None if it has not chosen one yet."""
        with contextlib.suppress(OSError, ValueError):
            return node.store_id or decode(read_small(self.identity_file(node.name)), _StoreIdentity).store_id
        return None

    def identity_file(self, name: str) -> Path:
        """Return the file in which a node's data directory says whose it is."""
        return self.data(name) / "identity.json"

    # --- cluster.json -------------------------------------------------------------------------------------------------

    @property
    def _record_file(self) -> Path:
        return self.path / "cluster.json"

    def exists(self) -> bool:
        """Whether there are files of this cluster, also damaged ones. Empty mount points do not count."""
        return any(not path.is_dir() for path in self.path.rglob("*"))

    def read(self) -> ClusterRecord | None:
        """Return the cluster's record, or None if there is no such cluster. Raises CorruptState if it is damaged."""
        try:
            text = read_small(self._record_file)
        except (FileNotFoundError, NotADirectoryError):
            return None
        try:
            document = decode(text, dict[str, Any])
            if document["format"] not in (LEGACY_FORMAT, FORMAT):
                self._raise_corrupt(
                    f"has format {document['format']!r:.20}, but this raftctl reads format {FORMAT}"
                )
            return decode(text, ClusterRecord, strict=False)
        except ValueError as error:
            self._raise_corrupt(f"cannot be read: {error}")
        except KeyError:
            self._raise_corrupt("cannot be read")

    def require(self, *, allow_legacy: bool = False) -> ClusterRecord:
        """Return the cluster's record.

        Raises:
            CliError: there is no such cluster (exit code 3).
            LegacyCluster: an old version has made it. Pass `allow_legacy` if you use only its files and process ids.
            CorruptState: its files are damaged.
        """
        record = self.read()
        if record is None or not record.complete:
            raise CliError(
                f"there is no local cluster {self.name!r}",
                f"raftctl cluster up {self.name} -n 5, or raftctl cluster list; "
                "if you were given a join file: raftctl cluster use FILE",
                ExitCode.NOT_FOUND,
            )
        if record.is_legacy and not allow_legacy:
            raise LegacyCluster(record)
        return record

    def write(self, record: ClusterRecord) -> None:
        """Replace ``cluster.json``."""
        write_json(self._record_file, record)

    def create(self, record: ClusterRecord) -> None:
        """Create the directories of a new cluster, and its record.

        Directories that exist already must be empty.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for node in record.nodes:
            self.node(node.name).mkdir(mode=0o700, exist_ok=True)
        self.write(record)

    def remove(self, node: str = "") -> tuple[Path, ...]:
        """Delete the files of the cluster, or of one node. Returns the same as `remove_tree`.

        The record of the cluster is deleted first. If the command is interrupted then, the next ``up`` deletes the
        rest.

        Raises:
            CliError: a process uses one of the data directories. Nothing was deleted.
        """
        self.remote_status.pop(node, None)
        locks = {path.parts[-3]: path for path in self.path.glob(f"{node or '*'}/data/lock")}
        with contextlib.ExitStack() as stack:
            for name, lock in sorted(locks.items()):
                if not stack.enter_context(try_lock(lock, fcntl.LOCK_EX)):
                    raise self._wrong_host_error([name], WRONG_HOST_HINT)
            if not node:
                self._record_file.unlink(missing_ok=True)
            # On NFS, a directory cannot be deleted while a file in it is open. So delete the locks afterwards.
            remove_tree(self.path / node, locks.values())
        return remove_tree(self.path / node)

    def _raise_corrupt(self, problem: str) -> NoReturn:
        raise CorruptState(f"{self._record_file} {problem}", f"raftctl cluster down {self.name} --purge")

    # --- host.json ----------------------------------------------------------------------------------------------------

    def host_file(self, name: str) -> Path:
        """Return the path of a node's `HostFile`."""
        return self.node(name) / "host.json"

    def ssh_nodes(self) -> list[str]:
        """Return the nodes that were ever started over ssh. This works even if ``cluster.json`` is damaged."""
        return [path.name for path in sorted(self.path.glob("*/")) if self.host_file(path.name).exists()]

    # --- pid.json -----------------------------------------------------------------------------------------------------

    def _pid_file(self, name: str) -> Path:
        return self.node(name) / "pid.json"

    def process(self, name: str) -> NodeProcess | None:
        """Return the last process of a node, which may have ended; None if it is not known."""
        try:
            process = decode(read_small(self._pid_file(name)), NodeProcess)
        except (OSError, ValueError):
            return self._find_lock_holder(name)
        if process.directory not in (None, self.inode):
            return None  # this directory is a copy, and the process belongs to the original cluster
        if process.host == os.uname().nodename and not is_alive(process.identity):
            return self._find_lock_holder(name) or process
        return process

    def _find_lock_holder(self, name: str) -> NodeProcess | None:
        """Return the process that holds the lock of a node, if it is the node's raftd on this machine.

        A command starts a process first, and then writes ``pid.json``. It may be killed in between.
        """
        lock = self.data(name) / "lock"
        pid = lock.read_bytes().strip() if self._is_locked(name) else b""
        if not pid.isdigit() or (identity := identify(int(pid))) is None:
            return None
        # The pid may be one of another machine. Only Linux shows the environment, and only until the process ends.
        is_marked = read_environment(identity.pid).get(MARKER_VARIABLE, "").endswith(f"/{name}/{self.inode}")
        if LINUX and not is_marked and not is_exiting(identity):
            return None
        return NodeProcess(identity.pid, identity.started, format_iso(1000 * lock.stat().st_mtime))

    def live_process(self, name: str) -> ProcessIdentity | None:
        """Return the process of a node if it runs or is paused on this machine."""
        process = self.process(name)
        return process.identity if process is not None and is_alive(process.identity) else None

    def write_process(self, name: str, identity: ProcessIdentity) -> None:
        """Store which process was started for a node."""
        process = NodeProcess(
            identity.pid, identity.started, format_iso(1000 * time.time()), self.inode, os.uname().nodename
        )
        write_json(self._pid_file(name), process)

    def recovery_hint(self, name: str) -> str:
        """Return the command for a node that does not answer: resume it, start it, or replace it if it is lost."""
        unavailable = self.unavailable_nodes()
        reason = unavailable.get(name, "")
        if name in self.failed_entries():
            has_quorum = self.require().has_quorum_without(unavailable)
            return f"raftctl node replace {name}" if has_quorum else failed_entry_hint(self.name)
        if reason == "paused":
            return f"raftctl node resume {name}"
        return f"raftctl node replace {name}" if reason == NO_FILES else local_start_hint(name)

    def state(self, name: str) -> ProcessState:
        """Return the state of a node's last process.

        Other machines and containers may have the same files, but cannot see the process. So a node is gone only if the
        lock of its data directory is free. If another machine has started the process, its ``pid.json`` must be gone,
        too, because some network file systems do not show the locks of other machines.
        """
        if name in self.remote_status or self.host_file(name).exists():
            return self.remote_status[name].state if name in self.remote_status else ProcessState.UNKNOWN
        process = self.process(name)
        if process is not None:
            if (state := get_state(process.identity)) is not ProcessState.GONE:
                return state
            if process.host not in ("", os.uname().nodename) and not is_from_current_boot(process.identity):
                return ProcessState.ELSEWHERE
        return ProcessState.ELSEWHERE if self._is_locked(name) else ProcessState.GONE

    def status(self, name: str) -> NodeStatus:
        """Return the state of a node's process, with the details that users see."""
        state, process = self.state(name), self.process(name)
        if name in self.remote_status or state is ProcessState.UNKNOWN:
            return self.remote_status.get(name, NodeStatus(state, str(state)))
        if state is ProcessState.ELSEWHERE:
            return NodeStatus(state, self.describe_location(name))
        if process is None or state is ProcessState.GONE:
            return NodeStatus(ProcessState.GONE, "down")
        return NodeStatus(state, str(state), process.pid, process.started_at)

    def cluster_state(self, record: ClusterRecord) -> str:
        """Return ``live_process``, ``degraded`` (not all nodes run), ``stopped``, ``unknown`` or ``running on HOST``."""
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
        """Return the state of a node that runs elsewhere, as text for the user: ``running on login1``."""
        process = self.process(name)
        return f"{RUNNING_ON} {(process and process.host) or 'an unknown machine'}"

    def require_local(self, names: Iterable[str]) -> None:
        """Raise CliError (exit code 6) if one of these nodes runs, but its process cannot be seen from here."""
        remote = [name for name in names if self.state(name) is ProcessState.ELSEWHERE]
        if remote:
            stale_hint = f". If the nodes have ended, or this is that machine: rm {shlex.quote(str(self.path))}/*/pid.json"
            raise self._wrong_host_error(
                remote, WRONG_HOST_HINT + ("" if any(map(self._is_locked, remote)) else stale_hint)
            )

    def _wrong_host_error(self, names: list[str], hint: str) -> CliError:
        location = f"cluster {self.name!r} is {self.describe_location(names[0])}"
        return CliError(f"{location}: {', '.join(names)} cannot be seen from here", hint, ExitCode.REJECTED)

    def unavailable_nodes(self) -> dict[str, str]:
        """Return the nodes whose processes cannot answer, and why (`Endpoints.absent`)."""
        record = self.read()
        reasons = {}
        for node in record.nodes if record is not None else ():
            status = self.status(node.name)
            if status.state not in (ProcessState.RUNNING, ProcessState.UNKNOWN):
                reason = self._diagnose_unusable(node) if status.state is ProcessState.GONE else ""
                reasons[node.name] = reason or status.label
        return reasons

    def _diagnose_unusable(self, node: NodeRecord) -> str:
        """Return why a member that is down cannot start again; empty if it can.

        Its files are missing, it was unable to apply an entry, or raftd refused its files at the last start and advised
        to replace the node. A worker creates missing files again.
        """
        if node.worker:
            return ""
        if not self.has_store(node.name):
            return NO_FILES
        if (error := last_error.read(self.error_file(node.name))) is None:
            return ""
        return {Remedy.RECOVER: error.message, Remedy.REPLACE: NO_FILES}.get(error.remedy, "")

    def failed_entries(self) -> dict[str, str]:
        """Return those of the `unavailable_nodes` nodes that were unable to apply an entry of the log, with their errors."""
        errors = {
            name: last_error.read(self.error_file(name))
            for name in self.unavailable_nodes()
            if self.has_store(name)
        }
        return {
            name: error.message for name, error in errors.items() if error and error.remedy is Remedy.RECOVER
        }

    def remove_pid_file(self, name: str) -> None:
        """Delete ``pid.json`` of a node, because the node's process has ended."""
        self._pid_file(name).unlink(missing_ok=True)

    def processes(self) -> dict[str, ProcessIdentity]:
        """Return the last process of every node by name. This works even if ``cluster.json`` is damaged."""
        processes = {path.name: self.process(path.name) for path in sorted(self.path.glob("*/"))}
        return {name: process.identity for name, process in processes.items() if process is not None}

    def endpoints(self, record: ClusterRecord) -> Endpoints:
        """Return how to reach the cluster. Raises CorruptState or ConfigError if its join files cannot be used."""
        credentials = join_file.read(self.newest_join_file(record))
        return Endpoints(
            tuple((node.name, node.address) for node in record.possible_members),
            credentials.token,
            credentials.signing_certificates,
            self.name,
            self.recovery_hint,
            self.unavailable_nodes,
            None if record.uses_ssh else self.path,
            failed_entries=self.failed_entries,
            least_timeout_s=slow_elections.TIMEOUT_S if record.options.slow else 0.0,
            find_again=lambda: self.endpoints(self.require()),
        )


def remove_tree(path: Path, exclude: Collection[Path] = ()) -> tuple[Path, ...]:
    """Delete a directory with its contents, except the files in `exclude` and their directories.

    Return the mount points in it: they are emptied, but cannot be deleted while they are mounted.
    """
    if path in exclude:
        return (path,)
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return ()
    # A task may have removed the write permission of its directory. If the directory belongs to another user, chmod
    # fails. Ignore this: deleting the files fails too, with a more useful error.
    with contextlib.suppress(PermissionError):
        path.chmod(0o700)
    remaining = tuple(entry for child in list(path.iterdir()) for entry in remove_tree(child, exclude))
    if remaining:
        return remaining
    try:
        path.rmdir()
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return (path,)
    return ()


def load_endpoints(cluster_name: str) -> Endpoints:
    """Return how to reach a local cluster.

    Raises:
        CliError: it does not exist (exit code 3).
        CorruptState, ConfigError: its record or its join files cannot be used.
    """
    directory = ClusterDirectory(cluster_name)
    return directory.endpoints(directory.require())


def local_nodes(cluster_name: str) -> tuple[NodeRecord, ...]:
    """Return all nodes of a local cluster, including workers; none if there is no such cluster. Raises CorruptState."""
    record = ClusterDirectory(cluster_name).read() if cluster_name else None
    return () if record is None else record.nodes


def cluster_names() -> tuple[str, ...]:
    """Return the names of all local clusters of this user, also of damaged ones, in alphabetical order."""
    try:
        names = [path.name for path in state_home().iterdir() if ClusterDirectory(path.name).exists()]
    except (FileNotFoundError, NotADirectoryError):
        return ()
    return tuple(sorted(name for name in names if re.fullmatch(_CLUSTER_DIRECTORY, name)))


def write_json(path: Path, value: Record) -> None:
    """Replace a file by a record as JSON."""
    replace_file(path, json.dumps(msgspec.to_builtins(value), indent=2) + "\n")


def replace_file(path: Path, text: str) -> None:
    """Replace a file completely or not at all. Only its owner can read it."""
    with replacing(path, mode=0o600, durable=True) as file:
        file.write(text.encode())
