"""Bounded model checking: a breadth-first search over the states of three real Raft cores.

A history is any sequence of campaigns, proposals, restarts and *exchanges*. An exchange merges a request and its reply
into one step: the receiver handles the request, and the reply either arrives immediately or is lost. Replies are
therefore never part of a state, and each link holds only the latest request from the sender's current role and term.
That request can be delayed indefinitely, and is delivered again if its reply was lost. Only terms and proposals are
bounded. States that differ only in node ids are merged (symmetry reduction).

docs/internals/testing.md#model-checking lists the complete searches and what this model omits.
"""

from __future__ import annotations

import argparse
import pickle
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations, permutations
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from raftd.raft.messages import AppendEntries, Message, RequestVote
from raftd.raft.progress import Progress
from raftd.raft.raw_node import RawNode
from raftd.raft.types import Config, Configuration, HardState, NodeId, Role
from tests.raftd.raft import invariants
from tests.raftd.raft.memory_log import MemoryLog
from tests.raftd.raft.quorums import is_quorum
from tests.raftd.raft.safety import Violation

NODES = (1, 2, 3)
CONFIGURATION = Configuration(NODES)
PERMUTATIONS = [dict(zip((0, *NODES), (0, *order), strict=True)) for order in permutations(NODES)]

Log = tuple[tuple[int, bytes], ...]
"""Each entry's term and data."""


@dataclass(frozen=True)
class Bound:
    """The limits of a search. Each leader also appends a no-op, which does not count as a proposal."""

    terms: int
    proposals: int
    pre_vote: bool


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
    progress: tuple[tuple[NodeId, tuple[object, ...]], ...]
    requests: tuple[tuple[NodeId, Message], ...]
    """The latest unanswered request to each peer."""


class State(NamedTuple):
    """A cluster state, with all leaders and commits so far."""

    nodes: tuple[int, ...]
    """Interned ``NodeState`` values, in the order of ``NODES``."""
    proposals: int
    leaders: tuple[tuple[int, NodeId], ...]
    """(term, leader) pairs."""
    committed: Log
    """The longest prefix of the log that any node has known to be committed."""


@dataclass(frozen=True)
class Campaign:
    """The node's election timeout elapses."""


@dataclass(frozen=True)
class Restart:
    """The node crashes and restarts."""


@dataclass(frozen=True)
class Propose:
    """A client sends a command to the leader."""

    data: bytes


Event = Campaign | Restart | Propose | Message


class Outcome(NamedTuple):
    """The result of an event on one node: its new interned state, and its reply if the event was a request."""

    node: int
    reply: Message | None


class Exploration:
    """A search, with the states visited so far and their Raft cores."""

    def __init__(self, bound: Bound) -> None:
        self.bound = bound
        self.visited: set[tuple[object, ...]] = set()
        # Node states are interned as integers, which are cheaper to store and compare.
        self._numbers: dict[NodeState, int] = {}
        self._node_states: list[NodeState] = []
        self._cores: dict[int, bytes] = {}
        self._permuted: dict[int, tuple[int, ...]] = {}
        self._outcomes: dict[tuple[int, Event], Outcome] = {}

    def run(self) -> None:
        """Check every state within `bound`. Raises Violation."""
        cores = [self._make_core(node, HardState(), MemoryLog()) for node in NODES]
        start = State(tuple(self._intern_core(raw, {}) for raw in cores), 0, (), ())
        self.visited.add(self._canonical(start))
        queue = deque([start])
        while queue:
            for successor in self._successors(queue.popleft()):
                canonical = self._canonical(successor)
                if canonical not in self.visited:
                    self.visited.add(canonical)
                    queue.append(self._check(successor))

    # Events.

    def _successors(self, state: State) -> Iterator[State]:
        for number in state.nodes:
            node = self._node_states[number]
            yield self._after(state, node.id, Restart())[0]
            if node.role is not Role.LEADER and node.term < self.bound.terms:
                yield self._after(state, node.id, Campaign())[0]
            if node.role is Role.LEADER and state.proposals < self.bound.proposals:
                proposed, _ = self._after(state, node.id, Propose(b"%d" % state.proposals))
                yield proposed._replace(proposals=state.proposals + 1)
            for receiver, request in node.requests:
                reply_lost, reply = self._after(state, receiver, request)
                yield reply_lost
                if reply is not None:
                    yield self._after(reply_lost, node.id, reply)[0]

    def _after(self, state: State, node: NodeId, event: Event) -> tuple[State, Message | None]:
        """Return the state after an event on one node, and that node's reply."""
        position = NODES.index(node)
        key = (state.nodes[position], event)
        outcome = self._outcomes.get(key)
        if outcome is None:
            outcome = self._outcomes[key] = self._run_event(*key)
        nodes = (*state.nodes[:position], outcome.node, *state.nodes[position + 1 :])
        return State(nodes, state.proposals, state.leaders, state.committed), outcome.reply

    def _run_event(self, number: int, event: Event) -> Outcome:
        before = self._node_states[number]
        raw: RawNode = pickle.loads(self._cores[number])
        requests = dict(before.requests)
        match event:
            case Campaign():
                raw.campaign()
            case Restart():
                # Raft does not need to persist the commit index.
                raw = self._make_core(before.id, HardState(before.term, before.vote, 0), _disk_of(raw))
            case Propose():
                raw.propose(event.data)
            case AppendEntries() | RequestVote():
                raw.step(event)
            case _:
                del requests[event.sender]
                raw.step(event)
        messages = _process_ready(raw)
        if (raw.state.role, raw.state.term) != (before.role, before.term):
            requests.clear()
        reply = None
        for message in messages:
            if isinstance(message, AppendEntries | RequestVote):
                requests[message.receiver] = message
            else:
                assert reply is None, f"{event} got two replies: {reply} and {message}"
                reply = message
        return Outcome(self._intern_core(raw, requests), reply)

    def _make_core(self, node: NodeId, hard_state: HardState, log: MemoryLog) -> RawNode:
        config = Config(
            id=node,
            jitter=_no_jitter,
            pre_vote=self.bound.pre_vote,
            check_quorum=False,
            # One entry per append, so that an old entry can be replicated without the no-op (the paper, figure 8).
            max_message_bytes=1,
            # A link holds only one request.
            max_inflight_messages=1,
        )
        return RawNode(config, CONFIGURATION, hard_state, log)

    # State identity.

    def _intern_core(self, raw: RawNode, requests: dict[NodeId, Message]) -> int:
        invariants.check(raw)
        number = self._intern(_capture_state(raw, requests))
        if number not in self._cores:
            self._cores[number] = pickle.dumps(raw)
        return number

    def _intern(self, node: NodeState) -> int:
        number = self._numbers.setdefault(node, len(self._node_states))
        if number == len(self._node_states):
            self._node_states.append(node)
        return number

    def _permute(self, number: int) -> tuple[int, ...]:
        """Apply each of the `PERMUTATIONS` to an interned node state, and return the interned results."""
        if number not in self._permuted:
            node = self._node_states[number]
            self._permuted[number] = tuple(self._intern(_permute_ids(node, ids)) for ids in PERMUTATIONS)
        return self._permuted[number]

    def _canonical(self, state: State) -> tuple[object, ...]:
        """Return a key that is invariant under permutations of the node ids."""
        variants = zip(*map(self._permute, state.nodes), strict=True)
        nodes, ids = min(zip(map(sorted, variants), PERMUTATIONS, strict=True), key=itemgetter(0))
        leaders = tuple((term, ids[leader]) for term, leader in state.leaders)
        return (*nodes, leaders, state.proposals, state.committed)

    # Invariants.

    def _check(self, state: State) -> State:
        """Check the invariants and return the state with ``leaders`` and ``committed`` updated. Raises Violation."""
        nodes = [self._node_states[number] for number in state.nodes]
        leaders, committed = dict(state.leaders), state.committed
        for node in nodes:
            if node.role is Role.LEADER and leaders.setdefault(node.term, node.id) != node.id:
                raise Violation("ElectionSafety", f"{leaders[node.term]} and {node.id} lead term {node.term}")
            shorter, longer = sorted((node.log[: node.commit], committed), key=len)
            if longer[: len(shorter)] != shorter:
                raise Violation("StateMachineSafety", f"{shorter} and {longer} are both committed")
            committed = longer
        for node in nodes:
            _check_completeness(node, nodes, committed)
        for first, second in combinations(nodes, 2):
            _check_log_matching(first.log, second.log)
        return state._replace(leaders=tuple(sorted(leaders.items())), committed=committed)


def _check_completeness(node: NodeState, nodes: list[NodeState], committed: Log) -> None:
    """Check that a node has all committed entries if it leads, or if its log could win an election.

    The second condition detects a premature commit one term before a leader would overwrite it.
    """
    if node.log[: len(committed)] == committed:
        return
    if node.role is Role.LEADER and node.term >= _last_term(committed):
        raise Violation("LeaderCompleteness", f"{node} is missing some of {committed}")
    voters = {voter.id for voter in nodes if _recency(voter.log) <= _recency(node.log)}
    if is_quorum(CONFIGURATION, voters):
        raise Violation("LeaderCompleteness", f"{node} could be elected without some of {committed}")


def _last_term(log: Log) -> int:
    return log[-1][0] if log else 0


def _recency(log: Log) -> tuple[int, int]:
    """Return the key by which voters compare logs (the paper, §5.4.1)."""
    return _last_term(log), len(log)


def _check_log_matching(first: Log, second: Log) -> None:
    for length in range(1, min(len(first), len(second)) + 1):
        if _last_term(first[:length]) == _last_term(second[:length]) and first[:length] != second[:length]:
            raise Violation("LogMatching", f"{first} and {second} differ before a shared entry")


def _no_jitter(_bound: int) -> int:
    return 0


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


def _capture_state(raw: RawNode, requests: dict[NodeId, Message]) -> NodeState:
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
        tuple(sorted(requests.items())),
    )


def _permute_ids(node_state: NodeState, id_map: dict[NodeId, NodeId]) -> NodeState:
    requests = {
        id_map[receiver]: replace(request, sender=id_map[request.sender], receiver=id_map[receiver])
        for receiver, request in node_state.requests
    }
    return node_state._replace(
        id=id_map[node_state.id],
        vote=id_map[node_state.vote],
        leader=id_map[node_state.leader],
        votes=tuple(sorted((id_map[node], vote) for node, vote in node_state.votes)),
        progress=tuple(sorted((id_map[node], progress) for node, progress in node_state.progress)),
        requests=tuple(sorted(requests.items())),
    )


def _disk_of(raw: RawNode) -> MemoryLog:
    reader = raw.state.log._reader
    assert isinstance(reader, MemoryLog)
    return reader


def _process_ready(raw: RawNode) -> list[Message]:
    """Persist and apply everything immediately, and return the messages sent."""
    messages: list[Message] = []
    while raw.has_ready():
        ready = raw.ready()
        _disk_of(raw).write(ready.entries)
        messages += ready.messages + ready.messages_after_persist
        raw.persisted(ready.number)
        if ready.committed_entries:
            raw.applied(ready.committed_entries[-1].index)
    return messages


def main() -> None:
    """Explore, and print how many states were checked."""
    parser = argparse.ArgumentParser(description="Check every state of three Raft cores within these limits.")
    parser.add_argument("--terms", type=int, default=2)
    parser.add_argument("--proposals", type=int, default=0)
    parser.add_argument("--pre-vote", action="store_true")
    exploration = Exploration(Bound(**vars(parser.parse_args())))
    started = time.monotonic()
    exploration.run()
    print(f"{exploration.bound}: {len(exploration.visited)} states in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()
