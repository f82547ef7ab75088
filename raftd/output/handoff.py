"""Sends all output that a member has to the next voters, before it is removed (``raftd.leader.decommission``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence

from raftd.errors import RaftdError
from raftd.output.replicas import ReplicaStore, in_batches, own_outputs
from raftd.output.replicator import STORE_LOGS, STORE_TIMEOUT_S
from raftd.output.store import AttemptKey, OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, Purpose, RpcFailed

log = logging.getLogger(__name__)


class OutputHandoff:
    """The hand-over during one change of the members. It remembers the answers, so a repetition sends only the rest."""

    def __init__(self, logs: OutputStore, copies: ReplicaStore, caller: PeerClient) -> None:
        self._logs = logs
        self._copies = copies
        self._caller = caller
        self._is_stored: dict[RemoteNode, dict[AttemptKey, bool]] = {}

    async def run(
        self, voters: Sequence[RemoteNode], wanted_count: int
    ) -> AsyncIterator[pb.HandOverLogsResponse]:
        """Send each output to one voter after the other, until enough have it. Yield progress, and then the result."""
        unread_count = len(self._logs.unread)  # these cannot be copied yet
        # Send the newest tasks first, because there may not be room for all.
        lacking = sorted(
            (*own_outputs(self._logs), *self._copies.outputs()), key=lambda one: one.key, reverse=True
        )
        answers = [self._is_stored.setdefault(voter, {}) for voter in voters]

        def is_lacking(key: AttemptKey) -> bool:
            return sum(one.get(key, False) for one in answers) < wanted_count

        for voter, is_stored in zip(voters, answers, strict=True):
            lacking = [one for one in lacking if is_lacking(one.key)]
            for batch in in_batches(one for one in lacking if one.key not in is_stored):
                yield pb.HandOverLogsResponse()
                keys = {(piece.task_id, piece.attempt) for piece, _, _ in batch.pieces}
                for key in keys:  # if the rest of a long output cannot be sent, the next run must try again
                    is_stored.pop(key, None)
                try:
                    incomplete = await self._send(voter, await asyncio.to_thread(batch.read))
                except (RaftdError, RpcFailed, OSError) as error:
                    log.warning("cannot hand over output to %s: %s", voter.name, error)
                    break
                is_stored.update({key: key not in incomplete for key in keys})
        yield pb.HandOverLogsResponse(
            lacking_count=unread_count + sum(is_lacking(one.key) for one in lacking)
        )

    async def _send(self, voter: RemoteNode, batch: bytes) -> set[AttemptKey]:
        """Send a batch, and return its attempts of which the voter still lacks output."""
        if not batch:
            return set()
        request = pb.StoreLogsRequest(batch=batch, is_handed_over=True).SerializeToString()
        answer = await self._caller.unary(voter, STORE_LOGS, request, STORE_TIMEOUT_S, Purpose.LOGS)
        return {(one.task_id, one.number) for one in pb.StoreLogsResponse.FromString(answer).incomplete}
