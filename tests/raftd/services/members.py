"""The real Scheduler and Admin services in front of an in-memory cluster.

Raft and the scheduler are real; the network, disks and executors are fakes. Only followers' read index requests travel
over gRPC.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from raftd.backup.create import BackupCreator
from raftd.errors import BlobNotFound, InvalidArguments
from raftd.executor.executor import Executor
from raftd.monitoring.measurements import LeaderStats
from raftd.monitoring.raft_events import RaftEventLog
from raftd.node.consistency_check import ConsistencyChecker
from raftd.output.replicas import ReplicaStore
from raftd.output.store import OutputStore
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc.server import RpcServer, Services
from raftd.services.admin.service import AdminService
from raftd.services.admin.signing_keys import SigningKeys
from raftd.services.consensus import ConsensusService
from raftd.services.forwarding import Forwarder
from raftd.services.member_service import ServingMember
from raftd.services.revocation import MemberVerifier
from raftd.services.scheduler.service import SchedulerService
from raftd.spec.records import FencingToken
from raftd.storage.directory import DataDirectory
from raftd.tasks import registry
from raftd.tasks.registry import Registry
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import GrpcMemberClient
from raftd.transport.network import Network
from raftd.transport.peer_client import PeerClient
from tests.raftd.node.cluster import CLUSTER_ID, Member, MemberCluster
from tests.raftd.services.servers import FakeBlobs, FakeStores, channel_to, empty_start_history, node_channel
from tests.raftd.transport.partitions import LocalFaultTable
from tests.support.certificates import member_file, member_node, worker_node
from tests.support.ports import free_port

STARTED_AT_MS = 1_700_000_000_000


class RecordingOutputStore(OutputStore):
    """An output store that only records acks and releases in ``calls``."""

    def __init__(self, path: Path, calls: list[tuple[object, ...]]) -> None:
        super().__init__(path, 2048)
        self._calls = calls

    def ack(self, task_id: int, attempt: int, stdout_bytes: int, stderr_bytes: int) -> None:
        self._calls.append((task_id, attempt, stdout_bytes, stderr_bytes))

    def release(self, task_id: int, attempt: int) -> None:
        self._calls.append((task_id, attempt))


class RecordingExecutor:
    """A stand-in for a node's executor that records its ``calls``."""

    incarnation = 4
    attached_to = "n1"
    lease_ms = 6_000
    has_late_renewals = False
    slots_ready = 1
    health_error = ""
    restart_required = False
    lowered = ()
    has_noexec_work_dir = False

    def __init__(self, path: Path) -> None:
        self.calls: list[tuple[object, ...]] = []
        self.logs = RecordingOutputStore(path, self.calls)
        self.count_lease_expiries = lambda _within_ms: 0
        self.slots = self.attach = self.priority = self

    def has_token(self, token: FencingToken, access_token: str) -> bool:
        return False

    def declare_waiting(self, token: FencingToken) -> AbstractContextManager[None]:
        return nullcontext()

    def signal(self, task_id: int, name: str) -> None:
        self.calls.append((task_id, name))


class ScriptedBackups:
    """Creates a backup with two missing blobs, once ``blobs_fetched`` is set."""

    def __init__(self) -> None:
        self.blobs_fetched = asyncio.Event()
        self.blobs_fetched.set()
        self.finished = asyncio.Event()

    async def create(self, *, allow_missing: bool, without_results: bool) -> AsyncGenerator[bytes, None]:
        try:
            await self.blobs_fetched.wait()
        finally:
            self.finished.set()
        yield b"a backup"
        if not allow_missing:
            raise BlobNotFound("no node can send 2 inputs or results now")
        yield b" without two blobs"


@dataclass
class GrpcMember:
    """A member and its server."""

    member: Member
    server: RpcServer
    peer_client: PeerClient
    faults: LocalFaultTable
    stub: SchedulerStub
    admin: AdminStub
    executor: RecordingExecutor
    backups: ScriptedBackups
    serving: ServingMember
    address: str
    worker_stub: SchedulerStub
    """A stub that authenticates with worker w9's certificate."""


def _validate_args(args: Sequence[str]) -> None:
    if "bad" in args:
        raise InvalidArguments("noop takes no such argument")


@cache
def _registry() -> Registry:
    """Return the kinds ``noop``, which rejects only the argument ``bad``, and ``unheard-of``, which no node allows."""
    noop = replace(registry.load().kinds["noop"], check=_validate_args)
    return Registry({"noop": noop, "unheard-of": replace(noop, opt_in=True)})


class GrpcCluster:
    """A ``MemberCluster`` (``raft``) with a gRPC server for each member (``nodes``)."""

    def __init__(self, raft: MemberCluster, path: Path) -> None:
        self.raft = raft
        self.network = raft.network
        self.nodes: dict[int, GrpcMember] = {}
        self._path = path

    async def leader(self) -> GrpcMember:
        """Wait for a serving leader and return it."""
        return self.nodes[(await self.raft.leader()).store_id]

    async def follower(self) -> GrpcMember:
        """Return a follower that knows the leader."""
        leader = await self.leader()
        return next(node for node in self.nodes.values() if node is not leader)

    async def serve(self, member: Member, stack: AsyncExitStack) -> None:
        """Start a server for a member."""
        local = member_node(CLUSTER_ID, member.store_id, member.name)
        address = f"127.0.0.1:{free_port()}"
        join_file = member_file(CLUSTER_ID, member.name, ())
        faults = LocalFaultTable(member.name, self._path / f"faults-{member.name}.json")
        peer_client = PeerClient(local, faults)
        replicas = ReplicaStore(self._path / f"replicas-{member.name}")
        replicas.load()
        executor = RecordingExecutor(self._path / f"output-{member.name}")
        backups = ScriptedBackups()
        members = member.context.members

        serving = ServingMember(
            **vars(replace(member.context, local=local)),
            executor=cast("Executor", executor),
            peer_client=peer_client,
            faults=faults,
            started_at_ms=STARTED_AT_MS,
            directory=cast(
                "DataDirectory",
                SimpleNamespace(starts=empty_start_history(), recovered=member.directory.recovered),
            ),
            storage=member.storage,
            registry=_registry(),
            network=Network(local, lambda: 1, faults),
            forwarder=Forwarder(member.node, members, peer_client),
            leadership=member.leadership,
            membership=member.membership,
            consistency=ConsistencyChecker(member.context),
            snapshots=member.snapshots,
            backups=cast("BackupCreator", backups),
            leader_stats=LeaderStats(member.context),
            raft_events=RaftEventLog(members.name_of, is_first_start=False),
            change_feed=member.change_feed,
            awaited=member.awaited,
            output_replicas=replicas,
            signing_keys=SigningKeys(replace(member.context, local=local), join_file),
        )
        self.network.grpc_clients[member.store_id] = GrpcMemberClient(peer_client, members.remote)

        services = Services(
            SchedulerService(serving),
            AdminService(serving),
            FakeBlobs(),
            FakeStores(),
            MemberVerifier(serving),
            ConsensusService(serving),
        )
        server = RpcServer(address, local, faults, member.node, services)
        await server.start()
        stack.push_async_callback(server.stop, 0)
        stack.push_async_callback(peer_client.close)

        channel = await stack.enter_async_context(channel_to(address))
        worker_stub = await stack.enter_async_context(
            node_channel(worker_node(CLUSTER_ID, store_id=9, name="w9"), address)
        )
        self.nodes[member.store_id] = GrpcMember(
            member,
            server,
            peer_client,
            faults,
            SchedulerStub(channel),
            AdminStub(channel),
            executor,
            backups,
            serving,
            address,
            SchedulerStub(worker_stub),
        )
        self.network.servers[member.store_id] = RemoteNode(member.name, member.store_id, address)


@asynccontextmanager
async def grpc_cluster(path: Path, size: int) -> AsyncIterator[GrpcCluster]:
    """Run a cluster with this many members."""
    async with MemberCluster(size) as raft, AsyncExitStack() as stack:
        cluster = GrpcCluster(raft, path)
        for member in raft.members:
            await cluster.serve(member, stack)
        yield cluster
