"""The contents of ``cluster.json``: the nodes of a local cluster, and the options with which they are started."""

import re
from collections.abc import Collection, Iterable
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.errors import CliError
from raftd.errors import ExitCode

FORMAT: Final = 4
LEGACY_FORMAT: Final = 3
"""The format of version 0.3.0. Such a cluster can only be listed, stopped and deleted."""
HOST: Final = "127.0.0.1"

DEFAULT_ALLOW: Final = ("python", "shell")
"""The kinds of tasks that a new cluster allows. They run any code. This is safe because nodes listen on HOST only, and
only the owner of the cluster can read its join files."""

_TASK_OR_JOB_ID = r"[tj]\d+"

HexId = Annotated[str, Meta(pattern=r"^[0-9a-f]{0,16}\Z")]
_NodeName = Annotated[str, Meta(pattern=r"^\w[\w.-]{0,99}\Z")]
"""The name of a node is also that of a directory, which ``node remove`` deletes."""


class ClusterOptions(Record, forbid_unknown_fields=True):
    """The options with which every node of a cluster is started.

    Attributes:
        slots: how many tasks each node runs at once. With 0, members run none, and each worker has one slot, or all
            cores of its host. None, only on hosts, means all cores for all nodes.
        config: the SHA-256 of the settings file; None without one.
        slow: whether elections take seconds, so that people can watch them.
        metrics: whether the nodes have metrics for Prometheus.
        log_format: how the nodes write their log files: ``text`` or ``json``.
        raftd: the program on hosts. Empty for a cluster on this machine.
    """

    slots: int | None = 1
    allow: tuple[str, ...] = DEFAULT_ALLOW
    fault_injection: bool = True
    config: str | None = None
    slow: bool = False
    metrics: bool = False
    log_format: str = "text"
    raftd: str = ""


class NodeRecord(Record, omit_defaults=True, forbid_unknown_fields=True):
    """One node of a local cluster.

    Attributes:
        store_id: 16 hex digits. Empty for a worker, and for a new member until it has chosen one.
        port: for clients. A worker on a host chooses its ports itself.
        joined: False from the beginning of ``node add`` until its end. The node may be a member already.
        replaces: the member that this node replaces, while it has not joined.
        host: the name or the address at which the others reach it.
        ssh: ``[USER@]HOST`` for ssh; empty if it runs on this machine.
    """

    name: _NodeName
    store_id: HexId
    port: Annotated[int, Meta(gt=0, lt=65535)]
    joined: bool = True
    worker: bool = False
    replaces: str = ""
    host: str = HOST
    ssh: str = ""

    @property
    def address(self) -> str:
        """Return the address at which clients and other nodes reach this node."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def peer_spec(self) -> str:
        """Return a member as join files and ``--peer`` name it: ``NAME=STORE_ID@HOST:PORT``."""
        return f"{self.name}={self.store_id}@{self.address}"


class ClusterRecord(Record, forbid_unknown_fields=True):
    """The contents of ``cluster.json``.

    Attributes:
        complete: whether its creation has ended. An incomplete cluster has never served a client, and may be deleted.
        numbers_given: the highest number that a node's name has ever had, such as 5 for ``n5``. A new node gets the
            next number, so no two nodes ever have the same name.
        worker_numbers_given: the same for the names of workers, such as ``w5``.
        format: the version of the cluster's files.
    """

    name: str
    cluster_id: HexId
    created_at: str
    options: ClusterOptions
    nodes: tuple[NodeRecord, ...]
    complete: bool
    numbers_given: int = 0
    worker_numbers_given: int = 0
    format: int = FORMAT

    def node(self, name: str) -> NodeRecord:
        """Return the node with this name. Raises CliError (exit code 3) if there is none."""
        for node in self.nodes:
            if node.name == name:
                return node
        hint = f"one of: {', '.join(node.name for node in self.nodes)}, leader"
        if re.fullmatch(_TASK_OR_JOB_ID, name):
            hint = f"raftctl cancel {name}, to end a task or job"
        raise CliError(f"cluster {self.name!r} has no node {name!r}", hint, ExitCode.NOT_FOUND)

    def require_nodes(self, names: Iterable[str]) -> None:
        """Raise the error of `node` if one of these is not the name of a node."""
        for name in names:
            self.node(name)

    @property
    def is_legacy(self) -> bool:
        """Return whether version 0.3.0 has made the cluster (`LegacyCluster`)."""
        return self.format == LEGACY_FORMAT

    @property
    def uses_ssh(self) -> bool:
        """Return whether the nodes are started over ssh, and not on this machine."""
        return bool(self.options.raftd)

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of all nodes."""
        return tuple(node.name for node in self.nodes)

    @property
    def members(self) -> tuple[NodeRecord, ...]:
        """Return the nodes that are members according to this record."""
        return tuple(node for node in self.nodes if node.joined and not node.worker)

    @property
    def possible_members(self) -> tuple[NodeRecord, ...]:
        """Return the members, and then the nodes that the cluster may have added although they have not joined."""
        return (*self.members, *(node for node in self.nodes if node.store_id and not node.joined))

    @property
    def workers(self) -> tuple[NodeRecord, ...]:
        """Return the workers: nodes that run tasks and have no log."""
        return tuple(node for node in self.nodes if node.worker)

    def slot_count(self, node: NodeRecord) -> int:
        """Return how many slots a node gets on this machine. A worker without slots would be useless."""
        slots = self.options.slots or 0
        return max(slots, 1) if node.worker else slots

    def has_quorum_without(self, lost: Collection[str]) -> bool:
        """Return whether the other members are still a majority if these nodes are lost."""
        survivors = sum(node.name not in lost for node in self.members)
        return survivors > len(self.members) // 2

    def with_node(self, node: NodeRecord) -> "ClusterRecord":
        """Return the record with this node. If there is already a node with its name, replace that one."""
        if node.name in self.names:
            return replace(self, nodes=tuple(node if old.name == node.name else old for old in self.nodes))
        counter = "worker_numbers_given" if node.worker else "numbers_given"
        pattern = r"w[1-9][0-9]{0,3}" if node.worker else r"n[1-9][0-9]{0,3}"
        number = int(node.name[1:]) if re.fullmatch(pattern, node.name) else 0
        return replace(self, nodes=(*self.nodes, node), **{counter: max(getattr(self, counter), number)})

    def without_node(self, name: str) -> "ClusterRecord":
        """Return the record without this node."""
        return replace(self, nodes=tuple(node for node in self.nodes if node.name != name))
