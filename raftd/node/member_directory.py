"""The members and workers as this node knows them: their names, stores and addresses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftd.raft.types import NodeId
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import Standing
from raftd.scheduler.state.replicated import State
from raftd.transport.channels import RemoteNode


@dataclass(frozen=True, slots=True)
class MemberView:
    """A member of the cluster, with its current address."""

    name: str
    store_id: int
    address: str
    voter: bool
    """Whether it votes. In a joint configuration, both the old voters and the new ones vote."""
    leaving: bool = False
    """Whether it is being removed: it votes only until the current change of the membership is complete."""
    promote: bool = False
    """Whether it is a learner that becomes a voter as soon as it has the whole log."""
    replaces: int = 0
    """Store id of the member that is removed when this learner becomes a voter; 0 for none."""
    by: str = ""
    """Who has added it."""
    is_worker: bool = False

    @property
    def remote(self) -> RemoteNode:
        """What a call to this node needs."""
        return RemoteNode(self.name, self.store_id, self.address)


def members_of(state: State) -> tuple[MemberView, ...]:
    """Return every member, in the order in which they joined.

    If a node has registered with a new address, the new address is used, and not the one with which it was added.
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
                member.standing is Standing.LEAVING,
                member.promote,
                member.replaces,
                member.by,
            )
        )
    return tuple(views)


class MemberDirectory:
    """Finds members and workers in the applied state.

    Args:
        machine: has the applied state.
        own: the store id of this node.
        heard_from: returns a node that has sent messages to this one (``Network.remote``).
    """

    def __init__(
        self,
        machine: StateMachine,
        local_id: NodeId,
        heard_from: Callable[[NodeId], RemoteNode | None] = lambda _: None,
    ) -> None:
        self._machine = machine
        self._local_id = local_id
        self._heard_from = heard_from

    def all(self) -> tuple[MemberView, ...]:
        """Return every member, in the order in which they joined."""
        return members_of(self._machine.state)

    def by_store_id(self, store_id: int) -> MemberView | None:
        """Return the member with this store id, or None."""
        return next((member for member in self.all() if member.store_id == store_id), None)

    def by_name(self, name: str) -> MemberView | None:
        """Return the member with this name, or None."""
        return next((member for member in self.all() if member.name == name), None)

    def all_nodes(self) -> tuple[MemberView, ...]:
        """Return every member, followed by the workers: all other registered nodes that are not locked out."""
        members = self.all()
        names = {member.name for member in members}
        return (
            *members,
            *(
                MemberView(node.name, node.store_id, node.address, voter=False, is_worker=True)
                for node in self._machine.state.nodes.values()
                if node.name not in names and node.address and not node.is_locked_out
            ),
        )

    def node(self, name: str) -> MemberView | None:
        """Return the member or worker with this name, or None."""
        return next((node for node in self.all_nodes() if node.name == name), None)

    def name_of(self, store_id: int) -> str:
        """Return the name of the member with this store id, or an empty string."""
        # Do not build the views: this is called for each batch of Raft's messages.
        return next(
            (member.name for member in self._machine.state.members if member.store_id == store_id), ""
        )

    def store_of(self, name: str) -> NodeId:
        """Return the store id of the member with this name, or 0."""
        member = self.by_name(name)
        return 0 if member is None else member.store_id

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether this store was removed from the cluster."""
        return store_id in self._machine.state.removed_stores

    def remote(self, store_id: NodeId) -> RemoteNode | None:
        """Return what a call to another member needs; None for this node and for unknown ids."""
        if store_id == self._local_id:
            return None
        member = self.by_store_id(store_id)
        # If this node is joining or its log is old, the list of members may not contain the leader yet. Then use the
        # address from which the leader has sent messages.
        return self._heard_from(store_id) if member is None else member.remote

    def remote_by_name(self, name: str) -> RemoteNode | None:
        """Return what a call to another member needs; None for this node and for unknown names."""
        return self.remote(self.store_of(name))

    def remotes(self) -> tuple[RemoteNode, ...]:
        """Return what calls to all members need, this node included."""
        return tuple(member.remote for member in self.all())
