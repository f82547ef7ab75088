"""A single-threaded cluster of Raft cores, with on-demand message delivery and one-way partitions.

Scenarios deliver messages in order through `settle`; `soak` injects faults.
"""

from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from random import Random
from typing import Any

from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.types import Configuration, Entry, HardState, NodeId, Proposed, ReadContext, Role
from tests.raftd.raft.oracle import Oracle
from tests.raftd.raft.peer import Peer

SETTLE_LIMIT = 100_000


class CoreCluster:
    """A simulated cluster of voters 1..n and optional learners, checked by an ``Oracle``."""

    def __init__(
        self,
        voters: int = 3,
        *,
        learners: Iterable[NodeId] = (),
        logs: Mapping[NodeId, Iterable[Entry]] | None = None,
        hard_states: Mapping[NodeId, HardState] | None = None,
        seed: int | None = None,
        **settings: Any,
    ) -> None:
        self.initial_configuration = Configuration(tuple(range(1, voters + 1)), tuple(learners))
        self.seed = seed
        self.settings = settings
        self.network: list[Message] = []
        self.streams: list[tuple[InstallSnapshot, tuple[Entry, ...]]] = []
        """Snapshots in flight, each with the applied entries that it covers."""
        self.blocked_links: set[tuple[NodeId, NodeId]] = set()
        self.should_drop: Callable[[Message], bool] = lambda message: False
        self.knows_removed: Callable[[Peer, NodeId], bool] = lambda peer, node: False
        """Whether a peer knows that a node was permanently removed, and so rejects its messages.

        Only `removal_soak` removes nodes permanently.
        """
        self.peers: dict[NodeId, Peer] = {}
        self.oracle = Oracle()
        for node in self.initial_configuration.members():
            self.add(node, (logs or {}).get(node, ()), (hard_states or {}).get(node))

    def add(self, node: NodeId, log: Iterable[Entry] = (), hard_state: HardState | None = None) -> Peer:
        """Start a node. If it is not a member, it waits until it is added."""
        seed = self.seed
        # Without a seed, node 2 times out one tick after node 1, node 3 one tick after node 2, and so on.
        jitter = (lambda n: (node - 1) % n) if seed is None else Random(f"{seed}/{node}").randrange
        peer = Peer(
            node, self.initial_configuration, log=log, hard_state=hard_state, jitter=jitter, **self.settings
        )
        peer.on_ready = self.oracle.on_ready
        peer.on_apply = self.oracle.on_apply
        peer.on_restored = self.oracle.on_restored
        peer.on_changed = self.oracle.on_changed
        peer.on_step = self.oracle.check_peer
        peer.on_transition = self.oracle.safety.on_transition
        peer.on_message = self._send
        self.peers[node] = peer
        self.oracle.on_start(peer)
        return peer

    def __getitem__(self, node: NodeId) -> Peer:
        return self.peers[node]

    def _send(self, peer: Peer, message: Message) -> None:
        self.oracle.on_message(peer, message)
        if isinstance(message, InstallSnapshot):
            if message.snapshot == peer.disk.snapshot:
                self.streams.append((message, peer.disk.content))
            else:  # a newer snapshot has replaced this one, so it can no longer be sent
                peer.raw.report_snapshot(message.receiver, False)
        else:
            self.network.append(message)

    # Events.

    def elect(self, node: NodeId) -> "CoreCluster":
        """Elect a node and deliver all messages."""
        self[node].campaign()
        self.settle()
        assert self[node].role is Role.LEADER, f"{node} was not elected: {self}"
        return self

    def tick(self, count: int = 1, only: Iterable[NodeId] | None = None) -> None:
        """Tick all nodes, or only these, and deliver everything after each tick."""
        for _ in range(count):
            for node in self.peers if only is None else only:
                if self[node].is_up:
                    self[node].tick()
            self.settle()

    def settle(self) -> None:
        """Deliver messages and complete writes until the cluster is quiescent."""
        self._process_ready()
        for _ in range(SETTLE_LIMIT):
            if self.network:
                self.deliver(0)
            elif self.streams:
                self.finish_snapshot(0)
                self._process_ready()
            else:
                for peer in self._up():
                    self.oracle.check_peer(peer)
                return
        raise AssertionError(f"the cluster did not become quiescent: {self.network[:10]}")

    def _process_ready(self) -> None:
        for peer in self._up():
            peer.process_ready()

    def deliver_messages(self) -> None:
        """Deliver all messages, but leave snapshots in flight."""
        while self.network:
            self.deliver(0)

    def take_messages(self) -> list[Message]:
        """Remove the in-flight messages from the network and return them."""
        messages, self.network = self.network, []
        return messages

    def deliver(self, position: int) -> None:
        """Deliver one message, unless it is lost."""
        message = self.network.pop(position)
        if not self.is_unreachable(message):
            self[message.receiver].step(message)

    def finish_snapshot(self, position: int, *, fails: bool = False) -> None:
        """Deliver a snapshot unless its stream breaks, and report the result to the sender."""
        message, content = self.streams.pop(position)
        sender, receiver = self[message.sender], self[message.receiver]
        arrives = not (fails or self.is_unreachable(message) or not sender.is_up)
        if arrives:
            receiver.receive(message, content)
        if sender.is_up:
            sender.raw.report_snapshot(message.receiver, arrives)

    def is_unreachable(self, message: Message) -> bool:
        """Return whether the message would be lost if it were delivered now."""
        peer = self.peers.get(message.receiver)
        if peer is None or not peer.is_up or (message.sender, message.receiver) in self.blocked_links:
            return True
        return self.should_drop(message) or self.knows_removed(peer, message.sender)

    def propose(self, node: NodeId, *payloads: bytes) -> None:
        self[node].propose(*payloads)
        self.settle()

    def change(self, node: NodeId, *changes: str) -> Proposed:
        """Propose a membership change in `parse_change` shorthand, then deliver all messages."""
        proposed = self[node].change(*changes)
        self.settle()
        return proposed

    def read(self, node: NodeId, context: ReadContext) -> None:
        """Request a read index. The oracle checks that it covers everything committed so far."""
        self[node].raw.read_index(context)
        self.oracle.on_read_requested(self[node], context)
        self.settle()

    def block_link(self, sender: NodeId, receiver: NodeId) -> None:
        """Drop all messages in this direction."""
        self.blocked_links.add((sender, receiver))

    def isolate(self, *nodes: NodeId) -> None:
        """Partition these nodes from the rest, in both directions."""
        for inside in nodes:
            for outside in self.peers.keys() - set(nodes):
                self.block_link(inside, outside)
                self.block_link(outside, inside)

    def heal(self) -> None:
        self.blocked_links.clear()
        self.should_drop = lambda message: False

    def crash(self, *nodes: NodeId) -> None:
        for node in nodes:
            self[node].crash()

    def restart(self, *nodes: NodeId) -> None:
        for node in nodes:
            self[node].start()
            self.oracle.on_start(self[node])

    # State.

    def _up(self) -> list[Peer]:
        return [peer for peer in self.peers.values() if peer.is_up]

    def leaders(self) -> list[NodeId]:
        """Return the nodes in the leader role, sorted by term."""
        leaders = [peer for peer in self._up() if peer.role is Role.LEADER]
        return [peer.id for peer in sorted(leaders, key=lambda peer: peer.term)]

    def terms(self) -> dict[NodeId, int]:
        return {node: peer.term for node, peer in self.peers.items()}

    def logs_agree(self, nodes: Iterable[NodeId] | None = None) -> bool:
        """Return whether these nodes (by default, all running ones) have identical, fully committed logs."""
        peers = self._up() if nodes is None else [self[node] for node in nodes]
        logs = [peer.raw.state.log for peer in peers]
        # By Log Matching, which the oracle checks, equal last entries imply equal logs.
        last_entries = {(log.last_index, log.last_term) for log in logs}
        return len(last_entries) == 1 and all(log.commit == log.last_index for log in logs)

    def __repr__(self) -> str:
        return "; ".join(
            f"{peer.id}{'' if peer.is_up else ' (down)'} {peer.role} t{peer.term} commit {peer.commit} of "
            f"{_format_terms(peer.terms)} {peer.configuration}"
            for peer in self.peers.values()
        )


def _format_terms(terms: Iterable[int]) -> str:
    """Run-length encode a log's terms: [1x20, 2] is 20 entries of term 1, then one of term 2."""
    runs = [(term, len(list(run))) for term, run in groupby(terms)]
    return "[" + ", ".join(f"{term}x{count}" if count > 1 else str(term) for term, count in runs) + "]"
