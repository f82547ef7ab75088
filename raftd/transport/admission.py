"""Peer admission: checks that an RPC's sender belongs to this cluster.

Only senders that are definitely invalid, such as nodes from another cluster, are rejected. Unknown senders are
accepted: this node's log may be stale, and a quorum may need both this node and a member that it has not yet heard of
(Raft paper §6).
"""

from __future__ import annotations

import logging
from typing import Never, Protocol

from raftd.errors import RaftdError, StaleStore, StoreRemoved, WrongIdentity
from raftd.raft.types import NO_NODE, NodeId
from raftd.transport.channels import CallerIdentity, LocalNode, hex_id

log = logging.getLogger(__name__)

MAX_LOGGED_REASONS = 64

STALE_COPY_HINT = (
    "stop every raftd that uses this data directory or a copy, since they may vote twice. Then: raftctl "
    "node replace NODE"
)


class StoreDirectory(Protocol):
    """Looks up stores (node data directories) in this node's applied state."""

    def name_of(self, store_id: NodeId) -> str:
        """Return the member name for a store id, or an empty string."""

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether the store was permanently removed from the cluster."""


class LogOnce:
    """Deduplicates log messages, so that a retrying peer cannot flood the log."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()

    def log(self, level: int, reason: str) -> None:
        """Log the message unless it has been logged before."""
        if reason in self._reasons:
            return
        if len(self._reasons) >= MAX_LOGGED_REASONS:
            self._reasons.clear()
        self._reasons.add(reason)
        log.log(level, "%s", reason)


class Admission:
    """Validates peer identities."""

    def __init__(self, local: LocalNode, stores: StoreDirectory) -> None:
        self._local = local
        self._stores = stores
        self._log_once = LogOnce()

    def check(self, sender: CallerIdentity, *, require_store_id: bool) -> None:
        """Reject a sender that does not belong to the cluster.

        Args:
            require_store_id: whether the RPC must name this node's store id. RPCs addressed to whichever node is the
                leader may omit it.

        Raises:
            WrongIdentity: the cluster id or target store is wrong, or the sender's name does not match its store.
            StoreRemoved: the sender was removed from the cluster.
        """
        local, store_id, name = self._local, sender.store_id, sender.name
        if not name or store_id == NO_NODE:
            self.reject(f"an RPC to {local.name} has no sender name or store id")
        if sender.cluster_id != local.cluster_id:
            self.reject(
                f"{name} belongs to cluster {hex_id(sender.cluster_id)}, "
                f"{local.name} to cluster {hex_id(local.cluster_id)}"
            )
        if sender.receiver_store_id != local.store_id and (require_store_id or sender.receiver_store_id):
            self.reject(
                f"{name} expected store {hex_id(sender.receiver_store_id)}; this is {local.name}, store "
                f"{hex_id(local.store_id)}"
            )
        self.check_store(name, store_id)

    def check_store(self, name: str, store_id: NodeId) -> None:
        """Run the checks whose result can change while a stream is open."""
        if self._stores.is_removed(store_id):
            self._raise(
                StoreRemoved(
                    f"{name}, store {hex_id(store_id)}, was removed from cluster {hex_id(self._local.cluster_id)}",
                    hint="rejoin with a new data directory: raftctl node add",
                )
            )
        member = self._stores.name_of(store_id)
        if member and member != name:
            self.reject(f"{name} uses store {hex_id(store_id)}, which belongs to {member}")

    def log_if_unknown(self, name: str, store_id: NodeId, member_store_id: NodeId) -> None:
        """Log once if the sender is not a known member. ``member_store_id`` is the store registered for ``name``."""
        if self._stores.name_of(store_id):
            return
        detail = f"; the member of that name is store {hex_id(member_store_id)}" if member_store_id else ""
        self._log_once.log(
            logging.WARNING if member_store_id else logging.INFO,
            f"received a message from {name}, store {hex_id(store_id)}, "
            f"which {self._local.name} does not know as a member{detail}",
        )

    def reject(self, reason: str) -> Never:
        """Raise ``WrongIdentity``, logging each reason once."""
        self._raise(WrongIdentity(reason, hint="check which data directory each node uses"))

    def reject_stale_copy(self, reason: str) -> Never:
        """Reject a sender whose data directory is a stale copy."""
        self._raise(StaleStore(reason, hint=STALE_COPY_HINT))

    def _raise(self, error: RaftdError) -> Never:
        self._log_once.log(logging.ERROR, f"rejected peer: {error.message}")
        raise error
