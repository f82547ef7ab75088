"""Raft invariants, checked after every event: leaders, logs, commits, messages and applied entries.

The checks are incremental, because scanning all logs would be too slow. ``scheduler_invariants`` and
``reference_scheduler`` check the scheduler.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from raftd.base.reasons import ReasonCode, code_of
from raftd.node.clock import START_MS
from raftd.raft.messages import (
    AppendEntriesReply,
    InstallSnapshotReply,
    Message,
    RequestVote,
    RequestVoteReply,
)
from raftd.raft.ready import Transition
from raftd.raft.types import Configuration, Entry, EntryType, InvariantViolation, Role
from raftd.scheduler.state.replies import Reply, SlotFreed
from raftd.storage.replay import RecoveredLog
from tests.raftd.raft import invariants as core_invariants
from tests.raftd.scheduler import invariants as state_invariants
from tests.verification.sim.loop import Process
from tests.verification.sim.plan import Plan
from tests.verification.sim.reference_scheduler import ModelViolation
from tests.verification.sim.scheduler_invariants import SchedulerInvariants
from tests.verification.sim.storage import DurableState
from tests.verification.sim.trace import Trace

if TYPE_CHECKING:
    from tests.verification.sim.machine import Machine, SimulatedNode

STATE_HASH_INTERVAL = 64
STATE_CHECK_INTERVAL = 24


class Violation(AssertionError):
    """An invariant violation.

    Attributes:
        invariant: the invariant's name.
    """

    def __init__(self, invariant: str, message: str, cause: BaseException | None = None) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant
        self.__cause__ = cause


def is_quorum(configuration: Configuration, stores: set[int]) -> bool:
    """Return whether these stores are a majority of the voters, in both halves of a joint configuration."""
    halves = [half for half in (configuration.voters, configuration.outgoing) if half]
    return all(2 * len(stores.intersection(half)) > len(half) for half in halves)


MAX_CLOCK_RATE = 1.005
"""Maximum monotonic clock rate in a run (see ``FaultInjector._skew_clock``)."""


class InvariantChecker:
    """Checks the Raft invariants of one run, and passes applied entries on to the other checkers.

    Attributes:
        failure: the first violation. Raising it is deferred to ``after_event``, where the code under test cannot catch
            it.
        on_leader: called with each newly elected leader.
        commit_index: the highest commit index that any node has reached.
    """

    def __init__(self, plan: Plan, trace: Trace) -> None:
        self.failure: Violation | None = None
        self.on_leader: Callable[[SimulatedNode], None] = lambda _: None
        self.commit_index = 0
        self.scheduler = SchedulerInvariants(plan, trace)
        self._plan = plan
        self._trace = trace
        self._durable: dict[int, DurableState] = {}
        self._hosts: dict[int, SimulatedNode] = {}
        self._by_process: dict[Process, SimulatedNode] = {}
        self._leaders: dict[int, int] = {}
        """Term -> store id of its leader."""
        self._votes: dict[tuple[int, int], int] = {}
        """(Voter, term) -> the candidate voted for, according to messages and the voter's disk."""
        self._sent_term: dict[int, int] = {}
        self._chains: dict[tuple[int, int], bytes] = {}
        """(Index, term) -> hash of the log up to this entry."""
        self._committed: list[bytes] = [b""]
        """Index -> hash of the log up to that committed entry."""
        self._commit_terms: list[int] = [0]
        """Index -> the term in which the entry was first known to be committed."""
        self._outcomes: list[int] = [0]
        """Index -> hash of the entry's replies and effects."""
        self._states: dict[int, str] = {}
        """Index -> state digest, where one was computed."""

    # --- process lifecycle ------------------------------------------------------------------------------------------

    def add_machine(self, machine: Machine) -> None:
        """Start tracking a machine's durable state."""
        self._durable[machine.store_id] = machine.durable

    def on_recovered(self, machine: Machine, log: RecoveredLog, snapshot_index: int) -> None:
        """Check a node's recovered log. ``snapshot_index`` is 0 if it has no snapshot."""
        if log.torn_tail is not None:
            self._trace.count("torn tail")
        mismatch = machine.durable.check_recovery(log, snapshot_index)
        if mismatch:
            self.fail("DurableBeforeSend", f"{machine.name}: {mismatch}")
        term = log.hard_state.term
        if term < self._sent_term.get(machine.store_id, 0):
            self.fail(
                "TermMonotone",
                f"{machine.name} restarted in term {term}, but has already sent messages of a later term",
            )

    def on_started(self, host: SimulatedNode, log: RecoveredLog) -> None:
        """Record a node's log at startup."""
        host.chain = self._committed_prefix(host, log.base_index)
        self._extend_chain(host, log.entries)
        self._hosts[host.store_id] = host
        self._by_process[host.process] = host
        host.seen_configuration = host.raw.state.configuration
        if host.applier.last_applied:
            self._trace.count("started from a snapshot")
            self._check_restored(host)

    def on_exited(self, host: SimulatedNode) -> None:
        """Stop tracking a node whose process has exited."""
        if self._hosts.get(host.store_id) is host:
            del self._hosts[host.store_id]
            del self._by_process[host.process]

    # --- snapshots --------------------------------------------------------------------------------------------------

    def on_installing(self, host: SimulatedNode, index: int) -> None:
        """Record that a node is about to replace its log with a snapshot."""
        self._trace.count("snapshot installed")
        host.chain = self._committed_prefix(host, index)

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

    def _committed_prefix(self, host: SimulatedNode, index: int) -> list[bytes]:
        if index >= len(self._committed):
            self.fail(
                "SnapshotEqualsReplay",
                f"{host.name} has a snapshot up to {index}, but only {self.commit_index} is committed",
            )
            index = self.commit_index
        return self._committed[: index + 1]

    # --- logs, messages and roles -----------------------------------------------------------------------------------

    def on_appended(self, host: SimulatedNode, entries: Sequence[Entry]) -> None:
        """Check entries that a node has appended to its log."""
        first = entries[0].index
        truncated_count = len(host.chain) - first
        if truncated_count > 0:
            self._trace.count(
                "truncated two or more entries" if truncated_count > 1 else "truncated one entry"
            )
            self._count_figure_8(host, first)
            if first <= host.seen_commit:
                self.fail(
                    "LeaderComplete",
                    f"{host.name} replaces entry {first}, but entries up to {host.seen_commit} are committed",
                )
        self._extend_chain(host, entries)

    def _extend_chain(self, host: SimulatedNode, entries: Sequence[Entry]) -> None:
        chain = host.chain
        for entry in entries:
            del chain[entry.index :]
            if len(chain) != entry.index:
                self.fail("LogMatching", f"{host.name} has a gap before entry {entry.index}")
                return
            digest = hashlib.blake2b(chain[-1], digest_size=8)
            digest.update(b"%d %d " % (entry.term, entry.type))
            digest.update(entry.data)
            link = digest.digest()
            previous = self._chains.setdefault((entry.index, entry.term), link)
            if previous != link:
                self.fail("LogMatching", f"entry {entry.index} of term {entry.term} differs on {host.name}")
            chain.append(link)

    def _count_figure_8(self, host: SimulatedNode, first: int) -> None:
        """Count entries that are overwritten despite being replicated on a majority.

        This is why a leader may commit only entries from its own term (Raft paper, figure 8).
        """
        local = self._durable[host.store_id]
        for index in range(first, min(len(host.chain), local.last_index + 1)):
            term = local.terms[index]
            locations = {store for store, durable in self._durable.items() if durable.has(index, term)}
            configuration = host.raw.state.configuration
            if len(configuration.voters) > 1 and is_quorum(configuration, locations):
                self._trace.count("figure 8")
                return

    def on_sent(self, host: SimulatedNode, messages: Sequence[Message]) -> None:
        """Check that everything these outgoing messages promise is durable."""
        durable = self._durable[host.store_id]
        durable_term = durable.hard_state.term
        for message in messages:
            term = message.term
            match message:
                case RequestVote(pre_vote=True):
                    term -= 1
                case RequestVoteReply(pre_vote=True, granted=True):
                    continue
                case RequestVote():
                    self._record_vote(host.name, host.store_id, term, host.store_id)
                    # The log may now be shorter than the request claims: while the candidate persisted its own vote, a
                    # new leader may have truncated it. That is harmless, because the request is then too late to win
                    # the election.
                    late = durable_term > term or durable.terms[-1] == term
                    self._require_durable(host, late or durable.last_index >= message.last_log_index, message)
                case RequestVoteReply(granted=True):
                    self._record_vote(host.name, host.store_id, term, message.receiver)
                    has_vote = durable.votes.get(term) == message.receiver
                    self._require_durable(host, has_vote or durable_term > term, message)
                case AppendEntriesReply(success=True) | InstallSnapshotReply(success=True):
                    has_entries = durable.last_index >= message.match_index
                    self._require_durable(host, has_entries or durable_term > term, message)
                case _:
                    pass
            self._require_durable(host, durable_term >= term, message)
            if term > self._sent_term.get(host.store_id, 0):
                self._sent_term[host.store_id] = term

    def _require_durable(self, host: SimulatedNode, condition: bool, message: Message) -> None:
        if not condition:
            self.fail("DurableBeforeSend", f"{host.name} sends something that is not on its disk: {message}")

    def _record_vote(self, name: str, voter: int, term: int, candidate: int) -> None:
        previous = self._votes.setdefault((voter, term), candidate)
        if previous != candidate:
            self.fail(
                "VoteOnce", f"{name} votes for {candidate} in term {term}, but already voted for {previous}"
            )

    def on_transition(self, host: SimulatedNode, transition: Transition) -> None:
        """Check a change of role, term or leader."""
        self._trace.log(
            f"{host.name} {transition.event}: {transition.role} t{transition.term} vote {transition.vote} "
            f"leader {transition.leader} last {transition.last_index} commit {transition.commit}"
        )
        if transition.event == "own disk stalled":
            self._trace.count("disk stall unseated a leader")
        elif transition.event == "no answer from a quorum":
            self._trace.count("no quorum unseated a leader")
        if transition.event == "won the election":
            self._check_new_leader(host, transition.term)
            self.on_leader(host)

    def _check_new_leader(self, host: SimulatedNode, term: int) -> None:
        self._trace.count("leader elected")
        leader_id = self._leaders.setdefault(term, host.store_id)
        if leader_id != host.store_id:
            self.fail("OneLeaderPerTerm", f"n{leader_id} and {host.name} both lead term {term}")
        self._record_vote(host.name, host.store_id, term, host.store_id)
        voters = {store for store in self._durable if self._votes.get((store, term)) == host.store_id}
        if not is_quorum(host.raw.state.configuration, voters):
            self.fail("QuorumsMeet", f"{host.name} leads term {term} with the votes of {sorted(voters)}")
        if self._durable[host.store_id].votes.get(term) != host.store_id:
            self.fail(
                "DurableBeforeSend", f"{host.name} leads term {term}, but its own vote is not on its disk"
            )
        self._require_complete(host)

    def _require_complete(self, host: SimulatedNode) -> None:
        # Only entries committed in earlier terms count. If this node's votes arrived late, a later term's leader may
        # already have committed more.
        index = self.commit_index
        while self._commit_terms[index] >= host.raw.state.term:
            index -= 1
        if len(host.chain) <= index or host.chain[index] != self._committed[index]:
            self.fail("LeaderComplete", f"{host.name} leads, but lacks committed entries up to {index}")

    # --- after every event ------------------------------------------------------------------------------------------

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
        seen = (state.role, state.term, log.commit, log.last_index, log.applied, state.configuration)
        if seen == host.seen:
            return
        host.seen = seen
        try:
            core_invariants.check(host.raw)
        except InvariantViolation as error:
            self.fail("CoreInvariants", str(error), error)
        if log.commit < host.seen_commit:
            self.fail(
                "CommitMonotone",
                f"the commit index of {host.name} fell from {host.seen_commit} to {log.commit}",
            )
        if log.commit > host.seen_commit:
            self._advance_commit(host, min(log.commit, len(host.chain) - 1))
        if state.configuration != host.seen_configuration:
            host.seen_configuration = state.configuration
            if state.configuration.outgoing:
                self._trace.count("joint configuration")

    def _advance_commit(self, host: SimulatedNode, commit_index: int) -> None:
        for index in range(host.seen_commit + 1, commit_index + 1):
            link = host.chain[index]
            if index < len(self._committed):
                if self._committed[index] != link:
                    self.fail(
                        "LogMatching", f"{host.name} commits a different entry {index} than other nodes"
                    )
                    return
                continue
            self._record_commit(host, index, link)
        host.seen_commit = max(host.seen_commit, commit_index)

    def _record_commit(self, host: SimulatedNode, index: int, link: bytes) -> None:
        """Check a newly committed entry."""
        self._committed.append(link)
        self._commit_terms.append(host.raw.state.term)
        term = host.raw.state.log.term(index) or 0
        self.commit_index = index
        locations = {store for store, durable in self._durable.items() if durable.has(index, term)}
        # The same event may have applied a membership change, so accept either the old or the new quorum.
        configurations = (host.raw.state.configuration, host.seen_configuration)
        if not any(is_quorum(configuration, locations) for configuration in configurations):
            self.fail(
                "QuorumsMeet",
                f"{host.name} commits entry {index}, which only the disks of {sorted(locations)} have",
            )
        for peer in self._hosts.values():
            state = peer.raw.state
            if state.role is Role.LEADER and state.term > host.raw.state.term:
                self._require_complete(peer)

    # --- applied entries --------------------------------------------------------------------------------------------

    def on_applied(
        self, host: SimulatedNode, entry: Entry, replies: tuple[Reply, ...], effects: tuple[object, ...]
    ) -> None:
        """Check an entry that a node has applied."""
        if host.process.fenced:
            return
        index = entry.index
        if index > self.commit_index:
            self._advance_commit(host, index)
        if index > self.commit_index or host.chain[index] != self._committed[index]:
            self.fail("SameApply", f"{host.name} applies entry {index}, which is not committed")
            return
        outcome = hash((replies, effects))
        if index == len(self._outcomes):
            self._outcomes.append(outcome)
            self._check_first_apply(host, entry, replies, effects)
        elif self._outcomes[index] != outcome:
            self.fail(
                "SameApply",
                f"entry {index} returns {replies} on {host.name}, but returned something else on another node",
            )
        if index % STATE_HASH_INTERVAL == 0:
            self.check_state(host)

    def check_state(self, host: SimulatedNode) -> None:
        """Check that all nodes have the same state at the same index."""
        index, digest = host.state.applied_index, state_invariants.state_hash(host.state)
        if self._states.setdefault(index, digest) != digest:
            self.fail("SameApply", f"{host.name} has another state than other nodes after entry {index}")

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
                "TimeElapses",
                f"the cluster time advanced by {host.state.cluster_time_ms - START_MS} ms in {elapsed_ms:.0f} ms",
            )
        host.world.blob_invariants.on_applied(host.state)
        self._check_released_attempts(host, effects)
        try:
            self.scheduler.on_applied(entry, replies, effects, host.state)
            state_invariants.never_overbooked(host.state, effects)
            state_invariants.paused_stay(effects)
            state_invariants.jobs_limited(host.state)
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
        if self.failure is None:
            self.failure = Violation(invariant, message, cause)
            self._trace.log(f"VIOLATION {invariant}")
