"""Nodes with real output stores and log handlers, connected by direct calls."""

from __future__ import annotations

import asyncio
import errno
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftd.errors import OutputLost, PeerUnreachable, RaftdError
from raftd.node.member_directory import MemberDirectory, MemberView
from raftd.output.replicas import ReplicaStore
from raftd.output.replicator import REPLICATE_OUTPUT, OutputReplicator
from raftd.output.store import OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import status_code, trailing_metadata
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler.logs import LogsHandler
from raftd.spec.attempt_stats import AttemptStats
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, RpcFailed
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.logs_rpc import logs_request, read_data, read_updates


class LogCluster:
    """Nodes connected by direct calls.

    Attributes:
        down: unreachable nodes.
        frozen: nodes that never respond.
        calls: the RPC count per node.
        catch_up: applies the entries that the nodes are missing.
    """

    def __init__(self, path: Path, *names: str) -> None:
        self.world = SchedulerWorld(list(names))
        self.members = tuple(MemberView(name, int(name[1:]), name, voter=name[0] == "n") for name in names)
        self.down: set[str] = set()
        self.frozen: set[str] = set()
        self.calls: Counter[str] = Counter()
        self.catch_up: Callable[[], object] = lambda: None
        self.nodes = {name: LogNode(self, path / name, name) for name in names}

    def remove(self, name: str) -> None:
        """Remove a node from the cluster."""
        self.down.add(name)
        self.members = tuple(member for member in self.members if member.name != name)

    def run_task(self, node: str, stderr: bytes) -> int:
        """Run a task that fails, and return its id."""
        task_id = self.world.submit()
        self.world.occupy(task_id, node)
        self.nodes[node].write_stderr(task_id, stderr)
        self.world.vacate(
            task_id, AttemptOutcome.FAILED, stats=AttemptStats(stdout_bytes=0, stderr_bytes=len(stderr))
        )
        return task_id

    async def read_barrier(self, **_: float) -> None:
        """Bring the state up to date."""
        self.catch_up()

    async def connect(self, node: str) -> LogsHandler:
        """Return a node's service."""
        self.calls[node] += 1
        if node in self.down:
            raise PeerUnreachable(f"{node} cannot be reached")
        if node in self.frozen:
            await asyncio.Event().wait()
        return self.nodes[node].handler


class FakeMemberDirectory(MemberDirectory):
    """The member directory of a ``LogCluster``."""

    def __init__(self, cluster: LogCluster) -> None:
        super().__init__(StateMachine(cluster.world.state), 0)
        self._cluster = cluster

    def all(self) -> tuple[MemberView, ...]:
        return self._cluster.members

    def node(self, name: str) -> MemberView | None:
        return self.by_name(name)


class FakePeerClient:
    """A ``raftd.transport.peer_client.PeerClient`` for a ``LogCluster``."""

    def __init__(self, cluster: LogCluster, name: str) -> None:
        self._cluster = cluster
        self.local = SimpleNamespace(name=name)

    async def unary(self, remote: RemoteNode, method: str, request: bytes, *_: object) -> bytes:
        assert method == REPLICATE_OUTPUT
        remote_handler = await self._cluster.connect(remote.name)
        sender = next(member.store_id for member in self._cluster.members if member.name == self.local.name)
        response = await remote_handler.store(pb.ReplicateOutputRequest.FromString(request), sender)
        return response.SerializeToString()

    async def stream(
        self, remote: RemoteNode, method: str, request: bytes, *_: object
    ) -> AsyncGenerator[bytes, None]:
        remote_handler = await self._cluster.connect(remote.name)
        try:
            async for response in remote_handler.read(pb.LogsRequest.FromString(request)):
                yield response.SerializeToString()
        except RaftdError as error:
            raise RpcFailed(status_code(error), error.message, trailing_metadata(error)) from None


class LogNode:
    """A node with its task output, output replicas and services."""

    def __init__(self, cluster: LogCluster, path: Path, name: str) -> None:
        self.outputs = OutputStore(path / "output", limit_bytes=2048)
        self.outputs.load()
        self.replicas = ReplicaStore(path / "replicas", max_attempts=3)
        self.replicas.load()
        members = FakeMemberDirectory(cluster)
        client = cast("PeerClient", FakePeerClient(cluster, name))
        member = SimpleNamespace(
            local=client.local,
            node=cluster,
            state=cluster.world.state,
            members=members,
            executor=SimpleNamespace(logs=self.outputs),
            output_replicas=self.replicas,
            peer_client=client,
        )
        self.handler = LogsHandler(cast("Any", member))
        self.replicator = OutputReplicator(
            self.outputs,
            lambda: [peer.remote for peer in members.all() if peer.voter],
            client,
            poll_interval_s=0.01,
            retry_delay_s=0.01,
        )

    async def hand_off(self, *voters: str) -> int:
        """Hand off all output to two of these voters. Return the number of under-replicated outputs."""
        request = pb.HandOffOutputRequest(voters=voters, replica_count=2, resume=True)
        responses = [response async for response in self.handler.hand_off(request)]
        return responses[-1].under_replicated_count

    def write_stderr(self, task_id: int, data: bytes) -> None:
        """Store the output of a task's first attempt, whether or not this node ran it."""
        output = self.outputs.begin(task_id, attempt=1)
        output.write("stderr", data)
        output.end()

    def has_replica(self, task_id: int) -> bool:
        """Return whether this node has a replica of a task's output."""
        try:
            self.replicas.open(task_id, attempt=1)
        except OutputLost:
            return False
        return True

    async def read(self, task_id: int, *, follow: bool = False) -> bytes:
        """Read a task's output from this node as a client would."""
        return await read_data(self.handler.read(logs_request(f"t{task_id}", follow=follow)))

    async def read_gaps(self, task_id: int) -> list[tuple[int, int]]:
        """Read a task's output to its end, and return each gap's offset and size."""
        updates = await read_updates(self.handler.read(logs_request(f"t{task_id}")))
        assert updates[-1].complete
        chunks = [chunk for update in updates for chunk in update.chunks]
        return [(chunk.offset, chunk.gap_bytes) for chunk in chunks if chunk.gap_bytes]


@asynccontextmanager
async def replicating(node: LogNode) -> AsyncIterator[None]:
    """Run a node's output replicator."""
    task = asyncio.create_task(node.replicator.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def make_stderr_batch(task_id: int, data: bytes) -> bytes:
    """Encode a batch: a JSON index of [task, attempt, stream, offset, length] rows, then the data."""
    return b'[[%d,1,"stderr",0,%d]]\n%s' % (task_id, len(data), data)


def fill_disk(node: LogNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(batch: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(node.outputs.batches, "add", fail)
