"""Bounded model checking: a breadth-first search over the states of a tiny cluster of real Raft cores.

A history is any sequence of campaigns, proposals, message deliveries, message losses and crashes. A node can also crash
after receiving a message but before persisting anything. Messages arrive in any order. Terms, proposals, losses and
crashes are bounded. There are no ticks and hence no heartbeats: they only retransmit lost messages, which affects
liveness but not safety.

States that differ only in node ids (symmetry reduction) or in irrelevant values are merged. ``scripts/explore``
searches all states within ``Bound``.
"""

from __future__ import annotations

import argparse
import pickle
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import permutations
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftd.raft.messages import Message
from raftd.raft.progress import Progress
from raftd.raft.raw_node import RawNode
from raftd.raft.types import Config, Configuration, HardState, NodeId, Role
from tests.raftd.raft import invariants
from tests.raftd.raft.memory_log import MemoryLog

NODES = (1, 2, 3)
CONFIGURATION = Configuration(NODES)
PERMUTATIONS = [dict(zip((0, *NODES), (0, *order), strict=True)) for order in permutations(NODES)]

Log = tuple[tuple[int, bytes], ...]


@dataclass(frozen=True)
class Bound:
    """Search limits. ``states`` caps the number of states visited."""

    terms: int = 2
    proposals: int = 2
    losses: int = 1
    crashes: int = 1
    states: int = 3_000_000


class Violation(AssertionError):
    """A safety property from the Raft paper was violated."""


class State(NamedTuple):
    """A cluster state, with all leaders and commits so far. Nodes and messages are interned as integers."""

    nodes: tuple[int, ...]
    network: tuple[int, ...]
    proposals: int
    losses: int
    crashes: int
    leaders: tuple[tuple[int, NodeId], ...]
    """(term, leader) pairs."""
    committed: Log
    """The longest prefix of the log that any node has known to be committed."""


def _no_jitter(_bound: int) -> int:
    return 0


def _make_core(node: NodeId, hard_state: HardState, log: MemoryLog) -> RawNode:
    config = Config(id=node, jitter=_no_jitter, pre_vote=False, check_quorum=False)
    return RawNode(config, CONFIGURATION, hard_state, log)


class NodeState(NamedTuple):
    """The part of a node's state that determines its future behavior."""

    id: NodeId
    term: int
    vote: NodeId
    role: Role
    leader: NodeId
    commit: int
    log: Log
    votes: tuple[tuple[NodeId, bool], ...]
    progress: tuple[tuple[NodeId, Any], ...]


def _capture_progress(progress: Progress) -> tuple[object, ...]:
    return (
        progress.state.value,
        progress.match_index,
        progress.next_index,
        progress.probe_sent,
        progress.sent_commit,
        progress.wanted_commit,
        progress.watched,
        tuple(progress.inflights._window),
    )


def _capture_state(raw: RawNode) -> NodeState:
    state = raw.state
    entries, _ = state.log.slice(1, state.log.last_index + 1, 10**9)
    progress = [(node, _capture_progress(row)) for node, row in state.tracker.progress.items()]
    return NodeState(
        state.id,
        state.term,
        state.vote,
        state.role,
        state.leader,
        state.log.commit,
        tuple((entry.term, entry.data) for entry in entries),
        tuple(sorted(state.tracker.votes.items())),
        tuple(sorted(progress)),
    )


def _permute_ids(node_state: NodeState, id_map: dict[NodeId, NodeId]) -> NodeState:
    return node_state._replace(
        id=id_map[node_state.id],
        vote=id_map[node_state.vote],
        leader=id_map[node_state.leader],
        votes=tuple(sorted((id_map[node], vote) for node, vote in node_state.votes)),
        progress=tuple(sorted((id_map[node], progress) for node, progress in node_state.progress)),
    )


class Interner:
    """Interns values as integers, which are cheaper to store and compare.

    Values contain node ids, so permuting the ids yields a different value with its own integer.
    """

    def __init__(self, rename: Callable[[Any, dict[NodeId, NodeId]], Any]) -> None:
        self._rename = rename
        self._numbers: dict[Any, int] = {}
        self._permutations: dict[int, tuple[int, ...]] = {}
        self.values: list[Any] = []

    def intern(self, value: Any) -> int:
        """Return a value's integer, allocating the next one if the value is new."""
        number = self._numbers.setdefault(value, len(self.values))
        if number == len(self.values):
            self.values.append(value)
        return number

    def permute(self, number: int) -> tuple[int, ...]:
        """Apply each of the node id `PERMUTATIONS` to an interned value, and return the interned results."""
        if number not in self._permutations:
            value = self.values[number]
            self._permutations[number] = tuple(
                self.intern(self._rename(value, id_map)) for id_map in PERMUTATIONS
            )
        return self._permutations[number]


Step = tuple[int, tuple[int, ...]]
"""The result of an event on one node: its new state and the messages it sent, all interned."""


class Exploration:
    """A search, with the states visited so far and their Raft cores."""

    def __init__(self, bound: Bound) -> None:
        self.bound = bound
        self._node_states = Interner(_permute_ids)
        self._messages = Interner(
            lambda message, id_map: replace(
                message, sender=id_map[message.sender], receiver=id_map[message.receiver]
            )
        )
        self._cores: dict[int, bytes] = {}
        self._steps: dict[tuple[int, str, int], Step | None] = {}
        self.visited: set[int] = set()
        """Hashes of the visited states.

        The probability of any collision among a million states is about one in thirty million.
        """
        self.transitions = 0
        self.depth = 0
        self.unexplored_count = 0
        """The number of states left unexpanded when the state limit was reached."""

    def run(self) -> None:
        """Check every state within `bound`. Raises Violation."""
        start = State(
            nodes=tuple(self._intern_core(_make_core(node, HardState(), MemoryLog())) for node in NODES),
            network=(),
            proposals=0,
            losses=0,
            crashes=0,
            leaders=(),
            committed=(),
        )
        self.visited.add(self._canonical(start))
        level = [start]
        while level:
            next_level: list[State] = []
            for position, state in enumerate(level):
                if len(self.visited) >= self.bound.states:
                    self.unexplored_count = len(level) - position + len(next_level)
                    return
                next_level += self._new_successors(state)
            level = next_level
            if level:
                self.depth += 1

    def _new_successors(self, state: State) -> list[State]:
        successors = []
        for successor in self._successors(state):
            self.transitions += 1
            canonical = self._canonical(successor)
            if canonical not in self.visited:
                self.visited.add(canonical)
                successors.append(self._check(successor))
        return successors

    def _canonical(self, state: State) -> int:
        """Return a hash that is invariant under permutations of the node ids."""
        nodes = [self._node_states.permute(number) for number in state.nodes]
        network = [self._messages.permute(number) for number in state.network]
        canonical = min(
            (
                tuple(sorted(variants[i] for variants in nodes)),
                tuple(sorted(variants[i] for variants in network)),
                tuple((term, id_map[leader]) for term, leader in state.leaders),
                state.proposals,
                state.losses,
                state.crashes,
                state.committed,
            )
            for i, id_map in enumerate(PERMUTATIONS)
        )
        return hash(canonical)

    # Events.

    def _successors(self, state: State) -> Iterator[State]:
        bound = self.bound
        for position, number in enumerate(state.nodes):
            node_state: NodeState = self._node_states.values[number]
            if node_state.role is not Role.LEADER and node_state.term < bound.terms:
                yield from self._after_event(state, position, "campaign", 0)
            if node_state.role is Role.LEADER and state.proposals < bound.proposals:
                yield from self._after_event(
                    state._replace(proposals=state.proposals + 1), position, "propose", state.proposals
                )
            if state.crashes < bound.crashes:
                yield from self._after_event(state._replace(crashes=state.crashes + 1), position, "crash", 0)
        for offset, message in enumerate(state.network):
            if offset and state.network[offset - 1] == message:
                continue  # a duplicate of the previous message
            rest = state._replace(network=state.network[:offset] + state.network[offset + 1 :])
            if state.losses < bound.losses:
                yield rest._replace(losses=state.losses + 1)
            position = NODES.index(self._messages.values[message].receiver)
            yield from self._after_event(rest, position, "step", message)
            if state.crashes < bound.crashes:
                crashed = rest._replace(crashes=state.crashes + 1)
                yield from self._after_event(crashed, position, "step and crash", message)

    def _after_event(self, state: State, position: int, kind: str, argument: int) -> Iterator[State]:
        before = state.nodes[position]
        step = (before, kind, argument)
        if step not in self._steps:
            self._steps[step] = self._run_event(before, kind, argument)
        outcome = self._steps[step]
        if outcome is None:
            return
        after, outbox = outcome
        nodes = (*state.nodes[:position], after, *state.nodes[position + 1 :])
        yield state._replace(nodes=nodes, network=tuple(sorted((*state.network, *outbox))))

    def _run_event(self, node: int, kind: str, argument: int) -> Step | None:
        raw = self._core(node)
        outbox: list[Message] = []
        match kind:
            case "campaign":
                raw.campaign()
            case "propose":
                raw.propose(b"%d" % argument)
            case "crash":
                return self._intern_core(_restart(raw)), ()
            case "step":
                raw.step(self._messages.values[argument])
            case "step and crash":
                crashing_core = self._core(node)
                crashing_core.step(self._messages.values[argument])
                while crashing_core.has_ready():
                    outbox += crashing_core.ready().messages
                return self._intern_core(_restart(raw)), tuple(map(self._messages.intern, outbox))
        _process_ready(raw, outbox)
        return self._intern_core(raw), tuple(map(self._messages.intern, outbox))

    def _core(self, number: int) -> RawNode:
        raw: RawNode = pickle.loads(self._cores[number])
        return raw

    def _intern_core(self, raw: RawNode) -> int:
        invariants.check(raw)
        number = self._node_states.intern(_capture_state(raw))
        self._cores.setdefault(number, pickle.dumps(raw))
        return number

    # Invariants.

    def _check(self, state: State) -> State:
        """Check the invariants and return the state with ``leaders`` and ``committed`` updated. Raises Violation."""
        node_states: list[NodeState] = [self._node_states.values[number] for number in state.nodes]
        leaders, committed = dict(state.leaders), state.committed
        for node_state in node_states:
            prefix = node_state.log[: node_state.commit]
            longer, shorter = sorted((prefix, committed), key=len, reverse=True)
            if longer[: len(shorter)] != shorter:
                raise Violation(f"StateMachineSafety: {prefix} and {committed} are both committed")
            committed = longer
        for node_state in node_states:
            if node_state.role is Role.LEADER:
                if leaders.setdefault(node_state.term, node_state.id) != node_state.id:
                    raise Violation(
                        f"ElectionSafety: {leaders[node_state.term]} and {node_state.id} in {node_state.term}"
                    )
                earlier_commits = tuple(entry for entry in committed if entry[0] < node_state.term)
                if node_state.log[: len(earlier_commits)] != earlier_commits:
                    raise Violation(f"LeaderCompleteness: {node_state} is missing some of {earlier_commits}")
        for first in node_states:
            for other in node_states:
                shared = min(len(first.log), len(other.log))
                matching = [i for i in range(shared) if first.log[i][0] == other.log[i][0]]
                if matching and first.log[: matching[-1] + 1] != other.log[: matching[-1] + 1]:
                    raise Violation(f"LogMatching: {first.log} and {other.log}")
        return state._replace(leaders=tuple(sorted(leaders.items())), committed=committed)


def _process_ready(raw: RawNode, outbox: list[Message]) -> None:
    """Persist and apply everything immediately, appending sent messages to ``outbox``."""
    reader = raw.state.log._reader
    assert isinstance(reader, MemoryLog)
    while raw.has_ready():
        ready = raw.ready()
        outbox += ready.messages
        reader.write(ready.entries)
        outbox += ready.messages_after_persist
        raw.persisted(ready.number)
        if ready.committed_entries:
            raw.applied(ready.committed_entries[-1].index)


def _restart(raw: RawNode) -> RawNode:
    """Restart a core from disk without its commit index, which Raft does not need to persist."""
    reader = raw.state.log._reader
    assert isinstance(reader, MemoryLog)
    hard_state = HardState(raw.state.term, raw.state.vote, 0)
    return _make_core(raw.state.id, hard_state, MemoryLog(reader.held))


def main() -> None:
    """Explore, and print how many states were checked."""
    parser = argparse.ArgumentParser(
        description="Check every history of three Raft cores within these limits."
    )
    for name, value in vars(Bound()).items():
        parser.add_argument(f"--{name}", type=int, default=value)
    exploration = Exploration(Bound(**vars(parser.parse_args())))
    started = time.monotonic()
    exploration.run()
    elapsed_s = time.monotonic() - started
    status = (
        f"stopped at the limit with {exploration.unexplored_count} states unexplored"
        if exploration.unexplored_count
        else "complete"
    )
    print(
        f"{exploration.bound}: {len(exploration.visited)} states, {exploration.transitions} transitions, "
        f"depth {exploration.depth}, {status}; {elapsed_s:.0f} s"
    )


if __name__ == "__main__":
    main()
