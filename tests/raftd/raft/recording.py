"""Records a ``CoreCluster``'s steps for transcripts (``scenario``) and diagrams (``diagrams``)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.raft.ready import Ready, Transition
from raftd.raft.types import (
    ROLE_CHANGES,
    Configuration,
    Entry,
    EntryType,
    Event,
    HardState,
    NodeId,
    ReadContext,
)
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer


@dataclass(frozen=True)
class Arrived:
    """A message was delivered or dropped."""

    message: Message
    lost: bool


@dataclass(frozen=True)
class Traced:
    """An event in the trace."""

    transition: Transition


@dataclass(frozen=True)
class Committed:
    """A node advanced its commit index."""

    node: NodeId
    index: int


@dataclass(frozen=True)
class Persisted:
    """A slow disk has completed a write."""

    node: NodeId
    ready: Ready


@dataclass(frozen=True)
class ReadResolved:
    """A read was confirmed or dropped."""

    node: NodeId
    context: str
    index: int | None


@dataclass(frozen=True)
class Note:
    """A free-text step."""

    text: str


Step = Arrived | Traced | Committed | Persisted | ReadResolved | Note


class RecordingCluster(CoreCluster):
    """A cluster that records its steps."""

    def __init__(self, voters: int, **settings: Any) -> None:
        self.steps: list[Step] = []
        self._commits: dict[NodeId, int] = {}
        self.snapshot_failures = 0
        """The number of upcoming snapshot transfers that will fail."""
        self.delivers = True
        """Whether `settle` delivers messages. Otherwise it leaves them in flight and sets `is_unsettled`."""
        self.is_unsettled = False
        self.sent_count = 0
        self._numbers: dict[int, int] = {}
        """Sequence numbers keyed by ``id(message)``, because distinct messages can compare equal."""
        super().__init__(voters, **settings)

    def add(self, node: NodeId, log: Any = (), hard_state: HardState | None = None) -> Peer:
        peer = super().add(node, log, hard_state)
        check_transition = peer.on_transition
        check_peer = peer.on_step
        self._commits[node] = peer.commit

        def on_transition(observed: Peer, transition: Transition) -> None:
            self.steps.append(Traced(transition))
            check_transition(observed, transition)

        def on_step(observed: Peer) -> None:
            check_peer(observed)
            self._record_peer(observed)

        peer.on_transition, peer.on_step = on_transition, on_step
        return peer

    def _send(self, peer: Peer, message: Message) -> None:
        self.sent_count += 1
        self._numbers[id(message)] = self.sent_count
        super()._send(peer, message)

    def in_flight(self) -> dict[int, Message]:
        """Return the in-flight messages by sequence number, in `settle`'s delivery order."""
        messages = [*self.network, *(message for message, _ in self.streams)]
        return {self._numbers[id(message)]: message for message in messages}

    def resolve_message(self, number: int, *, lost: bool = False) -> None:
        """Deliver or drop the message or snapshot with this sequence number."""
        position = list(self.in_flight()).index(number)
        if position >= len(self.network):
            self.finish_snapshot(position - len(self.network), fails=lost)
            self._process_ready()
        elif lost:
            self.steps.append(Arrived(self.network.pop(position), lost=True))
        else:
            self.deliver(position)

    def deliver(self, position: int) -> None:
        message = self.network[position]
        self.steps.append(Arrived(message, self.is_unreachable(message)))
        super().deliver(position)
        self.record_changes()

    def finish_snapshot(self, position: int, *, fails: bool = False) -> None:
        message, _ = self.streams[position]
        if self.snapshot_failures:
            self.snapshot_failures -= 1
            fails = True
        lost = fails or self.is_unreachable(message) or not self[message.sender].is_up
        self.steps.append(Arrived(message, lost))
        super().finish_snapshot(position, fails=fails)

    def settle(self) -> None:
        if self.delivers:
            super().settle()
        else:
            self._process_ready()
        self.is_unsettled = not self.delivers
        self.record_changes()

    def record_changes(self) -> None:
        """Record new commits and reads on every node."""
        for peer in self._up():
            self._record_peer(peer)

    def _record_peer(self, peer: Peer) -> None:
        if peer.commit > self._commits[peer.id]:
            self._commits[peer.id] = peer.commit
            self.steps.append(Committed(peer.id, peer.commit))
        for context, index in peer.reads.items():
            self.steps.append(ReadResolved(peer.id, _format_context(context), index))
        for context in peer.reads_dropped:
            self.steps.append(ReadResolved(peer.id, _format_context(context), None))
        peer.reads.clear()
        peer.reads_dropped.clear()

    def restart(self, *nodes: NodeId) -> None:
        for node in nodes:
            self._commits[node] = self[node].disk.hard_state.commit
        super().restart(*nodes)


# Formatting.


def _format_context(context: ReadContext) -> str:
    return context.decode() if isinstance(context, bytes) else str(context)


def format_entry(entry: Entry) -> str:
    """Format an entry: 3@2 "x" is entry 3 of term 2."""
    if entry.type is EntryType.CONF_CHANGE:
        return f"{entry.index}@{entry.term} [{entry.data.decode() or 'leave joint'}]"
    # An initial entry's data is just its index and term, such as "3@2". Avoid printing that twice.
    entry_id = f"{entry.index}@{entry.term}"
    data = entry.data.decode()
    return entry_id if data in ("", entry_id) else f"{entry_id} {data}"


def message_type(message: Message) -> str:
    """Return a message's type name, treating heartbeats and pre-votes as separate types."""
    name = type(message).__name__
    if isinstance(message, RequestVote | RequestVoteReply) and message.pre_vote:
        return name.replace("RequestVote", "PreVote")
    if isinstance(message, AppendEntries | AppendEntriesReply) and message.heartbeat:
        return name.replace("AppendEntries", "Heartbeat")
    return name


def format_message(message: Message) -> str:
    """Format a message's fields, except for its term."""
    match message:
        case RequestVote():
            log = f"log ends at {message.last_log_index}@{message.last_log_term}"
            return log + (", requested by the leader" if message.transfer else "")
        case RequestVoteReply():
            commit = f", {message.commit}@{message.commit_term} is committed" if message.commit else ""
            return ("granted" if message.granted else "denied") + commit
        case AppendEntries():
            read_round = f", round {message.round}" if message.round else ""
            if message.heartbeat:
                return f"commit {message.leader_commit}{read_round}"
            entries = ": " + ", ".join(map(format_entry, message.entries)) if message.entries else ""
            after = f"after {message.prev_log_index}@{message.prev_log_term}"
            return f"{after}{entries}; commit {message.leader_commit}{read_round}"
        case AppendEntriesReply():
            read_round = f", round {message.round}" if message.round else ""
            if message.lost_entries:
                return f"rejected {message.reject_index}, entries are lost"
            if not message.success:
                hint = f"{message.hint_index}@{message.hint_term}"
                return f"rejected {message.reject_index}, hint {hint}{read_round}"
            if message.heartbeat:
                return read_round.removeprefix(", ") or "ok"
            return f"match {message.match_index}{read_round}"
        case InstallSnapshot():
            return f"up to {message.snapshot.index}@{message.snapshot.term}"
        case InstallSnapshotReply():
            return f"match {message.match_index}" if message.success else "stale"
        case TimeoutNow():
            return ""


def format_configuration(configuration: Configuration) -> str:
    """Format a configuration: "voters 1 2 3 and 1 4 5, learners 6"; the second list is the previous configuration."""
    text = "voters " + " ".join(map(str, configuration.voters))
    if configuration.outgoing:
        text += " and " + " ".join(map(str, configuration.outgoing))
    if configuration.learners:
        text += ", learners " + " ".join(map(str, configuration.learners))
    return text


def _format_transition(transition: Transition) -> str:
    event = transition.event
    text = f"{transition.node} {event}"
    if event in ROLE_CHANGES:
        return f"{text}: {transition.role} in term {transition.term}"
    if event is Event.CONFIGURATION_CHANGED:
        return f"{text}: {format_configuration(transition.configuration)}"
    if event is Event.TRANSFER_STARTED:
        return f"{text} to {transition.transfer_target}"
    if event is Event.STARTED:
        return f"{text} in term {transition.term}, log ends at {transition.last_index}"
    return text


def format_step(step: Step) -> str:
    """Format a step as one line of a transcript."""
    match step:
        case Arrived(message, lost):
            arrow = "-x" if lost else "->"
            text = f"{message.sender} {arrow} {message.receiver}  {message_type(message)} term {message.term}"
            content = format_message(message)
            return f"{text}, {content}" if content else text
        case Traced(transition):
            return _format_transition(transition)
        case Committed(node, index):
            return f"{node} commits {index}"
        case Persisted(node, ready):
            parts = [format_entry(entry) for entry in ready.entries]
            if ready.snapshot is not None:
                parts.append(f"the snapshot up to {ready.snapshot.index}")
            if ready.hard_state is not None:
                state = ready.hard_state
                parts.append(f"term {state.term}, vote {state.vote}, commit {state.commit}")
            return f"{node} persisted " + "; ".join(parts or ["nothing new"])
        case ReadResolved(node, context, index):
            return f"{node} " + (f"serves {context} at {index}" if index is not None else f"drops {context}")
        case Note(text):
            return text
