"""A Raft core with a simulated disk that can be slow and loses unsynced data in a crash.

A Peer is a minimal host in the sense of ``raftd.raft.ready``. For each Ready, it applies the committed entries and
queues the write, along with the messages that depend on it, until `persist` is called.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Ready, Transition
from raftd.raft.types import (
    Config,
    Configuration,
    Entry,
    EntryType,
    HardState,
    NodeId,
    Proposed,
    ReadContext,
    Role,
    Snapshot,
)
from tests.raftd.raft import invariants
from tests.raftd.raft.changes import decode_change, encode_change, parse_change
from tests.raftd.raft.memory_log import MemoryLog


@dataclass
class Disk:
    """Persistent state. `unsynced` is a hard state written without fsync, which a crash may lose."""

    hard_state: HardState
    entries: MemoryLog
    unsynced: HardState | None = None
    snapshot: Snapshot | None = None
    has_lost_entries: bool = False
    """Whether the disk has lost entries that the node had acknowledged."""
    content: tuple[Entry, ...] = ()
    """The snapshot's state, modelled as the list of applied entries."""

    @property
    def last_index(self) -> int:
        return self.entries.last_index

    def has(self, index: int, term: int) -> bool:
        """Return whether an entry is in the log or was compacted into the snapshot."""
        if index < self.entries.base_index:
            return True
        return index <= self.last_index and self.entries.term(index) == term

    def lose_from(self, index: int) -> None:
        """Lose the synced entries from this index onward, and everything written after them."""
        del self.entries.held[index - self.entries.first_index :]
        self.hard_state = replace(self.hard_state, commit=min(self.hard_state.commit, index - 1))
        self.has_lost_entries = True

    def write(self, ready: Ready, received: Mapping[Snapshot, tuple[Entry, ...]]) -> None:
        self.tear(ready, received)
        newest = ready.hard_state or self.unsynced or self.hard_state
        if ready.must_sync:
            self.hard_state, self.unsynced = newest, None
        else:
            self.unsynced = newest

    def tear(self, ready: Ready, received: Mapping[Snapshot, tuple[Entry, ...]]) -> None:
        """Simulate a torn write: the Ready's entries reach the disk, but its hard state does not."""
        if ready.snapshot is not None:
            self.snapshot, self.content = ready.snapshot, received[ready.snapshot]
            self.entries.reset(ready.snapshot.index, ready.snapshot.term)
        self.entries.write(ready.entries)


Observer = Callable[["Peer", Ready], None]


class Peer:
    """A Raft core with its disk. Messages go to `sent`, or to the network if the peer belongs to a ``CoreCluster``."""

    def __init__(
        self,
        node: NodeId,
        configuration: Configuration,
        *,
        log: Iterable[Entry] = (),
        hard_state: HardState | None = None,
        jitter: Callable[[int], int] = lambda n: 0,
        **settings: Any,
    ) -> None:
        self.id = node
        self.initial_configuration = configuration
        """The configuration before the first log entry."""
        self.config = Config(id=node, jitter=jitter, **{"heartbeat_ticks": 1, **settings})
        entries = MemoryLog(list(log))
        last_term = entries.term(entries.last_index)
        self.disk = Disk(hard_state or HardState(last_term, 0, 0), entries)
        self.sent: list[Message] = []
        self.auto_persist = True
        """Whether `process_ready` also completes the writes, like a fast disk."""
        self.on_transition: Callable[[Peer, Transition], None] = lambda peer, transition: None
        self.detach()
        self.auto_apply = True
        """Whether committed entries are applied immediately rather than by an explicit `apply`."""
        self.start_count = 0
        self.start()

    def detach(self) -> "Peer":
        """Detach from the oracle and the network, so that the test can play the other nodes."""
        self.on_ready: Observer = lambda peer, ready: None
        self.on_message: Callable[[Peer, Message], None] = lambda peer, message: peer.sent.append(message)
        self.on_apply: Callable[[Peer, Entry], None] = lambda peer, entry: None
        """Called before a committed entry is applied."""
        self.on_changed: Callable[[Peer, Entry], None] = lambda peer, entry: None
        """Called when a CONF_CHANGE has been applied."""
        self.on_restored: Callable[[Peer, Snapshot], None] = lambda peer, snapshot: None
        """Called when a snapshot has replaced the applied state."""
        self.on_step: Callable[[Peer], None] = lambda peer: None
        """Called after each message and each completed write: they can change the commit index and the role."""
        return self

    def start(self) -> None:
        """Restart from the disk."""
        self.start_count += 1
        self.is_up = True
        self.log_reader = MemoryLog(self.disk.entries.held)
        self.log_reader.base_index = self.disk.entries.base_index
        self.log_reader.base_term = self.disk.entries.base_term
        snapshot = self.disk.snapshot
        self.raw = RawNode(
            self.config,
            self.initial_configuration if snapshot is None else snapshot.configuration,
            self.disk.hard_state,
            self.log_reader,
            applied=self.log_reader.base_index if snapshot is None else snapshot.index,
            on_transition=lambda transition: self.on_transition(self, transition),
            snapshot=snapshot,
        )
        self.received: dict[Snapshot, tuple[Entry, ...]] = {}
        """The contents of received snapshots."""
        self.pending: deque[Ready] = deque()
        self.unapplied: deque[Entry | Snapshot] = deque()
        self.applied: list[Entry] = list(self.disk.content)
        self.reads: dict[ReadContext, int] = {}
        self.reads_dropped: list[ReadContext] = []

    def crash(self, keep_unsynced: bool = False) -> None:
        """Lose volatile state and all incomplete writes."""
        self.is_up = False
        if keep_unsynced and self.disk.unsynced is not None:
            self.disk.hard_state = self.disk.unsynced
        self.disk.unsynced = None
        self.pending.clear()

    @property
    def role(self) -> Role:
        return self.raw.state.role

    @property
    def term(self) -> int:
        return self.raw.state.term

    @property
    def leader(self) -> NodeId:
        return self.raw.state.leader

    @property
    def configuration(self) -> Configuration:
        return self.raw.state.configuration

    @property
    def commit(self) -> int:
        return self.raw.state.log.commit

    @property
    def terms(self) -> list[int]:
        """Return the term of every log entry, durable or not."""
        log = self.raw.state.log
        return [log.term(i) or 0 for i in range(log.first_index, log.last_index + 1)]

    def step(self, *messages: Message) -> list[Message]:
        """Pass these messages to the core, call `process_ready`, and return the messages that were sent."""
        for message in messages:
            self.raw.step(message)
            self.on_step(self)
        return self.process_ready()

    def tick(self, count: int = 1) -> list[Message]:
        """Tick this many times, call `process_ready` after each tick, and return the messages that were sent."""
        return [message for _ in range(count) for message in self._tick()]

    def _tick(self) -> list[Message]:
        self.raw.tick()
        return self.process_ready()

    def campaign(self) -> list[Message]:
        self.raw.campaign()
        return self.process_ready()

    def propose(self, *payloads: bytes) -> list[Message]:
        self.raw.propose_batch(payloads)
        return self.process_ready()

    def process_ready(self) -> list[Message]:
        """Process every Ready and return the messages sent. Writes stay pending if the disk is slow."""
        invariants.check(self.raw)
        if self.auto_apply:
            self.apply(len(self.unapplied))
        while self.raw.has_ready() or (self.auto_persist and self.pending):
            if self.raw.has_ready():
                self.take_ready()
            if self.auto_persist and self.pending:
                self.persist()
        messages, self.sent = self.sent, []
        return messages

    def take_ready(self) -> Ready:
        """Take the next Ready from the core: send its messages, queue its write, and apply its committed entries."""
        ready = self.raw.ready()
        invariants.check(self.raw)
        self.on_ready(self, ready)
        for message in ready.messages:
            self.on_message(self, message)
        if ready.entries or ready.hard_state or ready.messages_after_persist or ready.snapshot:
            self.pending.append(ready)
        self.unapplied += ready.committed_entries
        if self.auto_apply:
            self.apply(len(self.unapplied))
        self.reads.update({state.context: state.index for state in ready.read_states})
        self.reads_dropped += ready.reads_dropped
        return ready

    def apply(self, count: int = 1) -> None:
        """Apply the next committed entries, at most ``count``."""
        for _ in range(min(count, len(self.unapplied))):
            entry = self.unapplied.popleft()
            if isinstance(entry, Snapshot):
                self._restore(entry)
                continue
            self.on_apply(self, entry)
            self.applied.append(entry)
            if entry.type is EntryType.CONF_CHANGE:
                self.raw.apply_conf_change(decode_change(entry.data))
                self.on_changed(self, entry)
        if self.applied:
            self.raw.applied(self.applied[-1].index)

    def _restore(self, snapshot: Snapshot) -> None:
        self.applied = list(self.received[snapshot])
        self.raw.applied(snapshot.index)
        self.on_restored(self, snapshot)

    def can_snapshot(self) -> bool:
        """Return whether any applied entry is not covered by the durable snapshot."""
        snapshot_index = 0 if self.disk.snapshot is None else self.disk.snapshot.index
        return bool(self.applied) and self.applied[-1].index > snapshot_index

    def take_snapshot(self, keep: int = 0) -> Snapshot:
        """Take a snapshot of the applied state, and compact the log except for the last ``keep`` applied entries."""
        index, log = self.applied[-1].index, self.disk.entries
        snapshot = Snapshot(index, log.term(index), self.configuration, len(self.applied))
        self.disk.snapshot, self.disk.content = snapshot, tuple(self.applied)
        self.raw.snapshot_taken(snapshot)
        for image in (self.disk.entries, self.log_reader):
            if index - keep > image.base_index:
                image.compact(index - keep)
        return snapshot

    def receive(self, message: InstallSnapshot, content: tuple[Entry, ...]) -> None:
        """Handle a fully received snapshot."""
        self.received[message.snapshot] = content
        self.raw.step(message)
        self.on_step(self)

    def change(self, *changes: str) -> Proposed:
        """Propose a membership change in `parse_change` shorthand."""
        change = parse_change(*changes)
        return self.raw.propose_conf_change(change, encode_change(change))

    def persist(self) -> None:
        """Complete the oldest write."""
        ready = self.pending.popleft()
        self.disk.write(ready, self.received)
        if ready.snapshot is not None:
            self.log_reader.reset(ready.snapshot.index, ready.snapshot.term)
        self.log_reader.write(ready.entries)
        for message in ready.messages_after_persist:
            self.on_message(self, message)
        # A host need not report a commit-only write, so ``awaits_disk`` promises nothing about it.
        is_reported = ready.must_sync or bool(ready.messages_after_persist)
        can_wait = is_reported and not self.raw.awaits_disk() and not self.raw.has_ready()
        self.raw.persisted(ready.number)
        invariants.check(self.raw)
        assert not (can_wait and self.raw.has_ready()), (
            "awaits_disk() was false, but the write produced a Ready"
        )
        self.on_step(self)
        if ready.snapshot is not None:
            self.unapplied.append(ready.snapshot)
            if self.auto_apply:
                self.apply(len(self.unapplied))


def assert_role(peer: Peer, role: Role, *, term: int) -> None:
    assert peer.role is role, f"node {peer.id} is {peer.role}, expected {role}"
    assert peer.term == term, f"node {peer.id} is in term {peer.term}, expected {term}"
