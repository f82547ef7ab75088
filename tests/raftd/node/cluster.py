"""An in-process cluster with the real main loop and Raft core, and fake network, disks and executors.

The clock is real and ticks are short, so heartbeats are frequent. Election timeouts and leases never expire on their
own, however busy the machine is: ``MemberCluster.leader`` holds an election when needed, and tests call
``Member.time_out``, ``Member.time_out_transfer`` or ``Member.expire_lease``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self, cast

from msgspec.structs import replace

from raftd.base.config import NodeConfig
from raftd.base.disk_space import DiskReport
from raftd.codec.entries import encode_bootstrap
from raftd.codec.snapshot import decode_snapshot
from raftd.codec.state_digest import StateDigest
from raftd.errors import InvalidChange, PeerUnreachable
from raftd.leader.decommission import Decommissioner, DecommissionProgress
from raftd.leader.leadership import Leadership
from raftd.leader.membership import MembershipManager
from raftd.node.applier import Applier
from raftd.node.change_feed import ChangeFeed, TaskNotifier
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.consistency_check import ConsistencyChecker
from raftd.node.loop import RaftLoop
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberDirectory
from raftd.node.protocols import MemberClient
from raftd.node.raft_node import RaftNode
from raftd.node.role import DiskFailover
from raftd.node.snapshots import IncomingSnapshot, SnapshotFiles, SnapshotManager
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.raw_node import RawNode
from raftd.raft.types import Config, Configuration, Entry, EntryType, HardState, Role
from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import Bootstrap
from raftd.scheduler.state.members import Member as BootstrapMember
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Effect, MembersChanged
from raftd.storage.identity import Identity
from raftd.storage.writer_thread import LogStore, StorageThread
from raftd.transport.channels import RemoteNode
from tests.raftd.blobs.fakes import FakeSmallBlobs
from tests.raftd.node.snapshot_files import MemorySnapshotStore, MemorySnapshotTransport
from tests.raftd.storage.memory import MemoryDirectory
from tests.support.certificates import simulated_node
from tests.support.waiting import eventually

CLUSTER_ID = 0xC1
TICK_MS = 10
ELECTION_TICKS = 1_000_000
LEASE_MS = SETTING_RANGES["lease_ms"].maximum


class ShiftedClock(SystemClock):
    """The system clock with an adjustable offset."""

    def __init__(self) -> None:
        self.shift_ms = 0
        self.wall_shift_ms = 0

    def monotonic_ms(self) -> int:
        return super().monotonic_ms() + self.shift_ms

    def wall_ms(self) -> int:
        return super().wall_ms() + self.shift_ms + self.wall_shift_ms


@dataclass
class MemoryNetwork:
    """Delivers messages between members, except for the (sender, receiver) pairs in ``blocked_links``."""

    members: dict[int, Member] = field(default_factory=dict)
    blocked_links: set[tuple[int, int]] = field(default_factory=set)
    grpc_clients: dict[int, MemberClient] = field(default_factory=dict)
    """Clients of the nodes that request read indexes over gRPC, by store id. Others call the leader directly."""
    servers: dict[int, RemoteNode] = field(default_factory=dict)
    """Nodes with a gRPC server, by store id."""
    checkers: dict[int, ConsistencyChecker] = field(default_factory=dict)
    """Consistency checkers by store id."""
    snapshot_transport: MemorySnapshotTransport = field(init=False)
    small_blobs: FakeSmallBlobs = field(default_factory=FakeSmallBlobs)

    def __post_init__(self) -> None:
        self.snapshot_transport = MemorySnapshotTransport(self._find_receiver)

    def _find_receiver(
        self, sender: int, receiver: int
    ) -> Callable[[InstallSnapshot], IncomingSnapshot] | None:
        member = self.members.get(receiver)
        return None if member is None or (sender, receiver) in self.blocked_links else member.snapshots.begin

    def send(self, messages: Sequence[Message]) -> None:
        """Deliver the messages in the next iteration of the event loop."""
        for message in messages:
            if (message.sender, message.receiver) not in self.blocked_links:
                asyncio.get_running_loop().call_soon(self._deliver, message)

    def _deliver(self, message: Message) -> None:
        member = self.members.get(message.receiver)
        if member is not None and (message.sender, message.receiver) not in self.blocked_links:
            member.node.loop.deliver([message])

    def isolate(self, store_id: int) -> None:
        """Partition a member from all others, in both directions."""
        for other in range(1, 10):
            self.blocked_links |= {(store_id, other), (other, store_id)}

    def is_isolated(self, store_id: int) -> bool:
        """Return whether ``isolate`` has partitioned this member."""
        return (store_id, store_id) in self.blocked_links

    def heal(self) -> None:
        """Remove all partitions."""
        self.blocked_links.clear()


class ServerDirectory(MemberDirectory):
    """A member directory that returns the test servers' addresses instead of the recorded ones."""

    def __init__(self, network: MemoryNetwork, machine: StateMachine, local_id: int) -> None:
        super().__init__(machine, local_id)
        self._network = network

    def remote(self, store_id: int) -> RemoteNode | None:
        return None if store_id == self._local_id else self._network.servers.get(store_id)


class DirectClient:
    """A ``raftd.node.protocols.MemberClient`` that calls members directly, unless they are partitioned."""

    def __init__(self, network: MemoryNetwork, caller: int) -> None:
        self._network = network
        self._caller = caller

    async def read_index(self, leader: int, timeout_s: float) -> int:
        if self._caller in self._network.grpc_clients:
            return await self._network.grpc_clients[self._caller].read_index(leader, timeout_s)
        member = self._network.members.get(leader)
        if member is None or {(self._caller, leader), (leader, self._caller)} & self._network.blocked_links:
            raise PeerUnreachable(f"store {leader} is unreachable")
        return await member.node.read_index(timeout=timeout_s, reader=self._caller)

    async def exchange_digest(self, member: int, digest: StateDigest, _timeout_s: float) -> StateDigest:
        if member not in self._network.checkers:
            raise PeerUnreachable(f"store {member} is unreachable")
        return self._network.checkers[member].receive(self._caller, digest)

    async def disk_report(self, member: int, _timeout_s: float) -> DiskReport:
        return DiskReport(0, 0)

    async def check_identity(self, remote: RemoteNode, _timeout_s: float) -> None:
        """Accept every node."""

    async def hand_off_output(self, *_: object, **__: object) -> int:
        return 0


class FakeDecommissioner:
    """A ``Decommissioner`` for which every node is ready to leave, except those in ``sole_locations``."""

    def __init__(self) -> None:
        self.sole_locations: set[str] = set()
        self.rejected_count = 0

    async def check(self, name: str, successor: str, wait_s: float | None) -> DecommissionProgress:
        """Succeed or raise immediately."""
        if name in self.sole_locations:
            self.rejected_count += 1
            raise InvalidChange(f"only {name} has a blob")
        return DecommissionProgress(True, 0)


class StallTolerantFailover(DiskFailover):
    """Ignores write latency unless ``detects_stalls`` is set, and then assumes instant followers.

    Otherwise a process stall or clock shift during a write would trigger a leadership transfer.
    """

    detects_stalls = False

    def check(self, *, disk_full: bool, stalled_ms: int, quorum_ms: float = math.inf) -> None:
        super().check(disk_full=disk_full, stalled_ms=stalled_ms if self.detects_stalls else 0, quorum_ms=0)


def _core_config(store_id: int) -> Config:
    return Config(
        id=store_id,
        jitter=lambda ticks: ticks - 1,
        election_ticks=ELECTION_TICKS,
        heartbeat_ticks=2,
    )


class Member:
    """One run of a cluster member. Each restart creates a new instance."""

    def __init__(
        self,
        network: MemoryNetwork,
        directory: MemoryDirectory,
        files: MemorySnapshotStore,
        voters: Sequence[int],
        tick_ms: int,
        snapshot_config: NodeConfig,
    ) -> None:
        self.network = network
        self.files = files
        self.directory = directory
        self.store_id = directory.identity.store_id
        self.name = directory.identity.name
        self.fatal_errors: list[BaseException] = []
        recovered = directory.log.recovered()
        self.clock = clock = ShiftedClock()
        self.cluster_clock = cluster_clock = ClusterClock(clock)

        newest = files.newest
        if newest is None:
            state = State()
            applied = (0, 0)
            configuration = Configuration(tuple(voters))
        else:
            state = decode_snapshot([files.published[newest]])
            applied = (newest.index, newest.term)
            configuration = newest.configuration
        state.change_settings(replace(state.settings, lease_ms=LEASE_MS))
        self.machine = StateMachine(state)
        self.applier = Applier(self.machine, cluster_clock, applied)

        view = LogStore(recovered.entries, base_index=recovered.base_index, base_term=recovered.base_term)
        self.view = view
        self.storage = StorageThread(
            directory.log,
            self._on_durable,
            self.fatal_errors.append,
            on_full=self._on_full,
            full_retry_s=0.01,
        )
        self.raw = RawNode(
            _core_config(self.store_id),
            configuration,
            recovered.hard_state,
            view,
            applied=applied[0],
            snapshot=newest,
        )
        loop = RaftLoop(
            raw=self.raw,
            storage=self.storage,
            view=view,
            peers=network,
            applier=self.applier,
            clock=clock,
            cluster_clock=cluster_clock,
            tick_ms=tick_ms,
            on_fatal=self.fatal_errors.append,
        )
        self.node = RaftNode(loop, DirectClient(network, self.store_id))
        self.disk_failover = self.node.loop.disk_failover = StallTolerantFailover(self.raw)
        self._create_services(snapshot_config)

    def _create_services(self, snapshot_config: NodeConfig) -> None:
        network = self.network
        self.context = MemberContext(
            config=NodeConfig(Path(self.name), slots=1, tick_ms=1_000),  # so that no peer seems unreachable
            local=simulated_node(CLUSTER_ID, self.store_id, self.name),
            node=self.node,
            applier=self.applier,
            members=ServerDirectory(network, self.machine, self.store_id),
            client=DirectClient(network, self.store_id),
            blobs=network.small_blobs.as_cluster_blobs(),
            clock=self.clock,
            cluster_clock=self.cluster_clock,
        )
        self.leadership = Leadership(self.context)
        self.sessions = self.leadership.sessions
        self.change_feed = ChangeFeed()
        self.change_feed.listen_to(self.applier)
        self.applier.on_effects(self._on_effects)
        self.awaited = TaskNotifier(self.applier)
        self.snapshots = SnapshotManager(
            cast("SnapshotFiles", self.files),
            network.snapshot_transport,
            self.applier,
            self.node.loop,
            snapshot_config,
        )
        self.decommissioner = FakeDecommissioner()
        self.membership = MembershipManager(self.context, cast("Decommissioner", self.decommissioner))
        self._promoting: asyncio.Task[None] | None = None

    def _on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        if any(isinstance(effect, MembersChanged) for effect in effects):
            self.node.members_changed()

    def _on_full(self, full: bool) -> None:
        self.node.loop.storage_full(full)

    def _on_durable(self, number: int) -> None:
        self.node.loop.durable(number)

    @property
    def state(self) -> State:
        """The applied state."""
        return self.machine.state

    def start(self) -> None:
        self.storage.start()
        self.node.loop.start(self.leadership, self.snapshots)
        self._promoting = asyncio.create_task(self.membership.run())
        self.network.members[self.store_id] = self
        if self.node.loop.configuration.voters == (self.store_id,):
            self.time_out()  # a sole voter elects itself

    def time_out(self) -> None:
        """Simulate an election timeout without any messages: a leader steps down, and a follower campaigns."""
        state = self.raw.state
        if state.role is Role.LEADER:
            state.tracker.quorum_is_active()  # resets the followers' activity flags
            self.raw.send_heartbeats_soon()  # the quorum is checked only when heartbeats are sent
        state.election_elapsed = 2 * ELECTION_TICKS
        self.raw.tick()
        self.node.loop.wake()

    def time_out_transfer(self) -> None:
        """Time out this leader's pending leadership transfer."""
        self.raw.state.transfer_elapsed = ELECTION_TICKS

    def set_lease(self, lease_ms: int) -> None:
        """Change the duration of the leases that this leader grants."""
        self.state.change_settings(replace(self.state.settings, lease_ms=lease_ms))
        self.leadership.begin(self.node.status().term)

    def expire_lease(self, name: str) -> None:
        """Expire a node's lease on this leader. Longer per-attempt leases stay valid."""
        table = self.leadership.leases._table
        assert table is not None, f"{self.name} is not the leader"
        table._deadlines[name, self.state.nodes[name].incarnation] = table._earliest_ms = -LEASE_MS

    async def stop(self) -> None:
        """Stop the member, keeping its durable data for the next run."""
        self.network.members.pop(self.store_id, None)
        if self._promoting is not None:
            self._promoting.cancel()
            await asyncio.gather(self._promoting, return_exceptions=True)
        await self.snapshots.close()
        await self.node.loop.stop()
        self.storage.close()
        assert not self.fatal_errors, self.fatal_errors


class MemberCluster:
    """An async context manager for a cluster of restartable members."""

    def __init__(
        self, size: int, *, tick_ms: int = TICK_MS, snapshot_config: NodeConfig | None = None
    ) -> None:
        self.network = MemoryNetwork()
        self.snapshot_config = snapshot_config or NodeConfig(Path())
        self.tick_ms = tick_ms
        self.voters = tuple(range(1, size + 1))
        bootstrap = Bootstrap(
            CLUSTER_ID, 1, tuple(BootstrapMember(f"n{i}", i, f"127.0.0.1:{7000 + i}") for i in self.voters)
        )
        entry = Entry(1, 1, EntryType.CONFIGURATION, encode_bootstrap(bootstrap))
        self.directories = {
            i: MemoryDirectory(Identity(CLUSTER_ID, i, f"n{i}"), HardState(1, 0, 1), [entry])
            for i in self.voters
        }
        self.files = {i: MemorySnapshotStore() for i in self.voters}

    def join(self, store_id: int) -> Member:
        """Start a member with an empty log, which waits to be added."""
        self.directories[store_id] = MemoryDirectory(
            Identity(CLUSTER_ID, store_id, f"n{store_id}"), HardState(0, 0, 0), ()
        )
        self.files[store_id] = MemorySnapshotStore()
        return self.start(store_id)

    async def __aenter__(self) -> Self:
        for store_id in self.voters:
            self.start(store_id)
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in tuple(self.network.members.values()):
            await member.stop()

    def start(self, store_id: int) -> Member:
        """Start or restart a member."""
        voters = self.voters if store_id in self.voters else ()
        member = Member(
            self.network,
            self.directories[store_id],
            self.files[store_id],
            voters,
            self.tick_ms,
            self.snapshot_config,
        )
        member.start()
        return member

    @property
    def members(self) -> tuple[Member, ...]:
        """Return the running members."""
        return tuple(self.network.members.values())

    async def leader(self, *, exclude: int = 0) -> Member:
        """Return a serving leader other than store ``exclude``, electing one if needed."""

        def find_leader() -> Member | None:
            self._elect(exclude)
            leaders = [
                member for member in self.members if member.node.is_leader and member.store_id != exclude
            ]
            return max(leaders, key=lambda member: member.node.status().term, default=None)

        leader = await eventually(find_leader, 20, "a leader", poll_s=0.001)
        assert leader is not None
        return leader

    def _elect(self, exclude: int) -> None:
        """Make the voter with the most up-to-date log campaign, unless there is a leader or candidate.

        A partitioned leader steps down first. Calling this again only repeats the pre-vote.
        """
        for member in self.members:
            if member.raw.state.role is Role.LEADER and self.network.is_isolated(member.store_id):
                member.time_out()
        connected = [member for member in self.members if not self.network.is_isolated(member.store_id)]
        if any(member.raw.state.role in (Role.LEADER, Role.CANDIDATE) for member in connected):
            return
        for member in connected:
            # A member that recently heard from a leader would not vote.
            member.raw.state.election_elapsed = ELECTION_TICKS
        voters = [member for member in connected if member.node.loop.configuration.is_voter(member.store_id)]
        candidates = [member for member in voters if member.store_id != exclude]
        if candidates:
            max(
                candidates,
                key=lambda member: (member.raw.state.log.last_term, member.raw.state.log.last_index),
            ).time_out()

    async def converge(self) -> None:
        """Wait until every running member has applied the whole log."""

        def has_converged() -> bool:
            last_indexes = {member.node.status().last_index for member in self.members}
            return len(last_indexes) == 1 and all(
                member.applier.last_applied in last_indexes for member in self.members
            )

        await eventually(has_converged, 20, "the logs to converge")
