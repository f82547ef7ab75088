"""Interfaces to the Raft loop's dependencies, which tests and the simulator replace."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from raftd.base.disk_space import DiskReport
from raftd.codec.state_digest import StateDigest
from raftd.errors import RaftdError
from raftd.raft import types as raft
from raftd.raft.messages import InstallSnapshot, Message
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.replicated import State
from raftd.storage.snapshot_files import SnapshotWriter
from raftd.transport.channels import RemoteNode


class Storage(Protocol):
    """The durable log. Implemented by ``raftd.storage.writer_thread.StorageThread``."""

    def submit(
        self,
        number: int,
        hard_state: raft.HardState | None,
        entries: Sequence[raft.Entry],
        must_sync: bool,
        install: SnapshotWriter | None = None,
        acknowledges: bool = False,
    ) -> None:
        """Queue the writes for one ``Ready``. Completion is reported through ``RaftLoop.durable``.

        Args:
            number: the ``Ready.number`` to report.
            hard_state: the new term, vote and commit index, or None if unchanged.
            entries: the entries to append.
            must_sync: whether an fsync is required.
            install: a snapshot that replaces the whole log before the entries are appended.
            acknowledges: whether a peer is waiting for this write to be acknowledged.
        """

    def compact(self, index: int) -> None:
        """Queue a compaction up to this index. Only whole segments are deleted, so some entries may remain."""


class PeerTransport(Protocol):
    """Sends Raft messages. Implemented by ``raftd.transport.network.Network``."""

    def send(self, messages: Sequence[Message]) -> None:
        """Queue messages. Never blocks."""


@dataclass(frozen=True, slots=True)
class ReceivedSnapshot:
    """A fully received snapshot: its Raft message, synced file and decoded state."""

    announcement: InstallSnapshot
    file: SnapshotWriter
    state: State


class MemberClient(Protocol):
    """RPCs to other members (``raftd.transport.member_client``). All methods raise ``RaftdError`` on failure."""

    async def read_index(self, leader: raft.NodeId, timeout_s: float) -> int:
        """Return the index that this node must apply before it serves a linearizable read."""

    async def exchange_digest(self, member: raft.NodeId, own: StateDigest, timeout_s: float) -> StateDigest:
        """Send the local state digest to a member, and return the member's."""

    async def disk_report(self, member: raft.NodeId, timeout_s: float) -> DiskReport:
        """Return a member's space for blobs."""

    async def check_identity(self, remote: RemoteNode, timeout_s: float) -> None:
        """Verify the cluster id, name and store id of the node at an address."""

    async def hand_off_output(
        self, remote: RemoteNode, voters: Sequence[str], replica_count: int, *, resume: bool
    ) -> int:
        """Have a member replicate its task output to these voters. Return how many outputs stay under-replicated."""


class LeaderHooks(Protocol):
    """The Raft loop's callbacks into leader-only logic. Implemented by ``raftd.leader.leadership.Leadership``."""

    def begin(self, term: int) -> None:
        """Called once this node is the leader and has applied all previously committed entries."""

    def end(self) -> None:
        """Called when this node loses leadership."""

    next_plan_ms: int
    """The monotonic time from which any loop iteration must call ``plan``; 0 after a change."""

    wake_ms: int
    """The monotonic time at which an otherwise idle loop must wake up to plan."""

    def plan(self, now_ms: int) -> Sequence[Command]:
        """Return the commands to propose now.

        Args:
            now_ms: monotonic time. After an event loop stall, call ``stalled`` first, or other nodes will appear to
                have missed heartbeats.
        """

    def extra_commands(self, batch: Sequence[Command]) -> Sequence[Command]:
        """Return commands to piggyback on ``batch``, such as placements for its new tasks."""

    def can_wait(self, commands: Sequence[Command]) -> bool:
        """Return whether planned commands can linger to be batched with later ones."""

    def on_settled(self, commands: Sequence[Command], error: RaftdError | None) -> None:
        """Called when planned commands have been applied or have failed.

        Args:
            error: None on success. Failed commands are planned again if still needed.
        """

    def stalled(self, stall_ms: int) -> None:
        """Called after an event loop stall, during which no messages were received."""
