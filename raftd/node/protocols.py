"""Protocols for the parts that the node's loop uses, so that tests and the simulator can replace them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from raftd.codec.state_digest import StateDigest
from raftd.errors import RaftdError
from raftd.raft import types as raft
from raftd.raft.messages import InstallSnapshot, Message
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.replicated import State
from raftd.storage.snapshot_files import SnapshotWriter
from raftd.transport.channels import RemoteNode


class Storage(Protocol):
    """The durable log, as the loop uses it (``raftd.storage.writer_thread.StorageThread``)."""

    def submit(
        self,
        number: int,
        hard_state: raft.HardState | None,
        entries: Sequence[raft.Entry],
        must_sync: bool,
        install: SnapshotWriter | None = None,
        acknowledges: bool = False,
    ) -> None:
        """Queue the writes of one output of the core (a ``Ready``). When they are complete, ``Node.durable`` is called.

        Args:
            number: the number of the output (``Ready.number``), for the call of ``Node.durable``.
            hard_state: the new term, vote and commit index; None if they have not changed.
            entries: the entries to append to the log.
            must_sync: whether an fsync is needed.
            install: the file of a snapshot that replaces the whole log before the entries are appended; None for none.
            acknowledges: whether another node waits for an acknowledgement of this write.
        """

    def compact(self, index: int) -> None:
        """Queue the removal of entries up to this index. Some may stay, because only whole files are deleted."""


class PeerTransport(Protocol):
    """Sends messages to the other members (``raftd.transport.network.Network``)."""

    def send(self, messages: Sequence[Message]) -> None:
        """Queue messages. Never blocks."""


@dataclass(frozen=True, slots=True)
class ReceivedSnapshot:
    """A snapshot that has arrived completely: its message, its synced file, and the decoded state."""

    announcement: InstallSnapshot
    file: SnapshotWriter
    state: State


class MemberClient(Protocol):
    """Asks other members (``raftd.transport.member_client.GrpcMemberClient``). All methods raise ``RaftdError``."""

    async def read_index(self, leader: raft.NodeId, timeout_s: float) -> int:
        """Return the index that this node must have applied so that its state is up to date."""

    async def exchange(self, member: raft.NodeId, own: StateDigest, timeout_s: float) -> StateDigest:
        """Send the digest of this node's state to a member, and return that of the member."""

    async def check_identity(self, remote: RemoteNode, timeout_s: float) -> None:
        """Return if the node at this address belongs to this cluster, and has this name and store."""

    async def hand_off_output(
        self, remote: RemoteNode, voters: Sequence[str], wanted_count: int, *, is_repeated: bool
    ) -> int:
        """Let a member send its output to some of these voters. Return how many outputs are on too few of them."""


class LeaderHooks(Protocol):
    """The work of a node while it leads (``raftd.leader.leadership.Leadership``)."""

    def begin(self, term: int) -> None:
        """Start, because this node leads and has applied everything that was committed before."""

    def end(self) -> None:
        """Stop, because this node no longer leads."""

    next_plan_ms: int
    """From this monotonic time on, the next turn of the loop must call ``plan``; 0 if something has changed."""

    wake_ms: int
    """The monotonic time at which the loop must wake up for the next plan, if nothing else wakes it before."""

    def plan(self, now_ms: int) -> Sequence[Command]:
        """Return the commands to propose now.

        Args:
            now_ms: monotonic time. If the event loop was blocked, call ``stalled`` first: otherwise the other nodes
                would seem to have been silent during that time.
        """

    def extra_commands(self, batch: Sequence[Command]) -> Sequence[Command]:
        """Return commands to add to the entry that contains ``batch``, for example to start its new tasks."""

    def can_wait(self, commands: Sequence[Command]) -> bool:
        """Return whether planned commands are not urgent, so that they can share an entry with later ones."""

    def on_settled(self, commands: Sequence[Command], error: RaftdError | None) -> None:
        """Called when commands from ``plan`` are applied, or have failed.

        Args:
            commands: the commands.
            error: None if they are applied. Otherwise ``plan`` returns them again if they are still needed.
        """

    def stalled(self, stall_ms: int) -> None:
        """Called after the event loop was blocked for this long and received no messages of other nodes."""
