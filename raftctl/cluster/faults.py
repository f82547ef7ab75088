"""Deliberate faults: kill, pause and resume nodes, and cut the connections between them.

A cut is a pair of node names: messages from the first node to the second are dropped. The sender does not send them,
and the receiver ignores them. All cuts of a cluster are in one file, which every node reads
(`raftd.transport.cuts`).

Faults do not take the cluster's lock: a node can be killed, or a partition healed, while ``cluster start`` still waits
for it. Only processes that are identified by pid and start time get signals (`raftctl.discovery.process`).
"""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import permutations, product
from typing import Protocol

from raftctl.cluster.cuts import Pair
from raftctl.cluster.nodes import NodeProbe, look
from raftctl.discovery.cluster_files import ClusterDirectory, ClusterRecord, NodeRecord, replace_file
from raftctl.discovery.locks import exclusive
from raftctl.discovery.process import ProcessState, send_signal, wait_gone, wait_state
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode, RaftdError

LEADER = "leader"
KILL_TIMEOUT_S = 10.0
SIGNAL_TIMEOUT_S = 5.0
LOCK_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class FaultChange:
    """A change of the cuts between nodes.

    If `heal` is True, all existing cuts are removed first. Then those in `remove` are removed, and those in `add` are
    added.
    """

    add: frozenset[Pair] = frozenset()
    remove: frozenset[Pair] = frozenset()
    heal: bool = False

    def __bool__(self) -> bool:
        return bool(self.add or self.remove or self.heal)


def partition(groups: Sequence[Sequence[str]], names: Sequence[str]) -> FaultChange:
    """Return the change that cuts every group off from every other, and removes all earlier cuts.

    Nodes that are in no group form a further group together. Raises UsageError if a node is in two groups, or all nodes
    are in one.
    """
    placed = [name for group in groups for name in group]
    twice = sorted({name for name in placed if placed.count(name) > 1})
    if twice:
        raise UsageError(f"{', '.join(twice)} cannot be in two groups", "raftctl partition n1,n2 n3,n4,n5")
    rest = [name for name in names if name not in placed]
    sides = [list(group) for group in (*groups, rest) if group]
    if len(sides) < 2:
        raise UsageError(
            "all nodes are in one group, so there is nothing to cut", "raftctl partition n1,n2 n3,n4,n5"
        )
    cuts = {pair for one, other in permutations(sides, 2) for pair in product(one, other)}
    return FaultChange(add=frozenset(cuts), heal=True)


def isolate(chosen: Sequence[str], names: Sequence[str]) -> FaultChange:
    """Return the change that cuts each of these nodes off from all others, and keeps earlier cuts."""
    return FaultChange(add=_all_naming(chosen, names))


def cut(sender: str, receiver: str) -> FaultChange:
    """Return the change that drops the messages from one node to another. Raises UsageError if they are the same."""
    if sender == receiver:
        raise UsageError(f"{sender} cannot be cut off from itself", "raftctl chaos cut n1 n2")
    return FaultChange(add=frozenset({(sender, receiver)}))


def heal(chosen: Sequence[str], names: Sequence[str]) -> FaultChange:
    """Return the change that removes the cuts from and to the chosen nodes, or all cuts if no node is chosen."""
    return FaultChange(remove=_all_naming(chosen, names)) if chosen else FaultChange(heal=True)


def write_cuts(directory: ClusterDirectory, change: FaultChange) -> None:
    """Change the cuts of a cluster. When this returns, the change holds for all nodes, also for those that start later.

    Cuts of nodes that the cluster no longer has are dropped, because a later node may get the same name.
    """
    with exclusive(f"{directory.name}.cuts", LOCK_TIMEOUT_S, str(directory.cuts_file)):
        kept = frozenset() if change.heal else directory.read_cuts() - change.remove
        names = set(directory.require().names)
        cuts = sorted(pair for pair in kept | change.add if names.issuperset(pair))
        if cuts:
            replace_file(directory.cuts_file, json.dumps(cuts) + "\n")
        else:
            directory.cuts_file.unlink(missing_ok=True)  # this works on a full disk, too


def _all_naming(chosen: Sequence[str], names: Sequence[str]) -> frozenset[Pair]:
    return frozenset(pair for pair in permutations(names, 2) if not set(chosen).isdisjoint(pair))


class LeaderProbe(NodeProbe, Protocol):
    """A `NodeProbe` that also explains why there is no leader."""

    def why_no_leader(self) -> RaftdError:
        """Return the error that says why there is no leader."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The state of a node's process. `pid` and `started_at` are None if it is down, or runs elsewhere.

    Attributes:
        word: the state as text for the user: ``running``, ``paused``, ``down`` or ``running on HOST``.
    """

    record: NodeRecord
    state: ProcessState
    word: str
    pid: int | None = None
    started_at: str | None = None


def node_status(directory: ClusterDirectory, node: NodeRecord) -> NodeStatus:
    """Return the state of a node's process."""
    state, process = directory.state(node.name), directory.process(node.name)
    if state is ProcessState.ELSEWHERE:
        return NodeStatus(node, state, directory.place(node.name))
    if process is None or state is ProcessState.GONE:
        return NodeStatus(node, ProcessState.GONE, "down")
    return NodeStatus(node, state, str(state), process.identity.pid, process.started_at)


def is_paused(directory: ClusterDirectory, node: NodeRecord) -> bool:
    """Whether the node's process is paused."""
    return node_status(directory, node).state is ProcessState.PAUSED


def cluster_state(directory: ClusterDirectory, record: ClusterRecord) -> str:
    """Return ``running``, ``degraded`` (some nodes are not running), ``stopped`` or ``running on HOST``."""
    states = [directory.state(name) for name in record.names]
    if ProcessState.ELSEWHERE in states:
        return directory.place(record.names[states.index(ProcessState.ELSEWHERE)])
    if all(state is ProcessState.RUNNING for state in states):
        return "running"
    return "stopped" if all(state is ProcessState.GONE for state in states) else "degraded"


def resolve_nodes(
    record: ClusterRecord, words: Sequence[str], probe: LeaderProbe, timeout_s: float
) -> tuple[NodeRecord, ...]:
    """Return the nodes that these words name, each once. A word is a name, ``leader``, or several separated by commas.

    Raises:
        RaftdError: there is no such node (exit code 3), or there is no leader (exit code 4).
        UsageError: a word is empty, usually because a shell variable is not set. `heal ""` must not heal all nodes.
    """
    if any(not word.strip(",") for word in words):
        raise UsageError("the name of a node is empty", "n1, n2 or leader")
    names = [name for word in words for name in word.split(",") if name]
    leader = None
    if LEADER in names:
        seen = look(record.members, probe, timeout_s)
        if seen.leader is None:
            raise probe.why_no_leader()
        leader = seen.leader.name
    found = [record.node(leader if name == LEADER and leader is not None else name) for name in names]
    return tuple(dict.fromkeys(found))


def resolve_node(record: ClusterRecord, word: str, probe: LeaderProbe, timeout_s: float) -> NodeRecord:
    """Return the node that this word names. Raises UsageError if it names several nodes."""
    found = resolve_nodes(record, [word], probe, timeout_s)
    if len(found) > 1:
        raise UsageError(
            f"{word} names {len(found)} nodes, but this command takes one", "run it once for each node"
        )
    return found[0]


def check_leader_is_meant(
    words: Sequence[str], affected: Sequence[str], state: str, command: str, chosen: Sequence[str] = ()
) -> None:
    """Refuse the word ``leader`` if it does not name the node that the user probably means.

    For example, ``node pause leader`` pauses n1, and then n2 leads. Now ``node resume leader`` would mean n2, which is
    not paused.

    Args:
        words: the nodes as they were typed.
        affected: the nodes that the command could change: for ``node resume``, the paused ones.
        state: how the message describes these nodes, for example ``paused``.
        command: the command to suggest, without names of nodes.
        chosen: the nodes that `words` name, if known.

    Raises:
        UsageError: the leader is not in `affected`. The message names the nodes that are.
    """
    names_leader = any(LEADER in word.split(",") for word in words)
    if names_leader and affected and set(affected).isdisjoint(chosen):
        be = "is" if len(affected) == 1 else "are"
        raise UsageError(
            f"the leader is not {state}, but {', '.join(affected)} {be}",
            shlex.join(["raftctl", *command.split(), *affected]),
        )


def kill_nodes(directory: ClusterDirectory, nodes: Sequence[NodeRecord]) -> tuple[str, ...]:
    """Send SIGKILL to raftd, and not to the processes that it started. Return the names of the nodes that ran."""
    identities = {}
    for node in nodes:
        process = directory.process(node.name)
        if process is not None and send_signal(process.identity, signal.SIGKILL):
            identities[node.name] = process.identity
    wait_gone(identities.values(), KILL_TIMEOUT_S)
    return tuple(identities)


def pause_nodes(directory: ClusterDirectory, nodes: Sequence[NodeRecord]) -> tuple[str, ...]:
    """Send SIGSTOP to raftd. Return the names of the nodes that ran. Raises CliError (exit code 4) if one is down."""
    return _signal_up(directory, nodes, signal.SIGSTOP, ProcessState.PAUSED)


def resume_nodes(directory: ClusterDirectory, nodes: Sequence[NodeRecord]) -> tuple[str, ...]:
    """Send SIGCONT. Return the names of the nodes that were paused. Raises CliError (exit code 4) if one is down."""
    return _signal_up(directory, nodes, signal.SIGCONT, ProcessState.RUNNING)


def _signal_up(
    directory: ClusterDirectory, nodes: Sequence[NodeRecord], signal_number: int, wanted: ProcessState
) -> tuple[str, ...]:
    """Send a signal to nodes, and wait until they are paused or running as `wanted`. Return the names of changed nodes.

    Raises:
        CliError: a node is down (exit code 4).
    """
    before = [node_status(directory, node) for node in nodes]
    for status in before:
        if status.state is ProcessState.GONE:
            name = status.record.name
            raise CliError(f"{name} is down", f"raftctl node start {name}", ExitCode.UNAVAILABLE)
    changed = []
    for status in before:
        process = directory.process(status.record.name)
        if (
            process is not None
            and status.state is not wanted
            and send_signal(process.identity, signal_number)
        ):
            wait_state(process.identity, wanted, SIGNAL_TIMEOUT_S)
            changed.append(status.record.name)
    return tuple(changed)
