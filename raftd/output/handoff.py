"""Hands off a member's task output to the new voters during decommissioning (``raftd.leader.decommission``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence

from raftd.errors import RaftdError
from raftd.output.batches import make_batches
from raftd.output.replicas import ReplicaStore
from raftd.output.replicator import REPLICATE_OUTPUT, STORE_TIMEOUT_S
from raftd.output.segments import AttemptKey
from raftd.output.store import OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, Purpose, RpcFailed

log = logging.getLogger(__name__)


class OutputHandoff:
    """The handoff for one membership change. Remembers each voter's responses, so a retry sends only what remains."""

    def __init__(self, logs: OutputStore, replicas: ReplicaStore, client: PeerClient) -> None:
        self._logs = logs
        self._replicas = replicas
        self._client = client
        self._results: dict[RemoteNode, dict[AttemptKey, bool]] = {}

    async def run(
        self, voters: Sequence[RemoteNode], replica_count: int
    ) -> AsyncIterator[pb.HandOffOutputResponse]:
        """Send output to successive voters until it has enough replicas. Yield keepalives, then the result."""
        await self._logs.sync()
        unread_count = len(self._logs.unread)
        unsynced = {output.key: output for output in self._logs.unsynced}
        # Newest tasks first, in case the receivers run out of capacity.
        pending = sorted(
            (*unsynced.values(), *self._logs.batches.outputs(), *self._replicas.outputs()),
            key=lambda item: item.key,
            reverse=True,
        )
        results = [self._results.setdefault(voter, {}) for voter in voters]

        def needs_replica(key: AttemptKey) -> bool:
            return sum(stored.get(key, False) for stored in results) < replica_count

        for voter, is_stored in zip(voters, results, strict=True):
            pending = [output for output in pending if needs_replica(output.key)]
            incomplete: set[AttemptKey] = set()
            for batch in make_batches(output for output in pending if output.key not in is_stored):
                yield pb.HandOffOutputResponse()
                try:
                    incomplete |= await self._send(voter, await asyncio.to_thread(batch.read))
                except (RaftdError, RpcFailed, OSError) as error:
                    log.warning("cannot hand off task output to %s: %s", voter.name, error)
                    break
                for key in batch.completed:
                    # If a sync has moved the output meanwhile, its files may have been gone. The next run resends it.
                    if key not in unsynced or self._logs.get(key) is unsynced[key]:
                        is_stored[key] = key not in incomplete
        under_replicated_count = unread_count + sum(needs_replica(output.key) for output in pending)
        yield pb.HandOffOutputResponse(under_replicated_count=under_replicated_count)

    async def _send(self, voter: RemoteNode, batch: bytes) -> set[AttemptKey]:
        """Send a batch, and return the attempts whose pieces the voter could not store."""
        if not batch:
            return set()
        request = pb.ReplicateOutputRequest(batch=batch, is_handoff=True).SerializeToString()
        response = await self._client.unary(voter, REPLICATE_OUTPUT, request, STORE_TIMEOUT_S, Purpose.LOGS)
        return {
            (ref.task_id, ref.number) for ref in pb.ReplicateOutputResponse.FromString(response).incomplete
        }
