"""Connects a ``CoreCluster`` to the shared ``safety`` checks, and checks its reads, configurations and snapshots."""

from collections import Counter

from raftd.raft.messages import (
    Message,
    RequestVote,
)
from raftd.raft.ready import Ready
from raftd.raft.types import Configuration, Entry, EntryType, NodeId, ReadContext, Snapshot
from tests.raftd.raft.changes import decode_change, expected_configuration
from tests.raftd.raft.peer import Peer
from tests.raftd.raft.safety import SafetyChecker, Violation

PROPERTIES = {
    "ElectionSafety": "Election Safety",
    "LeaderAppendOnly": "Leader Append-Only",
    "LogMatching": "Log Matching",
    "LeaderCompleteness": "Leader Completeness",
    "StateMachineSafety": "State Machine Safety",
    "LinearizableReads": "Linearizable Reads",
}
"""The invariants that correspond to figure 3 and §8. The others check the rules that guarantee these."""

RARE_EVENTS = (
    "change truncated",
    "joint configuration",
    "leadership transferred",
    "old term committed",
    "pending write truncated",
    "read confirmed",
    "read dropped",
    "snapshot replaced uncommitted entries",
    "snapshot restored",
    "truncated two or more entries",
)


class Oracle:
    """Observes and checks every event in a cluster of peers.

    Attributes:
        keep_going: record violations instead of raising them, so that a run can show their consequences.
        violations: the first violation of each invariant, in order of occurrence.
        event_counts: coverage counters. Zero means that the run did not exercise the case.
    """

    def __init__(self) -> None:
        self.keep_going = False
        self.violations: dict[str, Violation] = {}
        self.event_counts = Counter(dict.fromkeys(RARE_EVENTS, 0))
        self.safety = SafetyChecker(self._report, self.event_counts)
        self._applied: dict[int, Entry] = {}
        self._configurations: dict[int, Configuration] = {}  # the expected one after each applied index
        self._min_read_indexes: dict[tuple[NodeId, ReadContext], int] = {}

    def _report(self, violation: Violation) -> None:
        self.violations.setdefault(violation.invariant, violation)
        if not self.keep_going:
            raise violation

    def on_start(self, peer: Peer) -> None:
        self.safety.disks[peer.id] = peer.disk
        self.safety.on_start(peer, peer.disk.entries.base_index, peer.disk.entries.held)

    def check_peer(self, peer: Peer) -> None:
        """Check the commit index, and that a node with an intact disk never reports lost entries."""
        if peer.raw.lost_entries is not None and not peer.disk.has_lost_entries:
            self.safety.fail("NoFalseLoss", str(peer.raw.lost_entries))
        self.safety.check_commit(peer)

    def on_ready(self, peer: Peer, ready: Ready) -> None:
        pending_index = max((write.entries[-1].index for write in peer.pending if write.entries), default=0)
        if ready.entries and ready.entries[0].index <= pending_index:
            self.event_counts["pending write truncated"] += 1
        if ready.snapshot is not None:
            if len(self.safety.logs[peer.id]) - 1 > peer.commit:
                self.event_counts["snapshot replaced uncommitted entries"] += 1
            self.safety.on_snapshot(peer, ready.snapshot.index)
        self.safety.on_write(peer, ready.entries)
        self.check_peer(peer)
        self.safety.check_role(peer)
        self._check_reads(peer, ready)

    def on_message(self, peer: Peer, message: Message) -> None:
        if isinstance(message, RequestVote) and message.transfer:
            self.event_counts["leadership transferred"] += 1
        self.safety.on_send(peer, message)

    def on_read_requested(self, peer: Peer, context: ReadContext) -> None:
        """Record the cluster's highest commit index, which this read must cover."""
        self._min_read_indexes[peer.id, context] = self.safety.commit_index

    def _check_reads(self, peer: Peer, ready: Ready) -> None:
        for read in ready.read_states:
            min_index = self._min_read_indexes.pop((peer.id, read.context))
            if read.index < min_index:
                self.safety.fail(
                    "LinearizableReads", f"{read} misses committed entry {min_index}", [peer.id], [min_index]
                )
            self.event_counts["read confirmed"] += 1
        for context in ready.reads_dropped:
            del self._min_read_indexes[peer.id, context]
            self.event_counts["read dropped"] += 1

    def on_apply(self, peer: Peer, entry: Entry) -> None:
        """Check an entry before it is applied. All nodes must apply it in the same configuration."""
        configuration = peer.configuration
        self.safety.on_apply(peer, entry, configuration)
        if entry.type is EntryType.CONF_CHANGE:
            configuration = expected_configuration(configuration, decode_change(entry.data))
        self._applied.setdefault(entry.index, entry)
        self._configurations.setdefault(entry.index, configuration)

    def on_changed(self, peer: Peer, entry: Entry) -> None:
        """Check a node that has applied a membership change."""
        if peer.configuration.outgoing:
            self.event_counts["joint configuration"] += 1
        self._check_configuration(peer, entry.index)
        self.check_peer(peer)
        self.safety.check_role(peer)

    def on_restored(self, peer: Peer, snapshot: Snapshot) -> None:
        """Check that restoring a snapshot yields the same state and configuration as replaying its entries."""
        self.event_counts["snapshot restored"] += 1
        if peer.applied != [self._applied[index] for index in range(1, snapshot.index + 1)]:
            self.safety.fail("SnapshotEqualsReplay", f"{snapshot} differs from the applied entries")
        self._check_configuration(peer, snapshot.index)

    def _check_configuration(self, peer: Peer, index: int) -> None:
        expected = self._configurations[index]
        if peer.configuration != expected:
            self.safety.fail(
                "SameConfiguration", f"node {peer.id} has {peer.configuration}, expected {expected}"
            )
