"""Apply committed entries and installed snapshots to the state machine.

The result of each entry is given to other parts of the node: the replies to its commands, and its *effects*, which are
the changes of tasks, jobs, nodes and members.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftd.codec.entries import UndecodableEntry, decode_batch, decode_conf_change, decode_genesis, to_core
from raftd.errors import UnknownFormat
from raftd.node.clock import Clock, ClusterClock
from raftd.node.proposals import Proposer
from raftd.node.protocols import ReceivedSnapshot
from raftd.raft.membership import LEAVE_JOINT, ConfChange, next_configuration
from raftd.raft.raw_node import RawNode
from raftd.raft.types import Configuration, Entry, EntryType, entry_bytes
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Effect, Reply
from raftd.storage.errors import EntryFailed

EffectsListener = Callable[[int, Sequence[Effect]], None]
"""Called on the event loop with the index of an applied entry and the changes (effects) that it has made."""


class ConfigurationCore(Protocol):
    """What computes the configuration: the consensus core of a node (``raftd.raft.raw_node.RawNode``)."""

    def apply_configuration(self, configuration: Configuration) -> None:
        """Use the members with which the cluster was founded."""

    def apply_conf_change(self, change: ConfChange) -> Configuration:
        """Apply a change, and return the configuration after it."""


class OfflineCore:
    """Computes the configuration from the log of a node that does not run."""

    def __init__(self, configuration: Configuration) -> None:
        self.configuration = configuration

    def apply_configuration(self, configuration: Configuration) -> None:
        """See ``ConfigurationCore``."""
        self.configuration = configuration

    def apply_conf_change(self, change: ConfChange) -> Configuration:
        """See ``ConfigurationCore``."""
        self.configuration = next_configuration(self.configuration, change)
        return self.configuration


class Applier:
    """Applies entries to the state machine.

    Args:
        machine: the replicated state machine, in the state after ``applied``. Other parts only read it.
        clock: receives the cluster time of each entry.
        applied: the index and term of the last entry that the machine has applied; (0, 0) for none.
    """

    def __init__(self, machine: StateMachine, clock: ClusterClock, applied: tuple[int, int] = (0, 0)) -> None:
        self.machine = machine
        self._clock = clock
        self._listeners: list[EffectsListener] = []
        self._restore_listeners: list[Callable[[], None]] = []
        self._term_listeners: list[Callable[[int, int], None]] = []
        self._core: ConfigurationCore | None = None
        self.last_applied, self.last_applied_term = applied
        clock.observe(machine.state.cluster_time_ms)

    def bind(self, core: ConfigurationCore) -> None:
        """Set the core, which receives every change of the configuration."""
        self._core = core

    def on_effects(self, listener: EffectsListener) -> None:
        """Call ``listener`` after every entry that has changed something, with the changes (effects)."""
        self._listeners.append(listener)

    def on_restored(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after a snapshot has replaced the state.

        Listeners of ``on_effects`` are not told about the changes in a snapshot.
        """
        self._restore_listeners.append(listener)

    def on_new_term(self, listener: Callable[[int, int], None]) -> None:
        """Call ``listener`` after the first entry of each term, with the term and the index of this entry."""
        self._term_listeners.append(listener)

    def restore(self, state: State, index: int, term: int) -> None:
        """Replace the applied state by that of a snapshot."""
        self.machine.state = state
        self._clock.observe(state.cluster_time_ms)
        self.last_applied = index
        self.last_applied_term = term
        for listener in self._restore_listeners:
            listener()

    def apply(self, entry: Entry) -> tuple[Reply, ...]:
        """Apply one committed entry; return the replies to its commands, in order.

        After an error, the process must end, because a replica that skips an entry differs from the others.

        Raises:
            UnknownFormat: the entry has a format that this version does not know.
            EntryFailed: the entry cannot be decoded, or a rule or a listener has raised an exception.
        """
        try:
            return self._apply(entry)
        except Exception as error:
            # With another version or with more memory, the entry can be applied. So it must not be left out.
            if isinstance(error, UnknownFormat | MemoryError) and not isinstance(error, UndecodableEntry):
                raise
            raise EntryFailed(entry.index, error) from error

    def _apply(self, entry: Entry) -> tuple[Reply, ...]:
        replies: tuple[Reply, ...] = ()
        effects: Sequence[Effect] = ()
        if entry.type is EntryType.CONFIGURATION:
            effects = self._apply_genesis(entry)
        elif entry.type is EntryType.CONF_CHANGE:
            effects = self._apply_conf_change(entry)
        elif not entry.data:
            self.machine.apply_noop(entry.index)
        else:
            batch = decode_batch(entry.data)
            outcome = self.machine.apply(entry.index, batch)
            replies, effects = outcome.replies, outcome.effects
            self._clock.observe(batch.header.cluster_time_ms)
        self.last_applied = entry.index
        if entry.term != self.last_applied_term:
            self.last_applied_term = entry.term
            for term_listener in self._term_listeners:
                term_listener(entry.term, entry.index)
        if effects:
            for listener in self._listeners:
                listener(entry.index, effects)
        return replies

    def _apply_genesis(self, entry: Entry) -> Sequence[Effect]:
        genesis = decode_genesis(entry.data)
        if self._core is not None:
            # A founding node has this configuration since its start. A node that joins learns it only now.
            voters = tuple(member.store_id for member in genesis.members if member.voter)
            self._core.apply_configuration(Configuration(voters))
        return self.machine.apply_genesis(entry.index, genesis).effects

    def _apply_conf_change(self, entry: Entry) -> Sequence[Effect]:
        changes = decode_conf_change(entry.data) if entry.data else ()
        if self._core is None:
            raise RuntimeError("a change of the membership was committed, but the applier has no core")
        config = self._core.apply_conf_change(to_core(changes) if changes else LEAVE_JOINT)
        outcome = self.machine.apply_conf_change(
            entry.index,
            changes,
            frozenset(config.voters),
            frozenset(config.learners),
            frozenset(config.outgoing),
        )
        return outcome.effects


log = logging.getLogger(__name__)


@dataclass(slots=True)
class ApplyResult:
    """The result of ``ApplyQueue.apply``.

    Attributes:
        index: index of the last applied entry; 0 if no entry was applied.
        entries: how many entries were applied.
        size_bytes: the total size of these entries.
    """

    index: int = 0
    entries: int = 0
    size_bytes: int = 0


class ApplyQueue:
    """Entries and snapshots that are committed but not applied yet, in the order in which the core handed them out.

    Args:
        raw: the core. It must know the index of the last applied entry.
        applier: applies the entries and snapshots.
        proposer: receives the replies of entries that this node proposed.
        clock: measures how long applying takes.
    """

    def __init__(self, raw: RawNode, applier: Applier, proposer: Proposer, clock: Clock) -> None:
        self._raw = raw
        self._applier = applier
        self._proposer = proposer
        self._clock = clock
        self._pending: deque[Entry | ReceivedSnapshot] = deque()

    def __bool__(self) -> bool:
        return bool(self._pending)

    def add(self, items: Iterable[Entry | ReceivedSnapshot]) -> None:
        """Add entries and snapshots to the end of the queue."""
        self._pending.extend(items)

    def apply(self, until_ms: int) -> ApplyResult:
        """Apply entries in order until the time ``until_ms``, but at least one entry.

        One entry may take long, for example if it creates an array of many tasks. Messages and ticks must not wait for
        several such entries.
        """
        result = ApplyResult()
        while self._pending and (not result.index or self._clock.monotonic_ms() < until_ms):
            item = self._pending.popleft()
            if isinstance(item, ReceivedSnapshot):
                self._restore(item)
                result.index = item.announcement.snapshot.index
                continue
            self._proposer.applied(item, self._applier.apply(item))
            result.index = item.index
            result.entries += 1
            result.size_bytes += entry_bytes(item)
        if result.index:
            self._raw.applied(result.index)
        return result

    def _restore(self, received: ReceivedSnapshot) -> None:
        snapshot = received.announcement.snapshot
        if snapshot.index > self._applier.last_applied:
            self._applier.restore(received.state, snapshot.index, snapshot.term)
            log.info(
                "installed snapshot at index %d from store %016x",
                snapshot.index,
                received.announcement.sender,
            )
        # Tell the core at once. The next item may be a change of the membership. Before that, the core must know the
        # configuration in the snapshot.
        self._raw.applied(snapshot.index)
