"""A soak test with permanent node removal, as in a real cluster (``raftd.leader.membership``).

In `soak`, peers still accept a removed node's messages, and it may rejoin. In a real cluster, peers that know of the
removal reject them, and the node exits once a majority of the remaining voters has done so. It must not exit sooner: it
may be the only node that knows its removal is committed, in which case the others still count it as a voter and may
need its vote to elect a leader.

`run_removal_soak(seed)` is one deterministic run. For a long test:
``python -m tests.raftd.raft.removal_soak 0 10000``.
"""

import sys
from collections import Counter, defaultdict

from raftd.raft.types import Entry, NodeId
from tests.raftd.raft.peer import Peer
from tests.raftd.raft.soak import Soak, main, run_and_count

CHANGES = ("+", "-", "-+", "-+")
"""Signs for `parse_change`: add a node, remove one, or both. "-+" is listed twice to double its weight."""


class RemovalSoak(Soak):
    """One run on a small cluster whose operator mostly removes nodes."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, busy=True)
        self.removed_at: dict[NodeId, int] = {}
        """Index of the entry that removed each node."""
        self.exited: set[NodeId] = set()
        """Removed nodes that have exited and never restart."""
        self._members = set(self.cluster.initial_configuration.members())
        self._last_change = 0
        self._known_by: defaultdict[tuple[NodeId, int], set[NodeId]] = defaultdict(set)
        """Maps (removed node, start count) to the nodes that know of the removal."""
        self.cluster.knows_removed = self._knows_removed
        for peer in self.cluster.peers.values():
            peer.on_changed = self._on_changed

    def _on_changed(self, peer: Peer, entry: Entry) -> None:
        self.cluster.oracle.on_changed(peer, entry)
        if entry.index > self._last_change:  # the first node to apply this membership change
            members = set(peer.configuration.members())
            self.removed_at |= dict.fromkeys(self._members - members, entry.index)
            self._members, self._last_change = members, entry.index

    def _knows_removed(self, peer: Peer, node: NodeId) -> bool:
        return node in self.removed_at and len(peer.applied) >= self.removed_at[node]

    def _choose_changes(self, leader: Peer) -> list[str]:
        remaining = [node for node in sorted(self.cluster.peers) if not self._knows_removed(leader, node)]
        signs = self.rng.choice(CHANGES)
        nodes = self.rng.sample(remaining, min(len(remaining), len(signs)))
        return [f"{sign}{node}" for sign, node in zip(signs, nodes, strict=False)]

    def _down(self) -> list[NodeId]:
        return [node for node in super()._down() if node not in self.exited]

    def _tick(self) -> None:
        super()._tick()
        self._stop_removed()

    def _stop_removed(self) -> None:
        """Stop each removed node when a majority of the voters in its own configuration rejects its messages."""
        for node in self.removed_at:
            peer = self.cluster[node]
            if not peer.is_up:
                continue
            known_by = self._known_by[node, peer.start_count]
            known_by |= {
                other.id
                for other in self._up()
                if self._knows_removed(other, node) and (node, other.id) not in self.cluster.blocked_links
            }
            voters = set(peer.configuration.all_voters()) - {node}
            if known_by and (not voters or len(voters & known_by) > len(voters) // 2):
                peer.crash(keep_unsynced=self.rng.random() < 0.5)
                self.exited.add(node)
                self.event_counts["exited"] += 1


def run_removal_soak(seed: int, steps: int = 1000) -> Counter[str]:
    """Run one seed and return the rare event counts.

    Longer runs add little coverage, because few nodes are left to remove.
    """
    return run_and_count(RemovalSoak(seed), steps)


if __name__ == "__main__":
    main(sys.argv[1:], run_removal_soak)
