"""An in-memory log of recent Raft events: elections, votes, membership changes and injected partitions.

Some events come from the core as a ``Transition``. The rest are observed externally: outgoing vote replies, each term's
first committed entry, and peer exits. Clients stream them with ``Admin.WatchRaft``. For a file with every transition,
see ``raftd.monitoring.trace``.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from raftd.raft.messages import Message, RequestVoteReply
from raftd.raft.ready import Transition
from raftd.raft.types import NO_NODE, Configuration, Event, NodeId, Role
from raftd.transport.partitions import BlockedLink

MAX_EVENTS = 2_000
"""The ring buffer's capacity. An election produces about five events per node."""


class RaftEventKind(StrEnum):
    """Event types. The values are sent to clients and must not change."""

    STARTED = "started"
    PEER_EXITED = "peer_exited"
    LEADER_TIMEOUT = "leader_timeout"
    REQUESTED_PRE_VOTES = "requested_pre_votes"
    PRE_VOTED = "pre_voted"
    DENIED_PRE_VOTE = "denied_pre_vote"
    REQUESTED_VOTES = "requested_votes"
    VOTED = "voted"
    DENIED_VOTE = "denied_vote"
    NOT_ELECTED = "not_elected"
    BECAME_LEADER = "became_leader"
    TERM_BEGAN = "term_began"
    BECAME_FOLLOWER = "became_follower"
    HIGHER_TERM = "higher_term"
    NO_QUORUM = "no_quorum"
    DISK_STALLED = "disk_stalled"
    NOT_A_VOTER = "not_a_voter"
    TRANSFER_STARTED = "transfer_started"
    TRANSFER_FAILED = "transfer_failed"
    VOTER_ADDED = "voter_added"
    LEARNER_ADDED = "learner_added"
    MEMBER_REMOVED = "member_removed"
    LOG_REPLACED = "log_replaced"
    ENTRIES_LOST = "entries_lost"
    PARTITIONED = "partitioned"
    PARTITIONED_TO = "partitioned_to"
    PARTITIONED_FROM = "partitioned_from"
    HEALED = "healed"


Kind = RaftEventKind

MESSAGE_TEMPLATES: dict[Kind, str] = {
    Kind.STARTED: "{node} starts in term {term}",
    Kind.PEER_EXITED: "{node} detects that {peers} has exited",
    Kind.LEADER_TIMEOUT: "{node} loses contact with leader {peers}",
    Kind.REQUESTED_PRE_VOTES: "{node} requests pre-votes for term {term}",
    Kind.PRE_VOTED: "{node} grants {peers} a pre-vote for term {term}",
    Kind.DENIED_PRE_VOTE: "{node} denies {peers} a pre-vote",
    Kind.REQUESTED_VOTES: "{node} requests votes in term {term}",
    Kind.VOTED: "{node} votes for {peers} in term {term}",
    Kind.DENIED_VOTE: "{node} denies {peers} a vote in term {term}",
    Kind.NOT_ELECTED: "{node} loses the election: rejected by a majority",
    Kind.BECAME_LEADER: "{node} is the leader in term {term}",
    Kind.TERM_BEGAN: "{node} has committed entry {index}, the first of term {term}",
    Kind.BECAME_FOLLOWER: "{node} follows {peers} in term {term}",
    Kind.HIGHER_TERM: "{node} steps down: saw term {term}",
    Kind.NO_QUORUM: "{node} steps down: lost quorum",
    Kind.DISK_STALLED: "{node} steps down: disk stalled",
    Kind.NOT_A_VOTER: "{node} steps down: no longer a voter",
    Kind.TRANSFER_STARTED: "{node} transfers leadership to {peers}",
    Kind.TRANSFER_FAILED: "{node} remains the leader: transfer failed",
    Kind.VOTER_ADDED: "{node} learns that {peers} is now a voter",
    Kind.LEARNER_ADDED: "{node} learns that {peers} is now a learner",
    Kind.MEMBER_REMOVED: "{node} learns that {peers} was removed",
    Kind.LOG_REPLACED: "{node} installs a snapshot at index {index}",
    Kind.ENTRIES_LOST: "{node} has lost log entries and stops participating",
    Kind.PARTITIONED: "{node} is partitioned from {peers}",
    Kind.PARTITIONED_TO: "messages from {node} to {peers} are dropped",
    Kind.PARTITIONED_FROM: "messages to {node} from {peers} are dropped",
    Kind.HEALED: "{node} is reconnected to {peers}",
}

_CORE_EVENTS = {
    Event.STARTED: Kind.STARTED,
    Event.ELECTION_STARTED: Kind.REQUESTED_VOTES,
    Event.WON: Kind.BECAME_LEADER,
    Event.LOST: Kind.NOT_ELECTED,
    Event.TRANSFER_STARTED: Kind.TRANSFER_STARTED,
    Event.TRANSFER_TIMED_OUT: Kind.TRANSFER_FAILED,
    Event.TRANSFER_CANCELLED: Kind.TRANSFER_FAILED,
    Event.TRANSFER_TARGET_REMOVED: Kind.TRANSFER_FAILED,
    Event.SNAPSHOT_RECEIVED: Kind.LOG_REPLACED,
    Event.LOST_ENTRIES: Kind.ENTRIES_LOST,
}
"""Core events that are always recorded."""

_STEP_DOWN_EVENTS = {
    Event.HIGHER_TERM: Kind.HIGHER_TERM,
    Event.NO_QUORUM: Kind.NO_QUORUM,
    Event.DISK_STALLED: Kind.DISK_STALLED,
    Event.NOT_A_VOTER: Kind.NOT_A_VOTER,
}
"""Core events that are recorded only if this node was the leader."""

_DEDUPLICATED = frozenset({Kind.REQUESTED_PRE_VOTES, Kind.PRE_VOTED, Kind.DENIED_PRE_VOTE, Kind.NOT_ELECTED})
"""Events whose repeats are suppressed until some other event occurs.

A partitioned node requests pre-votes every few seconds, possibly for days, which would flush the buffer.
"""


@dataclass(frozen=True, slots=True)
class RaftEvent:
    """One event. See ``RaftEvent`` in admin.proto for the fields."""

    number: int
    time_us: int
    term: int
    kind: Kind
    peers: tuple[str, ...] = ()
    index: int = 0

    def describe(self, node: str) -> str:
        """Return a human-readable description, with ``node`` as the subject."""
        peers = " and ".join(filter(None, (", ".join(self.peers[:-1]), *self.peers[-1:])))
        return MESSAGE_TEMPLATES[self.kind].format(node=node, term=self.term, peers=peers, index=self.index)


def _now_us() -> int:
    return time.time_ns() // 1000


class RaftEventLog:
    """Records this node's Raft events in a ring buffer.

    Args:
        resolve_name: returns a store's name, or an empty string.
        is_first_start: whether this node has never run before.
        now_us: returns Unix time in microseconds. Milliseconds are too coarse to order events across nodes, such as a
            vote and its request.
        max_events: the buffer's capacity.

    Attributes:
        counts: event counts by kind since startup.
        now_us: the clock that timestamps events.
    """

    def __init__(
        self,
        resolve_name: Callable[[NodeId], str],
        *,
        is_first_start: bool,
        now_us: Callable[[], int] = _now_us,
        max_events: int = MAX_EVENTS,
    ) -> None:
        self._resolve_name = resolve_name
        self._is_first_start = is_first_start
        self.now_us = now_us
        self._events: deque[RaftEvent] = deque(maxlen=max_events)
        self._count = 0
        self.counts: Counter[Kind] = Counter()
        self._changed = asyncio.Event()
        self._late_names: dict[str, str] = {}
        """Maps hex store ids that had no name when an event was recorded to their names, or to "" until resolved.

        The core reports a new member before the state machine applies the entry that names it.
        """
        self._seen: set[tuple[Kind, int, tuple[str, ...]]] = set()
        """The ``_DEDUPLICATED`` events recorded since the last event of any other kind."""
        self._local_id: NodeId = NO_NODE
        self._term = 0
        self._role = Role.FOLLOWER
        self._leader: NodeId = NO_NODE
        self._configuration: Configuration | None = None
        self._links: frozenset[BlockedLink] = frozenset()

    # --- reading -----------------------------------------------------------------------------------------------

    @property
    def since_us(self) -> int:
        """The oldest retained event's timestamp, or 0 if the history is complete."""
        is_complete = self._is_first_start and self._count == len(self._events)
        return 0 if is_complete or not self._events else self._events[0].time_us

    def count_recent(self, kind: Kind, within_ms: int) -> int:
        """Count the retained events of one kind in the last ``within_ms``."""
        since_us = self.now_us() - 1000 * within_ms
        return sum(event.kind is kind and event.time_us > since_us for event in self._events)

    def after(self, number: int) -> list[RaftEvent]:
        """Return the events after this sequence number."""
        count = min(self._count - number, len(self._events))
        self._resolve_names()
        return [self._with_names(event) for event in list(self._events)[len(self._events) - count :]]

    async def changed(self) -> None:
        """Wait for the next event. To miss none, do not ``await`` between ``after`` and this call."""
        await self._changed.wait()

    # --- recording ---------------------------------------------------------------------------------------------

    def on_transition(self, current: Transition) -> None:
        """Record a core transition if it is externally relevant."""
        was_leader, previous = self._role is Role.LEADER, self._configuration
        leader, term = self._leader, self._term
        self._role, self._configuration = current.role, current.configuration
        self._local_id, self._leader, self._term = current.node, current.leader, current.term
        if current.event is Event.PRE_VOTE_STARTED:
            if leader != NO_NODE:
                self._add(Kind.LEADER_TIMEOUT, leader)
            self._add(Kind.REQUESTED_PRE_VOTES, term=current.term + 1)
        elif was_leader and current.event in _STEP_DOWN_EVENTS:
            self._add(_STEP_DOWN_EVENTS[current.event])
        elif current.event in _CORE_EVENTS:
            index = current.last_index if current.event is Event.SNAPSHOT_RECEIVED else 0
            self._add(_CORE_EVENTS[current.event], current.transfer_target, index=index)
        if current.leader not in (NO_NODE, current.node) and (current.leader, current.term) != (leader, term):
            self._add(Kind.BECAME_FOLLOWER, current.leader)
        if previous is not None and previous != current.configuration:
            self._diff_members(previous, current.configuration)

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Record outgoing vote replies. A vote is durable by the time its reply is sent."""
        for message in messages:
            if type(message) is RequestVoteReply and message.sender == self._local_id:
                self._on_vote_reply(message)

    def on_new_term(self, term: int, index: int) -> None:
        """Record that a term's first entry was applied, and is therefore committed.

        Earlier terms are ignored, since a new or restarted node is merely replaying them.
        """
        if term >= self._term:
            self._add(Kind.TERM_BEGAN, term=term, index=index)

    def on_peer_exited(self, store_id: NodeId) -> None:
        """Record that a peer's process has exited."""
        self._add(Kind.PEER_EXITED, store_id)

    def on_partitions(self, local: str, links: Iterable[BlockedLink]) -> None:
        """Record changes to the injected partitions. ``local`` is this node's name."""
        previous, self._links = self._links, frozenset(links)
        healed, added = previous - self._links, self._links - previous
        outbound = {receiver for sender, receiver in added if sender == local}
        inbound = {sender for sender, receiver in added if receiver == local}
        for kind, peers in (
            (Kind.HEALED, {name for pair in healed for name in pair} - {local}),
            (Kind.PARTITIONED, outbound & inbound),
            (Kind.PARTITIONED_TO, outbound - inbound),
            (Kind.PARTITIONED_FROM, inbound - outbound),
        ):
            if peers:
                self._record(kind, self._term, tuple(sorted(peers)), 0)

    def _on_vote_reply(self, reply: RequestVoteReply) -> None:
        if reply.pre_vote:
            kind = Kind.PRE_VOTED if reply.granted else Kind.DENIED_PRE_VOTE
        else:
            kind = Kind.VOTED if reply.granted else Kind.DENIED_VOTE
        self._add(kind, reply.receiver, term=reply.term)

    def _diff_members(self, previous: Configuration, current: Configuration) -> None:
        for node in sorted({*previous.members(), *current.members()}):
            if current.is_voter(node) and not previous.is_voter(node):
                self._add(Kind.VOTER_ADDED, node)
            elif node in current.learners and node not in previous.learners:
                self._add(Kind.LEARNER_ADDED, node)
            elif node not in current.members():
                self._add(Kind.MEMBER_REMOVED, node)

    def _add(self, kind: Kind, peer: NodeId = NO_NODE, *, term: int | None = None, index: int = 0) -> None:
        self._resolve_names()
        peers: tuple[str, ...] = ()
        if peer != NO_NODE:
            store_id = f"{peer:016x}"
            peers = (self._resolve_name(peer) or store_id,)
            if peers == (store_id,) and store_id not in self._late_names:
                self._drop_unused_names()
                self._late_names[store_id] = ""
        self._record(kind, self._term if term is None else term, peers, index)

    def _drop_unused_names(self) -> None:
        used = {peer for event in self._events for peer in event.peers}
        self._late_names = {store_id: name for store_id, name in self._late_names.items() if store_id in used}

    def _resolve_names(self) -> None:
        for store_id, name in self._late_names.items():
            self._late_names[store_id] = name or self._resolve_name(int(store_id, 16))

    def _with_names(self, event: RaftEvent) -> RaftEvent:
        """Substitute the names resolved since the event for its store ids."""
        peers = tuple(self._late_names.get(peer) or peer for peer in event.peers)
        return event if peers == event.peers else replace(event, peers=peers)

    def _record(self, kind: Kind, term: int, peers: tuple[str, ...], index: int) -> None:
        if kind in _DEDUPLICATED:
            if (kind, term, peers) in self._seen:
                return
            self._seen.add((kind, term, peers))
        else:
            self._seen.clear()
        self._count += 1
        self.counts[kind] += 1
        self._events.append(RaftEvent(self._count, self.now_us(), term, kind, peers, index))
        self._changed.set()
        self._changed = asyncio.Event()
