"""Observes a cluster and checks the safety properties from figure 3 of the Raft paper.

The oracle sees every disk, log and message, and does not trust the core's own decisions.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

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
from raftd.raft.quorum import has_quorum
from raftd.raft.ready import Ready, Transition
from raftd.raft.types import Configuration, Entry, EntryType, NodeId, ReadContext, Role, Snapshot
from tests.raftd.raft.changes import decode_change, expected_configuration
from tests.raftd.raft.peer import Peer

PROPERTIES = {
    "OneLeaderPerTerm": "Election Safety",
    "LeaderAppendOnly": "Leader Append-Only",
    "LogMatching": "Log Matching",
    "LeaderComplete": "Leader Completeness",
    "SameApply": "State Machine Safety",
    "ReadFresh": "Linearizable Reads",
}
"""The invariants that correspond to figure 3 and §8. The others check the rules that guarantee these."""


class Violation(AssertionError):
    """An invariant violation. The message starts with the invariant's name and a colon.

    Attributes:
        nodes: the nodes involved.
        entries: the log indexes involved.
    """

    def __init__(self, text: str, nodes: Iterable[NodeId] = (), entries: Iterable[int] = ()) -> None:
        super().__init__(text)
        self.name = text.partition(":")[0]
        self.nodes = tuple(nodes)
        self.entries = tuple(entries)


class Position(NamedTuple):
    """An entry's term and the hash of the log up to it."""

    term: int
    chain: int


class Oracle:
    """A global view of the cluster, updated and checked on every event."""

    def __init__(self, peers: Mapping[NodeId, Peer]) -> None:
        self._peers = peers
        self.keep_going = False
        """Record violations instead of raising them, so that a run can show their consequences."""
        self.violations: dict[str, Violation] = {}
        """The first violation of each invariant, by name, in order of occurrence."""
        self._leaders: dict[int, NodeId] = {}
        self._votes: dict[tuple[NodeId, int], NodeId] = {}
        self._chains: dict[tuple[int, int], int] = {}
        """Maps an entry's (index, term) to the hash of the log up to it."""
        self._logs: dict[NodeId, list[Position]] = {}
        """Each node's log as it will be once pending writes complete."""
        self._prefix: list[Position] = []
        """The committed entries that at least one node has applied."""
        self._applied: dict[int, tuple[int, bytes]] = {}
        self._first_to_apply: dict[int, NodeId] = {}
        self._committed: dict[int, tuple[int, int]] = {}
        """Maps a leader's term to the (index, term) of the last entry that it committed."""
        self._commits: dict[NodeId, int] = {}
        self._changes: dict[NodeId, list[int]] = {}
        """The indexes of the CONF_CHANGE entries in each node's log."""
        self._configurations: dict[int, Configuration] = {}
        """Maps a CONF_CHANGE entry's index to the configuration before it."""
        self._reads: dict[tuple[NodeId, ReadContext], int] = {}
        self._sent_terms: dict[NodeId, int] = {}
        self.event_counts = dict.fromkeys(
            (
                "read confirmed",
                "read dropped",
                "long tail truncated",
                "tail in flight truncated",
                "old term committed",
                "change truncated",
                "joint",
                "handed over",
                "snapshot restored",
                "snapshot over a tail",
            ),
            0,
        )
        """Coverage counters for rare events. Zero means that the run did not exercise the case."""

    def _report(self, text: str, nodes: Iterable[NodeId] = (), entries: Iterable[int] = ()) -> None:
        violation = Violation(text, nodes, entries)
        self.violations.setdefault(violation.name, violation)
        if not self.keep_going:
            raise violation

    def started(self, peer: Peer) -> None:
        """Check a restarted node's log, and that its term is at least the highest that it has sent."""
        self._reset_log(peer.id, peer.disk.entries.base_index)
        self._commits[peer.id] = 0
        self._extend(peer.id, peer.disk.entries.held)
        durable = peer.disk.hard_state.term
        if durable < self._sent_terms.get(peer.id, 0):
            self._report(f"TermMonotone: {peer.id} restarted in term {durable}")
        self._reads = {key: floor for key, floor in self._reads.items() if key[0] != peer.id}

    def on_ready(self, peer: Peer, ready: Ready) -> None:
        """Check a Ready's entries and reads, and the invariants of `check_peer`."""
        if ready.entries and any(
            other.entries and other.entries[-1].index >= ready.entries[0].index for other in peer.pending
        ):
            self.event_counts["tail in flight truncated"] += 1
        if ready.snapshot is not None:
            self.event_counts["snapshot over a tail"] += len(self._logs[peer.id]) > self._commits[peer.id]
            self._reset_log(peer.id, ready.snapshot.index)
        if peer.role is Role.LEADER:
            self._check_append_only(peer, ready)
        self._extend(peer.id, ready.entries)
        self.check_peer(peer)
        self._check_voter(peer)
        changes = self._changes[peer.id]
        if len(changes) >= 2 and peer.commit < changes[-2]:
            self._report(
                f"OneChange: {peer.id} has changes at {changes} and has committed only {peer.commit}"
            )
        for read in ready.read_states:
            floor = self._reads.pop((peer.id, read.context))
            if read.index < floor:
                self._report(
                    f"ReadFresh: {read}, but {floor} was committed when it was asked", [peer.id], [floor]
                )
            self.event_counts["read confirmed"] += 1
        for context in ready.reads_dropped:
            del self._reads[peer.id, context]
            self.event_counts["read dropped"] += 1

    def _check_append_only(self, leader: Peer, ready: Ready) -> None:
        index = ready.entries[0].index if ready.entries else leader.raw.state.log.last_index + 1
        if index <= len(self._logs[leader.id]):
            self._report(
                f"LeaderAppendOnly: {leader.id} replaces or deletes its entry {index}", [leader.id], [index]
            )

    def on_apply(self, peer: Peer, entry: Entry) -> None:
        """Check that all nodes apply the same entry at an index, with the same configuration."""
        self.check_peer(peer)
        content = (entry.term, entry.data)
        if entry.index == len(self._prefix) + 1:
            self._prefix.append(Position(entry.term, self._chains[entry.index, entry.term]))
        first = self._first_to_apply.setdefault(entry.index, peer.id)
        known = self._applied.setdefault(entry.index, content)
        if known != content:
            self._report(
                f"SameApply: {peer.id} applies {content} at {entry.index}, another node applied {known}",
                [peer.id, first],
                [entry.index],
            )
        if entry.type is EntryType.CONF_CHANGE:
            configuration = self._configurations.setdefault(entry.index, peer.configuration)
            if configuration != peer.configuration:
                self._report(
                    f"SameApply: before {entry.index} {peer.id} has {peer.configuration}, another {configuration}",
                    [peer.id],
                    [entry.index],
                )

    def on_restored(self, peer: Peer, snapshot: Snapshot) -> None:
        """Check that restoring a snapshot yields the same state and configuration as replaying its entries."""
        self.event_counts["snapshot restored"] += 1
        assert [entry.index for entry in peer.applied] == list(range(1, snapshot.index + 1))
        for entry in peer.applied:
            if self._applied[entry.index] != (entry.term, entry.data):
                self._report(f"SnapshotEqualsReplay: entry {entry.index} differs in {snapshot}")
        # `_configurations` holds the configuration before each change, so apply the snapshot's last change to it.
        before = [index for index in self._configurations if index <= snapshot.index]
        if before:
            last = peer.applied[max(before) - 1]
            configuration = expected_configuration(self._configurations[last.index], decode_change(last.data))
            if peer.configuration != configuration:
                self._report(f"SameConfiguration: {peer.id} has {peer.configuration}, not {configuration}")

    def on_changed(self, peer: Peer, entry: Entry) -> None:
        """Check the configuration after a change."""
        configuration = expected_configuration(self._configurations[entry.index], decode_change(entry.data))
        if peer.configuration != configuration:
            self._report(f"SameConfiguration: {peer.id} has {peer.configuration}, not {configuration}")
        self.event_counts["joint"] += bool(configuration.outgoing)
        self.check_peer(peer)
        self._check_voter(peer)

    def on_transition(self, peer: Peer, transition: Transition) -> None:
        """Check that a new leader has all committed entries, and that no node campaigns with a stale configuration."""
        if transition.role is Role.LEADER:
            self.check_peer(peer)
        if transition.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            log, written = peer.raw.state.log, self._logs[peer.id]
            unapplied = [
                index
                for index in self._changes[peer.id]
                # A leader may have overwritten the entry since the last `Ready`.
                if log.applied < index <= peer.commit and log.term(index) in (None, written[index - 1].term)
            ]
            if unapplied:
                self._report(
                    f"CampaignAfterApply: {peer.id} starts an election and has not applied {unapplied}"
                )

    def _check_voter(self, peer: Peer) -> None:
        if peer.role is not Role.FOLLOWER and (not peer.configuration.is_voter(peer.id)):
            self._report(
                f"OnlyVotersCampaign: {peer.id} is a {peer.role} and does not vote in {peer.configuration}"
            )

    def check_peer(self, peer: Peer) -> None:
        """Check the invariants CommitMonotone, OneLeaderPerTerm, LeaderComplete, QuorumsMeet, and NoFalseLoss.

        NoFalseLoss: no message, however late, makes a node with an intact disk believe that it has lost entries.
        """
        if peer.raw.lost_entries is not None and (not peer.disk.has_lost):
            self._report(f"NoFalseLoss: {peer.raw.lost_entries}")
        before, commit = self._commits[peer.id], peer.commit
        if commit < before:
            self._report(f"CommitMonotone: the commit index of {peer.id} fell from {before} to {commit}")
        self._commits[peer.id] = commit
        if peer.role is not Role.LEADER:
            if commit > before:
                self._check_commit_term(peer)
            return
        if peer.term not in self._leaders:
            self._leaders[peer.term] = peer.id
            for term, position in self._committed.items():
                if term < peer.term:
                    self._check_leader_has(peer, *position)
        leader = self._leaders[peer.term]
        if leader != peer.id:
            self._report(
                f"OneLeaderPerTerm: {leader} and {peer.id} both lead term {peer.term}", [leader, peer.id]
            )
        if commit > before:
            self._check_commit(peer, before, commit)

    def _check_commit_term(self, peer: Peer) -> None:
        """Check CommitWithinTerm: a commit index covers only entries that were committed by the node's term."""
        term = min((term for term, (index, _) in self._committed.items() if index >= peer.commit), default=0)
        if term > peer.term:
            self._report(f"CommitWithinTerm: {peer.id} is in term {peer.term} with a commit from term {term}")

    def _check_leader_has(self, leader: Peer, index: int, term: int) -> None:
        log = leader.raw.state.log
        if index >= log.first_index and log.term(index) != term:
            self._report(
                f"LeaderComplete: {leader.id} ({leader.term}) lacks {index}@{term}",
                [leader.id, *self._locations(index, term)],
                [index],
            )

    def _locations(self, index: int, term: int) -> list[NodeId]:
        """Return the nodes whose logs have this entry."""
        return [node for node, log in self._logs.items() if len(log) >= index and log[index - 1].term == term]

    def _check_commit(self, leader: Peer, before: int, index: int) -> None:
        log = leader.raw.state.log
        term = log.term(index)
        assert term is not None
        if term != leader.term:
            # A leader must not commit an entry from an earlier term by counting replicas (Raft §5.4.2). An earlier
            # leader must therefore have committed it, which this node learned as a follower just before its election.
            highest = max((known for known, _ in self._committed.values()), default=0)
            if index > highest:
                self._report(
                    f"OwnTermCommits: {leader.id} committed {index}@{term} by counting in term {leader.term}",
                    [leader.id],
                    [index],
                )
                self._record_commit(leader, index, term)
            return
        locations = [
            peer.id
            for peer in self._peers.values()
            if peer.disk.entries.base_index > index
            or (peer.disk.entries.last_index >= index and peer.disk.entries.term(index) == term)
        ]
        if not has_quorum(leader.configuration, locations):
            self._report(f"QuorumsMeet: {index}@{term} is durable only at {locations}")
        self.event_counts["old term committed"] += any(
            log.term(i) != term for i in range(max(before + 1, log.first_index), index)
        )
        self._record_commit(leader, index, term)

    def _record_commit(self, leader: Peer, index: int, term: int) -> None:
        self._committed[leader.term] = (index, term)
        for peer in self._peers.values():
            if peer.is_up and peer.role is Role.LEADER and peer.term > leader.term:
                self._check_leader_has(peer, index, term)

    def on_message(self, peer: Peer, message: Message) -> None:
        """Check that everything a message promises is durable, and that the node votes once per term."""
        disk = peer.disk.hard_state
        if not (isinstance(message, RequestVote | RequestVoteReply) and message.pre_vote):
            if message.term > disk.term:
                self._report(f"DurableBeforeSend: {message}, but the disk has {disk}")
            self._sent_terms[peer.id] = max(self._sent_terms.get(peer.id, 0), message.term)
        match message:
            case RequestVote():
                self.event_counts["handed over"] += message.transfer
                if not message.pre_vote:
                    self._check_vote(peer, message.term, peer.id)
                disk_end = peer.disk.entries.last_index
                if disk_end < message.last_log_index:
                    self._report(f"DurableBeforeSend: {message}, but the disk ends at {disk_end}")
            case RequestVoteReply(pre_vote=False, granted=True):
                self._check_vote(peer, message.term, message.receiver)
            case AppendEntriesReply(success=True) | InstallSnapshotReply(success=True):
                self._check_ack(peer, message)
            case AppendEntries() | InstallSnapshot() | TimeoutNow():
                leader = self._leaders[message.term]
                if leader != peer.id:
                    self._report(
                        f"OneLeaderPerTerm: {peer.id} acts as the leader of term {message.term}, but {leader} leads it",
                        [leader, peer.id],
                    )
            case _:
                pass

    def _check_vote(self, peer: Peer, term: int, candidate: NodeId) -> None:
        known = self._votes.setdefault((peer.id, term), candidate)
        if known != candidate:
            self._report(
                f"VoteOnce: {peer.id} voted for {known} and {candidate} in {term}",
                [peer.id, known, candidate],
            )
        disk = peer.disk.hard_state
        if disk.term <= term and (disk.term, disk.vote) != (term, candidate):
            self._report(
                f"DurableBeforeSend: {peer.id} sends a vote for {candidate} in term {term}, but its disk has {disk}"
            )

    def _check_ack(self, peer: Peer, message: AppendEntriesReply | InstallSnapshotReply) -> None:
        index, disk = message.match_index, peer.disk.entries
        if disk.last_index < index:
            self._report(f"DurableBeforeSend: {message}, but the disk ends at {disk.last_index}")
        leader = self._peers[message.receiver]
        leads = leader.is_up and leader.role is Role.LEADER and leader.term == message.term
        if leads and index >= disk.base_index:
            known = leader.raw.state.log.term(index)
            if known not in (None, disk.term(index)):
                self._report(f"AcknowledgedMatches: {message}, but the logs differ there")
        if not leads or not isinstance(message, AppendEntriesReply) or message.hint_index < disk.first_index:
            return
        # The hint names an entry in the follower's log. A leader with the same entry treats it as an acknowledgement.
        if leader.raw.state.log.term(message.hint_index) == message.hint_term:
            if disk.last_index < message.hint_index:
                self._report(f"DurableBeforeSend: {message}")
            if disk.term(message.hint_index) != message.hint_term:
                self._report(f"DurableBeforeSend: {message}")

    def on_read_requested(self, peer: Peer, context: ReadContext) -> None:
        """Record the cluster's highest commit index, which this read must cover."""
        self._reads[peer.id, context] = max(index for index, _ in [(0, 0), *self._committed.values()])

    def _reset_log(self, node: NodeId, index: int) -> None:
        """Reset a node's log to the prefix covered by a snapshot."""
        self._logs[node] = self._prefix[:index]
        self._changes[node] = sorted(each for each in self._configurations if each <= index)

    def _extend(self, node: NodeId, entries: Iterable[Entry]) -> None:
        """Check LogMatching: if two logs have an entry with the same index and term, they are equal up to it."""
        log, changes = self._logs[node], self._changes[node]
        for entry in entries:
            if entry.index <= len(log):
                self.event_counts["long tail truncated"] += len(log) > entry.index
                del log[entry.index - 1 :]
                while changes and changes[-1] >= entry.index:
                    changes.pop()
                    self.event_counts["change truncated"] += 1
            assert entry.index == len(log) + 1, f"NoGap: {node} writes {entry} after {len(log)}"
            chain = hash((log[-1].chain if log else 0, entry.term, entry.index, entry.data))
            known = self._chains.setdefault((entry.index, entry.term), chain)
            if known != chain:
                self._report(
                    f"LogMatching: the log up to {entry} at {node} differs from other nodes",
                    [node, *self._locations(entry.index, entry.term)],
                    [entry.index],
                )
            log.append(Position(entry.term, chain))
            if entry.type is EntryType.CONF_CHANGE:
                changes.append(entry.index)
