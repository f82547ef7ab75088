"""The files of local clusters: where they are, and what they contain.

``$XDG_STATE_HOME/raftctl/<cluster>/`` contains ``cluster.json`` (`ClusterRecord`), the join files of the nodes
(`raftctl.cluster.join_files`) and, for each node, ``<node>/`` with ``data/``, ``raftd.log`` and ``pid.json``. A file is
replaced as a whole, so that a reader never sees half of one. This module does not start or signal processes, and does
not connect to nodes.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import shlex
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec
from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.discovery import slow_elections
from raftctl.discovery.choice import state_home
from raftctl.discovery.endpoints import (
    GO_THERE,
    NO_FILES,
    RUNNING_ON,
    Endpoints,
    after_lost_majority,
    start_command,
)
from raftctl.discovery.locks import trying
from raftctl.discovery.process import ProcessIdentity, ProcessState, is_of_this_boot, state_of
from raftctl.errors import CliError
from raftd.base.replacing import replacing
from raftd.errors import ExitCode
from raftd.security import join_file

FORMAT: Final = 3
OLD_FORMAT: Final = 2
"""The format of versions 0.1.0 and 0.2.0. Such a cluster can only be stopped, recovered and deleted."""
HOST: Final = "127.0.0.1"
REPLACE = "node replace"
MOVED = "start it with --moved"
"""Parts of the advice that raftd gives if it refuses a data directory. In the second case, the node is not lost."""

_WORK_ID = r"[tj]\d+"
_CLUSTER_DIRECTORY = r"[a-z0-9][a-z0-9-]*"


DEFAULT_ALLOW: Final = ("python", "shell")
"""The kinds of tasks that a new cluster allows. They run any code. This is safe because nodes listen on HOST only, and
only the owner of the cluster can read its join files."""


class BrokenState(CliError):
    """The files of a local cluster are damaged, or have another format."""


class OldCluster(CliError):
    """The cluster has `OLD_FORMAT`. This version can neither start its nodes nor talk to them."""

    def __init__(self, record: "ClusterRecord") -> None:
        name = record.name
        super().__init__(
            f"cluster {name!r} was made by version 0.2.0 or older, and this version cannot use it",
            f"stop it and move its tasks to a new cluster: raftctl cluster recover {name} --force --into "
            f"{name}.backup && raftctl cluster up {name}-2 -n {len(record.members)} --from {name}.backup && "
            f"raftctl -c {name}-2 node uncordon --all. Or delete it with its tasks: raftctl cluster down {name}",
        )


class ClusterOptions(Record):
    """The options with which every node of a cluster is started.

    Attributes:
        config: the SHA-256 of the settings file; None without one.
        slow: whether elections take seconds, so that people can watch them.
        metrics: whether the nodes have metrics for Prometheus.
        log_format: how the nodes write their log files: ``text`` or ``json``.
    """

    slots: int = 1
    allow: tuple[str, ...] = DEFAULT_ALLOW
    fault_injection: bool = True
    config: str | None = None
    slow: bool = False
    metrics: bool = False
    log_format: str = "text"


class NodeRecord(Record):
    """One node of a local cluster.

    Attributes:
        store_id: 16 hex digits. Empty for a node that has not joined and for a worker: these choose their own.
        port: on the loopback address.
        joined: whether the cluster has added the node. Always True for workers and for the first nodes of a cluster.
        leaving: whether its removal was requested. The node ends by itself when it is removed.
    """

    name: str
    store_id: str
    port: int
    joined: bool = True
    worker: bool = False
    leaving: bool = False

    @property
    def address(self) -> str:
        """Return the address at which clients and other nodes reach this node."""
        return f"{HOST}:{self.port}"

    @property
    def word(self) -> str:
        """Return a member as join files and ``--peer`` name it: ``NAME=STORE_ID@HOST:PORT``."""
        return f"{self.name}={self.store_id}@{self.address}"


class ClusterRecord(Record):
    """The contents of ``cluster.json``.

    Attributes:
        complete: whether every member has created its data directory. An incomplete cluster has never served a client
            and may be deleted.
        numbers_given: the highest number that a node's name has ever had, such as 5 for ``n5``. A new node gets the
            next number, so no two nodes ever have the same name.
        worker_numbers_given: the same for the names of workers, such as ``w5``.
        format: the version of the cluster's files.
    """

    name: str
    cluster_id: str
    created_at: str
    options: ClusterOptions
    nodes: tuple[NodeRecord, ...]
    complete: bool = False
    numbers_given: int = 0
    worker_numbers_given: int = 0
    format: int = FORMAT

    def node(self, name: str) -> NodeRecord:
        """Return the node with this name. Raises CliError (exit code 3) if there is none."""
        for node in self.nodes:
            if node.name == name:
                return node
        one_of = f"one of: {', '.join(node.name for node in self.nodes)}, leader"
        if re.fullmatch(_WORK_ID, name):
            one_of = f"raftctl task cancel {name}, to end a task or job"
        raise CliError(f"cluster {self.name!r} has no node {name!r}", one_of, ExitCode.NOT_FOUND)

    @property
    def is_old(self) -> bool:
        """Return whether version 0.2.0 or older has made the cluster (`OldCluster`)."""
        return self.format == OLD_FORMAT

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of all nodes."""
        return tuple(node.name for node in self.nodes)

    @property
    def members(self) -> tuple[NodeRecord, ...]:
        """Return the nodes that are members according to this record."""
        return tuple(node for node in self.nodes if node.joined and not node.worker)

    @property
    def workers(self) -> tuple[NodeRecord, ...]:
        """Return the workers: nodes that run tasks and have no log."""
        return tuple(node for node in self.nodes if node.worker)

    @property
    def expected(self) -> tuple[NodeRecord, ...]:
        """Return the nodes that should run: all except those that the cluster has not added yet."""
        return (*self.members, *self.workers)

    def has_quorum_without(self, lost: Collection[str]) -> bool:
        """Return whether the other members are still a majority if these nodes are lost."""
        left = sum(node.name not in lost for node in self.members)
        return left > len(self.members) // 2

    def with_node(self, node: NodeRecord) -> "ClusterRecord":
        """Return the record with this node. If there is already a node with its name, replace that one."""
        if node.name in self.names:
            return replace(self, nodes=tuple(node if one.name == node.name else one for one in self.nodes))
        given = "worker_numbers_given" if node.worker else "numbers_given"
        pattern = r"w[1-9][0-9]{0,3}" if node.worker else r"n[1-9][0-9]{0,3}"
        number = int(node.name[1:]) if re.fullmatch(pattern, node.name) else 0
        return replace(self, nodes=(*self.nodes, node), **{given: max(getattr(self, given), number)})

    def without_node(self, name: str) -> "ClusterRecord":
        """Return the record without this node."""
        return replace(self, nodes=tuple(node for node in self.nodes if node.name != name))

    def completed(self) -> "ClusterRecord":
        """Return the record of the same cluster with `complete` = True."""
        return replace(self, complete=True)


class NodeProcess(Record):
    """The contents of ``pid.json``: the last raftd process of a node, its start time (UTC, ISO 8601), and its machine.

    Version 0.2.0 does not store the name of the machine. Then `host` is empty.
    """

    identity: ProcessIdentity
    started_at: str
    host: str = ""


class ClusterDirectory:
    """The directory with the files of one cluster. It may not exist."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = (state_home() / name).absolute()  # absolute, because nodes run in other directories

    @property
    def inode(self) -> int:
        """Return the inode of the directory. It differs between the directory and copies of it. Raises OSError."""
        return self.path.stat().st_ino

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
    def cuts_file(self) -> Path:
        """Return the file with the cuts between nodes, which all nodes read. It exists only while something is cut."""
        return self.path / "cuts.json"

    def node(self, name: str) -> Path:
        """Return the directory of a node."""
        return self.path / name

    def data(self, name: str) -> Path:
        """Return a node's data directory, which only raftd reads and writes."""
        return self.node(name) / "data"

    def log(self, name: str) -> Path:
        """Return a node's log file."""
        return self.node(name) / "raftd.log"

    def stderr(self, name: str) -> Path:
        """Return the file with the stdout and stderr of a node's last start. It is empty unless the start failed."""
        return self.node(name) / "stderr.log"

    def read_cuts(self) -> frozenset[tuple[str, str]]:
        """Return the cuts between nodes (`raftctl.cluster.cuts`). Raises BrokenState if their file is damaged."""
        try:
            return msgspec.json.decode(self.cuts_file.read_bytes(), type=frozenset[tuple[str, str]])
        except FileNotFoundError:
            return frozenset()
        except (ValueError, msgspec.DecodeError) as error:
            raise BrokenState(
                f"{self.cuts_file} cannot be read: {error}", f"raftctl heal -c {self.name}"
            ) from None

    # --- what the nodes write -----------------------------------------------------------------------------------------

    def newest_join_file(self, record: ClusterRecord) -> Path:
        """Return the join file of a member that has the present signing keys. Raises BrokenState if there is none.

        After ``cluster renew-key``, each member writes the new key to its file, except for members that are down.
        """
        files = [path for path in map(self.join_file, record.members) if path.exists()]
        if not files:
            raise BrokenState(f"the join files in {self.path} are missing", after_lost_majority(self.name))
        return max(files, key=lambda path: path.stat().st_mtime_ns)

    def has_store(self, name: str) -> bool:
        """Return whether a node has a data directory."""
        return self._identity_file(name).exists()

    def store_id(self, node: NodeRecord) -> str | None:
        """Return the store id of a node, or None if it has not chosen one yet."""
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return node.store_id or str(json.loads(self._identity_file(node.name).read_bytes())["store_id"])
        return None

    def _identity_file(self, name: str) -> Path:
        return self.data(name) / "identity.json"

    def lock_holder(self, name: str) -> int | None:
        """Return the pid of the raftd that uses a node's data directory, or None. It may be one of another machine."""
        pid = (self.data(name) / "lock").read_bytes().strip() if self._is_locked(name) else b""
        return int(pid) if pid.isdigit() else None

    # --- cluster.json -------------------------------------------------------------------------------------------------

    @property
    def _record_file(self) -> Path:
        return self.path / "cluster.json"

    def exists(self) -> bool:
        """Whether there are files of this cluster, also damaged ones. Empty mount points do not count."""
        return any(not path.is_dir() for path in self.path.rglob("*"))

    def read(self) -> ClusterRecord | None:
        """Return the cluster's record, or None if there is no such cluster. Raises BrokenState if it is damaged."""
        try:
            text = self._record_file.read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            return None
        try:
            found = json.loads(text)
            if found["format"] not in (OLD_FORMAT, FORMAT):
                self._refuse(f"has format {found['format']}, but this raftctl reads format {FORMAT}")
            return _record_from_json(found)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            self._refuse("cannot be read")

    def require(self, *, may_be_old: bool = False) -> ClusterRecord:
        """Return the cluster's record.

        Raises:
            CliError: there is no such cluster (exit code 3).
            OldCluster: an old version has made it. Pass `may_be_old` if you use only its files and process ids.
            BrokenState: its files are damaged.
        """
        record = self.read()
        if record is None or not record.complete:
            raise CliError(
                f"there is no local cluster {self.name!r}",
                f"raftctl cluster up {self.name} -n 5, or raftctl cluster list",
                ExitCode.NOT_FOUND,
            )
        if record.is_old and not may_be_old:
            raise OldCluster(record)
        return record

    def write(self, record: ClusterRecord) -> None:
        """Replace ``cluster.json``."""
        write_json(self._record_file, msgspec.to_builtins(record))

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
        locks = {path.parts[-3]: path for path in self.path.glob(f"{node or '*'}/data/lock")}
        with contextlib.ExitStack() as held:
            for name, lock in sorted(locks.items()):
                if not held.enter_context(trying(lock, fcntl.LOCK_EX)):
                    raise self._runs_elsewhere([name], GO_THERE)
            if not node:
                self._record_file.unlink(missing_ok=True)
            # On NFS, a directory cannot be deleted while a file in it is open. So delete the locks afterwards.
            remove_tree(self.path / node, locks.values())
        return remove_tree(self.path / node)

    def _refuse(self, what: str) -> NoReturn:
        raise BrokenState(f"{self._record_file} {what}", f"raftctl cluster down {self.name} --purge")

    # --- pid.json -----------------------------------------------------------------------------------------------------

    def _pid_file(self, name: str) -> Path:
        return self.node(name) / "pid.json"

    def process(self, name: str) -> NodeProcess | None:
        """Return the last process of a node, which may have ended; None if ``pid.json`` is missing or not valid."""
        try:
            found = json.loads(self._pid_file(name).read_text(encoding="utf-8"))
            if found.get("directory", self.inode) != self.inode:
                return None  # this directory is a copy, and the process belongs to the original cluster
            identity = ProcessIdentity(int(found["pid"]), str(found["started"]))
            return NodeProcess(identity, str(found["started_at"]), str(found.get("host", "")))
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return None

    def write_process(self, name: str, identity: ProcessIdentity) -> None:
        """Store which process was started for a node."""
        found = {
            "pid": identity.pid,
            "started": identity.started,
            "started_at": utc_now(),
            "directory": self.inode,
            "host": os.uname().nodename,
        }
        write_json(self._pid_file(name), found)

    def wake_command(self, name: str) -> str:
        """Return the command for a node that does not answer: resume it, start it, or replace it if it is lost."""
        word = self.absent().get(name)
        if word == "paused":
            return f"raftctl node resume {name}"
        return f"raftctl node replace {name}" if word == NO_FILES else start_command(name)

    def state(self, name: str) -> ProcessState:
        """Return the state of a node's last process.

        Other machines and containers may have the same files, but cannot see the process. So a node is gone only if the
        lock of its data directory is free. If another machine has started the process, its ``pid.json`` must be gone,
        too, because some network file systems do not show the locks of other machines.
        """
        process = self.process(name)
        if process is not None:
            if (state := state_of(process.identity)) is not ProcessState.GONE:
                return state
            if process.host not in ("", os.uname().nodename) and not is_of_this_boot(process.identity):
                return ProcessState.ELSEWHERE
        return ProcessState.ELSEWHERE if self._is_locked(name) else ProcessState.GONE

    def _is_locked(self, name: str) -> bool:
        with trying(self.data(name) / "lock", fcntl.LOCK_SH) as is_free:
            return not is_free

    def place(self, name: str) -> str:
        """Return the state of a node that runs elsewhere, as text for the user: ``running on login1``."""
        process = self.process(name)
        return f"{RUNNING_ON} {(process and process.host) or 'an unknown machine'}"

    def check_here(self, names: Iterable[str]) -> None:
        """Raise CliError (exit code 6) if one of these nodes runs, but its process cannot be seen from here."""
        away = [name for name in names if self.state(name) is ProcessState.ELSEWHERE]
        if away:
            stale = f". If the nodes have ended, or this is that machine: rm {shlex.quote(str(self.path))}/*/pid.json"
            raise self._runs_elsewhere(away, GO_THERE + ("" if any(map(self._is_locked, away)) else stale))

    def _runs_elsewhere(self, names: list[str], try_: str) -> CliError:
        where = f"cluster {self.name!r} is {self.place(names[0])}"
        return CliError(f"{where}: {', '.join(names)} cannot be seen from here", try_, ExitCode.REJECTED)

    def absent(self) -> dict[str, str]:
        """Return the nodes whose processes cannot answer, and why: ``down``, ``paused``, `NO_FILES` or `place`."""
        record = self.read()
        found = {}
        for node in record.nodes if record is not None else ():
            match self.state(node.name):
                case ProcessState.GONE:
                    found[node.name] = NO_FILES if self._is_lost(node) else "down"
                case ProcessState.PAUSED:
                    found[node.name] = "paused"
                case ProcessState.ELSEWHERE:
                    found[node.name] = self.place(node.name)
        return found

    def _is_lost(self, node: NodeRecord) -> bool:
        """Return whether a member that is down can never start again.

        Its files are missing, or raftd refused them at the last start and advised to replace the node. A worker creates
        missing files again.
        """
        if node.worker:
            return False
        if not self.has_store(node.name):
            return True
        try:
            said = self.stderr(node.name).read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return False
        return REPLACE in said and MOVED not in said

    def forget_process(self, name: str) -> None:
        """Delete ``pid.json`` of a node, because the node's process has ended."""
        self._pid_file(name).unlink(missing_ok=True)

    def processes(self) -> dict[str, ProcessIdentity]:
        """Return the last process of every node by name. This works even if ``cluster.json`` is damaged."""
        remembered = {
            path.parent.name: self.process(path.parent.name) for path in self.path.glob("*/pid.json")
        }
        return {name: found.identity for name, found in sorted(remembered.items()) if found is not None}


def remove_tree(path: Path, but: Collection[Path] = ()) -> tuple[Path, ...]:
    """Delete a directory with its contents, except the files in `but` and their directories.

    Return the mount points in it: they are emptied, but cannot be deleted while they are mounted.
    """
    if path in but:
        return (path,)
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return ()
    # A task may have removed the write permission of its directory. If the directory belongs to another user, chmod
    # fails. Ignore this: deleting the files fails too, with a more useful error.
    with contextlib.suppress(PermissionError):
        path.chmod(0o700)
    left = tuple(one for child in list(path.iterdir()) for one in remove_tree(child, but))
    if left:
        return left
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
        BrokenState, ConfigError: its record or its join files cannot be used.
    """
    directory = ClusterDirectory(cluster_name)
    record = directory.require()
    own = join_file.read(directory.newest_join_file(record))
    return Endpoints(
        tuple((node.name, node.address) for node in record.members),
        own.token,
        own.signing_certificates,
        cluster_name,
        directory.wake_command,
        directory.absent,
        directory.path,
        least_timeout_s=slow_elections.TIMEOUT_S if record.options.slow else 0.0,
    )


def local_nodes(cluster_name: str) -> tuple[NodeRecord, ...]:
    """Return all nodes of a local cluster, including workers; none if there is no such cluster. Raises BrokenState."""
    record = ClusterDirectory(cluster_name).read() if cluster_name else None
    return () if record is None else record.nodes


def cluster_names() -> tuple[str, ...]:
    """Return the names of all local clusters of this user, also of damaged ones, in alphabetical order."""
    try:
        found = [path.name for path in state_home().iterdir() if ClusterDirectory(path.name).exists()]
    except (FileNotFoundError, NotADirectoryError):
        return ()
    return tuple(sorted(name for name in found if re.fullmatch(_CLUSTER_DIRECTORY, name)))


def utc_now() -> str:
    """Return the current time as ``YYYY-MM-DDTHH:MM:SS.ffffffZ``."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Write a value to a file as JSON. Replace the file completely or not at all."""
    replace_file(path, json.dumps(value, indent=2) + "\n")


def replace_file(path: Path, text: str) -> None:
    """Replace a file completely or not at all. Only its owner can read it."""
    with replacing(path, private=True, durable=True) as file:
        file.write(text.encode())


def _record_from_json(found: Mapping[str, Any]) -> ClusterRecord:
    options = dict(found["options"])
    return ClusterRecord(
        name=found["name"],
        cluster_id=found["cluster_id"],
        created_at=found["created_at"],
        options=ClusterOptions(**{**options, "allow": tuple(options["allow"])}),
        nodes=tuple(NodeRecord(**node) for node in found["nodes"]),
        complete=bool(found["complete"]),
        numbers_given=int(found["numbers_given"]),
        worker_numbers_given=int(found.get("worker_numbers_given", 0)),
        format=found["format"],
    )
