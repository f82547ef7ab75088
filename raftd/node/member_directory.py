"""Name, store id and address lookups for members and workers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftd.raft.types import NodeId
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.replicated import State
from raftd.transport.channels import RemoteNode


@dataclass(frozen=True, slots=True)
class MemberView:
    """A cluster member with its current address."""

    name: str
    store_id: int
    address: str
    voter: bool
    """In a joint configuration, true for both outgoing and incoming voters."""
    leaving: bool = False
    """Whether it is an outgoing voter, which is removed when the current membership change completes."""
    promote: bool = False
    """Whether this learner is promoted automatically once it has caught up."""
    replaces: int = 0
    """The store id to remove when this learner is promoted, or 0."""
    by: str = ""
    """Who added the member."""
    is_worker: bool = False

    @property
    def remote(self) -> RemoteNode:
        """The node's RPC endpoint."""
        return RemoteNode(self.name, self.store_id, self.address)


def list_members(state: State) -> tuple[MemberView, ...]:
    """Return all members in join order.

    A member's registered address takes precedence over the one it was added with.
    """
    views = []
    for member in state.members:
        node = state.nodes.get(member.name)
        registered = node is not None and node.store_id == member.store_id and node.address
        address = node.address if node is not None and registered else member.address
        views.append(
            MemberView(
                member.name,
                member.store_id,
                address,
                member.voter,
                member.status is MemberStatus.LEAVING,
                member.promote,
                member.replaces,
                member.by,
            )
        )
    return tuple(views)


class MemberDirectory:
    """Looks up members and workers in the applied state.

    Args:
        local_id: this node's store id.
        resolve_sender: returns the endpoint of a node that has contacted this one (``Network.remote``).
    """

    def __init__(
        self,
        machine: StateMachine,
        local_id: NodeId,
        resolve_sender: Callable[[NodeId], RemoteNode | None] = lambda _: None,
    ) -> None:
        self._machine = machine
        self._local_id = local_id
        self._resolve_sender = resolve_sender

    def all(self) -> tuple[MemberView, ...]:
        """Return all members in join order."""
        return list_members(self._machine.state)

    def by_store_id(self, store_id: int) -> MemberView | None:
        """Return the member with this store id, or None."""
        return next((member for member in self.all() if member.store_id == store_id), None)

    def by_name(self, name: str) -> MemberView | None:
        """Return the member with this name, or None."""
        return next((member for member in self.all() if member.name == name), None)

    def node(self, name: str) -> MemberView | None:
        """Return the member or worker with this name, or None if it is unknown or locked out."""
        if (member := self.by_name(name)) is not None:
            return member
        node = self._machine.state.nodes.get(name)
        if node is None or not node.address or node.is_locked_out:
            return None
        return MemberView(node.name, node.store_id, node.address, voter=False, is_worker=True)

    def name_of(self, store_id: int) -> str:
        """Return a member's name, or an empty string if unknown."""
        # This runs for every Raft message batch, so avoid building views.
        return next(
            (member.name for member in self._machine.state.members if member.store_id == store_id), ""
        )

    def store_of(self, name: str) -> NodeId:
        """Return a member's store id, or 0 if unknown."""
        member = self.by_name(name)
        return 0 if member is None else member.store_id

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether this store was removed from the cluster."""
        return store_id in self._machine.state.removed_stores

    def remote(self, store_id: NodeId) -> RemoteNode | None:
        """Return a peer's endpoint, or None for this node and unknown ids."""
        if store_id == self._local_id:
            return None
        member = self.by_store_id(store_id)
        # A joining or lagging node may not know the leader as a member yet, so fall back to the sender's address.
        return self._resolve_sender(store_id) if member is None else member.remote

    def remote_by_name(self, name: str) -> RemoteNode | None:
        """Return a peer's endpoint, or None for this node and unknown names."""
        return self.remote(self.store_of(name))

    def remotes(self) -> tuple[RemoteNode, ...]:
        """Return every member's endpoint, including this node's."""
        return tuple(member.remote for member in self.all())
