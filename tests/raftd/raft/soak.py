"""Random fault injection checked by ``oracle``, followed by a fault-free phase in which the cluster must recover.

`soak(seed)` is one deterministic run. For a long test: ``python -m tests.raftd.raft.soak 0 10000``.
"""

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from random import Random

from msgspec.structs import replace

from raftd.raft.messages import AppendEntries, Message, RequestVote
from raftd.raft.types import NodeId, ProposalDropped, Role
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer

FAULTS = (
    "reorder",
    "drop",
    "duplicate",
    "replay",
    "crash",
    "disconnect",
    "isolate",
    "slow disk",
    "unreachable",
    "stall",
    "campaign",
    "slow apply",
    "new term",
)
TERM_EVENTS = (
    "crash after learning a term and a commit together",
    "term adopted from a pre-vote",
    "torn write with a newer term",
)
"""Rare events that need a node whose durable term lags. The fault "new term" aims at them."""
REPLAY_COUNT = 50
NETWORK_LIMIT = 400
FAILOVER_TICKS = 50
HEAL_PROBABILITY = 0.25
"""The probability that the network heals after a fault.

It is low so that some partitions outlast an election, and both sides append entries.
"""


def _observable_state(peer: Peer) -> tuple[object, ...]:
    state = peer.raw.state
    return state.role, state.term, state.leader, len(state.messages), len(state.held)


def _clocks(peer: Peer) -> tuple[int, int, int]:
    state = peer.raw.state
    return state.ticks, state.election_elapsed, state.heartbeat_elapsed


def _tick_and_check(peer: Peer) -> None:
    """Tick a peer. If the core declared the tick quiet, check that skipping it is equivalent."""
    is_quiet = peer.raw.quiet_ticks() > 0
    state_before = _observable_state(peer)
    clocks_before = _clocks(peer)
    peer.raw.tick()
    if not is_quiet:
        return
    assert _observable_state(peer) == state_before, "a quiet tick had an effect"

    clocks_after = _clocks(peer)
    state = peer.raw.state
    state.ticks, state.election_elapsed, state.heartbeat_elapsed = clocks_before
    peer.raw.skip_ticks(1)
    assert _clocks(peer) == clocks_after, "skip_ticks() and tick() advance the clocks differently"


class Soak:
    """One run. The seed selects the size, the settings and a subset of the faults (swarm testing).

    ``busy`` makes the operator much more active on small clusters, which finds membership change bugs sooner.
    """

    def __init__(self, seed: int, *, busy: bool = False) -> None:
        self.rng = rng = Random(seed)
        self.seed = seed
        self.busy = busy
        voters = rng.choice((1, 2, 3) if busy else (1, 2, 3, 3, 3, 4, 5, 5, 5))
        learners = (voters + 1,) if rng.random() < 0.25 else ()
        self.cluster = CoreCluster(
            voters,
            learners=learners,
            seed=seed,
            heartbeat_ticks=rng.choice((1, 2, 3)),
            max_message_bytes=rng.choice((1, 60, 200, 100_000)),
            max_inflight_messages=rng.choice((1, 2, 3, 100)),
            max_inflight_bytes=rng.choice((1, 100, 100_000)),
            max_uncommitted_bytes=rng.choice((20, 1000)),
            max_committed_bytes_per_ready=rng.choice((1, 100, 100_000)),
            pre_vote=rng.random() < 0.7,
            check_quorum=rng.random() < 0.8,
        )
        self.spares = rng.choice((1, 2, 3) if busy else (0, 0, 1, 2, 3))
        """The number of nodes that start as non-members. Membership changes only if there are any."""
        for node in range(self.spares):
            self.cluster.add(voters + len(learners) + 1 + node)
        self.compacts = rng.random() < (0.9 if busy else 0.6)
        """Whether snapshots are taken and the log is compacted."""
        self.faults = {fault for fault in FAULTS if rng.random() < 0.5}
        self.slow: set[NodeId] = set()
        """Nodes whose disk is currently slow enough for elections to happen during a write."""
        self.replay_buffer: list[Message] = []
        self.request_count = 0
        self.event_counts: Counter[str] = Counter(dict.fromkeys(TERM_EVENTS, 0))

    def run(self, steps: int = 3000) -> None:
        """Run with faults, then without."""
        for peer in self.cluster.peers.values():
            peer.auto_persist = False
        for _ in range(steps):
            self._step()
        self._check_recovery()

    def _step(self) -> None:
        weights = {
            self._tick: 14,
            self._deliver: 40,
            self._process_ready: 20,
            self._persist: 20,
            self._apply: 10,
            self._send_request: 8,
            self._administer: 8 if self.busy else 2,
            self._inject_fault: 3 if self.busy else 1.5,
        }
        [action] = self.rng.choices(list(weights), list(weights.values()))
        action()

    def _up(self) -> list[Peer]:
        return [peer for peer in self.cluster.peers.values() if peer.is_up]

    def _down(self) -> list[NodeId]:
        """Return the stopped nodes that may restart."""
        return [node for node, peer in self.cluster.peers.items() if not peer.is_up]

    def _choose_peer(self) -> Peer | None:
        up = self._up()
        return self.rng.choice(up) if up else None

    def _tick(self) -> None:
        for peer in self._up():
            if self.rng.random() < 0.8:
                _tick_and_check(peer)

    def _deliver(self) -> None:
        network, rng = self.cluster.network, self.rng
        if self.cluster.streams and rng.random() < 0.1:
            position = rng.randrange(len(self.cluster.streams))
            fails = rng.random() < 0.3
            self.event_counts["snapshot failed"] += fails
            self.cluster.finish_snapshot(position, fails=fails)
        for _ in range(min(len(network), rng.randrange(1, 8))):
            position = rng.randrange(len(network)) if "reorder" in self.faults and rng.random() < 0.3 else 0
            message = network[position]
            if len(self.replay_buffer) < REPLAY_COUNT:
                self.replay_buffer.append(message)
            else:
                self.replay_buffer[rng.randrange(REPLAY_COUNT)] = message
            if "drop" in self.faults and rng.random() < 0.1:
                network.pop(position)
                continue
            if "duplicate" in self.faults and rng.random() < 0.1:
                network.append(message)
            self._step_message(network.pop(position))
        del network[NETWORK_LIMIT:]

    def _step_message(self, message: Message) -> None:
        peer = self.cluster[message.receiver]
        if self.cluster.is_unreachable(message):
            return
        term, commit = peer.term, peer.commit
        peer.raw.step(message)
        self.cluster.oracle.check_peer(peer)
        if isinstance(message, AppendEntries) and not message.entries and not message.heartbeat:
            self.event_counts["empty append"] += 1
        if isinstance(message, RequestVote) and message.pre_vote and peer.term > term:
            self.event_counts["term adopted from a pre-vote"] += 1
        if "new term" in self.faults and peer.term > peer.disk.hard_state.term:
            learned_both = peer.term > term and peer.commit > commit
            if self.rng.random() < (0.8 if learned_both else 0.2):
                self.event_counts["crash after learning a term and a commit together"] += learned_both
                self._crash_in_new_term(peer)

    def _crash_in_new_term(self, peer: Peer) -> None:
        """Let a node get as far as it can without its new term on disk, then crash and restart it."""
        while peer.raw.has_ready():
            peer.take_ready()
        peer.apply(len(peer.unapplied))
        if self.compacts and peer.can_snapshot():
            peer.take_snapshot(keep=self.rng.randrange(8))
        self._crash(peer)
        self.cluster.restart(peer.id)
        self.cluster.oracle.check_peer(peer)
        # A pre-vote may now tell it a commit that it has lost, from a term that it has not reached.
        if self.rng.random() < 0.5:
            self.rng.choice(self._up()).raw.campaign()

    def _process_ready(self) -> None:
        for peer in self._up():
            if self.rng.random() < 0.5 and peer.raw.has_ready():
                peer.take_ready()

    def _persist(self) -> None:
        for peer in self._up():
            probability = 0.02 if peer.id in self.slow else 0.5
            if peer.pending and self.rng.random() < probability:
                for _ in range(self.rng.randrange(1, len(peer.pending) + 1)):
                    peer.persist()

    def _send_request(self) -> None:
        leaders = self.cluster.leaders()
        if not leaders:
            return
        peer = self.cluster[self.rng.choice(leaders)]
        self.request_count += 1
        if self.rng.random() < 0.3:
            peer.raw.read_index(self.request_count)
            self.cluster.oracle.on_read_requested(peer, self.request_count)
            return
        try:
            peer.raw.propose_batch([b"%d" % self.request_count] * self.rng.choice((1, 1, 3)))
        except ProposalDropped:
            self.event_counts["quota"] += 1

    def _apply(self) -> None:
        for peer in self._up():
            if not peer.auto_apply and self.rng.random() < 0.3:
                peer.apply(self.rng.randrange(1, 4))
            if self.compacts and peer.can_snapshot() and self.rng.random() < 0.1:
                peer.take_snapshot(keep=self.rng.randrange(8))
                self.event_counts["compacted"] += 1

    def _administer(self) -> None:
        """Attempt a membership change or a leadership transfer."""
        leaders = self.cluster.leaders()
        if not leaders:
            return
        peer = self.cluster[self.rng.choice(leaders)]
        if self.rng.random() < 0.3:
            peer.raw.transfer_leadership(self.rng.choice(peer.configuration.voters))
            return
        if not self.spares:
            return
        changes = self._choose_changes(peer)
        with suppress(ProposalDropped):
            proposed = peer.change(*changes)
            is_accepted = peer.raw.state.pending_change == proposed.index
            self.event_counts["change" if is_accepted else "change rejected"] += 1

    def _choose_changes(self, leader: Peer) -> list[str]:
        """Return a random membership change for this leader, in `parse_change` shorthand."""
        all_nodes = sorted(self.cluster.peers)
        nodes = self.rng.sample(all_nodes, min(len(all_nodes), self.rng.choice((1, 1, 1, 2, 3))))
        return [f"{self.rng.choice('++~-')}{node}" for node in nodes]

    def _inject_fault(self) -> None:
        if not self.faults:
            return
        kind = self.rng.choice(sorted(self.faults))
        peer = self._choose_peer()
        self.event_counts[kind] += 1
        match kind:
            case "crash":
                self._crash_or_restart()
            case "slow disk" if peer is not None:
                self._toggle_slow_disk(peer.id)
            case "slow apply" if peer is not None:
                peer.auto_apply = not peer.auto_apply
            case "disconnect":
                nodes = sorted(self.cluster.peers)
                self.cluster.block_link(self.rng.choice(nodes), self.rng.choice(nodes))
            case "isolate":
                leaders = self.cluster.leaders()
                nodes = leaders if leaders and self.rng.random() < 0.7 else sorted(self.cluster.peers)
                self._isolate(self.rng.choice(nodes))
            case "replay" if self.replay_buffer:
                for message in self.rng.sample(self.replay_buffer, min(5, len(self.replay_buffer))):
                    self._step_message(message)
            case "unreachable" if peer is not None:
                # Include false reports about live nodes: safety must not depend on them.
                report = self.rng.choice((peer.raw.report_unreachable, peer.raw.report_exited))
                report(self.rng.choice(sorted(self.cluster.peers)))
            case "stall" if peer is not None:
                self._stall(peer)
            case "campaign" if peer is not None:
                peer.raw.campaign()
            case "new term":
                self._miss_election()
        if self.rng.random() < HEAL_PROBABILITY:
            self.cluster.heal()

    def _stall(self, peer: Peer) -> None:
        """Advance a node's clock while it handles no messages or writes."""
        for _ in range(self.rng.randrange(5, 25)):
            peer.raw.tick()

    def _toggle_slow_disk(self, node: NodeId) -> None:
        if node in self.slow:
            self.slow.remove(node)
        else:
            self.slow.add(node)

    def _isolate(self, node: NodeId) -> None:
        """Partition a node. If it is the leader, have it append entries that its successor will overwrite."""
        self.cluster.isolate(node)
        peer = self.cluster[node]
        if "slow disk" in self.faults and self.rng.random() < 0.5:
            self.slow.add(node)
        for _ in range(self.rng.randrange(1, 4)):
            if peer.is_up and peer.role is Role.LEADER:
                with suppress(ProposalDropped):
                    peer.raw.propose_batch([b"lost"] * self.rng.randrange(1, 4))
                peer.take_ready()

    def _miss_election(self) -> None:
        """Crash the leader with an uncommitted entry, and restart it once a successor has committed that entry.

        Its campaign is then rejected by a message that tells it both the new term and the commit.
        """
        self.cluster.heal()
        leader = self._await_idle_leader()
        if leader is None:
            return
        with suppress(ProposalDropped):
            leader.raw.propose(b"inherited")
        leader.take_ready()
        while leader.pending:
            leader.persist()
        self._crash(leader)
        self._await_idle_leader()
        network = self.cluster.network
        network[:] = [message for message in network if message.receiver != leader.id]
        self.cluster.restart(leader.id)
        leader.raw.campaign()
        for _ in range(4):
            self._exchange_messages()

    def _await_idle_leader(self) -> Peer | None:
        """Run without requests or new faults until a leader has committed its whole log. Return None on timeout."""
        for _ in range(FAILOVER_TICKS):
            for node in self.cluster.leaders()[-1:]:
                leader = self.cluster[node]
                if leader.commit == leader.raw.state.log.last_index:
                    return leader
            self._tick()
            self._exchange_messages()
        return None

    def _exchange_messages(self) -> None:
        for _ in range(2):
            self._process_ready()
            self._persist()
            self._deliver()

    def _crash_or_restart(self) -> None:
        down = self._down()
        if down and self.rng.random() < 0.6:
            self.cluster.restart(self.rng.choice(down))
            return
        up = self._up()
        victims = up if self.rng.random() < 0.1 else self.rng.sample(up, min(len(up), 1))
        for peer in victims:
            self._crash(peer)

    def _crash(self, peer: Peer) -> None:
        """Crash a node whose disk may have written some of the queued data without reporting it."""
        disk = peer.disk
        written = self.rng.randrange(len(peer.pending) + 1) if self.rng.random() < 0.5 else 0
        for ready in list(peer.pending)[:written]:
            disk.write(ready, peer.received)
        if written < len(peer.pending) and self.rng.random() < 0.5:
            ready = peer.pending[written]
            entries = ready.entries[: self.rng.randrange(len(ready.entries) + 1) or None]
            disk.tear(replace(ready, entries=entries), peer.received)
            self.event_counts["torn write"] += bool(entries)
            self.event_counts["torn write with a newer term"] += (
                disk.entries.term(disk.last_index) > disk.hard_state.term
            )
        peer.crash(keep_unsynced=self.rng.random() < 0.5)

    def _check_recovery(self) -> None:
        """Check RecoversInTime: there is a leader within ten election timeouts, and then all nodes agree."""
        cluster = self.cluster
        cluster.heal()
        for peer in cluster.peers.values():
            peer.auto_persist = peer.auto_apply = True
        cluster.restart(*self._down())
        cluster.settle()

        for _ in range(10 * cluster[1].config.election_ticks):
            cluster.tick()
            self._stop_removed()
            if self._has_recovered():
                break
        assert self._has_recovered(), f"RecoversInTime: seed {self.seed} did not recover: {cluster}"

        leader: NodeId = cluster.leaders()[0]
        cluster.propose(leader, b"after")
        cluster.read(leader, b"after")
        cluster.tick(6)  # at least two heartbeat intervals
        assert self._has_recovered(), f"seed {self.seed}: {cluster}"
        members = cluster[leader].configuration.members()
        assert all(cluster[node].applied[-1].data == b"after" for node in members)
        assert b"after" in cluster[leader].reads

    def _has_recovered(self) -> bool:
        """Return whether there is one leader, all members have its log, and no change or transfer is pending."""
        leaders = self.cluster.leaders()
        if len(leaders) != 1:
            return False
        leader = self.cluster[leaders[0]]
        configuration = leader.configuration
        if configuration.outgoing or leader.raw.state.transfer_target:
            return False
        return self.cluster.logs_agree(configuration.members())

    def _stop_removed(self) -> None:
        """Stop removed nodes, unless pre-vote and ``check_quorum`` keep them from disrupting the cluster."""
        settings = self.cluster.settings
        if settings["pre_vote"] and settings["check_quorum"]:
            return
        for leader in self.cluster.leaders()[-1:]:
            members = self.cluster[leader].configuration.members()
            for node, peer in self.cluster.peers.items():
                if node not in members:
                    peer.crash()
                elif not peer.is_up:  # stopped after its removal, but since re-added
                    self.cluster.restart(node)


def soak(seed: int, steps: int = 3000, *, busy: bool = False) -> Counter[str]:
    """Run one seed and return the rare event counts."""
    return run_and_count(Soak(seed, busy=busy), steps)


def run_and_count(run: Soak, steps: int) -> Counter[str]:
    """Execute a run and return the rare event counts. Errors are annotated with how to reproduce them."""
    try:
        run.run(steps)
    except Exception as error:
        error.add_note(f"seed {run.seed}, steps {steps}, faults {sorted(run.faults)}, {run.cluster}")
        raise
    run.event_counts.update(run.cluster.oracle.event_counts)
    return run.event_counts


def main(argv: list[str], run_seed: Callable[..., Counter[str]]) -> None:
    """Run the seeds from FIRST to END for STEPS steps each, and print the rare event counts."""
    first, end, *steps = map(int, argv)
    total: Counter[str] = Counter()
    for seed in range(first, end):
        total += run_seed(seed, *steps)
    print(dict(total))


if __name__ == "__main__":
    main(sys.argv[1:], soak)
