"""Connects simulated nodes to the Raft, scheduler and blob invariants, and compares their state machines.

The Raft invariants are defined in ``tests.raftd.raft.safety`` and ``tests.raftd.raft.invariants``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from raftd.node.clock import START_MS
from raftd.raft.messages import (
    Message,
)
from raftd.raft.ready import Transition
from raftd.raft.types import Entry, EntryType, Event, InvariantViolation
from raftd.scheduler.state.replies import Reply, SlotFreed
from raftd.spec.reasons import ReasonCode, code_of
from raftd.storage.replay import RecoveredLog
from tests.raftd.raft import invariants as core_invariants
from tests.raftd.raft.safety import SafetyChecker, Violation
from tests.raftd.scheduler import invariants as state_invariants
from tests.verification.sim.loop import Process
from tests.verification.sim.plan import Plan
from tests.verification.sim.reference_scheduler import ModelViolation
from tests.verification.sim.scheduler_invariants import SchedulerInvariants
from tests.verification.sim.trace import Trace

if TYPE_CHECKING:
    from tests.verification.sim.machine import Machine, SimulatedNode

STATE_HASH_INTERVAL = 64
STATE_CHECK_INTERVAL = 24
MAX_CLOCK_RATE = 1.005
"""Maximum monotonic clock rate in a run (see ``FaultInjector._skew_clock``)."""


class InvariantChecker:
    """Checks the Raft invariants of one run, and passes applied entries on to the other checkers.

    Attributes:
        failure: the first violation. Raising it is deferred to ``after_event``, where the code under test cannot catch
            it.
        on_leader: called with each newly elected leader.
    """

    def __init__(self, plan: Plan, trace: Trace) -> None:
        self.failure: Violation | None = None
        self.on_leader: Callable[[SimulatedNode], None] = lambda _: None
        self.safety = SafetyChecker(self._record, trace.counters, group_commit=True)
        self.scheduler = SchedulerInvariants(plan, trace)
        self._trace = trace
        self._by_process: dict[Process, SimulatedNode] = {}
        self._checked_states: dict[Process, object] = {}
        self._applied_index = 0
        self._states: dict[int, str] = {}
        """Index -> state digest, where one was computed."""

    # Process lifecycle.

    def add_machine(self, machine: Machine) -> None:
        """Start tracking a machine's durable state."""
        self.safety.disks[machine.store_id] = machine.durable

    def on_recovered(self, machine: Machine, log: RecoveredLog, snapshot_index: int) -> None:
        """Check a node's recovered log. ``snapshot_index`` is 0 if it has no snapshot."""
        if log.torn_tail is not None:
            self._trace.count("torn tail")
        mismatch = machine.durable.check_recovery(log, snapshot_index)
        if mismatch:
            self.fail("DurableBeforeSend", f"{machine.name}: {mismatch}")

    def on_started(self, host: SimulatedNode, log: RecoveredLog) -> None:
        """Record a node's log at startup."""
        self.safety.on_start(host, log.base_index, log.entries)
        self._by_process[host.process] = host
        if host.applier.last_applied:
            self._trace.count("started from a snapshot")
            self._check_restored(host)

    def on_exited(self, host: SimulatedNode) -> None:
        """Stop tracking a node whose process has exited."""
        self._by_process.pop(host.process, None)

    # Snapshots.

    def on_installing(self, host: SimulatedNode, index: int) -> None:
        """Record that a node is about to replace its log with a snapshot."""
        self._trace.count("snapshot installed")
        self.safety.on_snapshot(host, index)

    def on_restored(self, host: SimulatedNode) -> None:
        """Check a node's state after it has restored a snapshot."""
        if not host.process.fenced:
            self._check_restored(host)

    def _check_restored(self, host: SimulatedNode) -> None:
        """Check that restoring the snapshot is equivalent to replaying the log."""
        self.check_state(host)
        try:
            state_invariants.check(host.state)
        except state_invariants.InvariantBroken as error:
            self.fail("StateInvariants", str(error), error)

    # Logs, messages and roles.

    def on_appended(self, host: SimulatedNode, entries: Sequence[Entry]) -> None:
        """Check entries that a node has appended to its log."""
        self._count_figure_8(host, entries[0].index)
        self.safety.on_write(host, entries)

    def _count_figure_8(self, host: SimulatedNode, first: int) -> None:
        """Count entries that are overwritten despite being replicated on a majority.

        This is why a leader may commit only entries from its own term (Raft paper, figure 8).
        """
        configuration = host.raw.state.configuration
        for index, term in enumerate(self.safety.logs[host.id][first:], first):
            if len(configuration.voters) > 1 and self.safety.is_on_quorum(configuration, index, term):
                self._trace.count("figure 8")
                return

    def on_sent(self, host: SimulatedNode, messages: Sequence[Message]) -> None:
        """Check outgoing messages, and the commit index that they may carry."""
        self.safety.check_commit(host)
        for message in messages:
            self.safety.on_send(host, message)

    def on_transition(self, host: SimulatedNode, transition: Transition) -> None:
        """Check a change of role, term or leader."""
        self._trace.log(
            f"{host.name} {transition.event}: {transition.role} t{transition.term} vote {transition.vote} "
            f"leader {transition.leader} last {transition.last_index} commit {transition.commit}"
        )
        self.safety.on_transition(host, transition)
        if transition.event is Event.DISK_STALLED:
            self._trace.count("step-down after disk stall")
        elif transition.event is Event.NO_QUORUM:
            self._trace.count("step-down without quorum")
        elif transition.event is Event.CONFIGURATION_CHANGED and transition.configuration.outgoing:
            self._trace.count("joint configuration")
        elif transition.event is Event.WON:
            self._trace.count("leader elected")
            self.on_leader(host)

    # After every event.

    def after_event(self, process: Process | None) -> None:
        """Check the node that just ran, and raise the first violation."""
        if process is not None and not process.fenced:
            self._check_node(process)
        if self.failure is not None:
            raise self.failure

    def _check_node(self, process: Process) -> None:
        host = self._by_process.get(process)
        if host is None:
            return
        state = host.raw.state
        log = state.log
        summary = (state.role, state.term, log.commit, log.last_index, log.applied, state.configuration)
        if summary == self._checked_states.get(process):
            return
        self._checked_states[process] = summary
        try:
            core_invariants.check(host.raw)
        except InvariantViolation as error:
            self.fail("CoreInvariants", str(error), error)
        self.safety.check_commit(host)
        self.safety.check_role(host)

    # Applied entries.

    def on_applied(
        self, host: SimulatedNode, entry: Entry, replies: tuple[Reply, ...], effects: tuple[object, ...]
    ) -> None:
        """Check an entry that a node has applied."""
        if host.process.fenced:
            return
        self.safety.on_apply(host, entry, hash((replies, effects)))
        if entry.index > self._applied_index:
            self._applied_index = entry.index
            self._check_first_apply(host, entry, replies, effects)
        if entry.index % STATE_HASH_INTERVAL == 0:
            self.check_state(host)

    def check_state(self, host: SimulatedNode) -> None:
        """Check that all nodes have the same state at the same index."""
        index = host.state.applied_index
        digest = state_invariants.state_hash(host.state)
        if self._states.setdefault(index, digest) != digest:
            self.fail("StateMachineSafety", f"{host.name} diverged from the other nodes at entry {index}")

    def check_snapshot(self, name: str, index: int, body: bytes) -> None:
        """Check that a snapshot matches every node's state at its index."""
        digest = state_invariants.digest_of([body])
        if self._states.setdefault(index, digest) != digest:
            self.fail(
                "SnapshotEqualsReplay", f"the snapshot of {name} up to entry {index} differs from other nodes"
            )

    def _check_first_apply(
        self, host: SimulatedNode, entry: Entry, replies: tuple[Reply, ...], effects: tuple[object, ...]
    ) -> None:
        self._trace.log(f"{entry.index}/{entry.term} applied: {len(replies)} replies, {len(effects)} effects")
        if entry.type is EntryType.CONFIGURATION:
            return
        if entry.type is EntryType.CONF_CHANGE:
            self._trace.count("configuration changed")
        elapsed_ms = host.world.loop.time() * 1000 * MAX_CLOCK_RATE
        if host.state.cluster_time_ms > START_MS + elapsed_ms + 1:
            self.fail(
                "ClusterTimeBounded",
                f"the cluster time advanced by {host.state.cluster_time_ms - START_MS} ms in {elapsed_ms:.0f} ms",
            )
        host.world.blob_invariants.on_applied(host.state)
        self._check_released_attempts(host, effects)
        try:
            self.scheduler.on_applied(entry, replies, effects, host.state)
            if entry.index % STATE_CHECK_INTERVAL == 0:
                state_invariants.check(host.state)
        except ModelViolation as error:
            self.fail(error.invariant, str(error), error)
        except state_invariants.InvariantBroken as error:
            self.fail("StateInvariants", str(error), error)

    def _check_released_attempts(self, host: SimulatedNode, effects: tuple[object, ...]) -> None:
        """Check that the attempts that a node abandoned by releasing its lease never started."""
        for effect in effects:
            if not isinstance(effect, SlotFreed) or effect.task_id not in host.state.tasks:
                continue
            for attempt in host.state.tasks[effect.task_id].attempts:
                has_started = str(attempt.token) in host.world.running.started
                if has_started and code_of(attempt.reason) == ReasonCode.NODE_STOPPED:
                    self.fail("ReleasedNeverStarted", f"{attempt.node} had started {attempt.token}")

    def fail(self, invariant: str, message: str, cause: BaseException | None = None) -> None:
        """Record a violation. Only the first is kept."""
        violation = Violation(invariant, message)
        violation.__cause__ = cause
        self._record(violation)

    def _record(self, violation: Violation) -> None:
        if self.failure is None:
            self.failure = violation
            self._trace.log(f"VIOLATION {violation.invariant}")
