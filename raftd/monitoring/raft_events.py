"""The latest Raft events of this node: elections, votes, leaders, members and simulated network failures.

The core reports some of them itself (``Transition``). The others are seen from outside: the answers to requests for
votes when they are sent, the first committed entry of each term, and peers whose process has ended. The node keeps the
events in memory and sends them to clients (``Admin.WatchRaft``); a file with every step of the core is written by
``raftd.monitoring.trace``.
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
from raftd.transport.partitions import Cut

MAX_EVENTS = 2_000
"""How many events a node keeps. An election causes about five on each node."""


class RaftEventKind(StrEnum):
    """What has happened. Clients get the values, so they must not change."""

    STARTED = "started"
    PEER_ENDED = "peer_ended"
    LEADER_SILENT = "leader_silent"
    ASKS_FOR_PRE_VOTES = "asks_for_pre_votes"
    PRE_VOTED = "pre_voted"
    REFUSED_PRE_VOTE = "refused_pre_vote"
    ASKS_FOR_VOTES = "asks_for_votes"
    VOTED = "voted"
    REFUSED_VOTE = "refused_vote"
    NOT_ELECTED = "not_elected"
    LEADS = "leads"
    TERM_BEGAN = "term_began"
    FOLLOWS = "follows"
    HEARD_LATER_TERM = "heard_later_term"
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
    CUT = "cut"
    CUT_TO = "cut_to"
    CUT_FROM = "cut_from"
    HEALED = "healed"


Kind = RaftEventKind

MESSAGE_TEMPLATES: dict[Kind, str] = {
    Kind.STARTED: "{node} starts in term {term}",
    Kind.PEER_ENDED: "{node} notices that the process of {peers} has ended",
    Kind.LEADER_SILENT: "{node} no longer hears the leader {peers}",
    Kind.ASKS_FOR_PRE_VOTES: "{node} asks who would vote for it in term {term}",
    Kind.PRE_VOTED: "{node} would vote for {peers} in term {term}",
    Kind.REFUSED_PRE_VOTE: "{node} would not vote for {peers}",
    Kind.ASKS_FOR_VOTES: "{node} asks for votes in term {term}",
    Kind.VOTED: "{node} votes for {peers} in term {term}",
    Kind.REFUSED_VOTE: "{node} does not vote for {peers} in term {term}",
    Kind.NOT_ELECTED: "{node} is not elected: a majority refuses",
    Kind.LEADS: "{node} leads in term {term}",
    Kind.TERM_BEGAN: "{node} has committed entry {index}, the first of term {term}",
    Kind.FOLLOWS: "{node} follows {peers} in term {term}",
    Kind.HEARD_LATER_TERM: "{node} stops leading: it has heard of term {term}",
    Kind.NO_QUORUM: "{node} stops leading: it does not hear from a majority",
    Kind.DISK_STALLED: "{node} stops leading: its disk does not answer",
    Kind.NOT_A_VOTER: "{node} stops leading: it is not a voter any more",
    Kind.TRANSFER_STARTED: "{node} hands the leadership over to {peers}",
    Kind.TRANSFER_FAILED: "{node} keeps the leadership: the transfer has failed",
    Kind.VOTER_ADDED: "{node} learns that {peers} votes from now on",
    Kind.LEARNER_ADDED: "{node} learns that {peers} gets the log from now on, without a vote",
    Kind.MEMBER_REMOVED: "{node} learns that {peers} is not a member any more",
    Kind.LOG_REPLACED: "{node} replaces its log by a snapshot of the entries up to {index}",
    Kind.ENTRIES_LOST: "{node} has lost entries of its log, and takes no further part",
    Kind.CUT: "{node} is cut off from {peers}",
    Kind.CUT_TO: "messages from {node} to {peers} are dropped",
    Kind.CUT_FROM: "messages to {node} from {peers} are dropped",
    Kind.HEALED: "{node} is connected to {peers} again",
}

_CORE_EVENTS = {
    Event.STARTED: Kind.STARTED,
    Event.ELECTION_STARTED: Kind.ASKS_FOR_VOTES,
    Event.WON: Kind.LEADS,
    Event.LOST: Kind.NOT_ELECTED,
    Event.TRANSFER_STARTED: Kind.TRANSFER_STARTED,
    Event.TRANSFER_TIMED_OUT: Kind.TRANSFER_FAILED,
    Event.TRANSFER_CANCELLED: Kind.TRANSFER_FAILED,
    Event.TRANSFER_TARGET_REMOVED: Kind.TRANSFER_FAILED,
    Event.SNAPSHOT_RECEIVED: Kind.LOG_REPLACED,
    Event.LOST_ENTRIES: Kind.ENTRIES_LOST,
}
"""Events of the core that are always recorded."""

_STEP_DOWN_EVENTS = {
    Event.HEARD_LATER_TERM: Kind.HEARD_LATER_TERM,
    Event.NO_QUORUM: Kind.NO_QUORUM,
    Event.DISK_STALLED: Kind.DISK_STALLED,
    Event.NOT_A_VOTER: Kind.NOT_A_VOTER,
}
"""Events of the core that are recorded if this node led before."""

_DEDUPLICATED = frozenset({Kind.ASKS_FOR_PRE_VOTES, Kind.PRE_VOTED, Kind.REFUSED_PRE_VOTE, Kind.NOT_ELECTED})
"""A node that is cut off asks for pre-votes every few seconds, perhaps for days. So these events are recorded only once
until something else happens. Otherwise they would displace all others."""


@dataclass(frozen=True, slots=True)
class RaftEvent:
    """One event; ``RaftEvent`` in admin.proto explains the fields."""

    number: int
    time_us: int
    term: int
    kind: Kind
    peers: tuple[str, ...] = ()
    index: int = 0

    def describe(self, node: str) -> str:
        """Return the event as a sentence with this node as its subject."""
        peers = " and ".join(filter(None, (", ".join(self.peers[:-1]), *self.peers[-1:])))
        return MESSAGE_TEMPLATES[self.kind].format(node=node, term=self.term, peers=peers, index=self.index)


def _now_us() -> int:
    return time.time_ns() // 1000


class RaftEventLog:
    """Records the Raft events of this node.

    Args:
        name_of: returns the name of a store, or an empty string.
        is_first_start: whether this node has never run before.
        now_us: returns the Unix time in microseconds. Milliseconds would not be enough to sort the events of several
            nodes: a vote may follow the request after less than one.
        events_kept: if there are more events than this, the oldest are dropped.

    Attributes:
        counts: how many events of each kind were recorded since this node has started.
    """

    def __init__(
        self,
        name_of: Callable[[NodeId], str],
        *,
        is_first_start: bool,
        now_us: Callable[[], int] = _now_us,
        events_kept: int = MAX_EVENTS,
    ) -> None:
        self._name_of = name_of
        self._is_first_start = is_first_start
        self._now_us = now_us
        self._events: deque[RaftEvent] = deque(maxlen=events_kept)
        self._count = 0
        self.counts: Counter[Kind] = Counter()
        self._changed = asyncio.Event()
        self._late_names: dict[str, str] = {}
        """The names of stores that had no name at the time of an event, by their ids in hex. Empty: still unknown.

        The core reports a new member before the state machine has applied the entry that contains its name.
        """
        self._seen: set[tuple[Kind, int, tuple[str, ...]]] = set()
        """The events of ``_DEDUPLICATED`` that were recorded since the last other event."""
        self._local_id: NodeId = NO_NODE
        self._term = 0
        self._role = Role.FOLLOWER
        self._leader: NodeId = NO_NODE
        self._configuration: Configuration | None = None
        self._links: frozenset[Cut] = frozenset()

    # --- for clients --------------------------------------------------------------------------------------------

    @property
    def since_us(self) -> int:
        """The time of the oldest event that is kept; 0 if there were none before it."""
        is_complete = self._is_first_start and self._count == len(self._events)
        return 0 if is_complete or not self._events else self._events[0].time_us

    def now_us(self) -> int:
        """Return the time on the clock of the events."""
        return self._now_us()

    def after(self, number: int) -> list[RaftEvent]:
        """Return the events with a higher number than this one."""
        count = min(self._count - number, len(self._events))
        self._resolve_names()
        return [self._with_names(event) for event in list(self._events)[len(self._events) - count :]]

    async def changed(self) -> None:
        """Wait for the next event. None is missed if there is no ``await`` between a call of ``after`` and this one."""
        await self._changed.wait()

    # --- what happens on this node ------------------------------------------------------------------------------

    def on_transition(self, current: Transition) -> None:
        """Record an event of the core, if it matters outside of the core."""
        was_leader, previous = self._role is Role.LEADER, self._configuration
        leader, term = self._leader, self._term
        self._role, self._configuration = current.role, current.configuration
        self._local_id, self._leader, self._term = current.node, current.leader, current.term
        if current.event is Event.PRE_VOTE_STARTED:
            if leader != NO_NODE:
                self._add(Kind.LEADER_SILENT, leader)
            self._add(Kind.ASKS_FOR_PRE_VOTES, term=current.term + 1)
        elif was_leader and current.event in _STEP_DOWN_EVENTS:
            self._add(_STEP_DOWN_EVENTS[current.event])
        elif current.event in _CORE_EVENTS:
            index = current.last_index if current.event is Event.SNAPSHOT_RECEIVED else 0
            self._add(_CORE_EVENTS[current.event], current.transfer_target, index=index)
        if current.leader not in (NO_NODE, current.node) and (current.leader, current.term) != (leader, term):
            self._add(Kind.FOLLOWS, current.leader)
        if previous is not None and previous != current.configuration:
            self._diff_members(previous, current.configuration)

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Record the answers of this node to requests for votes. A vote is on disk when its answer is sent."""
        for message in messages:
            if type(message) is RequestVoteReply and message.sender == self._local_id:
                self._on_vote_reply(message)

    def on_new_term(self, term: int, index: int) -> None:
        """Record that this node applies the first entry of a term, which shows that the entry is committed.

        Entries of earlier terms are not news: a node applies them when it has started again, or when it is new.
        """
        if term >= self._term:
            self._add(Kind.TERM_BEGAN, term=term, index=index)

    def on_peer_exited(self, store_id: NodeId) -> None:
        """Record that the process of another node has ended."""
        self._add(Kind.PEER_ENDED, store_id)

    def on_partitions(self, local: str, links: Iterable[Cut]) -> None:
        """Record what has changed in the simulated network failures of this node, whose name is ``local``."""
        previous, self._links = self._links, frozenset(links)
        healed, added = previous - self._links, self._links - previous
        outbound = {receiver for sender, receiver in added if sender == local}
        inbound = {sender for sender, receiver in added if receiver == local}
        for kind, peers in (
            (Kind.HEALED, {name for pair in healed for name in pair} - {local}),
            (Kind.CUT, outbound & inbound),
            (Kind.CUT_TO, outbound - inbound),
            (Kind.CUT_FROM, inbound - outbound),
        ):
            if peers:
                self._record(kind, self._term, tuple(sorted(peers)), 0)

    def _on_vote_reply(self, reply: RequestVoteReply) -> None:
        if reply.pre_vote:
            kind = Kind.PRE_VOTED if reply.granted else Kind.REFUSED_PRE_VOTE
        else:
            kind = Kind.VOTED if reply.granted else Kind.REFUSED_VOTE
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
            peers = (self._name_of(peer) or store_id,)
            if peers == (store_id,):
                self._late_names.setdefault(store_id, "")
        self._record(kind, self._term if term is None else term, peers, index)

    def _resolve_names(self) -> None:
        for store_id, name in self._late_names.items():
            self._late_names[store_id] = name or self._name_of(int(store_id, 16))

    def _with_names(self, event: RaftEvent) -> RaftEvent:
        """Replace the ids of stores by the names that this node has learned since the event."""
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
        self._events.append(RaftEvent(self._count, self._now_us(), term, kind, peers, index))
        self._changed.set()
        self._changed = asyncio.Event()
