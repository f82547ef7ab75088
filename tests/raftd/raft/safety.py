"""Cluster-wide Raft invariants, shared by the core harness (``oracle``) and the simulator.

The checker observes logs, disks and messages. It does its own quorum arithmetic and trusts no decision of the core.
All checks are incremental, so they can run after every event. ``invariants`` checks a single core's internal state.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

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
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Configuration, Entry, EntryType, HardState, NodeId, Role
from tests.raftd.raft.quorums import is_quorum


class Violation(AssertionError):
    """An invariant violation, with the nodes and log indexes involved."""

    def __init__(
        self, invariant: str, message: str, nodes: Iterable[NodeId] = (), entries: Iterable[int] = ()
    ) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant
        self.nodes = tuple(nodes)
        self.entries = tuple(entries)


class Storage(Protocol):
    """The state that a node would recover after a crash."""

    hard_state: HardState

    @property
    def last_index(self) -> int:
        """Index of the last durable entry."""

    def has(self, index: int, term: int) -> bool:
        """Return whether an entry is durable, in the log or in a snapshot."""


class Node(Protocol):
    """A process that hosts a Raft core."""

    id: NodeId
    raw: RawNode
    is_up: bool


class SafetyChecker:
    """Checks the safety properties in figure 3 of the Raft paper, and the rules that guarantee them.

    Args:
        on_violation: called with each violation. Checking continues if it returns.
        counters: coverage counters for rare events.
        group_commit: whether later writes can complete before an earlier write's messages are sent.

    Attributes:
        disks: each node's durable state, registered by the caller.
        logs: each node's entry terms by index, including pending writes. Index 0 is a placeholder.
    """

    def __init__(
        self, on_violation: Callable[[Violation], None], counters: Counter[str], *, group_commit: bool = False
    ) -> None:
        self.disks: dict[NodeId, Storage] = {}
        self.logs: dict[NodeId, list[int]] = {}
        self._on_violation = on_violation
        self._counters = counters
        self._group_commit = group_commit
        self._nodes: dict[NodeId, Node] = {}
        self._commits: dict[NodeId, int] = {}
        self._sent_terms: dict[NodeId, int] = {}
        self._changes: dict[NodeId, list[int]] = {}  # indexes of each log's CONF_CHANGE entries
        self._leaders: dict[int, NodeId] = {}  # by term
        self._votes: dict[tuple[NodeId, int], NodeId] = {}  # (voter, term) -> candidate
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}  # (index, term) -> entry, previous term
        self._committed = [0]  # index -> term of the committed entry
        self._committed_in = [0]  # index -> earliest term whose leader committed it
        self._applied: dict[int, tuple[NodeId, object]] = {}  # index -> first node to apply it, its result

    @property
    def commit_index(self) -> int:
        """The highest commit index that any node has reached."""
        return len(self._committed) - 1

    def fail(
        self, invariant: str, message: str, nodes: Iterable[NodeId] = (), entries: Iterable[int] = ()
    ) -> None:
        self._on_violation(Violation(invariant, message, nodes, entries))

    def is_on_quorum(self, configuration: Configuration, index: int, term: int) -> bool:
        """Return whether an entry is durable on a quorum."""
        return is_quorum(configuration, {node for node, disk in self.disks.items() if disk.has(index, term)})

    # Logs.

    def on_start(self, node: Node, base_index: int, entries: Iterable[Entry]) -> None:
        """Check a starting node's term, and the entries that it recovered after ``base_index``."""
        self._nodes[node.id] = node
        self._commits[node.id] = 0
        self.on_snapshot(node, base_index)
        self._extend_log(node, entries)
        term = self.disks[node.id].hard_state.term
        if term < self._sent_terms.get(node.id, 0):
            self.fail("TermMonotonic", f"node {node.id} restarted in term {term} after sending a later term")

    def on_snapshot(self, node: Node, index: int) -> None:
        """Replace a node's log with the committed prefix that a snapshot covers."""
        if index > self.commit_index:
            self.fail("SnapshotEqualsReplay", f"node {node.id} has a snapshot of uncommitted entry {index}")
        self.logs[node.id] = self._committed[: index + 1]
        self._changes[node.id] = []

    def on_write(self, node: Node, entries: Sequence[Entry]) -> None:
        """Check the entries of a Ready, before they are written."""
        state = node.raw.state
        first = entries[0].index if entries else state.log.last_index + 1
        if state.role is Role.LEADER and first < len(self.logs[node.id]):
            self.fail(
                "LeaderAppendOnly", f"leader {node.id} overwrote or deleted entry {first}", [node.id], [first]
            )
        self._extend_log(node, entries)
        changes = self._changes[node.id]
        if len(changes) >= 2 and state.log.commit < changes[-2]:
            self.fail("OneChange", f"node {node.id} has two uncommitted changes: {changes[-2:]}")

    def _extend_log(self, node: Node, entries: Iterable[Entry]) -> None:
        log = self.logs[node.id]
        for entry in entries:
            index = entry.index
            if index > len(log):
                self.fail("NoGap", f"node {node.id} wrote entry {index} after entry {len(log) - 1}")
                return
            if index < len(log):
                self._truncate_log(node, entry)
            # If equal positions always have equal entries and predecessors, the prefixes are equal by induction.
            link = (entry, log[-1])
            if self._entries.setdefault((index, entry.term), link) != link:
                nodes = [node.id, *self._find_logs_with(index, entry.term)]
                self.fail(
                    "LogMatching",
                    f"nodes {nodes} have {index}@{entry.term}, but their logs differ",
                    nodes,
                    [index],
                )
            log.append(entry.term)
            if entry.type is EntryType.CONF_CHANGE:
                self._changes[node.id].append(index)

    def _truncate_log(self, node: Node, replacement: Entry) -> None:
        log = self.logs[node.id]
        index = replacement.index
        if index <= self._commits[node.id] and replacement.term != self._committed[index]:
            self.fail("CommitsAgree", f"node {node.id} overwrote committed entry {index}")
        self._counters[
            "truncated one entry" if index == len(log) - 1 else "truncated two or more entries"
        ] += 1
        del log[index:]
        changes = self._changes[node.id]
        while changes and changes[-1] >= index:
            changes.pop()
            self._counters["change truncated"] += 1

    def _find_logs_with(self, index: int, term: int) -> list[NodeId]:
        return [node for node, log in self.logs.items() if index < len(log) and log[index] == term]

    # Elections.

    def on_transition(self, node: Node, transition: Transition) -> None:
        """Check a new candidate or leader."""
        if transition.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._check_candidate(node)
        elif transition.role is Role.LEADER and self._leaders.get(transition.term) != node.id:
            self._check_election(node, transition.term)

    def check_role(self, node: Node) -> None:
        """Check that only a voter campaigns or leads."""
        state = node.raw.state
        voters = (*state.configuration.voters, *state.configuration.outgoing)
        if state.role is not Role.FOLLOWER and node.id not in voters:
            self.fail("OnlyVotersCampaign", f"{state.role} {node.id} is not a voter in {state.configuration}")

    def _check_candidate(self, node: Node) -> None:
        log = node.raw.state.log
        for index in self._changes[node.id]:
            # A leader may have overwritten the entry since the last Ready.
            if log.applied < index <= log.commit and log.term(index) in (None, self.logs[node.id][index]):
                self.fail("CampaignAfterApply", f"node {node.id} campaigned before applying change {index}")

    def _check_election(self, node: Node, term: int) -> None:
        self._leaders.setdefault(term, node.id)
        self._check_is_leader(node, term)
        self._check_vote(node, term, node.id)
        voters = {voter for voter in self.disks if self._votes.get((voter, term)) == node.id}
        if not is_quorum(node.raw.state.configuration, voters):
            self.fail(
                "QuorumRequired", f"node {node.id} won term {term} with only the votes of {sorted(voters)}"
            )
        self._check_leader_completeness(node)

    def _check_is_leader(self, node: Node, term: int) -> None:
        leader = self._leaders[term]
        if leader != node.id:
            self.fail(
                "ElectionSafety", f"nodes {leader} and {node.id} both lead term {term}", [leader, node.id]
            )

    def _check_vote(self, node: Node, term: int, candidate: NodeId) -> None:
        previous = self._votes.setdefault((node.id, term), candidate)
        if previous != candidate:
            self.fail("VoteOnce", f"node {node.id} voted for {previous} and {candidate} in term {term}")
        durable = self.disks[node.id].hard_state
        if durable.term <= term and (durable.term, durable.vote) != (term, candidate):
            self.fail(
                "DurableBeforeSend",
                f"node {node.id} voted for {candidate} in term {term}, but persisted {durable}",
            )

    def _check_leader_completeness(self, leader: Node) -> None:
        state = leader.raw.state
        # If this leader's votes arrived late, a later leader may already have committed more.
        index = self.commit_index
        while index > 0 and self._committed_in[index] >= state.term:
            index -= 1
        term = self._committed[index]
        if index >= state.log.first_index - 1 and state.log.term(index) != term:
            nodes = [leader.id, *self._find_logs_with(index, term)]
            self.fail(
                "LeaderCompleteness",
                f"leader {leader.id} is missing committed entry {index}@{term}",
                nodes,
                [index],
            )

    # Commits.

    def check_commit(self, node: Node) -> None:
        """Check a node's commit index. Call this after every event, and before a membership change is applied."""
        state = node.raw.state
        previous = self._commits[node.id]
        commit = state.log.commit
        if commit == previous:
            return
        self._commits[node.id] = commit
        if commit < previous:
            self.fail(
                "CommitMonotonic", f"the commit index of node {node.id} fell from {previous} to {commit}"
            )
        shared = min(commit, self.commit_index)
        if state.log.term(shared) not in (None, self._committed[shared]):
            self.fail("CommitsAgree", f"node {node.id} committed a conflicting entry at index {shared}")
        if commit > self.commit_index:
            self._record_commit(node)
        is_own_commit = state.role is Role.LEADER and state.log.term(commit) == state.term
        if is_own_commit:
            # A paused leader may read its acknowledgements after a successor has committed the same entries.
            if self._committed_in[commit] > state.term:
                self._counters["committed after a successor"] += 1
            for index in range(previous + 1, commit + 1):
                self._committed_in[index] = min(self._committed_in[index], state.term)
        if self._committed_in[commit] > state.term:
            self.fail(
                "CommitWithinTerm", f"node {node.id} has a commit index from after its term {state.term}"
            )
        if is_own_commit or commit > shared:
            self._check_quorum(node, commit)

    def _check_quorum(self, node: Node, index: int) -> None:
        if not self.is_on_quorum(node.raw.state.configuration, index, self._committed[index]):
            self.fail(
                "QuorumRequired", f"node {node.id} committed entry {index} before a quorum persisted it"
            )

    def _record_commit(self, node: Node) -> None:
        """Record the entries that this node is the first to commit."""
        state = node.raw.state
        terms = [state.log.term(index) or 0 for index in range(self.commit_index + 1, state.log.commit + 1)]
        # The node may have stepped down later in the same event.
        leader_term = state.term if state.role is Role.LEADER else terms[-1]
        if terms[-1] != leader_term:
            self.fail(
                "OwnTermCommits",
                f"the leader of term {leader_term} committed by counting replicas of term {terms[-1]}",
            )
        elif terms[0] != leader_term:
            self._counters["old term committed"] += 1
        self._committed += terms
        self._committed_in += [leader_term] * len(terms)
        for other in self._nodes.values():
            if _is_leader(other) and other.raw.state.term > leader_term:
                self._check_leader_completeness(other)

    def on_apply(self, node: Node, entry: Entry, outcome: object) -> None:
        """Check that all nodes apply the same committed entry at an index, with an equal ``outcome``."""
        self.check_commit(node)
        index = entry.index
        if index > self._commits[node.id]:
            self.fail(
                "StateMachineSafety", f"node {node.id} applied uncommitted entry {index}", [node.id], [index]
            )
        first, expected = self._applied.setdefault(index, (node.id, (entry, outcome)))
        if (entry, outcome) != expected:
            self.fail(
                "StateMachineSafety",
                f"nodes {node.id} and {first} diverged at entry {index}",
                [node.id, first],
                [index],
            )

    # Messages.

    def on_send(self, node: Node, message: Message) -> None:
        """Check that the node may send a message, and that everything it promises is durable."""
        term = message.term
        match message:
            case RequestVote(pre_vote=True):
                term -= 1  # a pre-vote is for the next term
                self._check_vote_request(node, message)
            case RequestVote():
                self._check_vote(node, term, node.id)
                self._check_vote_request(node, message)
            case RequestVoteReply(pre_vote=True, granted=True):
                return
            case RequestVoteReply(granted=True):
                self._check_vote(node, term, message.receiver)
            case AppendEntriesReply(success=True) | InstallSnapshotReply(success=True):
                self._check_acknowledgement(node, message)
            case AppendEntries() | InstallSnapshot() | TimeoutNow():
                self._check_is_leader(node, term)
                self._check_own_term_first(message)
            case _:
                pass
        self._require_durable(self.disks[node.id].hard_state.term >= term, message)
        self._sent_terms[node.id] = max(self._sent_terms.get(node.id, 0), term)

    def _check_own_term_first(self, message: AppendEntries | InstallSnapshot | TimeoutNow) -> None:
        """Check that a follower is sent entries or snapshots from older terms only after it has replied in this one.

        Recovery from a torn write depends on this (docs/internals/raft.md#torn-writes-and-the-term).
        """
        match message:
            case AppendEntries(entries=[first, *_]):
                oldest_term = first.term
            case InstallSnapshot():
                oldest_term = message.snapshot.term
            case _:
                return
        if oldest_term < message.term and self._sent_terms.get(message.receiver, 0) < message.term:
            self.fail(
                "OwnTermFirst",
                f"leader {message.sender} sent data from term {oldest_term} to node {message.receiver}, "
                f"which has not replied in term {message.term}",
                [message.sender, message.receiver],
            )

    def _check_vote_request(self, node: Node, request: RequestVote) -> None:
        disk = self.disks[node.id]
        is_decided = disk.hard_state.term > request.term or disk.has(disk.last_index, request.term)
        if self._group_commit and (request.pre_vote or is_decided):
            return  # a leader may have truncated the log in the same group, but this request cannot elect anyone
        self._require_durable(disk.last_index >= request.last_log_index, request)

    def _check_acknowledgement(self, node: Node, reply: AppendEntriesReply | InstallSnapshotReply) -> None:
        disk = self.disks[node.id]
        if self._group_commit and disk.hard_state.term > reply.term:
            return  # a later leader may have overwritten the entries in the same group
        self._require_durable(disk.last_index >= reply.match_index, reply)

        leader = self._nodes[reply.receiver]
        if not _is_leader(leader) or leader.raw.state.term != reply.term:
            return
        leader_log = leader.raw.state.log
        term = leader_log.term(reply.match_index)
        if term is not None and not disk.has(reply.match_index, term):
            self.fail("AcknowledgedMatches", f"the logs differ at the match index of {reply}")
        # The hint names an entry in the follower's log. A leader with the same entry treats it as an acknowledgement.
        if isinstance(reply, AppendEntriesReply) and leader_log.term(reply.hint_index) == reply.hint_term:
            self._require_durable(disk.has(reply.hint_index, reply.hint_term), reply)

    def _require_durable(self, is_durable: bool, message: Message) -> None:
        if not is_durable:
            self.fail("DurableBeforeSend", f"{message} promises state that is not durable")


def _is_leader(node: Node) -> bool:
    return node.is_up and node.raw.state.role is Role.LEADER
