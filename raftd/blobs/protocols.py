"""The interfaces through which blob storage reaches other nodes and the log."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias

from raftd.blobs.local import Chunk
from raftd.scheduler.state.commands import DropReplicas, SetUnreadable
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef


class PeerBlobs(Protocol):
    """Blob RPCs to other nodes, addressed by name. All methods report progress and may raise ``RaftdError``."""

    async def push(
        self, node: str, refs: Sequence[BlobRef], chunks: AsyncIterator[Chunk], *, is_partial: bool = False
    ) -> None:
        """Send a group, and wait until the node has verified, pinned and synced it.

        Args:
            is_partial: the node first calls ``LocalBlobs.admit_partial``.
        """

    def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Chunk, None]:
        """Stream the requested blobs that the node has. Empty chunks are keepalives while it verifies a file."""

    async def pin_replicas(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Call ``ReplicaRepairer.pin_replicas`` on a member."""

    async def renew(self, node: str, refs: Sequence[BlobRef], timeout_s: float) -> None:
        """Call ``LocalBlobs.renew`` on a member."""


class BlobDirectory(Protocol):
    """This node's view of the blob directory and the cluster membership."""

    def record(self, digest: str) -> BlobRecord | None:
        """Return a blob's local, possibly stale record, or None if it is unknown."""

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Fetch a blob's record from the leader. Raises a retryable ``RaftdError`` if it is unreachable."""

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""

    def next_voters(self) -> Sequence[str]:
        """Return the voters after any pending membership changes."""

    def members(self) -> Sequence[str]:
        """Return the names of all voters and learners."""

    def is_up(self, node: str) -> bool:
        """Return whether a node is believed to be reachable. Such nodes are tried first."""


RecordLocations: TypeAlias = Callable[[BlobRef, Sequence[str], int], Awaitable[None]]
"""Logs a blob's locations, or that the given task's running attempt intends to store it.

After a ``RaftdError`` the outcome is unknown, but it is safe to retry.
"""

ReplicaReport: TypeAlias = DropReplicas | SetUnreadable

ReportReplicas: TypeAlias = Callable[[ReplicaReport], Awaitable[None]]
"""Logs a change to this member's own replicas. Raises ``RaftdError``."""
