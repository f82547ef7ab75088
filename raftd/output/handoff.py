"""Sends all output that a member has to the next voters, before it is removed (``raftd.leader.decommission``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence

from raftd.errors import RaftdError
from raftd.output.replicas import ReplicaStore, local_outputs, make_batches
from raftd.output.replicator import STORE_LOGS, STORE_TIMEOUT_S
from raftd.output.store import AttemptKey, OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, Purpose, RpcFailed

log = logging.getLogger(__name__)


class OutputHandoff:
    """The hand-over during one change of the members. It remembers the answers, so a repetition sends only the rest."""

    def __init__(self, logs: OutputStore, replicas: ReplicaStore, client: PeerClient) -> None:
        self._logs = logs
        self._replicas = replicas
        self._client = client
        self._is_stored: dict[RemoteNode, dict[AttemptKey, bool]] = {}

    async def run(
        self, voters: Sequence[RemoteNode], replica_count: int
    ) -> AsyncIterator[pb.HandOverLogsResponse]:
        """Send each output to one voter after the other, until enough have it. Yield progress, and then the result."""
        unread_count = len(self._logs.unread)  # these cannot be copied yet
        # Send the newest tasks first, because there may not be room for all.
        pending = sorted(
            (*local_outputs(self._logs), *self._replicas.outputs()), key=lambda item: item.key, reverse=True
        )
        results = [self._is_stored.setdefault(voter, {}) for voter in voters]

        def needs_replica(key: AttemptKey) -> bool:
            return sum(stored.get(key, False) for stored in results) < replica_count

        for voter, is_stored in zip(voters, results, strict=True):
            pending = [output for output in pending if needs_replica(output.key)]
            for batch in make_batches(output for output in pending if output.key not in is_stored):
                yield pb.HandOverLogsResponse()
                keys = {(piece.task_id, piece.attempt) for piece, _, _ in batch.pieces}
                for key in keys:  # if the rest of a long output cannot be sent, the next run must try again
                    is_stored.pop(key, None)
                try:
                    incomplete = await self._send(voter, await asyncio.to_thread(batch.read))
                except (RaftdError, RpcFailed, OSError) as error:
                    log.warning("cannot hand off task output to %s: %s", voter.name, error)
                    break
                is_stored.update({key: key not in incomplete for key in keys})
        yield pb.HandOverLogsResponse(
            lacking_count=unread_count + sum(needs_replica(output.key) for output in pending)
        )

    async def _send(self, voter: RemoteNode, batch: bytes) -> set[AttemptKey]:
        """Send a batch, and return its attempts of which the voter still lacks output."""
        if not batch:
            return set()
        request = pb.StoreLogsRequest(batch=batch, is_handed_over=True).SerializeToString()
        response = await self._client.unary(voter, STORE_LOGS, request, STORE_TIMEOUT_S, Purpose.LOGS)
        return {(ref.task_id, ref.number) for ref in pb.StoreLogsResponse.FromString(response).incomplete}
