"""A member of the cluster: creates its parts, and starts and stops them in order."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from raftd.blobs.cleanup import Cleanup
from raftd.blobs.replicate import Upkeep
from raftd.config import Config, parse_member
from raftd.errors import ConfigError, UnknownKind
from raftd.executor.copies import CopyStore
from raftd.node.applier import Applier
from raftd.node.backup import Backups, ClusterBlobs
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.comparison import Comparison
from raftd.node.environments import EnvironmentCleanup, surroundings_of
from raftd.node.facts import Facts
from raftd.node.history import AwaitedTasks, History
from raftd.node.leadership import Leadership
from raftd.node.measurements import Measurements
from raftd.node.members import ClusterWatch, MemberLeaderWatch, Members, MemberView
from raftd.node.membership import Membership, OwnMembership
from raftd.node.node import Node
from raftd.node.protocols import Peers
from raftd.node.raft_events import RaftEvents
from raftd.node.results import Directory, ResultBlobs
from raftd.node.sessions import Sessions
from raftd.node.slow_votes import SlowVotes
from raftd.node.snapshots import InitialState, Policy, Snapshots, load_initial_state, registered_incarnations
from raftd.node.trace import TraceWriter
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Config as RaftConfig
from raftd.raft.types import NodeId
from raftd.scheduler.machine import StateMachine
from raftd.scheduler.state import State
from raftd.services.admin import AdminService, Operations
from raftd.services.attempts import AttemptRouter
from raftd.services.auth import CurrentAttempts
from raftd.services.blobs import BlobsService
from raftd.services.cluster_view import ClusterView
from raftd.services.consensus import ConsensusService
from raftd.services.forwarding import Forwarder
from raftd.services.invitations import Invitations
from raftd.services.logs import LogsControl
from raftd.services.raft_view import RaftView
from raftd.services.relay import RelayInterceptor
from raftd.services.scheduler import SchedulerService
from raftd.services.server import ServerHost, Services
from raftd.storage.directory import DataDirectory
from raftd.storage.thread import LogStore, StorageThread
from raftd.transport.base import RemoteNode
from raftd.transport.member_calls import IdentityCheck, PeerCalls
from raftd.transport.network import Network
from raftd.transport.peer import SnapshotSender
from raftd.wiring.local import Issuer, member_renewal, signing_keys
from raftd.wiring.parts import SERVER_GRACE_S, Fatal, Parts
from raftd.wiring.remotes import Remotes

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
        config: the settings.
        directory: the open data directory; ``stop`` closes it.
        fatal: called if the node cannot continue.

    Raises:
        ConfigError: the token or the trace file cannot be opened, or the port is in use.
        StorageError: the snapshot cannot be read.
        UnknownFormat: a newer version wrote the data directory.
    """

    def __init__(self, config: Config, directory: DataDirectory, fatal: Fatal) -> None:
        self._config = config
        self._directory = directory
        self._fatal = fatal
        self._start = start = load_initial_state(directory)
        self._started = AsyncExitStack()
        self._handing_over = True
        self._parts = parts = Parts(config, directory, fatal)
        self._local = replace(parts.local, own_starts=directory.starts.own)
        self._clock = SystemClock()
        self._cluster_clock = ClusterClock(self._clock)
        self._network = Network(self._local, self._incarnation, parts.faults)
        self._connections = parts.connection_server()
        self._machine = StateMachine(start.state)
        self._members = Members(self._state)
        self._remotes = Remotes(self._local, self._members, self._network)
        self._trace = self._make_trace()
        self._raft_events = RaftEvents(self._name_of, is_first_start=directory.incarnation == 1)
        applier = Applier(self._machine, self._cluster_clock, start.applied)
        self._measured = Measurements(lambda: self.node.leads)
        view = _log_in_memory(directory, config)
        self._storage = StorageThread(directory.log, self._on_durable, fatal, on_full=self._on_full)
        self.node = Node(
            raw=self._core(view, start),
            storage=self._storage,
            view=view,
            peers=self._measured.observing(self._raft_events.observing(self._peers())),
            applier=applier,
            clock=self._clock,
            cluster_clock=self._cluster_clock,
            tick_ms=config.tick_ms,
            on_fatal=parts.halt,
            leader_reads=PeerCalls(parts.caller, self._remotes.by_store_id),
        )
        self.snapshots = Snapshots(
            directory.snapshots,
            SnapshotSender(parts.caller, self._incarnation, self._remotes.by_store_id),
            applier,
            self.node,
            Policy(config.snapshot_entries, config.snapshot_log_bytes, config.kept_entries),
        )
        self._network.on_unreachable = self.node.unreachable
        self._network.on_ended = self._on_peer_ended
        self._on_cuts()
        parts.faults.on_change(self._on_cuts)
        self._own_membership = OwnMembership(
            self._local.name,
            self._local.store_id,
            self._incarnation,
            self._state,
            self._members,
            self._set_peers,
            parts.halt,
        )
        self._network.on_refused = self._own_membership.refused
        applier.on_effects(self._own_membership.on_effects)
        applier.on_restored(self._own_membership.on_restored)
        self._cluster_watch = ClusterWatch(self.node, self._members)
        applier.on_effects(self._cluster_watch.on_effects)
        applier.on_restored(self._cluster_watch.on_restored)
        self._make_blobs()
        self._make_leadership(applier)
        self._history = History()
        applier.on_effects(self._history.on_effects)
        applier.on_restored(lambda: self._history.restart(applier.last_applied))
        self._awaited = AwaitedTasks(applier)
        if start.applied[0]:
            self._history.restart(start.applied[0])
        self._make_executor()
        self._make_blob_duties()
        self.membership = Membership(
            self.node, self._members, IdentityCheck(parts.caller).check, self._upkeep
        )
        self._signing_keys = signing_keys(config, parts.caller, self._remotes.members)
        self._host = ServerHost(config.listen, self._local, parts.faults, self.node, self._services())

    def _make_blobs(self) -> None:
        parts = self._parts
        self._blob_directory = Directory(self._state, self._members, self.node)
        peers = parts.peer_blobs(self._remotes.by_name)
        self._small_blobs = parts.small_blobs(peers, self._blob_directory)
        self._replicator = parts.replicator(peers, self._blob_directory)
        self._fetcher = parts.fetcher(peers, self._blob_directory)

    def _make_leadership(self, applier: Applier) -> None:
        identity = self._directory.identity
        applier.on_new_term(self._raft_events.on_new_term)
        applier.on_effects(self._measured.on_effects)
        self._leadership = Leadership(applier, self._clock, self._cluster_clock)
        self._sessions = Sessions(
            identity.cluster_id,
            identity.name,
            self.node,
            self._leadership,
            self._state,
            self._clock,
            self._cluster_clock,
            self._small_blobs,
        )
        self._leadership.bind(self._sessions)
        self._comparison = Comparison(
            identity.store_id,
            applier,
            self.node,
            PeerCalls(self._parts.caller, self._remotes.by_store_id),
            self._config.comparison_s,
            self._parts.halt,
        )

    def _make_blob_duties(self) -> None:
        parts, identity = self._parts, self._directory.identity
        self._upkeep = Upkeep(
            identity.name,
            self._blob_directory,
            self._small_blobs,
            self._fetcher,
            self._replicator,
            lambda: self.node.leads,
        )
        self._cleanup = Cleanup(
            identity.name,
            parts.blobs,
            self._blob_directory,
            self._small_blobs,
            self._fetcher,
            self._blobs_service.write_barrier,
            lambda: self.node.leads,
        )

        self._environment_cleanup = EnvironmentCleanup(
            surroundings_of(Path(self._directory.path)),
            self._state,
            self._blob_directory.refresh,
            lambda: self.node.leads,
        )

    async def start(self) -> None:
        """Start all parts. If a part fails to start, stop the parts that already run."""
        async with AsyncExitStack() as started:
            started.callback(self._directory.close)
            if self._trace is not None:
                started.callback(self._trace.close)
            started.push_async_callback(self._close_storage)
            self._storage.start()
            started.push_async_callback(self._parts.caller.close)
            started.push_async_callback(self._network.close)
            await self._set_peers(self._start.members)
            started.push_async_callback(self.node.stop)
            started.push_async_callback(self.snapshots.close)
            self.node.start(self._leadership, self.snapshots)
            moved = [RemoteNode(*parse_member("peers", word)) for word in self._config.peers]
            finding = self._network.find_moved(moved, lambda: not self.node.leader)
            probing = self._network.probe_peers_while(lambda: not self.node.leader)
            works = (
                self._own_membership.run(),
                self.membership.run(),
                self._cluster_watch.run(),
                self._upkeep.run(),
                self._cleanup.run(),
                self._environment_cleanup.run(),
                self._comparison.run(),
                self._comparison.propose(),
                finding,
                probing,
                self._parts.faults.watch(),
            )
            for work in (*works, self._confirm_removal()):
                self._parts.watch(asyncio.create_task(work), started)
            if (renewal := member_renewal(self._config, self._local, self._signing_keys)) is not None:
                self._parts.watch(asyncio.create_task(renewal.run()), started)
            if self._signing_keys is not None:
                self._parts.watch(asyncio.create_task(self._signing_keys.run()), started)
            started.callback(self._connections.stop)
            await self._connections.start()
            self._copies.load()
            started.push_async_callback(self._host.stop, SERVER_GRACE_S)
            await self._host.start()
            started.push_async_callback(self._copier.finish)
            self._parts.watch(asyncio.create_task(self._copier.run()), started)
            started.push_async_callback(self._hand_over)
            started.push_async_callback(self._executor.stop, self._config.stop_grace_ms)
            await self._executor.start()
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

    # --- construction -------------------------------------------------------------------------------------------

    @property
    def slots_ready(self) -> bool:
        """Whether every slot process is ready and the executor is attached to a leader."""
        return self._parts.is_ready(self._executor)

    def _serve_metrics(self, started: AsyncExitStack) -> None:
        from raftd.wiring.metrics import MemberMetrics, serve_metrics  # slow to import

        of_member = MemberMetrics(
            self.node, self._members, self._raft_events, self._measured, self._storage, self._state
        )
        serve_metrics(self._parts, self._executor, started, of_member.collect)

    async def _close_storage(self) -> None:
        if await asyncio.to_thread(self._storage.close, STORAGE_CLOSE_S):
            await self._parts.mark_stopped()

    async def _hand_over(self) -> None:
        # The executor stops before this, so that it can still report the results of its tasks to this node, the leader.
        if self._handing_over:
            await self.membership.hand_over(HAND_OVER_S)

    async def _set_peers(self, members: Sequence[MemberView]) -> None:
        await self._network.set_members(
            RemoteNode(member.name, member.store_id, member.address) for member in members
        )
        self.node.members_changed()

    def _on_peer_ended(self, store_id: NodeId) -> None:
        self._raft_events.on_peer_ended(store_id)
        self.node.ended(store_id)

    def _on_cuts(self) -> None:
        self._raft_events.on_cuts(self._local.name, self._parts.faults.cuts)

    def _on_transition(self, transition: Transition) -> None:
        self._raft_events.on_transition(transition)
        if self._trace is not None:
            self._trace(transition)

    def _on_durable(self, number: int) -> None:
        # The storage thread needs this callback when it is created. At that time, `self.node` does not exist yet.
        self.node.durable(number)

    def _on_full(self, full: bool) -> None:
        self.node.storage_full(full)

    def _incarnation(self) -> int:
        return self._directory.incarnation

    def _state(self) -> State:
        return self._machine.state

    def _name_of(self, store_id: int) -> str:
        """Return the name of a store. If this node has not applied the log yet, use the names in its data directory."""
        known = {member.store_id: member.name for member in self._start.members}
        known[self._local.store_id] = self._local.name
        return self._members.name(store_id) or known.get(store_id, "")

    def _make_trace(self) -> TraceWriter | None:
        if self._config.trace is None:
            return None
        try:
            return TraceWriter(self._config.trace, self._name_of, self._clock)
        except OSError as error:
            raise ConfigError(f"cannot write the trace {self._config.trace}: {error.strerror}") from None

    def _peers(self) -> Peers:
        delay_ms = self._config.vote_delay_ms
        return SlowVotes(self._network, delay_ms) if delay_ms else self._network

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

    def _make_executor(self) -> None:
        parts = self._parts
        self._forwarder = Forwarder(
            self.node, self._remotes.by_store_id, parts.caller, lambda: self._own_membership.is_removed
        )
        self._blobs_service = BlobsService(
            local=self._local,
            blobs=parts.blobs,
            small=self._small_blobs,
            replicator=self._replicator,
            fetcher=self._fetcher,
            directory=self._blob_directory,
            node=self.node,
            state=self._state,
            forwarder=self._forwarder,
        )
        results = ResultBlobs(
            parts.blobs,
            self._small_blobs,
            self._replicator,
            self._fetcher,
            self._blob_directory,
            self._blobs_service,
        )
        leaders = MemberLeaderWatch(self.node, self._members, (self._local.name, self._local.address))
        self._executor = parts.executor("voter", leaders, results, results)
        self._copier = parts.copier(self._executor, self._members.all)
        self._copies = CopyStore(self._config.data_dir / "copies")

    def _services(self) -> Services:
        parts = self._parts
        forwarder = self._forwarder
        facts = self._facts()
        invitations = Invitations(
            self._local,
            self.node,
            self._state,
            self._cluster_clock,
            facts,
            forwarder,
            partial(Issuer(self._config).sign_worker, self._signing_keys),
        )
        return Services(
            scheduler=SchedulerService(
                node=self.node,
                state=self._state,
                sessions=self._sessions,
                history=self._history,
                awaited=self._awaited,
                view=self._view(),
                forwarder=forwarder,
                logs=self._logs(),
                check=self._check_arguments,
                not_offered=lambda kind: parts.registry.not_offered(kind, self._state().kinds),
                faults=parts.faults,
                cluster_clock=self._cluster_clock,
                leader_name=lambda: self._members.name(self.node.leader),
                connections=self._connections,
                small_blobs=self._small_blobs,
                own_attempts=self._executor,
                attempt_router=AttemptRouter(
                    self._local.name, self.node, self._state, self._members, forwarder, parts.caller
                ),
            ),
            admin=AdminService(
                local=self._local,
                incarnation=self._incarnation,
                address=self._config.address,
                started_at_ms=parts.started_at_ms,
                members=self._members,
                cluster_watch=self._cluster_watch,
                facts=facts,
                faults=parts.faults,
                control=self.membership,
                snapshots=self.snapshots,
                backups=self._backups(),
                operations=Operations(self.node, self._state, self._cluster_clock),
                invitations=invitations,
                forwarder=forwarder,
                raft=RaftView(self._local.name, parts.started_at_ms, self._raft_events, self.node),
                signing_keys=self._signing_keys,
            ),
            consensus=self._consensus(facts),
            blobs=self._blobs_service,
            stores=facts,
            is_running=CurrentAttempts(
                self.node, self._state, forwarder, self._executor.is_running
            ).is_running,
            is_invited=invitations.is_valid,
            relay=RelayInterceptor(parts.caller, self._remotes.any_by_name),
        )

    def _consensus(self, facts: Facts) -> ConsensusService:
        return ConsensusService(
            local=self._local,
            stores=facts,
            starts=self._directory.starts,
            faults=self._parts.faults,
            deliver=self._measured.delivering(self.node.deliver),
            learn=self._network.learn,
            snapshots=self.snapshots,
            reads=self.node,
            compare=self._comparison.receive,
            connections=self._connections,
            signing_keys=self._signing_keys,
            stream_ended=self._network.connection_lost,
        )

    def _backups(self) -> Backups:
        parts = self._parts
        peers = parts.peer_blobs(self._remotes.by_name)
        return Backups(
            self._state,
            self._blob_directory.refresh,
            lambda: ClusterBlobs(
                self._blob_directory,
                lambda directory: parts.small_blobs(peers, directory),
                lambda directory: parts.fetcher(peers, directory),
            ),
            surroundings_of(Path(self._directory.path)),
        )

    def _facts(self) -> Facts:
        return Facts(
            self.node,
            self._storage,
            self._directory.snapshots,
            self._state,
            self._members,
            self._own_membership,
            lambda: self.slots_ready,
            self._comparison,
            registered_incarnations(self._directory.recovered.entries),
        )

    def _view(self) -> ClusterView:
        return ClusterView(
            self._local.name,
            self._state,
            self.node,
            self._members,
            self._sessions,
            self._cluster_clock,
            peer_timeout_ms=2 * self._config.election_ticks * self._config.tick_ms,
        )

    def _logs(self) -> LogsControl:
        return LogsControl(
            self._local.name,
            self.node,
            self._state,
            self._members,
            self._executor.logs.open,
            self._copies,
            self._parts.caller,
        )

    def _check_arguments(self, kind: str, args: tuple[str, ...], env: Collection[str]) -> None:
        try:
            self._parts.registry.check(kind, args, env)
        except UnknownKind:
            # Accept the kind, because other nodes may offer it. But if it cannot be loaded on this node, and no node
            # has ever offered it, raise this error: it says why the kind cannot be loaded.
            if kind in self._parts.registry.broken and kind not in self._state().kinds:
                raise


def _log_in_memory(directory: DataDirectory, config: Config) -> LogStore:
    """Return the log for the Raft core, without old entries that the snapshot contains. They may still be on disk."""
    recovered, snapshot = directory.recovered, directory.snapshots.newest
    view = LogStore(recovered.entries, base_index=recovered.base_index, base_term=recovered.base_term)
    if snapshot is not None:
        end = view.compaction_index(snapshot.index, config.kept_entries, config.snapshot_log_bytes)
        if end >= view.first_index:
            view.compact(end)
    return view
