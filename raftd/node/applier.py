"""Applies committed entries and installed snapshots to the state machine.

Each entry yields replies for its proposers, and *effects* (task, job, node and membership changes) for listeners.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftd.codec.entries import UndecodableEntry, decode_batch, decode_bootstrap, decode_conf_change, to_core
from raftd.errors import IncompatibleVersion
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
"""Called on the event loop with an applied entry's index and effects."""


class ConfigurationCore(Protocol):
    """The part of ``raftd.raft.raw_node.RawNode`` that tracks the configuration."""

    def apply_configuration(self, configuration: Configuration) -> None:
        """Set the bootstrap configuration."""

    def apply_conf_change(self, change: ConfChange) -> Configuration:
        """Apply a change and return the resulting configuration."""


class OfflineCore:
    """Tracks the configuration while replaying a stopped node's log."""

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
    """Applies entries to the state machine and notifies listeners.

    Args:
        machine: the state machine as of ``applied``. The applier is its only writer.
        clock: observes each entry's cluster time.
        applied: the last applied index and term, or (0, 0).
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
        """Set the core that receives configuration changes."""
        self._core = core

    def on_effects(self, listener: EffectsListener) -> None:
        """Register a listener for every applied entry that has effects."""
        self._listeners.append(listener)

    def on_restored(self, listener: Callable[[], None]) -> None:
        """Register a listener for snapshot restores, which bypass the ``on_effects`` listeners."""
        self._restore_listeners.append(listener)

    def on_new_term(self, listener: Callable[[int, int], None]) -> None:
        """Register a listener that receives the term and index of each term's first entry."""
        self._term_listeners.append(listener)

    def restore(self, state: State, index: int, term: int) -> None:
        """Replace the applied state with a snapshot's."""
        self.machine.state = state
        self._clock.observe(state.cluster_time_ms)
        self.last_applied = index
        self.last_applied_term = term
        for listener in self._restore_listeners:
            listener()

    def apply(self, entry: Entry) -> tuple[Reply, ...]:
        """Apply a committed entry, and return one reply per command.

        Any error is fatal, because a replica that skipped the entry would diverge.

        Raises:
            IncompatibleVersion: this version does not support the entry's format.
            EntryFailed: the entry cannot be decoded, or a rule or listener raised an exception.
        """
        try:
            return self._apply(entry)
        except Exception as error:
            # Do not blame the entry: another version or more memory could apply it, so it must not be skipped.
            if isinstance(error, IncompatibleVersion | MemoryError) and not isinstance(
                error, UndecodableEntry
            ):
                raise
            raise EntryFailed(entry.index, error) from error

    def _apply(self, entry: Entry) -> tuple[Reply, ...]:
        replies: tuple[Reply, ...] = ()
        effects: Sequence[Effect] = ()
        if entry.type is EntryType.CONFIGURATION:
            effects = self._apply_bootstrap(entry)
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

    def _apply_bootstrap(self, entry: Entry) -> Sequence[Effect]:
        bootstrap = decode_bootstrap(entry.data)
        if self._core is not None:
            # Initial members start with this configuration; a joining node learns it here.
            voters = tuple(member.store_id for member in bootstrap.members if member.voter)
            self._core.apply_configuration(Configuration(voters))
        return self.machine.apply_bootstrap(entry.index, bootstrap).effects

    def _apply_conf_change(self, entry: Entry) -> Sequence[Effect]:
        changes = decode_conf_change(entry.data) if entry.data else ()
        if self._core is None:
            raise RuntimeError("cannot apply a membership change without a core")
        conf = self._core.apply_conf_change(to_core(changes) if changes else LEAVE_JOINT)
        outcome = self.machine.apply_conf_change(
            entry.index, changes, frozenset(conf.voters), frozenset(conf.learners), frozenset(conf.outgoing)
        )
        return outcome.effects


log = logging.getLogger(__name__)


@dataclass(slots=True)
class ApplyProgress:
    """The result of ``ApplyQueue.apply``.

    Attributes:
        index: the last applied index, or 0 if nothing was applied.
        entries: the number of entries applied.
        size_bytes: their total size.
    """

    index: int = 0
    entries: int = 0
    size_bytes: int = 0


class ApplyQueue:
    """A FIFO queue of committed entries and snapshots waiting to be applied.

    Args:
        raw: the core, which is notified of the applied index.
        proposer: receives the replies to locally proposed entries.
        clock: enforces the time budget.
    """

    def __init__(self, raw: RawNode, applier: Applier, proposer: Proposer, clock: Clock) -> None:
        self._raw = raw
        self._applier = applier
        self._proposer = proposer
        self._clock = clock
        self._queue: deque[Entry | ReceivedSnapshot] = deque()

    def __bool__(self) -> bool:
        return bool(self._queue)

    def add(self, items: Iterable[Entry | ReceivedSnapshot]) -> None:
        """Enqueue entries and snapshots."""
        self._queue.extend(items)

    def apply(self, until_ms: int) -> ApplyProgress:
        """Apply at least one entry, and continue until the deadline ``until_ms``.

        An entry can be slow, such as one that creates a large job array. Messages and ticks must not wait behind
        several of those.
        """
        result = ApplyProgress()
        while self._queue and (not result.index or self._clock.monotonic_ms() < until_ms):
            item = self._queue.popleft()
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
            sender = received.announcement.sender
            log.info("installed snapshot at index %d from store %016x", snapshot.index, sender)
        # Notify the core now: it needs the snapshot's configuration if the next item is a membership change.
        self._raw.applied(snapshot.index)
