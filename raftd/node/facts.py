"""The stores that this node knows, for the Consensus service."""

from __future__ import annotations

from collections.abc import Mapping

from raftd.node.member import Member
from raftd.raft.types import NodeId
from raftd.transport.base import RemoteNode


class Facts:
    """Implements ``raftd.services.consensus.Records``.

    Args:
        registered: the highest incarnation (start number) with which each store has registered. This node read them
            from its log when it started.
    """

    def __init__(self, member: Member, registered: Mapping[NodeId, int]) -> None:
        self._member = member
        self._registered = registered

    @property
    def removed_stores(self) -> frozenset[int]:
        """The ids of the stores (data directories of nodes) that were removed from the cluster."""
        return self._member.state.removed_stores

    def name_of(self, store_id: NodeId) -> str:
        """Return the name of the member with this store id, or an empty string."""
        return self._member.members.name_of(store_id)

    def store_of(self, name: str) -> NodeId:
        """Return the store id of the member with this name, or 0."""
        return self._member.members.store_of(name)

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether this store was removed from the cluster."""
        return self._member.members.is_removed(store_id)

    def latest_incarnation(self, name: str, store_id: NodeId) -> int:
        """Return the highest incarnation with which this store has registered under this name; 0 for none."""
        node = self._member.state.nodes.get(name)
        applied = node.incarnation if node is not None and node.store_id == store_id else 0
        return max(applied, self._registered.get(store_id, 0))

    def known_members(self) -> tuple[RemoteNode, ...]:
        """Return the members of the cluster, this node included."""
        return self._member.members.remotes()
