"""Asking the nodes of a local cluster about their state, and waiting until they are ready.

A cluster is ready when all nodes know the leader, have applied all committed log entries, and can run tasks. The
functions here ask nodes through a `NodeProbe`. `LocalNodes` is the real one, which uses the SDK; tests use a fake.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self

from raftctl.cluster.join_files import INVITATION
from raftctl.discovery.cluster_files import HOST, ClusterDirectory, NodeRecord, load_endpoints
from raftctl.errors import CliError
from raftd.errors import ExitCode, NotFound, RaftdError
from raftd.security.join_file import WORKER

if TYPE_CHECKING:
    from raftctl.client.sync_client import Client

POLL_S = 0.04
# The pause between two rounds of requests is this much longer for each node. Otherwise, the requests would slow down
# the start of a cluster with many nodes.
POLL_NODE_S = 0.01
SILENT = "does not answer"
_PLURALS = {"does": "do", "has": "have", "is": "are", "knows": "know", "follows": "follow"}
# After this time, do not wait any more for nodes that fault injection has isolated: they would never become ready.
EXCUSE_AFTER_S = 2.0


@dataclass(frozen=True, slots=True)
class NodeView:
    """The answer of one node about itself. `leader` is empty if the node knows no leader."""

    name: str
    role: str
    leader: str
    term: int
    commit_index: int
    last_applied: int
    slots_ready: bool
    pid: int
    fault_injection: bool = False


class NodeProbe(Protocol):
    """Makes the calls that the launcher needs."""

    def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
        """Return the answer of ``Admin.NodeInfo``, or None if the node does not answer in time."""

    def is_cut_off(self, node: NodeRecord) -> bool:
        """Whether fault injection has cut the node off (``partition``, ``isolate``, ``cut``)."""

    def invite_workers(self, timeout_s: float) -> str:
        """Replace the invitation of the workers, and return the new token."""


class NotReady(CliError):
    """Nodes were not ready in time; `missing` says what each of them lacks. Exit code 124."""

    def __init__(self, message: str, missing: Mapping[str, str]) -> None:
        silent = [name for name, lack in missing.items() if lack == SILENT]
        or_else = f"raftctl node restart {' '.join(silent)}" if silent else "raftctl node list"
        super().__init__(message, f"a longer --timeout, or {or_else}", ExitCode.WAIT_TIMED_OUT)
        self.missing = dict(missing)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The answers of all nodes at about the same time.

    Attributes:
        views: the answers by name; None for nodes that did not answer.
        wanted_index: the last log entry that the nodes must have applied; None for the last committed one.
    """

    views: Mapping[str, NodeView | None]
    wanted_index: int | None = None

    @property
    def leader(self) -> NodeView | None:
        """Return the leader with the highest term.

        A leader with a lower term is cut off, and does not know the new leader yet.
        """
        leaders = [view for view in self.views.values() if view is not None and view.role == "leader"]
        return max(leaders, key=lambda view: view.term, default=None)

    def missing(self, excused: Iterable[str] = ()) -> dict[str, str]:
        """Return the nodes that are not ready, and why, such as ``does not answer``. Ignore the nodes in `excused`."""
        leader = self.leader
        if leader is not None and self.wanted_index is not None:
            leader = replace(leader, commit_index=min(self.wanted_index, leader.commit_index))
        lacks = {name: _lack(view, leader) for name, view in self.views.items()}
        return {name: lack for name, lack in lacks.items() if lack and name not in set(excused)}


def look(nodes: Sequence[NodeRecord], probe: NodeProbe, timeout_s: float) -> ClusterView:
    """Ask all nodes for their state at the same time."""

    def ask(node: NodeRecord) -> NodeView | None:
        # Try to connect first: if the port is closed, gRPC would wait a second or more before the next attempt.
        return probe.view(node, timeout_s) if is_listening(node.port) else None

    with ThreadPoolExecutor(max(1, len(nodes))) as pool:
        answers = list(pool.map(ask, nodes))
    return ClusterView({node.name: answer for node, answer in zip(nodes, answers, strict=True)})


def wait_ready(
    nodes: Sequence[NodeRecord],
    probe: NodeProbe,
    deadline: float,
    check: Callable[[], None],
    progress: Callable[[str], None],
) -> ClusterView:
    """Wait until the cluster is ready, except for nodes that fault injection has cut off.

    Args:
        deadline: a time of ``time.monotonic``.
        check: called again and again during the wait. It raises an error if the wait cannot succeed any more.

    Raises:
        NotReady: the deadline has passed.
    """
    excuse_at = time.monotonic() + EXCUSE_AFTER_S
    # While clients submit tasks, new entries are committed all the time, and followers never have all of them. So wait
    # only for those that were committed at the first look.
    wanted_index: int | None = None
    while True:
        check()
        seen = look(nodes, probe, min(2.0, max(0.2, deadline - time.monotonic())))
        if wanted_index is None and seen.leader is not None:
            wanted_index = seen.leader.commit_index
        seen = replace(seen, wanted_index=wanted_index)
        missing = seen.missing()
        if missing and time.monotonic() >= excuse_at and seen.leader is not None:
            missing = seen.missing(node.name for node in nodes if probe.is_cut_off(node))
        if not missing:
            return seen
        if time.monotonic() >= deadline:
            raise NotReady("not ready in time: " + _sentence(missing), missing)
        progress(f"{len(nodes) - len(missing)} of {len(nodes)} nodes ready; {_sentence(missing)}")
        time.sleep(POLL_S + POLL_NODE_S * len(nodes))


def wait_for(
    nodes: Sequence[NodeRecord],
    probe: NodeProbe,
    deadline: float,
    wanted: Callable[[ClusterView], str],
    progress: Callable[[str], None],
    check: Callable[[], None] = lambda: None,
) -> ClusterView:
    """Ask all nodes again and again until their answers meet a condition. Return the answers.

    Args:
        wanted: the condition. Returns what is still missing, as text for the user, or an empty text.
        deadline, check: as in `wait_ready`.

    Raises:
        NotReady: the deadline has passed.
    """
    while True:
        check()
        seen = look(nodes, probe, min(2.0, max(0.2, deadline - time.monotonic())))
        lack = wanted(seen)
        if not lack:
            return seen
        if time.monotonic() >= deadline:
            raise NotReady(f"timed out: {lack}", {})
        progress(lack)
        time.sleep(POLL_S + POLL_NODE_S * len(nodes))


def is_listening(port: int) -> bool:
    """Whether a program accepts connections on this loopback port."""
    try:
        with socket.create_connection((HOST, port), timeout=0.5):
            return True
    except OSError:
        return False


def _lack(view: NodeView | None, leader: NodeView | None) -> str:
    if view is None:
        return SILENT
    if leader is None:
        return "knows no leader" if not view.leader else f"follows {view.leader}, which is not the leader"
    if view.leader != leader.name or view.term != leader.term:
        return f"does not follow {leader.name}"
    if view.role != WORKER and view.last_applied < leader.commit_index:
        return f"has applied {view.last_applied} of {leader.commit_index} log entries"
    return "" if view.slots_ready else "is still starting slots"


def _sentence(missing: Mapping[str, str]) -> str:
    """Return a sentence such as ``n1, n2 do not answer; n3 knows no leader``."""
    by_lack: dict[str, list[str]] = {}
    for name, lack in missing.items():
        by_lack.setdefault(lack, []).append(name)
    return "; ".join(
        f"{', '.join(names)} {lack if len(names) == 1 else _plural(lack)}" for lack, names in by_lack.items()
    )


def _plural(lack: str) -> str:
    """Return the plural of a verb and its object: "do not answer" for "does not answer"."""
    verb, _, rest = lack.partition(" ")
    return f"{_PLURALS[verb]} {rest}"


# --- calls to the nodes -----------------------------------------------------------------------------------------------


class LocalNodes:
    """Asks the nodes of one local cluster for their state. Thread-safe.

    Use it as ``with LocalNodes(directory) as nodes``. The object also works after the cluster was deleted and created
    again.
    """

    def __init__(self, directory: ClusterDirectory) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        # The client that the method `client` has returned last, and the addresses and token of its cluster.
        self._members: tuple[object, Client] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close_members()

    def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
        """Return the node's answer, or None if it does not answer or another node answers at its address."""
        try:
            info = self.client().admin.node_info(
                node.name if node.worker else node.address, timeout_s=timeout_s
            )
        except RaftdError:
            return None
        if info.name != node.name:
            return None
        return NodeView(
            name=info.name,
            role=info.role,
            leader=info.leader or "",
            term=info.term,
            commit_index=info.commit_index,
            last_applied=info.last_applied,
            slots_ready=info.slots_ready,
            pid=info.pid,
            fault_injection=info.fault_injection,
        )

    def invite_workers(self, timeout_s: float) -> str:
        """Replace the invitation of the workers, and return the new token. Workers that have joined stay."""
        client = self.client()
        with suppress(NotFound):
            client.admin.uninvite(INVITATION, timeout_s=timeout_s)
        return client.admin.invite(INVITATION, WORKER, timeout_s=timeout_s)

    def why_no_leader(self) -> RaftdError:
        """Return the error for a command that needs the leader: it says why there is none, and what to do."""
        return self.client().admin.why_no_leader()

    def is_cut_off(self, node: NodeRecord) -> bool:
        """Whether fault injection drops messages from or to this node."""
        return any(node.name in pair for pair in self._directory.read_cuts())

    def client(self) -> Client:
        """Return a client of the cluster with its current members."""
        from raftctl.client.sync_client import Client

        with self._lock:
            found = load_endpoints(self._directory.name)
            known = found.addresses, found.token
            if self._members is None or self._members[0] != known:
                self._close_members()
                self._members = (known, Client(found))
            return self._members[1]

    def _close_members(self) -> None:
        members, self._members = self._members, None
        if members is not None:
            members[1].close()


def has_stayed(client: Client, name: str, timeout_s: float) -> bool:
    """Whether a node is certainly still a member, although its removal was requested.

    The removal may be in the leader's log without being committed. So wait until the leader has applied its whole
    current log, and then read the membership.
    """
    deadline = time.monotonic() + timeout_s
    try:
        leader = client.admin.members(timeout_s=timeout_s).answered_by
        asked_for = client.admin.node_info(leader, timeout_s=timeout_s).last_index
        while client.admin.node_info(leader, timeout_s=timeout_s).last_applied < asked_for:
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_S)
        membership = client.admin.members(timeout_s=timeout_s)
    except RaftdError:
        return False
    return membership.leads and membership.answered_by == leader and membership.stays(name)
