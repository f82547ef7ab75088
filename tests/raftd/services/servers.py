"""Test servers: the real gRPC server, interceptors and forwarder around a fake node with a settable role."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from raftd.errors import RaftdError
from raftd.node.member_directory import MemberDirectory
from raftd.node.raft_node import RaftNode
from raftd.pb import blobs_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminServicer
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.pb.consensus_pb2_grpc import ConsensusServicer
from raftd.pb.scheduler_pb2_grpc import SchedulerServicer
from raftd.rpc.authorization import CredentialVerifier
from raftd.rpc.grpc_status import local_context, remaining_s, rpc_handler
from raftd.rpc.server import RpcServer, Services
from raftd.security.tls import cluster_name
from raftd.services.forwarding import Forwarder
from raftd.storage.start_history import StartHistory
from raftd.transport.channels import LocalNode, RemoteNode, open_channel
from raftd.transport.peer_client import PeerClient
from tests.raftd.transport.partitions import LocalFaultTable
from tests.support.certificates import TOKEN, get_signer, member_node
from tests.support.ports import free_port
from tests.verification.sim.disk import SimulatedDisk

CLUSTER = 0xC1
Context = grpc.aio.ServicerContext[Any, Any]


def empty_start_history(disk: SimulatedDisk | None = None) -> StartHistory:
    """Return an empty start history on a simulated disk."""
    disk = disk or SimulatedDisk()
    disk.mkdir("/data")
    return StartHistory(disk, "/data", incarnation=0)


class FakeStores:
    """Configurable store ids of members and removed nodes.

    Implements the subset of ``MemberDirectory`` and the state that the services use.
    """

    def __init__(self, members: Mapping[str, int] | None = None, removed: Collection[int] = ()) -> None:
        self.members = {"n1": 1, "n2": 2, "n3": 3} if members is None else dict(members)
        self.removed = set(removed)
        self.incarnations: dict[int, int] = {}
        self.peers: dict[int, RemoteNode] = {}

    def remote(self, store_id: int) -> RemoteNode | None:
        return self.peers.get(store_id)

    def name_of(self, store_id: int) -> str:
        return next((name for name, store in self.members.items() if store == store_id), "")

    def store_of(self, name: str) -> int:
        return self.members.get(name, 0)

    def is_removed(self, store_id: int) -> bool:
        return store_id in self.removed

    @property
    def nodes(self) -> dict[str, SimpleNamespace]:
        """The registered incarnations by node name. Store 1 is named n1."""
        return {
            f"n{store_id}": SimpleNamespace(store_id=store_id, incarnation=incarnation)
            for store_id, incarnation in self.incarnations.items()
        }

    @property
    def removed_stores(self) -> frozenset[int]:
        return frozenset(self.removed)

    def remotes(self) -> Sequence[RemoteNode]:
        return [RemoteNode(name, store_id, "nowhere:1") for name, store_id in self.members.items()]


class FakeNode:
    """A node whose role and known leader are set by the test."""

    def __init__(self) -> None:
        self.is_leader = False
        self.leader = 0
        self._changed = asyncio.Event()
        self.confirm_read: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)

    async def read_barrier(self, *, timeout: float) -> int:
        await self.confirm_read()
        return 0

    def set_leader(self, leader: int, *, is_self: bool = False) -> None:
        """Set the known leader (0 for none), and whether this node is serving as leader."""
        self.leader = leader
        self.is_leader = is_self
        self._changed.set()
        self._changed = asyncio.Event()

    @property
    def leader_known(self) -> bool:
        return self.leader != 0

    async def leader_changed(self) -> None:
        await self._changed.wait()


def empty_servicer(name: str, servicer: type) -> Any:
    """Return a servicer class that responds to every request, streamed or not, with an empty message."""

    def handler(method: MethodDescriptor) -> Callable[..., Any]:
        response = GetMessageClass(method.output_type)

        async def reply(self: object, request: Any, context: Context) -> Message:
            if method.client_streaming:
                async for _ in request:
                    pass
            return response()

        async def stream(self: object, request: Any, context: Context) -> AsyncIterator[Message]:
            if not method.client_streaming:
                yield response()
                return
            async for _ in request:
                yield response()

        return stream if method.server_streaming else reply

    service = descriptor_pool.Default().FindServiceByName(f"raftd.v2.{name}")
    return type(f"Empty{name}", (servicer,), {method.name: handler(method) for method in service.methods})


class FakeScheduler(empty_servicer("Scheduler", SchedulerServicer)):  # type: ignore[misc]  # dynamic base class
    """Responds through the forwarder, like the real service.

    Set ``fail`` to inject errors on the leader, and clear ``gate`` to block the handlers.
    """

    def __init__(self, name: str, forwarder: Forwarder) -> None:
        self._name = name
        self._forwarder = forwarder
        self.fail: Callable[[], Exception | None] = lambda: None
        self.gate = asyncio.Event()
        self.gate.set()
        self.response_count = 0
        self.remaining_s = 0.0

    async def _respond(self, context: Context) -> None:
        self.remaining_s = remaining_s(context)
        await self.gate.wait()
        if (error := self.fail()) is not None:
            raise error
        self.response_count += 1

    @rpc_handler
    async def Submit(self, request: pb.SubmitRequest, context: Context) -> pb.SubmitResponse:
        async def local() -> pb.SubmitResponse:
            await self._respond(context)
            return pb.SubmitResponse(replies=[pb.SubmitReply(request_id=self._name)])

        return await self._forwarder.leader_or_forward(request, context, local)

    @rpc_handler
    async def Status(self, request: pb.StatusRequest, context: Context) -> pb.StatusResponse:
        async def local() -> pb.StatusResponse:
            await self._respond(context)
            return pb.StatusResponse(read=pb.ReadInfo(served_by=self._name))

        return await self._forwarder.leader_or_forward(request, context, local, idempotent=True)

    @rpc_handler
    async def Watch(self, request: pb.WatchRequest, context: Context) -> AsyncIterator[pb.WatchResponse]:
        yield pb.WatchResponse(next_index=1)
        await self.gate.wait()
        if (error := self.fail()) is not None:
            raise error
        yield pb.WatchResponse(next_index=2)

    @rpc_handler
    async def GetTask(self, request: pb.GetTaskRequest, context: Context) -> pb.GetTaskResponse:
        await self._forwarder.read_barrier(context)
        return pb.GetTaskResponse(read=pb.ReadInfo(served_by=self._name))


FakeAdmin = empty_servicer("Admin", AdminServicer)
FakeConsensus = empty_servicer("Consensus", ConsensusServicer)


class FakeBlobs(empty_servicer("Blobs", BlobsServicer)):  # type: ignore[misc]  # dynamic base class
    """Counts the frames of blob uploads."""

    def __init__(self) -> None:
        self.frame_count = 0

    async def Put(
        self, request_iterator: AsyncIterator[blobs_pb2.PutRequest], context: Context
    ) -> AsyncIterator[blobs_pb2.PutResponse]:
        async for _ in request_iterator:
            self.frame_count += 1
        yield blobs_pb2.PutResponse()


@dataclass
class Host:
    """A test node and its server."""

    local: LocalNode
    node: FakeNode
    faults: LocalFaultTable
    peer_client: PeerClient
    forwarder: Forwarder
    scheduler: FakeScheduler
    blobs: FakeBlobs
    stores: FakeStores
    server: RpcServer
    peers: dict[int, RemoteNode] = field(default_factory=dict)

    @property
    def address(self) -> str:
        """The server's listen address."""
        return self.local.address

    @property
    def remote(self) -> RemoteNode:
        """This node as its peers address it."""
        return RemoteNode(self.local.name, self.local.store_id, self.address)


def make_host(
    path: Path,
    number: int = 1,
    *,
    local: LocalNode | None = None,
    listen: str = "",
    consensus: ConsensusServicer | None = None,
    admin: AdminServicer | None = None,
    scheduler: type[FakeScheduler] = FakeScheduler,
    blobs: Callable[[LocalNode, Forwarder, PeerClient, dict[int, RemoteNode]], BlobsServicer] | None = None,
    callers: CredentialVerifier | None = None,
) -> Host:
    """Create ``local``, or node ``n<number>`` with that store id. Its ports are bound, but it is not started."""
    local = replace(
        local or member_node(CLUSTER, number, f"n{number}"), address=listen or f"127.0.0.1:{free_port()}"
    )
    path.mkdir(exist_ok=True)
    faults = LocalFaultTable(local.name, path / f"faults-{local.name}.json")
    peer_client = PeerClient(local, faults)
    node = FakeNode()
    stores = FakeStores()
    peers = stores.peers
    forwarder = Forwarder(cast("RaftNode", node), cast("MemberDirectory", stores), peer_client)
    scheduler_service = scheduler(local.name, forwarder)
    node.confirm_read = lambda: scheduler_service._respond(local_context())
    fake_blobs = FakeBlobs()
    blobs_service = fake_blobs if blobs is None else blobs(local, forwarder, peer_client, peers)
    services = Services(
        scheduler_service,
        admin or FakeAdmin(),
        blobs_service,
        stores,
        callers or CredentialVerifier(),
        consensus or FakeConsensus(),
    )
    server = RpcServer(local.address, local, faults, node, services)
    return Host(
        local, node, faults, peer_client, forwarder, scheduler_service, fake_blobs, stores, server, peers
    )


@asynccontextmanager
async def serving(*hosts: Host) -> AsyncIterator[None]:
    """Run the hosts as each other's peers for the duration of the block."""
    for host in hosts:
        host.peers.update({other.local.store_id: other.remote for other in hosts if other is not host})
        await host.server.start()
    try:
        yield
    finally:
        for host in hosts:
            await host.peer_client.close()
            await host.server.stop(grace_s=0)


def channel_to(
    address: str, token: str = TOKEN, cluster_id: int = CLUSTER, name: str = ""
) -> grpc.aio.Channel:
    """Open a client channel to a member. Every RPC carries ``token``, unless it is empty.

    Args:
        name: the certificate name to expect when connecting to a worker.
    """
    credentials = grpc.ssl_channel_credentials(get_signer(cluster_id).certificate)
    options = [
        ("grpc.ssl_target_name_override", name or cluster_name(cluster_id)),
        ("grpc.use_local_subchannel_pool", 1),
    ]
    channel = grpc.aio.secure_channel(address, credentials, options)
    if not token:
        return channel
    # gRPC's call credentials can deadlock here: one of its threads needs the GIL for them, while an in-process server
    # can wait for that thread in `stop` without releasing the GIL.
    for kind in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
        setattr(channel, kind, partial(_method_with_token, token, getattr(channel, kind)))
    return channel


def _method_with_token(
    token: str, make_method: Callable[..., Any], *args: Any, **kwargs: Any
) -> Callable[..., Any]:
    """Create a stub method that adds the token to RPCs that do not have one."""
    method = make_method(*args, **kwargs)

    def call(*request: Any, metadata: Sequence[tuple[str, str]] | None = None, **options: Any) -> Any:
        pairs = {"authorization": f"Bearer {token}", **dict(metadata or ())}
        return method(*request, metadata=tuple(pairs.items()), **options)

    return call


def node_channel(node: LocalNode, address: str) -> grpc.aio.Channel:
    """Open a node's channel to a member. Every RPC needs ``rpc_metadata``."""
    return open_channel(address, node.tls)


async def rpc_failure(call: Awaitable[object]) -> tuple[grpc.StatusCode, dict[str, str]]:
    """Assert that an RPC fails, and return its status code and ``raftd-`` trailing metadata."""
    try:
        reply = await call
    except grpc.aio.AioRpcError as error:
        pairs = {str(key): str(value) for key, value in error.trailing_metadata() or ()}
        return error.code(), {key: value for key, value in pairs.items() if key.startswith("raftd-")}
    raise AssertionError(f"the RPC did not fail: {reply}")


async def rpc_status(call: Awaitable[object]) -> grpc.StatusCode:
    """Assert that an RPC fails, and return its gRPC status code."""
    code, _ = await rpc_failure(call)
    return code


async def rpc_error_code(call: Awaitable[object]) -> str:
    """Assert that an RPC fails, and return its ``RaftdError.code``."""
    _, trailing = await rpc_failure(call)
    return trailing["raftd-error"]


def fail_once(error: RaftdError) -> Callable[[], Exception | None]:
    """Return a `FakeScheduler.fail` hook that fails only the first RPC."""
    pending = [error]
    return lambda: pending.pop() if pending else None
