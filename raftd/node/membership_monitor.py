"""Connects this node to the other members, and notices when this node itself must not continue."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from raftd.errors import OldCopy, RaftdError, StoreRemoved, StoreTwice
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberView
from raftd.raft.types import NodeId
from raftd.scheduler.state.replies import Effect, MembersChanged, NodeChanged
from raftd.storage.directory import DataDirectory
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

REJECTION_GRACE_S = 3.0
"""If another node says that this node was removed, wait this long for the entry with the removal.

That entry may already be on its way to this node.
"""

REMOVAL_WAIT_S = 60.0
"""How long a removed node waits until a majority of the remaining voters knows about its removal.

Without this limit, it could wait for ever: its list of voters may be old and contain nodes that no longer exist.
"""


class MembershipMonitor:
    """Watches the members in the applied state: connects this node to them, and notices if this node was removed.

    Args:
        set_peers: connects to the given nodes, and closes the connections to all others.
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
        self._removed_at = 0
        self._was_removed = self.is_removed
        """Whether the snapshot that this node started from says that the node was removed."""
        if self._was_removed:
            self._mark_removed()
        self._rejection: StoreRemoved | None = None
        self._rejected_by: set[NodeId] = set()
        self._rejected = asyncio.Event()
        member.applier.on_effects(self.on_effects)
        member.applier.on_restored(self.on_restored)

    async def wait_for_removal(self) -> None:
        """Wait until this node has learned that it was removed."""
        await self._removed.wait()

    async def wait_for_exit(self, startup_commit: int = 0) -> None:
        """Wait until this node was removed from the cluster and may end.

        When this node learns about its removal, most other nodes may not know about it yet. If this node ended at once,
        they could ask for its vote for ever (docs/internals/decisions/raft.md). So it stays until a majority of the
        remaining voters has refused its messages: these voters have the removal on their disks. After a timeout, one
        refusal is enough, because the other nodes can learn about the removal from that voter.

        Args:
            known: the commit index that this node's disk had when it started.

        Raises:
            StoreRemoved: this node was removed before it started, or while it did not receive the log.
        """
        await self._removed.wait()
        await self._wait_for_confirmation()
        if self._rejection is not None and not self.is_removed:
            raise self._rejection
        if self._was_removed or 0 < self._removed_at <= startup_commit:
            raise StoreRemoved(
                f"{self._name}, store {self._store_id:016x}, was removed from its cluster",
                try_="bring the node back with a new data directory: raftctl node add",
            )

    async def _wait_for_confirmation(self) -> None:
        try:
            async with asyncio.timeout(REMOVAL_WAIT_S):
                while not self._majority_confirmed():
                    await self._next_rejection()
        except TimeoutError:
            if not self._rejected_by:
                voters = ", ".join(self._voters().values())
                log.warning(
                    "removed from the cluster; waiting for one of %s to confirm",
                    voters,
                )
            while not self._rejected_by:
                await self._next_rejection()

    def _majority_confirmed(self) -> bool:
        voters = self._voters()
        return not voters or len(voters.keys() & self._rejected_by) > len(voters) // 2

    def _voters(self) -> dict[NodeId, str]:
        """Return the store ids and names of the other voters, as far as this node knows."""
        return {
            member.store_id: member.name
            for member in self._member.members.all()
            if member.voter and member.store_id != self._store_id
        }

    async def _next_rejection(self) -> None:
        self._rejected.clear()
        await self._rejected.wait()

    def on_rejected(self, store_id: NodeId, error: RaftdError) -> None:
        """Handle a peer's refusal of this node's messages.

        Believe a single peer if it says that this node was removed: the peer has checked the cluster and the store id,
        and a removed store never joins again. Also believe it if it says that this data directory is a copy. Ignore all
        other errors, because the mistake may be on the side of the peer.
        """
        if isinstance(error, OldCopy | StoreTwice):
            self._member.node.loop.halt(error)
        if not isinstance(error, StoreRemoved):
            return
        self._rejected_by.add(store_id)
        self._rejected.set()
        if self._rejection is None:
            self._rejection = error
            # Wait a moment: if the removal has just been committed, its entry is still on the way to this node.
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
        """Check after an applied entry whether this node was removed or its peers have changed."""
        if not self._removed.is_set():
            self._removed_at = index
        if not {MembersChanged, NodeChanged}.isdisjoint(map(type, effects)):
            self.on_restored()

    def on_restored(self) -> None:
        """Check after a snapshot has replaced the state whether this node was removed or its peers have changed."""
        self._wake.set()
        if self.is_removed and not self._removed.is_set():
            self._mark_removed()
        self._check_incarnation()

    def _mark_removed(self) -> None:
        log.warning("%s was removed from the cluster", self._name)
        self._removed.set()

    async def run(self) -> None:
        """Connect to the current members whenever they change, until cancelled."""
        connected_to: tuple[MemberView, ...] = ()
        while True:
            await self._wake.wait()
            self._wake.clear()
            members = self._member.members.all()
            if members and members != connected_to:
                connected_to = members
                await self._set_peers([member.remote for member in members])
                self._member.node.members_changed()

    def _check_incarnation(self) -> None:
        """End this node if its data directory is an old copy.

        An old copy contains a lower incarnation (start number) of this store than the cluster knows. The original
        directory never does: a node writes each incarnation to disk before it tells other nodes.
        """
        node = self._member.state.nodes.get(self._name)
        if (
            node is not None
            and node.store_id == self._store_id
            and node.incarnation > (local := self._directory.incarnation)
        ):
            self._member.node.loop.halt(
                OldCopy(
                    f"this data directory is an old copy: store {self._store_id:016x} has registered with incarnation "
                    f"{node.incarnation}, but this directory has only reached {local}",
                    try_="this copy lacks later changes: remove the node, and let it join with a new directory",
                )
            )
