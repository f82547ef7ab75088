"""The real Scheduler service in front of an in-memory cluster.

The nodes run the real code of Raft and of the scheduler. Network, disk and executors are fakes. Only the read indices,
for which followers ask the leader, are sent over gRPC.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import grpc

from raftd.codec.digest import StateDigest
from raftd.errors import InvalidArguments, LogsGone, UnknownKind
from raftd.executor.copies import CopyStore
from raftd.executor.logs import AttemptLogs
from raftd.node.members import Members
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.scheduler.model import FencingToken
from raftd.services.attempts import AttemptRouter
from raftd.services.auth import CurrentAttempts
from raftd.services.cluster_view import ClusterView
from raftd.services.consensus import ConsensusService
from raftd.services.forwarding import Forwarder
from raftd.services.logs import LogsControl
from raftd.services.scheduler import SchedulerService
from raftd.services.server import ServerHost, Services
from raftd.transport.base import LocalNode, RemoteNode
from raftd.transport.caller import Caller
from raftd.transport.connection import ConnectionServer
from raftd.transport.member_calls import PeerCalls
from tests.node.cluster import CLUSTER_ID, Cluster, Member
from tests.services.hosts import FakeAdmin, FakeBlobs, FakeStores, no_starts
from tests.transport.cuts import OwnFaults

PATIENCE_MS = 60_000


class RecordedAttempts:
    """The attempts of a node without an executor. ``calls`` has what it was asked to do."""

    def __init__(self) -> None:
        self.calls: list[tuple[object, ...]] = []

    def declare_waiting(self, token: FencingToken) -> AbstractContextManager[None]:
        return nullcontext()

    def signal(self, task_id: int, name: str) -> None:
        self.calls.append((task_id, name))

    def confirm_output(self, task_id: int, attempt: int, stdout_bytes: int, stderr_bytes: int) -> None:
        self.calls.append((task_id, attempt, stdout_bytes, stderr_bytes))

    def release_output(self, task_id: int, attempt: int) -> None:
        self.calls.append((task_id, attempt))


@dataclass
class ServedMember:
    """A member and its server."""

    member: Member
    server: ServerHost
    caller: Caller
    faults: OwnFaults
    stub: SchedulerStub
    attempts: RecordedAttempts

    @property
    def address(self) -> str:
        """The address on which the server listens."""
        return f"127.0.0.1:{self.server.port}"


def check(kind: str, args: tuple[str, ...], env: Collection[str]) -> None:
    """Refuse the argument ``bad``."""
    if "bad" in args:
        raise InvalidArguments(f"{kind} takes no such argument")


def no_output(task_id: int, attempt: int) -> AttemptLogs:
    """Return no output."""
    raise LogsGone(f"there is no output of attempt {attempt} of t{task_id}")


def view_of(member: Member, members: Members) -> ClusterView:
    """Return what answers Status and Explain on a member."""
    return ClusterView(
        member.name,
        lambda: member.state,
        member.node,
        members,
        member.sessions,
        member.cluster_clock,
        PATIENCE_MS,
    )


class ServedCluster:
    """A cluster with a server for each member."""

    def __init__(self, cluster: Cluster, path: Path) -> None:
        self.cluster = cluster
        self.served: dict[int, ServedMember] = {}
        self._path = path

    async def leader(self) -> ServedMember:
        """Wait for a leader that serves, and return it."""
        return self.served[(await self.cluster.leader()).store_id]

    async def follower(self) -> ServedMember:
        """Return a follower that knows the leader."""
        leader = await self.leader()
        return next(one for one in self.served.values() if one is not leader)

    async def serve(self, member: Member, stack: AsyncExitStack) -> None:
        """Start a server for a member."""
        local = LocalNode(CLUSTER_ID, member.store_id, member.name, "")
        faults = OwnFaults(member.name, self._path / f"faults-{member.name}.json")
        caller = Caller(local, faults)
        members = Members(lambda: member.state)

        def remote(store_id: int) -> RemoteNode | None:
            other = self.served.get(store_id)
            if other is None or store_id == member.store_id:
                return None
            return RemoteNode(other.member.name, store_id, other.address)

        connections = ConnectionServer("127.0.0.1")
        await connections.start()
        stack.callback(connections.stop)
        copies = CopyStore(self._path / f"copies-{member.name}")
        copies.load()
        attempts = RecordedAttempts()
        forwarder = Forwarder(member.node, remote, caller)
        scheduler = SchedulerService(
            node=member.node,
            state=lambda: member.state,
            sessions=member.sessions,
            history=member.history,
            awaited=member.awaited,
            view=view_of(member, members),
            forwarder=forwarder,
            logs=LogsControl(
                member.name, member.node, lambda: member.state, members, no_output, copies, caller
            ),
            check=check,
            not_offered=lambda kind: UnknownKind(f"{kind} must be allowed", try_=f"--allow {kind}"),
            faults=faults,
            cluster_clock=member.cluster_clock,
            leader_name=lambda: members.name(member.node.leader),
            connections=connections,
            small_blobs=self.cluster.wire.small_blobs,
            own_attempts=attempts,
            attempt_router=AttemptRouter(
                member.name,
                member.node,
                lambda: member.state,
                members,
                forwarder,
                caller,
            ),
        )
        self.cluster.wire.reads[member.store_id] = PeerCalls(caller, remote)
        consensus = ConsensusService(
            local=local,
            stores=FakeStores(),
            starts=no_starts(),
            faults=faults,
            deliver=member.node.deliver,
            learn=lambda _: None,
            snapshots=member.snapshots,
            reads=member.node,
            compare=lambda _store_id, _theirs: StateDigest(),
            connections=connections,
        )
        current = CurrentAttempts(member.node, lambda: member.state, forwarder, lambda _: False)
        services = Services(scheduler, FakeAdmin(), FakeStores(), current.is_running, consensus, FakeBlobs())
        server = ServerHost("127.0.0.1:0", local, faults, member.node, services)
        await server.start()
        stack.push_async_callback(server.stop, 0)
        stack.push_async_callback(caller.close)
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{server.port}"))
        self.served[member.store_id] = ServedMember(
            member, server, caller, faults, SchedulerStub(channel), attempts
        )


@asynccontextmanager
async def served_cluster(path: Path, size: int) -> AsyncIterator[ServedCluster]:
    """Run a cluster with this many members."""
    async with Cluster(size) as cluster, AsyncExitStack() as stack:
        served = ServedCluster(cluster, path)
        for member in cluster.members:
            await served.serve(member, stack)
        yield served
