"""A replicated key-value store built on ``raftd.raft`` alone. It needs no cluster: ``python key_value.py``.

The Raft core is sans-I/O: a host feeds it ticks and messages, and processes each ``Ready`` that it returns. ``Node`` is
a minimal host; ``raftd/node/loop.py`` is the real one. This example models the disk as a list and the network as a
queue, and omits snapshots and membership changes.
"""

import itertools
import json
import random
from collections import deque
from collections.abc import Callable, Sequence

from raftd.raft.messages import Message
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Ready
from raftd.raft.types import Config, Configuration, Entry, HardState, NodeId, ReadContext, Role

MEMBERS = Configuration(voters=(1, 2, 3))


class Disk:
    """Persistent state: the term, the vote and the log. The core reads it as a ``LogReader``."""

    first_index = 1

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.log: list[Entry] = []

    def write(self, ready: Ready) -> None:
        if ready.entries:  # new entries overwrite any conflicting suffix
            self.log[ready.entries[0].index - 1 :] = ready.entries
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state

    @property
    def last_index(self) -> int:
        return len(self.log)

    def term(self, index: int) -> int:
        return self.log[index - 1].term if index else 0

    def entries(self, low: int, high: int, max_bytes: int) -> Sequence[Entry]:
        return self.log[low - 1 : high - 1][:1]  # a single entry is exempt from max_bytes


class Node:
    """One Raft core with its disk, and the dictionary that it replicates."""

    def __init__(self, node_id: NodeId) -> None:
        self.id = node_id
        self.disk = Disk()
        config = Config(node_id, jitter=random.Random(node_id).randrange)  # deterministic timeouts
        self.raft = RawNode(config, MEMBERS, self.disk.hard_state, self.disk)
        self.values: dict[str, str] = {}
        self.applied = 0
        self.confirmed_reads: dict[ReadContext, int] = {}  # read index per request
        self.dropped_reads: set[ReadContext] = set()

    def process_ready(self, network: deque[Message]) -> None:
        """Process each Ready in the order specified by ``raftd/raft/ready.py``."""
        while self.raft.has_ready():
            ready = self.raft.ready()
            network.extend(ready.messages)  # safe to send before the write
            self.disk.write(ready)
            network.extend(ready.messages_after_persist)  # votes and acknowledgements need the write
            self.raft.persisted(ready.number)
            for entry in ready.committed_entries:
                if entry.data:  # skip a new leader's no-op
                    self.values.update(json.loads(entry.data))
                self.applied = entry.index
                self.raft.applied(entry.index)
            self.confirmed_reads.update((read.context, read.index) for read in ready.read_states)
            self.dropped_reads.update(ready.reads_dropped)


class Cluster:
    """Three nodes, their network and their clock. Messages to and from the ``isolated`` node are dropped."""

    def __init__(self) -> None:
        self.nodes = {node_id: Node(node_id) for node_id in MEMBERS.voters}
        self.network: deque[Message] = deque()
        self.isolated: NodeId | None = None
        self.read_ids = itertools.count()

    def run_until(self, done: Callable[[], object]) -> None:
        """Tick until ``done`` returns true. Each message takes one tick."""
        while not done():
            while self.network:
                message = self.network.popleft()
                if self.isolated not in (message.sender, message.receiver):
                    self.nodes[message.receiver].raft.step(message)
            for node in self.nodes.values():
                node.raft.tick()
                node.process_ready(self.network)

    def leaders(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.raft.status().role is Role.LEADER]

    def put(self, leader: Node, key: str, value: str) -> bool:
        """Propose a write. Return whether it was committed: a later leader can overwrite the entry."""
        proposed = leader.raft.propose(json.dumps({key: value}).encode())
        self.run_until(lambda: leader.applied >= proposed.index)
        return leader.disk.term(proposed.index) == proposed.term

    def get(self, leader: Node, key: str) -> str | None:
        """Read linearizably (thesis §6.4). Return None if no quorum confirms this node's leadership."""
        read = next(self.read_ids)
        leader.raft.read_index(read)
        self.run_until(lambda: read in leader.confirmed_reads or read in leader.dropped_reads)
        if read in leader.dropped_reads:
            return None
        self.run_until(lambda: leader.applied >= leader.confirmed_reads[read])
        return leader.values[key]


def main() -> None:
    cluster = Cluster()
    cluster.run_until(cluster.leaders)
    [old] = cluster.leaders()
    print(f"node {old.id} is the leader and writes red:", cluster.put(old, "colour", "red"))

    cluster.isolated = old.id
    print(f"node {old.id} is partitioned and reads:", cluster.get(old, "colour"))

    cluster.run_until(cluster.leaders)
    [new] = cluster.leaders()
    print(f"node {new.id} is the leader and reads:", cluster.get(new, "colour"))
    print(f"node {new.id} writes blue:", cluster.put(new, "colour", "blue"))
    print(f"node {old.id} still has:", old.values)

    cluster.isolated = None
    cluster.run_until(lambda: old.applied == new.applied)
    print(f"node {old.id} has rejoined and has:", old.values)


if __name__ == "__main__":
    main()
