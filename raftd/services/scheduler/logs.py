"""The task output RPCs.

``Logs`` streams an attempt's output from local files, from the node that ran it, or from a replica. ``ReplicateOutput``
stores replicas, and ``HandOffOutput`` hands them off when this member is decommissioned.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator

from raftd.codec.api import task_name
from raftd.errors import DiskFull, PermissionDenied, StorageError
from raftd.output.batches import Piece, filter_batch, parse_batch
from raftd.output.handoff import OutputHandoff
from raftd.output.reader import OutputReader
from raftd.output.segments import AttemptKey, StoredOutput
from raftd.pb import scheduler_pb2 as pb
from raftd.raft.types import NodeId
from raftd.scheduler.state.model import Attempt
from raftd.services.member_service import MemberService
from raftd.services.scheduler.output_reads.handler import LogsRead
from raftd.storage.errors import is_disk_full
from raftd.transport.channels import hex_id

LOOKUP_TIMEOUT_S = 5.0


class LogsHandler(MemberService):
    """Serves the task output RPCs on a member."""

    _handoff: OutputHandoff | None = None

    async def hand_off(self, request: pb.HandOffOutputRequest) -> AsyncIterator[pb.HandOffOutputResponse]:
        """Send this member's output and replicas to the voters of the next configuration."""
        member = self._member
        if not all(map(member.members.by_name, request.voters)):
            await member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        if self._handoff is None or not request.resume:
            self._handoff = OutputHandoff(member.executor.logs, member.output_replicas, member.peer_client)
        voters = [node.remote for node in map(member.members.by_name, request.voters) if node is not None]
        async for response in self._handoff.run(voters, request.replica_count):
            yield response

    async def store(self, request: pb.ReplicateOutputRequest, sender: NodeId) -> pb.ReplicateOutputResponse:
        """Store replicas of the output that store ``sender`` has sent.

        Attempts whose node is unknown are skipped. Usually they have been evicted, but a node could also forge output
        for a future attempt, which clients would then receive instead of the real output.

        Raises:
            PermissionDenied: an attempt ran on a different node, or the sender of a handoff is not being
                decommissioned.
            DiskFull, StorageError: the replicas cannot be written.
            InvalidRequest: the batch is malformed.
            RaftdError: an attempt is unknown, and the read barrier failed.
        """
        select = self._filter_handoff if request.is_handoff else self._filter_by_sender
        pieces, _ = parse_batch(request.batch)
        permitted = await select({piece.key for piece in pieces}, sender)
        attempts = {key for key in permitted if not self._has_complete_copy(key)}
        try:
            await self._member.output_replicas.store(
                filter_batch(request.batch, attempts), is_handoff=request.is_handoff
            )
        except OSError as error:
            cls = DiskFull if is_disk_full(error) else StorageError
            raise cls(f"{self._member.local.name} cannot store output replicas: {error.strerror}") from None
        response = pb.ReplicateOutputResponse()
        if request.is_handoff:
            for task_id, number in attempts & {piece.key for piece in pieces if not self._has_piece(piece)}:
                response.incomplete.add(task_id=task_id, number=number)
        return response

    async def _filter_handoff(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Select the attempts whose output to accept from a member that is being decommissioned."""
        await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        member = self._member.state.member(sender)
        if member is None or not member.decommissioning:
            raise PermissionDenied(
                f"output handoff from store {hex_id(sender)}, which is not being decommissioned"
            )
        # The outcome of the sender's own attempts may not be committed yet.
        return {
            key
            for key in attempts
            if (attempt := self._get_attempt(*key))
            and (attempt.outcome is not None or attempt.node == member.name)
        }

    def _local_copies(self, key: AttemptKey) -> list[StoredOutput]:
        stores = (self._member.executor.logs, self._member.output_replicas)
        return [copy for store in stores if (copy := store.get(key))]

    def _has_piece(self, piece: Piece) -> bool:
        return any(
            copy.contains(piece.stream, piece.start, piece.size) for copy in self._local_copies(piece.key)
        )

    def _has_complete_copy(self, key: AttemptKey) -> bool:
        """Return whether this node already has as much output as the attempt recorded."""
        attempt = self._get_attempt(*key)
        if attempt is None or attempt.stats.stdout_bytes is None or attempt.stats.stderr_bytes is None:
            return False
        stored_bytes = max((copy.size_bytes for copy in self._local_copies(key)), default=0)
        return stored_bytes >= attempt.stats.stdout_bytes + attempt.stats.stderr_bytes

    async def _filter_by_sender(self, attempts: set[AttemptKey], sender: NodeId) -> set[AttemptKey]:
        """Select the attempts that the sender ran. Raises ``PermissionDenied`` if one ran on a different node."""
        if any(self._get_attempt(*key) is None for key in attempts):
            await self._member.node.read_barrier(timeout=LOOKUP_TIMEOUT_S)
        for task_id, number in sorted(attempts):
            attempt = self._get_attempt(task_id, number)
            node = None if attempt is None else self._member.members.node(attempt.node)
            if node is None:
                attempts.remove((task_id, number))
            elif node.store_id != sender:
                raise PermissionDenied(
                    f"store {hex_id(sender)} sends output of {task_name(task_id)}, but {node.name} ran attempt {number}"
                )
        return attempts

    def read(self, request: pb.LogsRequest) -> AsyncGenerator[pb.LogsResponse, None]:
        """Stream the requested output. See ``LogsRead``."""
        return LogsRead(self._member, self._open, request).responses()

    def _open(self, task_id: int, attempt: int) -> OutputReader:
        """Open a local attempt's output or the local replica, whichever is longer. Raises ``OutputLost``."""
        logs, replicas = self._member.executor.logs, self._member.output_replicas
        original, replica = logs.get((task_id, attempt)), replicas.get((task_id, attempt))
        if replica is not None and (original is None or replica.size_bytes > original.size_bytes):
            return replicas.open(task_id, attempt)
        return logs.open(task_id, attempt)

    def _get_attempt(self, task_id: int, attempt_number: int) -> Attempt | None:
        task = self._member.state.tasks.get(task_id)
        if task is None:
            return None
        return next((attempt for attempt in task.attempts if attempt.number == attempt_number), None)
