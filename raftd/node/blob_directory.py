"""The blob directory, the replicated list of all blobs and their holders, as a member and a worker see it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TypeVar

from raftd.errors import BlobNotFound, PeerUnreachable, RaftdError
from raftd.node.member_directory import MemberDirectory
from raftd.node.raft_node import RaftNode
from raftd.scheduler.reads.blob_replication import next_voters
from raftd.scheduler.rules.blob_records import find_blob
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.model import BlobRecord, BlobRef, Health
from raftd.scheduler.state.replicated import State
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.peer_blobs import GrpcPeerBlobs

REQUEST_TIMEOUT_S = 5.0

SCAN_BATCH_SIZE = 500
"""About how many blobs are copied or forgotten together."""

T = TypeVar("T")


async def scan_blobs(
    state: State, predicate: Callable[[BlobRecord], bool]
) -> AsyncIterator[list[BlobRecord]]:
    """Yield the wanted ones of the present records in parts, and let the event loop do other work in between."""
    batch: list[BlobRecord] = []
    for chunk in state.blobs.freeze():
        batch += filter(predicate, chunk.values())
        if len(batch) >= SCAN_BATCH_SIZE:
            yield batch
            batch = []
        await asyncio.sleep(0)
    if batch:
        yield batch


class AppliedDirectory:
    """The blob directory of a member, read from the applied state (``raftd.blobs.cluster.BlobDirectory``)."""

    def __init__(self, machine: StateMachine, members: MemberDirectory, node: RaftNode) -> None:
        self._machine = machine
        self._members = members
        self._node = node

    def record(self, digest: str) -> BlobRecord | None:
        """Return the nodes that hold this blob, or None."""
        return find_blob(self._machine.state, digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Look up a blob after this node has applied everything that the leader has; None if there is no such blob.

        Raises:
            RaftdError: no leader answered, or this node did not catch up in time.
        """
        await self._node.read_barrier(timeout=REQUEST_TIMEOUT_S)
        return self.record(digest)

    def voters(self) -> Sequence[str]:
        """Return the names of the voters, in the order of the membership."""
        return [member.name for member in self._members.all() if member.voter]

    def next_voters(self) -> Sequence[str]:
        """See ``BlobDirectory``."""
        return next_voters(self._machine.state)

    def members(self) -> Sequence[str]:
        """Return the names of the voters and the learners."""
        return [member.name for member in self._machine.state.members]

    def is_up(self, node: str) -> bool:
        """Return whether the node is up, as far as the cluster knows. A node that has never registered counts as up."""
        record = self._machine.state.nodes.get(node)
        return record is None or record.health is Health.UP


class RemoteDirectory:
    """The blob directory for a worker, which has no log: every question goes to a member."""

    def __init__(self, discovery: LeaderDiscovery, client: GrpcPeerBlobs) -> None:
        self._members = discovery
        self._client = client
        self._next_voters: Sequence[str] = ()

    def record(self, digest: str) -> BlobRecord | None:
        """Return None: a worker has no local records. It caches none, because the holders of a blob may change."""
        return None

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Ask the leader, or another voter, for the holders of a blob; None if there is no such blob.

        Raises:
            RaftdError: no member could answer.
        """
        try:
            return await self._try_voters(lambda name: self._client.record(name, digest, REQUEST_TIMEOUT_S))
        except BlobNotFound:
            return None

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int) -> None:
        """See ``raftd.blobs.cluster.Enter``."""
        self._next_voters = await self._try_voters(
            lambda name: self._client.enter(name, ref, holders, task_id, REQUEST_TIMEOUT_S)
        )

    async def _try_voters(self, request: Callable[[str], Awaitable[T]]) -> T:
        """Ask the leader, then the other voters, until one answers."""
        leader = self._members.leader_name
        voters = [leader] if leader else []
        voters += [name for name in self._members.voters() if name != leader]
        failure: RaftdError = PeerUnreachable("no voter is known")
        for name in voters:
            try:
                return await request(name)
            except BlobNotFound:
                # Only the leader can say that a blob does not exist, and its state is up to date. Do not ask other
                # voters.
                raise
            except RaftdError as error:
                failure = error
        raise failure

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""
        return self._members.voters()

    def next_voters(self) -> Sequence[str]:
        """Return what the leader has answered to ``enter``, with which each store begins."""
        return self._next_voters

    def members(self) -> Sequence[str]:
        """Return the names of the voters and the learners."""
        return [member.name for member in self._members.members()]

    def is_up(self, node: str) -> bool:
        """Return True. A worker does not know which nodes are up, so it tries all of them."""
        return True
