"""A member of the cluster: creates its parts, and starts and stops them in order."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial

from msgspec.structs import replace

from raftd.blobs.cluster import Blobs
from raftd.config import Config, parse_member
from raftd.executor.copies import CopyStore
from raftd.node.applier import Applier
from raftd.node.backup import Backups
from raftd.node.blob_cleanup import Cleanup
from raftd.node.blob_upkeep import Upkeep
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.comparison import Comparison
from raftd.node.facts import Facts
from raftd.node.history import AwaitedTasks, History
from raftd.node.leadership import Leadership
from raftd.node.measurements import Measurements
from raftd.node.member import Member, MemberLeaderWatch
from raftd.node.members import Members
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.own_membership import OwnMembership
from raftd.node.raft_events import RaftEvents
from raftd.node.results import ASK_TIMEOUT_S, Directory
from raftd.node.slow_votes import SlowVotes
from raftd.node.snapshots import InitialState, Policy, Snapshots, load_initial_state, registered_incarnations
from raftd.node.trace import TraceWriter
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Config as RaftConfig
from raftd.raft.types import NodeId
from raftd.scheduler.machine import StateMachine
from raftd.scheduler.model import BlobRef
from raftd.services.admin import AdminService
from raftd.services.attempts import AttemptCalls
from raftd.services.blobs import BlobsService
from raftd.services.consensus import ConsensusService
from raftd.services.forwarding import Forwarder
from raftd.services.scheduler import SchedulerService
from raftd.services.server import ServerHost, Services
from raftd.services.serving_member import ServingMember
from raftd.services.signing_keys import SigningKeys
from raftd.storage.directory import DataDirectory
from raftd.storage.thread import LogStore, StorageThread
from raftd.transport.base import RemoteNode
from raftd.transport.blobs import GrpcPeerBlobs
from raftd.transport.member_calls import PeerCalls
from raftd.transport.network import Network
from raftd.transport.snapshot_sender import SnapshotSender
from raftd.wiring.local import keep_renewed, read_member_file
from raftd.wiring.parts import SERVER_GRACE_S, Fatal, Parts

log = logging.getLogger(__name__)

HAND_OVER_S = 2.0
"""How long a stopping leader waits for another node to take over. The transfer fails after an election timeout."""

STORAGE_CLOSE_S = 10.0
"""How long a node waits for its disk when it stops. Data that is not written by then was never acknowledged."""

CONFIRM_REMOVAL_S = 0.2
"""How often a removed node contacts the other nodes, to find out whether they know about its removal.

The node waits for that before it ends. A node that knows about the removal refuses the call.
"""

APPLY_BYTES_PER_TURN = 256 * 1024
"""Committed entries are applied in portions of this size, so that a long replay does not delay heartbeats."""

DISK_STALL_MS = 2_000
"""A leader steps down if one of its writes to disk takes longer than this.

The limit is high because a write to a healthy disk can take a few hundred milliseconds on a busy machine. That is no
reason to change the leader.
"""


class Server:
    """A member: a node that has the log and executes tasks. Call ``start`` and ``stop`` once each, on one event loop.

    Args:
        directory: the open data directory; ``stop`` closes it.

    Raises:
        ConfigError: the token or the trace file cannot be opened, or the port is in use.
        StorageError: the snapshot cannot be read.
        UnknownFormat: a newer version wrote the data directory.
    """

    def __init__(self, config: Config, directory: DataDirectory, fatal: Fatal) -> None:
        self._config = config
        self._directory = directory
        self._start = load_initial_state(directory)
        self._started = AsyncExitStack()
        self._handing_over = True
        self._parts = parts = Parts(config, directory, fatal)
        self._local = replace(parts.local, own_starts=directory.starts.own)
        self._network = Network(self._local, self._incarnation, parts.faults)
        self._machine = StateMachine(self._start.state)
        self._members = Members(self._machine, self._local.store_id, self._network.remote)
        self._trace = None if config.trace is None else TraceWriter(config.trace, self._name_of)
        self._raft_events = RaftEvents(self._name_of, is_first_start=directory.incarnation == 1)
        self._storage = StorageThread(directory.log, self._on_durable, fatal, on_full=self._on_full)
        self.member: ServingMember = self._with_duties(self._make_member())
        self._own_membership = OwnMembership(self.member, directory, self._network.set_members)
        self._copier = parts.copier(self.member.executor, self.member.members.all)
        self._measured = Measurements(self.member)
        self._subscribe()
        self._host = ServerHost(config.listen, self._local, parts.faults, self.member.node, self._services())

    def _make_member(self) -> Member:
        parts, start, clock = self._parts, self._start, SystemClock()
        cluster_clock = ClusterClock(clock)
        applier = Applier(self._machine, cluster_clock, start.applied)
        members = self._members
        calls = PeerCalls(parts.caller, members.remote)
        view, delay_ms = _log_in_memory(self._directory, self._config), self._config.vote_delay_ms
        node = Node(
            raw=self._core(view, start),
            storage=self._storage,
            view=view,
            peers=SlowVotes(self._network, delay_ms) if delay_ms else self._network,
            applier=applier,
            clock=clock,
            cluster_clock=cluster_clock,
            tick_ms=self._config.tick_ms,
            on_fatal=parts.halt,
            leader_reads=calls,
        )
        peers = GrpcPeerBlobs(parts.caller, members.remote_named)
        blob_directory = Directory(lambda: applier.machine.state, members, node)
        return Member(
            config=self._config,
            local=self._local,
            node=node,
            applier=applier,
            members=members,
            calls=calls,
            blobs=Blobs(self._local.name, parts.blobs, peers, blob_directory, self._enter_blob),
            clock=clock,
            cluster_clock=cluster_clock,
        )

    def _with_duties(self, member: Member) -> ServingMember:
        config, parts = self._config, self._parts
        forwarder = Forwarder(member.node, member.members, parts.caller)
        self._upkeep = Upkeep(member)
        joined = read_member_file(config, member.local.cluster_id)
        return ServingMember(
            **vars(member),
            executor=parts.executor("voter", MemberLeaderWatch(member), member.blobs),
            caller=parts.caller,
            faults=parts.faults,
            started_at_ms=parts.started_at_ms,
            directory=self._directory,
            storage=self._storage,
            registry=parts.registry,
            forwarder=forwarder,
            leadership=Leadership(member),
            membership=Membership(member, self._upkeep),
            comparison=Comparison(member),
            snapshots=Snapshots(
                self._directory.snapshots,
                SnapshotSender(parts.caller, self._incarnation, member.members.remote),
                member.applier,
                member.node,
                Policy(config.snapshot_entries, config.snapshot_log_bytes, config.kept_entries),
            ),
            backups=self._backups(member),
            raft_events=self._raft_events,
            history=History(),
            awaited=AwaitedTasks(member.applier),
            copies=CopyStore(config.data_dir / "copies"),
            signing_keys=SigningKeys(config, joined, parts.caller, member.members.remotes),
        )

    def _backups(self, member: Member) -> Backups:
        refresh = partial(member.node.read_barrier, timeout=ASK_TIMEOUT_S)
        return Backups(lambda: member.state, refresh, member.blobs.open_group, self._config.one_machine)

    def _subscribe(self) -> None:
        """Let the network and the applier call the parts that were made after them."""
        member = self.member
        self._network.on_unreachable = member.node.unreachable
        self._network.on_ended = self._on_peer_ended
        self._network.on_refused = self._own_membership.refused
        self._on_cuts()
        member.faults.on_change(self._on_cuts)
        member.applier.on_new_term(self._raft_events.on_new_term)
        member.node.on_messages(self._raft_events.on_messages)
        member.history.listen_to(member.applier)

    def _services(self) -> Services:
        member = self.member
        admin = AdminService(member)
        return Services(
            scheduler=SchedulerService(member),
            admin=admin,
            consensus=ConsensusService(
                local=member.local,
                stores=Facts(member, registered_incarnations(self._directory.recovered.entries)),
                starts=self._directory.starts,
                faults=member.faults,
                deliver=member.node.deliver,
                learn=self._network.learn,
                snapshots=member.snapshots,
                reads=member.node,
                compare=member.comparison.receive,
                signing_keys=member.signing_keys,
                stream_ended=self._network.connection_lost,
            ),
            blobs=BlobsService(member),
            stores=member.members,
            is_running=AttemptCalls(member).is_running,
            is_invited=admin.is_invited,
        )

    async def start(self) -> None:
        """Start all parts. If a part fails to start, stop the parts that already run."""
        member = self.member
        async with AsyncExitStack() as started:
            started.callback(self._directory.close)
            if self._trace is not None:
                started.callback(self._trace.close)
            started.push_async_callback(self._close_storage)
            self._storage.start()
            started.push_async_callback(self._parts.caller.close)
            started.push_async_callback(self._network.close)
            await self._network.set_members(one.remote for one in self._start.members)
            started.push_async_callback(member.node.stop)
            started.push_async_callback(member.snapshots.close)
            member.node.start(member.leadership, member.snapshots)
            moved = [RemoteNode(*parse_member("peers", word)) for word in self._config.peers]
            finding = self._network.find_moved(moved, lambda: not member.node.leader)
            probing = self._network.probe_peers_while(lambda: not member.node.leader)
            works = (
                self._own_membership.run(),
                member.membership.run(),
                self._upkeep.run(),
                Cleanup(member, BlobsService(member).write_barrier).run(),
                member.comparison.run(),
                member.comparison.propose(),
                member.signing_keys.run(),
                keep_renewed(member.local.encryption, member.signing_keys.renew_own),
                finding,
                probing,
            )
            for work in (*works, self._confirm_removal()):
                self._parts.watch(asyncio.create_task(work), started)
            member.copies.load()
            started.push_async_callback(self._host.stop, SERVER_GRACE_S)
            await self._host.start()
            started.push_async_callback(self._copier.finish)
            self._parts.watch(asyncio.create_task(self._copier.run()), started)
            started.push_async_callback(self._hand_over)
            started.push_async_callback(member.executor.stop, self._config.stop_grace_ms)
            await member.executor.start()
            if self._config.metrics:
                self._serve_metrics(started)
            self._started = started.pop_all()
        log.info(
            "%s (store %016x of cluster %016x, incarnation %d) serves on %s",
            self._local.name,
            self._local.store_id,
            self._local.cluster_id,
            self._directory.incarnation,
            self._config.listen,
        )

    async def removed(self) -> None:
        """Wait until this node was removed from the cluster and the other nodes know about the removal.

        Raises:
            StoreRemoved: this node was removed before it started, or while it did not receive the log.
        """
        await self._own_membership.removed(self._directory.recovered.hard_state.commit)

    async def _confirm_removal(self) -> None:
        await self._own_membership.removal_noticed()
        await self._network.probe_peers_while(lambda: True, CONFIRM_REMOVAL_S)

    async def stop(self, *, hand_over: bool = True) -> None:
        """Stop all parts, report finished attempts, flush, and close the data directory. Every step has a time limit.

        Args:
            hand_over: if this node leads, transfer the leadership first.
        """
        self._handing_over = hand_over
        # Stop the parts in reverse order. If one fails to stop, the others are stopped anyway.
        await self._started.aclose()
        log.info("%s has stopped", self._local.name)

    def _serve_metrics(self, started: AsyncExitStack) -> None:
        from raftd.wiring.metrics import MemberMetrics, serve_metrics  # slow to import

        serve_metrics(
            self._parts, self.member.executor, started, MemberMetrics(self.member, self._measured).collect
        )

    async def _close_storage(self) -> None:
        if await asyncio.to_thread(self._storage.close, STORAGE_CLOSE_S):
            await self._parts.mark_stopped()

    async def _hand_over(self) -> None:
        # The executor stops before this, so that it can still report the results of its tasks to this node, the leader.
        if self._handing_over:
            await self.member.membership.hand_over(HAND_OVER_S)

    def _on_peer_ended(self, store_id: NodeId) -> None:
        self._raft_events.on_peer_ended(store_id)
        self.member.node.ended(store_id)

    def _on_cuts(self) -> None:
        self._raft_events.on_cuts(self._local.name, self._parts.faults.cuts)

    def _on_transition(self, transition: Transition) -> None:
        self._raft_events.on_transition(transition)
        if self._trace is not None:
            self._trace.on_transition(transition)

    def _on_durable(self, number: int) -> None:
        # The storage thread needs this callback when it is created. At that time, the node does not exist yet.
        self.member.node.durable(number)

    async def _enter_blob(self, ref: BlobRef, holders: Sequence[str], task_id: int) -> None:
        # The same is true here: the service needs the member, which contains the blobs.
        await BlobsService(self.member).enter(ref, holders, task_id)

    def _on_full(self, full: bool) -> None:
        self.member.node.storage_full(full)

    def _incarnation(self) -> int:
        return self._directory.incarnation

    def _name_of(self, store_id: int) -> str:
        """Return the name of a store. If this node has not applied the log yet, use the names in its data directory."""
        known = {member.store_id: member.name for member in self._start.members}
        known[self._local.store_id] = self._local.name
        return self._members.name_of(store_id) or known.get(store_id, "")

    def _core(self, view: LogStore, start: InitialState) -> RawNode:
        config = self._config
        return RawNode(
            RaftConfig(
                id=self._local.store_id,
                jitter=random.SystemRandom().randrange,
                election_ticks=config.election_ticks,
                heartbeat_ticks=config.heartbeat_ticks,
                disk_stall_ticks=max(1, DISK_STALL_MS // config.tick_ms),
                max_committed_bytes_per_ready=APPLY_BYTES_PER_TURN,
            ),
            start.configuration,
            self._directory.recovered.hard_state,
            view,
            applied=start.applied[0],
            on_transition=self._on_transition,
            snapshot=start.snapshot,
        )


def _log_in_memory(directory: DataDirectory, config: Config) -> LogStore:
    """Return the log for the Raft core, without old entries that the snapshot contains. They may still be on disk."""
    recovered, snapshot = directory.recovered, directory.snapshots.newest
    view = LogStore(recovered.entries, base_index=recovered.base_index, base_term=recovered.base_term)
    if snapshot is not None:
        end = view.compaction_index(snapshot.index, config.kept_entries, config.snapshot_log_bytes)
        if end >= view.first_index:
            view.compact(end)
    return view
