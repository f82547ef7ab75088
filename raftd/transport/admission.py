"""Decides whether the sender of a call belongs to this cluster.

Only what is certainly wrong is refused, for example a message from another cluster. A sender that this node does not
know as a member is accepted. This node's log may be old, and the sender may have become a member since. The cluster may
need both this node and the sender for a majority (the paper, §6).
"""

from __future__ import annotations

import logging
from typing import Never, Protocol

from raftd.errors import OldCopy, RaftdError, StoreRemoved, WrongIdentity
from raftd.raft.types import NO_NODE, NodeId
from raftd.transport.channels import CallerIdentity, LocalNode, hex_id

log = logging.getLogger(__name__)

MAX_LOGGED_REASONS = 64

STALE_COPY_HINT = (
    "stop every raftd that uses this data directory or a copy of it: together, they may vote twice in an election. "
    "Then give the node a new data directory: raftctl node replace NODE"
)


class StoreDirectory(Protocol):
    """The stores (data directories of nodes) that this node knows, from its applied state."""

    def name_of(self, store_id: NodeId) -> str:
        """Return the name of the member with this store id; empty if there is none."""

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether the store was removed from the cluster; it can never come back."""


class LogOnce:
    """Logs each message once, so that a peer that tries again and again does not fill the log."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()

    def once(self, level: int, reason: str) -> None:
        """Log the message unless it has been logged before."""
        if reason in self._reasons:
            return
        if len(self._reasons) >= MAX_LOGGED_REASONS:
            self._reasons.clear()
        self._reasons.add(reason)
        log.log(level, "%s", reason)


class Admission:
    """Checks the senders of calls."""

    def __init__(self, local: LocalNode, stores: StoreDirectory) -> None:
        self._local = local
        self._stores = stores
        self._log = LogOnce()

    def check(self, sender: CallerIdentity, *, require_store_id: bool) -> None:
        """Refuse a sender that does not belong to the cluster.

        Args:
            require_store_id: whether the call must contain this node's store id. The id may be missing in a call that is
                meant for the leader, whichever node leads.

        Raises:
            WrongIdentity: the cluster or the store is wrong, or the sender's name and store do not belong together.
            StoreRemoved: the sender was removed from the cluster.
        """
        local, store_id, name = self._local, sender.store_id, sender.name
        if not name or store_id == NO_NODE:
            self.reject(f"a call to {local.name} does not name the node and the store that it comes from")
        if sender.cluster_id != local.cluster_id:
            self.reject(
                f"{name} belongs to cluster {hex_id(sender.cluster_id)}, "
                f"{local.name} to cluster {hex_id(local.cluster_id)}"
            )
        if sender.receiver_store_id != local.store_id and (require_store_id or sender.receiver_store_id):
            self.reject(
                f"{name} calls store {hex_id(sender.receiver_store_id)}; "
                f"this is {local.name}, store {hex_id(local.store_id)}"
            )
        self.check_store(name, store_id)

    def check_store(self, name: str, store_id: NodeId) -> None:
        """Make the part of ``check`` whose result can change while a stream is open."""
        if self._stores.is_removed(store_id):
            self._raise(
                StoreRemoved(
                    f"{name}, store {hex_id(store_id)}, was removed from cluster {hex_id(self._local.cluster_id)}",
                    try_="bring it back with a new data directory: raftctl node add",
                )
            )
        member = self._stores.name_of(store_id)
        if member and member != name:
            self.reject(f"{name} uses store {hex_id(store_id)}, which is the store of {member}")

    def log_if_unknown(self, name: str, store_id: NodeId, member_store_id: NodeId) -> None:
        """Log once if the sender's store belongs to no known member. ``member_store_id`` is that of the member of this name."""
        if self._stores.name_of(store_id):
            return
        detail = f"; the member of that name is store {hex_id(member_store_id)}" if member_store_id else ""
        self._log.once(
            logging.WARNING if member_store_id else logging.INFO,
            f"received a message from {name}, store {hex_id(store_id)}, "
            f"which {self._local.name} does not know as a member{detail}",
        )

    def reject(self, reason: str) -> Never:
        """Refuse a sender; log each reason once."""
        self._raise(WrongIdentity(reason, try_="check which data directory each node uses"))

    def reject_stale_copy(self, reason: str) -> Never:
        """Refuse a sender because its data directory is an old copy."""
        self._raise(OldCopy(reason, try_=STALE_COPY_HINT))

    def _raise(self, error: RaftdError) -> Never:
        self._log.once(logging.ERROR, f"rejected peer: {error.message}")
        raise error
