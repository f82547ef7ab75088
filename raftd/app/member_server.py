"""Wiring, startup and shutdown of a cluster member."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from raftd.app.components import FatalHandler, NodeComponents
from raftd.app.credentials import reload_join_file, renewal_loop
from raftd.backup.create import BackupCreator
from raftd.base.config import NodeConfig, parse_member
from raftd.base.expendable import skip_on_error
from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.protocols import ReplicaReport
from raftd.leader.blob_repair import BlobRepairer
from raftd.leader.decommission import Decommissioner
from raftd.leader.leadership import Leadership
from raftd.leader.membership import MembershipManager
from raftd.leader.space_reclaimer import SpaceReclaimer
from raftd.monitoring.measurements import LeaderStats
from raftd.monitoring.raft_events import RaftEventLog
from raftd.monitoring.trace import TraceWriter
from raftd.node.applier import Applier
from raftd.node.blob_directory import REQUEST_TIMEOUT_S, AppliedDirectory
from raftd.node.blob_gc import BlobGarbageCollector
from raftd.node.change_feed import ChangeFeed, TaskNotifier
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.consistency_check import ConsistencyChecker
from raftd.node.loop import RaftLoop
from raftd.node.member_context import MemberContext, MemberLeaderWatch
from raftd.node.member_directory import MemberDirectory
from raftd.node.membership_monitor import MembershipMonitor
from raftd.node.raft_node import RaftNode
from raftd.node.slow_elections import VoteDelayer
from raftd.node.snapshots import SnapshotManager, load_initial_state
from raftd.node.startup import load_core
from raftd.output.replicas import ReplicaStore
from raftd.raft.ready import Transition
from raftd.raft.types import NodeId
from raftd.rpc.server import RpcServer, Services
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.services.admin.service import AdminService
from raftd.services.admin.signing_keys import SigningKeys
from raftd.services.blobs import BlobsService
from raftd.services.consensus import ConsensusService
from raftd.services.forwarding import Forwarder
from raftd.services.member_service import ServingMember
from raftd.services.revocation import MemberVerifier
from raftd.services.scheduler.service import SchedulerService
from raftd.spec.records import BlobRef
from raftd.storage.directory import DataDirectory
from raftd.storage.writer_thread import StorageThread
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import GrpcMemberClient
from raftd.transport.network import Network
from raftd.transport.peer_blobs import GrpcPeerBlobs
from raftd.transport.snapshot_sender import SnapshotSender

TRANSFER_TIMEOUT_S = 2.0
"""How long a leader waits for a leadership transfer at shutdown. The transfer fails after an election timeout."""

FLUSH_TIMEOUT_S = 10.0
"""How long shutdown waits for pending writes. Anything still unwritten was never acknowledged."""

REMOVAL_PROBE_S = 0.2
"""How often a removed node probes its peers. It exits once they have learned of the removal and reject the probe."""


class MemberServer:
    """A node that replicates the log and runs tasks. Call ``start`` and ``stop`` once each, on the same event loop.

    Args:
        directory: the open data directory; ``stop`` closes it.

    Raises:
        ConfigError: the join file or trace file cannot be opened, or the port is in use.
        StorageError: the snapshot is unreadable.
        IncompatibleVersion: a newer version wrote the data directory.
    """

    def __init__(self, config: NodeConfig, directory: DataDirectory, fatal: FatalHandler) -> None:
        self._config = config
        self._directory = directory
        self._should_hand_off = True
        self._common = common = NodeComponents(config, directory, fatal)
        self.halt = common.halt
        self._initial = load_initial_state(directory)
        self._machine = StateMachine(self._initial.state)
        self._network = Network(
            replace(common.local, start_history=directory.starts.own_start_ids),
            self._incarnation,
            common.faults,
        )
        self._members = MemberDirectory(self._machine, common.local.store_id, self._network.remote)
        self._trace = None if config.trace is None else TraceWriter(config.trace, self._node_name)
        self._raft_events = RaftEventLog(self._node_name, is_first_start=directory.incarnation == 1)
        self._storage = StorageThread(directory.log, self._on_durable, fatal, on_full=self._on_full)
        member = self._create_context()
        self._decommissioner = Decommissioner(member)
        self._membership_monitor = MembershipMonitor(member, directory, self._network.set_members)
        self._leader_stats = LeaderStats(member)
        self.member: ServingMember = self._create_serving_member(member)
        self.executor = self.member.executor
        self._blob_service = BlobsService(self.member)
        self._subscribe()
        self._rpc = RpcServer(config.listen, common.local, common.faults, member.node, self._services())

    def _create_context(self) -> MemberContext:
        config, common, members, clock = self._config, self._common, self._members, SystemClock()
        cluster_clock = ClusterClock(clock)
        applier = Applier(self._machine, cluster_clock, self._initial.applied)
        client = GrpcMemberClient(common.client, members.remote)
        raw, view = load_core(config, self._directory, self._initial, self._on_transition)
        loop = RaftLoop(
            raw=raw,
            storage=self._storage,
            view=view,
            peers=VoteDelayer(self._network, config.vote_delay_ms) if config.vote_delay_ms else self._network,
            applier=applier,
            clock=clock,
            cluster_clock=cluster_clock,
            tick_ms=config.tick_ms,
            on_fatal=common.halt,
        )
        node = RaftNode(loop, client)
        peer_blobs = GrpcPeerBlobs(common.client, members.remote_by_name)
        catalog = AppliedDirectory(self._machine, members, node)
        return MemberContext(
            config=config,
            local=common.local,
            node=node,
            applier=applier,
            members=members,
            client=client,
            blobs=ClusterBlobs.create(
                common.local.name,
                common.blobs,
                peer_blobs,
                catalog,
                self._register_blob,
                self._report_replicas,
            ),
            clock=clock,
            cluster_clock=cluster_clock,
        )

    def _create_serving_member(self, member: MemberContext) -> ServingMember:
        config, common = self._config, self._common
        join_file = reload_join_file(config, member.local.cluster_id)
        refresh = partial(member.node.read_barrier, timeout=REQUEST_TIMEOUT_S)
        sender = SnapshotSender(common.client, self._incarnation, member.members.remote)
        return ServingMember(
            **vars(member),
            executor=common.create_executor("voter", MemberLeaderWatch(member), member.blobs),
            peer_client=common.client,
            faults=common.faults,
            started_at_ms=common.started_at_ms,
            directory=self._directory,
            storage=self._storage,
            registry=common.registry,
            network=self._network,
            forwarder=Forwarder(member.node, member.members, common.client),
            leadership=Leadership(member),
            membership=MembershipManager(member, self._decommissioner),
            consistency=ConsistencyChecker(member),
            snapshots=SnapshotManager(
                self._directory.snapshots, sender, member.applier, member.node.loop, config
            ),
            backups=BackupCreator(
                lambda: member.state,
                refresh,
                member.blobs.fetcher.open_group,
                config.single_host,
                member.blobs.writer.renew_on,
            ),
            raft_events=self._raft_events,
            leader_stats=self._leader_stats,
            change_feed=ChangeFeed(),
            awaited=TaskNotifier(member.applier),
            output_replicas=ReplicaStore(
                config.data_dir / "replicas", config.output_retention_attempts, config.output_retention_bytes
            ),
            signing_keys=SigningKeys(member, join_file),
        )

    def _services(self) -> Services:
        return Services(
            scheduler=SchedulerService(self.member),
            admin=AdminService(self.member),
            consensus=ConsensusService(self.member),
            blobs=self._blob_service,
            stores=self._members,
            verifier=MemberVerifier(self.member),
        )

    def _subscribe(self) -> None:
        """Register callbacks for components that were created after the network and the applier."""
        member = self.member
        self._network.on_unreachable = member.node.loop.report_unreachable
        self._network.on_exited = self._on_peer_exited
        self._network.on_rejected = self._membership_monitor.on_rejected
        self._on_partitions()
        member.faults.on_change(self._on_partitions)
        member.applier.on_new_term(self._raft_events.on_new_term)
        member.node.loop.on_messages(self._raft_events.on_messages)
        member.change_feed.listen_to(member.applier)

    # --- start and stop -----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all components. On failure, stop those that have already started."""
        member, common, network = self.member, self._common, self._network
        async with common.starting() as stack:
            if self._trace is not None:
                stack.callback(self._trace.close)
            stack.push_async_callback(self._close_storage)
            self._storage.start()
            stack.push_async_callback(common.client.close)
            stack.push_async_callback(network.close)
            await network.set_members(peer.remote for peer in self._initial.members)
            stack.push_async_callback(member.node.loop.stop)
            stack.push_async_callback(member.snapshots.close)
            member.node.loop.start(member.leadership, member.snapshots)
            moved = [RemoteNode(*parse_member("peers", peer)) for peer in self._config.peers]
            common.spawn(
                self._membership_monitor.run(),
                member.membership.run(),
                self._decommissioner.run(),
                BlobRepairer(member).run(),
                SpaceReclaimer(member, member.leadership).run(),
                BlobGarbageCollector(member, self._blob_service.write_barrier).run(),
                member.consistency.run(),
                member.consistency.propose_checks(),
                network.probe_relocated(moved, lambda: not member.node.leader),
                network.probe_peers_while(lambda: not member.node.leader),
                renewal_loop(member.local.tls, member.signing_keys.renew_identity),
                self._confirm_removal(),
            )
            with skip_on_error(member.output_replicas.directory):
                member.output_replicas.load()
            await common.serve(self._rpc, member.executor, member.members.all)
            # Stop the executor before transferring leadership, so that it can still report to this node.
            stack.push_async_callback(self._step_down)
            await common.start_executor(member.executor, self._release_lease)
            if self._config.metrics:
                from raftd.monitoring.metrics import MemberMetrics  # slow to import

                metrics = MemberMetrics(member, self._storage, self._raft_events, self._leader_stats)
                common.spawn(metrics.track_catch_up())
                common.serve_metrics(member.executor, metrics.collect)

    async def finished(self) -> str:
        """Wait until this node has been removed and its peers know it. Return the shutdown reason.

        Raises:
            StoreRemoved: the node was removed before it started, or while it was not receiving the log.
        """
        await self._membership_monitor.wait_for_exit(self._directory.recovered.hard_state.commit)
        return "this node was removed from the cluster"

    async def _confirm_removal(self) -> None:
        await self._membership_monitor.wait_for_removal()
        await self._network.probe_peers_while(lambda: True, REMOVAL_PROBE_S)

    async def stop(self, *, hand_off: bool = True) -> None:
        """Stop all components, report finished attempts, flush, and close the data directory. Each step has a timeout.

        Args:
            hand_off: whether to release the lease and transfer leadership first. False during a cluster-wide shutdown.
        """
        self._should_hand_off = hand_off
        await self._common.stop()

    async def _release_lease(self) -> None:
        attach = self.executor.attach
        has_contact = bool(attach.attached_to) or attach.lease_valid
        if self._should_hand_off and has_contact and not self._membership_monitor.is_removed:
            await attach.release_lease()

    async def _step_down(self) -> None:
        if self._should_hand_off:
            await self.member.membership.step_down(TRANSFER_TIMEOUT_S)

    async def _close_storage(self) -> None:
        if await asyncio.to_thread(self._storage.close, FLUSH_TIMEOUT_S):
            await self._common.mark_stopped()

    # --- callbacks for components created before `self.member` --------------------------------------------------

    def _on_durable(self, number: int) -> None:
        self.member.node.loop.durable(number)

    def _on_full(self, full: bool) -> None:
        self.member.node.loop.storage_full(full)

    async def _register_blob(self, ref: BlobRef, locations: Sequence[str], task_id: int) -> None:
        await self._blob_service.record_locations(ref, locations, task_id)

    async def _report_replicas(self, report: ReplicaReport) -> None:
        await self._blob_service.report_replicas(report)

    def _on_peer_exited(self, store_id: NodeId) -> None:
        self._raft_events.on_peer_exited(store_id)
        self.member.node.loop.report_exited(store_id)

    def _on_partitions(self) -> None:
        self._raft_events.on_partitions(self._common.local.name, self._common.faults.blocked_links)

    def _on_transition(self, transition: Transition) -> None:
        self._raft_events.on_transition(transition)
        if self._trace is not None:
            self._trace.on_transition(transition)

    def _incarnation(self) -> int:
        return self._directory.incarnation

    def _node_name(self, store_id: int) -> str:
        """Return a store's node name, falling back to the data directory until the log has been applied."""
        names = {member.store_id: member.name for member in self._initial.members}
        names[self._common.local.store_id] = self._common.local.name
        return self._members.name_of(store_id) or names.get(store_id, "")
