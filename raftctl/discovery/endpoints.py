"""`Endpoints`: the addresses, the token and the certificates of a cluster."""

from collections.abc import Callable, Mapping
from pathlib import Path

from raftctl.base.record import Record
from raftctl.base.text import pluralize
from raftctl.discovery.target import Target

DEFAULT_TIMEOUT_S = 10.0
"""How long a client repeats a request if the caller chooses no timeout."""


def local_start_hint(node: str) -> str:
    """Return the command that starts a node which is down."""
    return f"raftctl node start {node}"


def remote_start_hint(node: str) -> str:
    """Return what to do about a node of another machine that is down. ``raftctl`` cannot start it."""
    return f"start {node} on its machine"


NO_FILES = "without usable files"
"""The state of a node that can never start again, because its files are missing or damaged."""

RUNNING_ON = "running on"
"""The beginning of the state of a node whose process cannot be seen from here. The name of its machine follows."""

WRONG_HOST_HINT = "run this command there, in the same container if the cluster was started in one"


def lost_majority_hint(cluster: str) -> str:
    """Return what to do if the files of a majority of a cluster's members are lost. They cannot be replaced then."""
    return (
        f"raftctl cluster stop {cluster}, then write what is left to a backup: "
        f"raftctl cluster recover {cluster} --into FILE"
    )


def failed_entry_hint(cluster: str) -> str:
    """Return what to do if the members of a cluster are unable to apply an entry of the log."""
    return f"{lost_majority_hint(cluster)} --accept-loss"


def _noop(*_: str) -> None:
    """Do nothing. The default of `Endpoints.save_leader`."""


class Endpoints(Record):
    """The nodes of one cluster.

    Attributes:
        addresses: pairs of node name and ``host:port``; the name is empty if it is unknown (``--address``).
        token: sent with every call as ``authorization: Bearer``. ``repr`` hides it.
        certificates: the certificates of the cluster's signing keys. No call is sent to a node that they do not verify.
        cluster: the cluster's name; empty if it is not a local cluster.
        wake: returns the command to suggest for a node that does not answer, such as ``raftctl node start n1``.
        absent: returns the nodes whose processes cannot answer now, by name, and why: ``down``, ``paused``,
            `NO_FILES`, `RUNNING_ON`, or which entry they are unable to apply. Empty if this machine does not run the
            nodes.
        failed_entries: returns those of them that were unable to apply an entry, by name, with their errors.
        state: the directory of the cluster's files; None if this machine does not run the nodes.
        name_in_file: the cluster's name according to `join_file`.
        own_node: the address and the store id of the node that runs this program as a task. A task may send its token
            to this node, also if it is a worker.
        last_leader: the address of the last leader that an earlier command has found, or empty. It is asked first.
        save_leader: is called when the client closes, if the known leader has changed. It gets the new address, or an
            empty string.
        least_timeout_s: how long to repeat requests at least if the caller chooses no timeout, because an election can
            take this long.
        join_file: the join file that contains the addresses and the token; empty if they come from elsewhere.
        find_again: reads the token and the certificates again, because ``cluster renew-key`` replaces them.
    """

    addresses: tuple[tuple[str, str], ...]
    token: str
    certificates: str
    cluster: str = ""
    wake: Callable[[str], str] = local_start_hint
    absent: Callable[[], Mapping[str, str]] = dict
    state: Path | None = None
    failed_entries: Callable[[], Mapping[str, str]] = dict
    join_file: str = ""
    name_in_file: str = ""
    own_node: tuple[str, int] = ("", 0)
    least_timeout_s: float = 0.0
    last_leader: str = ""
    note_leader: Callable[[str], None] = _noop
    find_again: "Callable[[], Endpoints] | None" = None

    @property
    def title(self) -> str:
        """Return the cluster's name, or its addresses if it has none, and the number of nodes: ``'test', 3 nodes``."""
        label = repr(self.cluster) if self.cluster else ",".join(address for _, address in self.addresses)
        return f"{label}, {pluralize(len(self.addresses), 'node')}"

    @property
    def place(self) -> str:
        """Return the cluster's name, or the address of a node if it has none."""
        return self.cluster or self.addresses[0][1]

    def timeout_s(self, chosen_s: float | None) -> float:
        """Return how many seconds to repeat a request: `chosen_s`, or this cluster's default if it is None."""
        return max(DEFAULT_TIMEOUT_S, self.least_timeout_s) if chosen_s is None else chosen_s

    def command(self, words: str) -> str:
        """Return a command of ``raftctl`` for this cluster. `words` are its arguments, such as ``task list``."""
        if self.join_file:
            target = Target(join_file=self.join_file)
        else:
            target = Target(self.cluster) if self.cluster else Target(addresses=self.addresses[0][1])
        return f"{target.command_prefix} {words}"

    def __repr__(self) -> str:
        token = "***" if self.token else ""
        return f"Endpoints(cluster={self.cluster!r}, addresses={self.addresses!r}, token={token!r})"
