"""Keeps peer connections in sync with the membership, and detects when this node must exit."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from raftd.errors import DuplicateStore, RaftdError, StaleStore, StoreRemoved
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberView
from raftd.raft.types import NodeId
from raftd.scheduler.state.replies import Effect, MembersChanged, NodeChanged
from raftd.storage.directory import DataDirectory
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

REJECTION_GRACE_S = 3.0
"""After a peer reports this node's removal, how long to wait for the removal entry, which may be in flight."""

REMOVAL_WAIT_S = 60.0
"""How long a removed node waits for a majority of the remaining voters to confirm its removal.

The wait must be bounded, because the node's voter list may be stale and include nodes that no longer exist.
"""


class MembershipMonitor:
    """Watches the applied membership to update peer connections and detect this node's removal.

    Args:
        set_peers: connects to the given nodes and disconnects from all others.
    """

    def __init__(
        self,
        member: MemberContext,
        directory: DataDirectory,
        set_peers: Callable[[Sequence[RemoteNode]], Awaitable[None]],
    ) -> None:
        self._member = member
        self._name, self._store_id = member.local.name, member.local.store_id
        self._directory = directory
        self._set_peers = set_peers
        self._wake = asyncio.Event()
        self._removed = asyncio.Event()
        self._removal_index = 0
        self._was_removed = self.is_removed
        """Whether the removal was already in the snapshot loaded at startup."""
        if self._was_removed:
            self._mark_removed()
        self._rejection: StoreRemoved | None = None
        self._rejected_by: set[NodeId] = set()
        self._rejected = asyncio.Event()
        member.applier.on_effects(self.on_effects)
        member.applier.on_restored(self.on_restored)

    async def wait_for_removal(self) -> None:
        """Wait until this node learns of its removal."""
        await self._removed.wait()

    async def wait_for_exit(self, startup_commit: int = 0) -> None:
        """Wait until this node has been removed and can safely exit.

        A node may learn of its removal before most peers do. If it exited immediately, they could wait for its vote
        forever. It therefore stays until a majority of the remaining voters reject
        its messages, which proves that they have persisted the removal. After a timeout one rejection suffices, since
        that voter can inform the others.

        Args:
            startup_commit: the commit index on disk at startup.

        Raises:
            StoreRemoved: the node was removed before it started, or while it was not receiving the log.
        """
        await self._removed.wait()
        await self._wait_for_confirmation()
        if self._rejection is not None and not self.is_removed:
            raise self._rejection
        if self._was_removed or 0 < self._removal_index <= startup_commit:
            raise StoreRemoved(
                f"{self._name}, store {self._store_id:016x}, was removed from its cluster",
                hint="rejoin with a new data directory: raftctl node add",
            )

    async def _wait_for_confirmation(self) -> None:
        try:
            async with asyncio.timeout(REMOVAL_WAIT_S):
                while not self._majority_confirmed():
                    await self._next_rejection()
        except TimeoutError:
            if not self._rejected_by:
                voters = ", ".join(self._voters().values())
                log.warning("removed from the cluster; waiting for one of %s to confirm", voters)
            while not self._rejected_by:
                await self._next_rejection()

    def _majority_confirmed(self) -> bool:
        voters = self._voters()
        return not voters or len(voters.keys() & self._rejected_by) > len(voters) // 2

    def _voters(self) -> dict[NodeId, str]:
        """Return the other known voters' names by store id."""
        return {
            member.store_id: member.name
            for member in self._member.members.all()
            if member.voter and member.store_id != self._store_id
        }

    async def _next_rejection(self) -> None:
        self._rejected.clear()
        await self._rejected.wait()

    def on_rejected(self, store_id: NodeId, error: RaftdError) -> None:
        """Handle a peer's rejection of this node's messages.

        A single peer is trusted to report a removal: it has verified the cluster and store ids, and removal is
        permanent. The same goes for a cloned data directory. Other errors are ignored, since the peer may be at fault.
        """
        if isinstance(error, StaleStore | DuplicateStore):
            self._member.node.loop.halt(error)
        if not isinstance(error, StoreRemoved):
            return
        self._rejected_by.add(store_id)
        self._rejected.set()
        if self._rejection is None:
            self._rejection = error
            # The removal entry may still be in flight.
            asyncio.get_running_loop().call_later(REJECTION_GRACE_S, self._accept_rejection, error)

    def _accept_rejection(self, error: StoreRemoved) -> None:
        if not self._removed.is_set():
            log.warning("rejected by a peer: %s", error.message)
            self._removed.set()

    @property
    def is_removed(self) -> bool:
        """Whether this node was removed from the cluster."""
        return self._store_id in self._member.state.removed_stores

    def on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        """Recheck the membership if an applied entry changed a member or node."""
        if not self._removed.is_set():
            self._removal_index = index
        if not {MembersChanged, NodeChanged}.isdisjoint(map(type, effects)):
            self.on_restored()

    def on_restored(self) -> None:
        """Refresh the peers, and check for removal or a stale data directory."""
        self._wake.set()
        if self.is_removed and not self._removed.is_set():
            self._mark_removed()
        self._check_incarnation()

    def _mark_removed(self) -> None:
        log.warning("%s was removed from the cluster", self._name)
        self._removed.set()

    async def run(self) -> None:
        """Update the peer connections on every membership change, until cancelled."""
        peers: tuple[MemberView, ...] = ()
        while True:
            await self._wake.wait()
            self._wake.clear()
            members = self._member.members.all()
            if members and members != peers:
                peers = members
                await self._set_peers([member.remote for member in members])
                self._member.node.members_changed()
                # A removed member keeps its node record, and needs its contact time, until its lease expires.
                store_ids = {node.store_id for node in self._member.state.nodes.values()}
                self._member.node.loop.retain_contacts(store_ids | {member.store_id for member in members})

    def _check_incarnation(self) -> None:
        """Halt if the data directory is a stale copy.

        Only a copy can have a lower incarnation than the cluster has recorded, because a node persists each incarnation
        before announcing it.
        """
        node = self._member.state.nodes.get(self._name)
        if (
            node is not None
            and node.store_id == self._store_id
            and node.incarnation > (local := self._directory.incarnation)
        ):
            self._member.node.loop.halt(
                StaleStore(
                    f"this data directory is a stale copy: store {self._store_id:016x} has registered "
                    f"incarnation {node.incarnation}, but the directory is at {local}",
                    hint="remove the node and rejoin with a new data directory",
                )
            )
