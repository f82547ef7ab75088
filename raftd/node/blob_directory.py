"""Member and worker views of the blob directory, the replicated index of blobs and their locations."""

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
from raftd.scheduler.state.model import BlobRecord, Health
from raftd.scheduler.state.replicated import State
from raftd.spec.records import BlobRef
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.peer_blobs import GrpcPeerBlobs

REQUEST_TIMEOUT_S = 5.0

SCAN_BATCH_SIZE = 500
"""Roughly how many blobs are repaired or deleted per batch."""

T = TypeVar("T")


async def scan_blobs(state: State, matches: Callable[[BlobRecord], bool]) -> AsyncIterator[list[BlobRecord]]:
    """Yield the currently matching blob records in batches, without monopolizing the event loop."""
    batch: list[BlobRecord] = []
    for chunk in state.blobs.freeze():
        batch += filter(matches, chunk.values())
        if len(batch) >= SCAN_BATCH_SIZE:
            yield batch
            batch = []
        await asyncio.sleep(0)
    if batch:
        yield batch


class AppliedDirectory:
    """A member's ``raftd.blobs.protocols.BlobDirectory``, backed by the applied state."""

    def __init__(self, machine: StateMachine, members: MemberDirectory, node: RaftNode) -> None:
        self._machine = machine
        self._members = members
        self._node = node

    def record(self, digest: str) -> BlobRecord | None:
        """Return a blob's record from the local state, if any."""
        return find_blob(self._machine.state, digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Return a blob's record, if any, using a linearizable read.

        Raises:
            RaftdError: no leader responded, or this node did not catch up in time.
        """
        await self._node.read_barrier(timeout=REQUEST_TIMEOUT_S)
        return self.record(digest)

    def voters(self) -> Sequence[str]:
        """Return the voter names in membership order."""
        return [member.name for member in self._members.all() if member.voter]

    def next_voters(self) -> Sequence[str]:
        """See ``BlobDirectory``."""
        return next_voters(self._machine.state)

    def members(self) -> Sequence[str]:
        """Return the voter and learner names."""
        return [member.name for member in self._machine.state.members]

    def is_up(self, node: str) -> bool:
        """Return whether the cluster considers a node up. Unregistered nodes are assumed to be up."""
        record = self._machine.state.nodes.get(node)
        return record is None or record.health is Health.UP


class RemoteDirectory:
    """A worker's blob directory. Workers have no log, so every lookup is an RPC to a member."""

    def __init__(self, discovery: LeaderDiscovery, client: GrpcPeerBlobs) -> None:
        self._members = discovery
        self._client = client
        self._next_voters: Sequence[str] = ()

    def record(self, digest: str) -> BlobRecord | None:
        """Return None. Workers do not cache records, because locations can change."""
        return None

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Fetch a blob's record, if any, from the leader or another voter.

        Raises:
            RaftdError: the request failed on every voter.
        """
        try:
            return await self._try_voters(lambda name: self._client.stat(name, digest, REQUEST_TIMEOUT_S))
        except BlobNotFound:
            return None

    async def enter(self, ref: BlobRef, locations: Sequence[str], task_id: int) -> None:
        """See ``raftd.blobs.protocols.RecordLocations``."""
        self._next_voters = await self._try_voters(
            lambda name: self._client.record_locations(name, ref, locations, task_id, REQUEST_TIMEOUT_S)
        )

    async def _try_voters(self, request: Callable[[str], Awaitable[T]]) -> T:
        """Send a request to the leader, failing over to the other voters."""
        leader = self._members.leader_name
        voters = [leader] if leader else []
        voters += [name for name in self._members.voters() if name != leader]
        last_error: RaftdError = PeerUnreachable("no voter is known")
        for name in voters:
            try:
                return await request(name)
            except BlobNotFound:
                # This verdict always comes from the leader, so it is authoritative.
                raise
            except RaftdError as error:
                last_error = error
        raise last_error

    def voters(self) -> Sequence[str]:
        """Return the voter names."""
        return self._members.voters()

    def next_voters(self) -> Sequence[str]:
        """Return the future voters as of the last ``enter``, which precedes every blob write."""
        return self._next_voters

    def members(self) -> Sequence[str]:
        """Return the voter and learner names."""
        return [member.name for member in self._members.members()]

    def is_up(self, node: str) -> bool:
        """Return True. Workers do not track node health, so they try every node."""
        return True
